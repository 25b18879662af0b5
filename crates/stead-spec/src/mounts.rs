//! Host directories and files that are shared with a node, as the machine and the node see them.
//!
//! The host assembles a node's mounts into one export: a directory with one entry for each mount, named by its index.
//! A VM receives the export over virtiofs, and a namespace machine as a volume. The node then binds each entry to its
//! target. Host paths therefore never reach the node spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    path::{Component, Path, PathBuf},
    str::FromStr,
};
use stead_core::{EngineFacts, ParseError};

/// The virtiofs tag and the volume serial of the export. No disk can have this name.
pub const EXPORT: &str = "stead.mounts";

/// Directories in which the kernel, the node or an engine creates and deletes files. A mount in or above one of them
/// would be hidden, or would expose the user's files to deletion. The engines' state directories are reserved too.
const RESERVED: [&str; 20] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/etc/cni",
    "/etc/containerd",
    "/etc/containers",
    "/etc/crio",
    "/etc/kubernetes",
    "/usr/lib/stead",
    "/var/lib/cni",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker-registry",
    "/var/lib/etcd",
    "/var/lib/kubelet",
    "/var/log/containers",
    "/var/log/pods",
    "/var/log/stead",
    "/var/run",
];
/// The volumes of Kubernetes' local storage class. A mount may replace this directory, but not overlap it otherwise.
const LOCAL_VOLUMES: &str = "/opt/local-path-provisioner";

/// An entry of the export, on the host's side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostMount {
    /// The absolute path of a directory or a regular file.
    pub source: PathBuf,
    pub read_only: bool,
}

/// A host directory or file that the machine provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeMount {
    /// The absolute path on the node.
    pub target: PathBuf,
    /// Whether to mount it read-only.
    #[serde(default)]
    pub read_only: bool,
}

/// A mount of a standalone machine, written as `SOURCE:TARGET[:ro]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountArg {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

impl MountArg {
    /// Returns whether one target contains another. A nested mount would create its mount point among the user's files.
    pub(crate) fn any_overlap(all: &[Self]) -> bool {
        all.iter()
            .enumerate()
            .any(|(i, one)| all[..i].iter().any(|other| overlap(&one.target, &other.target)))
    }
}

impl FromStr for MountArg {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (paths, read_only) = match text.rsplit_once(':') {
            Some((paths, mode @ ("ro" | "rw"))) => (paths, mode == "ro"),
            _ => (text, false),
        };
        let Some((source, target)) = paths.rsplit_once(':').filter(|(source, _)| !source.is_empty()) else {
            return Err(ParseError("expected SOURCE:TARGET or SOURCE:TARGET:ro".to_owned()));
        };
        check_target(Path::new(target)).map_err(|e| ParseError(e.to_string()))?;
        Ok(Self { source: source.into(), target: target.into(), read_only })
    }
}

impl fmt::Display for MountArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.read_only { ":ro" } else { "" };
        write!(f, "{}:{}{mode}", self.source.display(), self.target.display())
    }
}

/// A path on a node cannot be the target of a mount.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("{0:?} must be an absolute path without `..`")]
    NotAbsolute(PathBuf),
    #[error(
        "{target:?} overlaps with {reserved}, where the node creates and deletes its own files; choose another \
         path, or add files there with `overlays`"
    )]
    Reserved { target: PathBuf, reserved: &'static str },
}

/// Returns whether the paths are equal or one contains the other.
pub fn overlap(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Checks a mount's target, without resolving symlinks.
pub fn check_target(target: &Path) -> Result<(), TargetError> {
    if !target.is_absolute() || target.components().any(|part| part == Component::ParentDir) {
        return Err(TargetError::NotAbsolute(target.to_owned()));
    }
    let volumes = (target != Path::new(LOCAL_VOLUMES)).then_some(LOCAL_VOLUMES);
    let mut all = RESERVED.into_iter().chain(EngineFacts::all().map(|facts| facts.directory)).chain(volumes);
    match all.find(|reserved| overlap(target, Path::new(reserved))) {
        Some(reserved) => Err(TargetError::Reserved { target: target.to_owned(), reserved }),
        None => Ok(()),
    }
}
