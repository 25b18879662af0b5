//! The names that Incus and LXD give to members, pools and instances.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The engine's name for a cluster member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberName(pub String);

/// The engine's name for a storage pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PoolName(pub String);

macro_rules! plain_name {
    ($ty:ident) => {
        impl fmt::Display for $ty {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
        impl From<&str> for $ty {
            fn from(name: &str) -> Self {
                Self(name.to_owned())
            }
        }
    };
}
plain_name!(MemberName);
plain_name!(PoolName);

/// Identifies an instance. It is displayed as `name` in the default project and as `project/name` otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceId {
    /// The project that contains the instance.
    pub project: String,
    /// The instance name, which is unique within the project.
    pub name: String,
}

impl InstanceId {
    /// Returns whether a user means this instance by `name`, which is `NAME` in the default project or `PROJECT/NAME`.
    pub fn is_named(&self, name: &str) -> bool {
        name.split_once('/').unwrap_or(("default", name)) == (&self.project, &self.name)
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.project.as_str() {
            "default" => f.pad(&self.name),
            project => f.pad(&format!("{project}/{}", self.name)),
        }
    }
}
