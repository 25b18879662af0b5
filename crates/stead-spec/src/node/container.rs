//! The settings of a node that boots a container image.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Component, Path},
};
use stead_core::{Bytes, KeyError, text::is_host_name};

/// The longest target, whose escaped form must fit into one file name.
const MAX_TARGET_BYTES: usize = 160;

/// Where a compose service's node sees the host's files, from which its volumes are mounted or copied.
pub const HOST_FILES: &str = "/.stead-host";
/// Like [`HOST_FILES`], for the files of `secrets`.
pub const SECRET_FILES: &str = "/.stead-secrets";

/// Where a node sees the directories that it shares with other nodes of its cluster.
pub const SHARED_FILES: &str = "/.stead-shared";

/// Makes a node behave like a container. The host formats its data disk, so the image needs no tools. The node keeps `/tmp`
/// and `/run` on that disk, and sends a stop signal only to a service's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Container {
    /// Paths to mount over the image's files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// Parts of the services' commands to redact in reports and support bundles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// The namespaces and limits of the container's main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<Process>,
    /// Names that only this container resolves, with their addresses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    /// Runs a DNS server at 127.0.0.11, which knows the names of the container's peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<Dns>,
    /// When the readiness command runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthTiming>,
    /// How often Docker would restart the container after a crash. The node always restarts it, and `stead test` reports
    /// any further crash. Defaults to no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_restarts: Option<u32>,
    /// The roles that `stead down` stops only after this container has stopped.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub depends_on: BTreeSet<String>,
}

/// A container's main process, which has its own PID, mount and cgroup namespaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Process {
    /// Whether an init process has the process ID 1 instead of the program.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    /// Whether the root filesystem is read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Whether standard input stays open.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    /// The memory limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    /// The CPU limit, in thousandths of a CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub millicpus: Option<u32>,
    /// The most processes and threads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pids: Option<u32>,
    /// The network namespace. Defaults to that of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkUse>,
}

/// What a container does with network namespaces. A name identifies the node that lends its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NetworkUse {
    /// The container has only a loopback interface.
    None,
    /// The container uses the namespace of its node, and offers it to other nodes.
    Lends(String),
    /// The container uses the namespace of another node.
    Borrows(String),
}

/// The settings of a container's name resolution.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Dns {
    /// The servers for all other names. Defaults to those of the node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<IpAddr>,
    /// The search domains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// The options of resolv.conf.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

/// The timing of a health check, with the meaning that it has for Docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HealthTiming {
    /// The time limit of one check, in milliseconds.
    pub timeout_ms: u64,
    /// Whether another node waits for the check. The other keys apply only then, and only to the node's first boot.
    pub is_awaited: bool,
    /// The pause before each check, in milliseconds.
    pub interval_ms: u64,
    /// How long failures do not count, in milliseconds.
    pub start_period_ms: u64,
    /// The pause before each check during that time, in milliseconds.
    pub start_interval_ms: u64,
    /// The number of failures after which the container is unhealthy.
    pub retries: u32,
}

/// A file whose content is in the cluster file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InlineFile {
    /// The file's text.
    pub content: String,
    /// The permission bits.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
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
    /// For a volume with `sharing: cluster`: a path on the node from which to fill it, instead of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial: Option<String>,
    /// For a volume with `sharing`: the part of it to mount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// Whether a new volume starts without the image's files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
    /// The mount options of a `tmpfs`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
    /// Makes the volume a file in memory instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<InlineFile>,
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
    /// A volume of several nodes, which is deleted with their cluster. Its `source` is `/.stead-shared/NAME`.
    Cluster,
}

impl Sharing {
    /// The directory in a named volume's `source` that has its files.
    pub const DATA: &str = "data";
}

impl NetworkUse {
    /// Returns the shared directory through which the namespace is passed.
    pub fn directory(&self) -> Option<String> {
        match self {
            Self::None => None,
            Self::Lends(name) | Self::Borrows(name) => Some(format!("{SHARED_FILES}/network.{name}")),
        }
    }
}

impl Container {
    /// The option of `stead-node as` that starts the main process.
    pub const START_OPTION: &str = "--start-container";
    /// The option that runs a program in the namespaces of the main process.
    pub const ENTER_OPTION: &str = "--enter-container";

    pub fn network(&self) -> Option<&NetworkUse> {
        self.process.as_ref()?.network.as_ref()
    }

    /// Returns the paths below [`SHARED_FILES`] that the node needs.
    pub fn shared_directories(&self) -> BTreeSet<String> {
        let shared = self.volumes.iter().filter(|volume| volume.sharing == Some(Sharing::Cluster));
        let of_network = self.network().and_then(NetworkUse::directory);
        shared.filter_map(|volume| volume.source.clone()).chain(of_network).collect()
    }

    pub fn check(&self) -> Result<(), KeyError> {
        for directory in self.shared_directories() {
            let name = directory.strip_prefix(SHARED_FILES).and_then(|rest| rest.strip_prefix('/'));
            if !name.is_some_and(|name| is_host_name(name) && !name.starts_with('.')) {
                return Err(KeyError::new("volumes", format!("{directory:?} is not {SHARED_FILES}/NAME")));
            }
        }
        for (index, volume) in self.volumes.iter().enumerate() {
            let key = format!("volumes[{index}]");
            Volume::check_target(&volume.target).map_err(|reason| KeyError::new(&key, reason))?;
            if volume.source.as_ref().is_some_and(|source| volume.tmpfs || !source.starts_with('/')) {
                return Err(KeyError::new(key, "`source` must be an absolute path, and excludes `tmpfs`"));
            }
            if volume.sharing.is_some() && volume.source.is_none() {
                return Err(KeyError::new(key, "`sharing` requires `source`"));
            }
            if volume.subpath.as_deref().is_some_and(|path| !Volume::is_subpath(path)) {
                return Err(KeyError::new(key, "`subpath` must be a relative path without `..`"));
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

    /// Returns whether a path stays inside the directory at which it starts.
    pub fn is_subpath(path: &str) -> bool {
        Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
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
        let is_own_mount = ["/", "/dev"].iter().any(|own| path == Path::new(own));
        match is_own_mount || ["/proc", "/sys", "/run/stead"].iter().any(|own| path.starts_with(own)) {
            true => Err(format!("the node itself needs {target}")),
            false => Ok(()),
        }
    }
}
