//! The settings of a node that boots a container image.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::{Component, Path};
use stead_core::KeyError;

/// The longest target, whose escaped form must fit into one file name.
const MAX_TARGET_BYTES: usize = 160;

/// Where a compose service's node sees the host's files, from which its volumes are mounted or copied.
pub const HOST_FILES: &str = "/.stead-host";
/// Like [`HOST_FILES`], for the files of `secrets`.
pub const SECRET_FILES: &str = "/.stead-secrets";

/// Makes a node behave like a container. The host formats its data disk, so the image needs no tools. The node keeps `/tmp`
/// on that disk, starts with the image's directories in `/run`, and sends a stop signal only to a service's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Container {
    /// Paths to mount over the image's files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// Parts of the services' commands to redact in reports and support bundles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

/// A directory or file on the data disk. At the first boot, it is copied from `source`, or else from the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// The absolute path on the node.
    pub target: String,
    /// A path on the node, such as the target of an entry of `mounts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Whether the volume is read-only. A `source` is then mounted instead of copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Whether the volume is an empty directory in memory instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tmpfs: bool,
    /// Mounts `source` instead of copying it, so that the node changes the host's files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing: Option<Sharing>,
}

/// The kind of a volume whose files are on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Sharing {
    /// A bind mount. The host creates a missing directory.
    Bind,
    /// A named volume, which the host creates. The node fills an empty one from its image.
    Named,
    /// Like `named`, but the host neither creates nor deletes it.
    External,
}

impl Sharing {
    /// The directory in a named volume's `source` that has its files.
    pub const DATA: &str = "data";
}

impl Container {
    /// The error's key starts with `volumes`.
    pub fn check(&self) -> Result<(), KeyError> {
        for (index, volume) in self.volumes.iter().enumerate() {
            let key = format!("volumes[{index}]");
            Volume::check_target(&volume.target).map_err(|reason| KeyError::new(&key, reason))?;
            if volume.source.as_ref().is_some_and(|source| volume.tmpfs || !source.starts_with('/')) {
                return Err(KeyError::new(key, "`source` must be an absolute path, and excludes `tmpfs`"));
            }
            if volume.sharing.is_some() && volume.source.is_none() {
                return Err(KeyError::new(key, "`sharing` requires `source`"));
            }
            if self.volumes[..index].iter().any(|other| Path::new(&other.target) == Path::new(&volume.target))
            {
                return Err(KeyError::new(key, format!("{} is mounted twice", volume.target)));
            }
        }
        Ok(())
    }
}

impl Volume {
    /// Returns the name of the volume's copy in the directory `volumes` of the data disk.
    pub fn file_name(&self) -> String {
        self.target.replace('%', "%25").replace('/', "%")
    }

    /// Returns why nothing can be mounted on a path.
    pub fn check_target(target: &str) -> Result<(), String> {
        let path = Path::new(target);
        let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
        if !is_plain || target.len() > MAX_TARGET_BYTES || target.contains(char::is_control) {
            return Err(format!(
                "{target:?} must be an absolute path without `..`, of at most {MAX_TARGET_BYTES} bytes"
            ));
        }
        let is_own_mount = ["/", "/dev", "/run", "/var/run"].iter().any(|own| path == Path::new(own));
        match is_own_mount || ["/proc", "/sys", "/run/stead"].iter().any(|own| path.starts_with(own)) {
            true => Err(format!("the node itself needs {target}")),
            false => Ok(()),
        }
    }
}
