//! Validated OpenNebula IDs and engine names. Values of these types are safe to use in paths and requests.

use serde::{Deserialize, Serialize};
use std::{
    fmt,
    path::{Component, Path, PathBuf},
    str::FromStr,
};

/// A value does not have the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {found:?}: expected {expected}")]
pub struct IdError {
    /// The name of the attribute or argument.
    pub what: &'static str,
    /// The invalid value, truncated to 80 characters.
    pub found: String,
    /// A description of the valid values.
    pub expected: &'static str,
}

impl IdError {
    pub(crate) fn new(what: &'static str, found: &str, expected: &'static str) -> Self {
        // Truncate the value, since an untrusted document could put megabytes here.
        Self { what, found: found.chars().take(80).collect(), expected }
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u32);

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let error = || IdError::new($what, text, "a number");
                // Check the digits first, because u32's parser also accepts a leading plus sign.
                if text.is_empty() || !text.bytes().all(|b| b.is_ascii_digit()) {
                    return Err(error());
                }
                text.parse().map(Self).map_err(|_| error())
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// An OpenNebula VM ID.
    VmId,
    "VM ID"
);
number!(
    /// A disk ID, unique within its VM.
    DiskId,
    "DISK_ID"
);
number!(
    /// A NIC ID, unique within its VM.
    NicId,
    "NIC_ID"
);
number!(
    /// An OpenNebula datastore ID.
    DatastoreId,
    "datastore ID"
);
number!(
    /// A snapshot ID, unique within its VM.
    SnapshotId,
    "snapshot ID"
);

/// An instance name that both engines accept: a single DNS label. It is safe to use in paths and requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct InstanceName(String);

impl InstanceName {
    /// Returns `one-<id>`, the instance name of an OpenNebula VM.
    pub fn for_vm(vm: VmId) -> Self {
        Self(format!("one-{vm}"))
    }
    /// Returns the VM ID if the name is exactly `one-<id>`. Names such as `one-07`, `one-7b` and `zone-7` do not match.
    pub fn vm(&self) -> Option<VmId> {
        let vm: VmId = self.0.strip_prefix("one-")?.parse().ok()?;
        (Self::for_vm(vm) == *self).then_some(vm)
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for InstanceName {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bytes = text.as_bytes();
        let allowed = (1..=63).contains(&bytes.len())
            && bytes.iter().all(|b| b.is_ascii_alphanumeric() || *b == b'-')
            && bytes[0].is_ascii_alphabetic()
            && bytes[bytes.len() - 1] != b'-';
        if !allowed {
            return Err(IdError::new(
                "deploy ID",
                text,
                "an instance name (up to 63 letters, digits and hyphens, starting with a letter)",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}
impl fmt::Display for InstanceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of an instance snapshot, in the form `snap-<id>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct SnapshotName(String);

impl SnapshotName {
    /// Returns the snapshot name for an OpenNebula snapshot ID.
    pub fn for_id(snapshot: SnapshotId) -> Self {
        Self(format!("snap-{snapshot}"))
    }
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for SnapshotName {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let known = text.strip_prefix("snap-").and_then(|n| n.parse().ok()).map(Self::for_id);
        match known {
            Some(name) if name.0 == text => Ok(name),
            _ => Err(IdError::new("snapshot name", text, "snap-<number>")),
        }
    }
}
impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name or address of an OpenNebula host, validated so that it is safe to pass to `ssh`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostName(String);

impl HostName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
impl FromStr for HostName {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let allowed = (1..=253).contains(&text.len())
            && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b':' | b'_'))
            && !text.starts_with('-');
        if allowed {
            Ok(Self(text.to_owned()))
        } else {
            Err(IdError::new("host", text, "a host name or IP address"))
        }
    }
}
impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Parses an absolute path and rejects `..` components. Double slashes are accepted because OpenNebula often produces
/// them.
pub(crate) fn path(what: &'static str, text: &str) -> Result<PathBuf, IdError> {
    let has_parent_dir = Path::new(text).components().any(|c| matches!(c, Component::ParentDir));
    if !text.starts_with('/') || has_parent_dir || text.chars().any(char::is_control) || text.len() > 4000 {
        return Err(IdError::new(what, text, "an absolute path without \"..\" components"));
    }
    // Normalise the path by dropping `//` and `/./`.
    Ok(Path::new(text).components().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_vms() {
        let vm = |name: &str| name.parse::<InstanceName>().unwrap().vm();
        assert_eq!(vm("one-7"), Some(VmId(7)));
        for other in ["one-07", "one-7b", "zone-7", "one", "one-7-8", "One-7", "one-99999999999"] {
            assert_eq!(vm(other), None, "{other}");
        }
    }

    #[test]
    fn names_cannot_contain_path_or_shell_syntax() {
        for bad in ["", "..", "a/b", "-rf", "a b", "a\nb", "one-7;reboot", "7", "a-", "ü", &"a".repeat(64)] {
            assert!(bad.parse::<InstanceName>().is_err(), "{bad:?}");
        }
        for bad in ["+7", "-7", "7 ", "0x7", "4294967296", ""] {
            assert!(bad.parse::<VmId>().is_err(), "{bad:?}");
        }
        assert!("snap-3".parse::<SnapshotName>().is_ok());
        for bad in ["snap-03", "snap-", "../x", "3"] {
            assert!(bad.parse::<SnapshotName>().is_err(), "{bad:?}");
        }
    }
}
