//! Reads a [compose file](https://compose-spec.io), and converts it to a cluster file with a node for each service.
//!
//! [`Project::read`] needs no images, so mistakes are found before anything is downloaded. [`Project::cluster`] adds what the
//! images say. docs/guides/compose.md lists the keys.

mod convert;
mod load;
mod read;
#[cfg(test)]
mod tests;

pub use convert::{Probe, Purpose, Storage};
pub use read::is_compose_file;

use ipnet::Ipv4Net;
use load::Document;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::Arc,
};
use stead_core::{Bytes, ClusterName, KeyError, NodeName, SpecError};
use stead_spec::{
    Backend,
    node::{Dns, InlineFile},
    privileges::Privileges,
    program::{HealthCheck, Limit},
};

/// The variable that lists the services to leave out.
pub const SKIP_VARIABLE: &str = "STEAD_SKIP";
/// The variable that chooses the backend of the nodes.
pub const BACKEND_VARIABLE: &str = "STEAD_BACKEND";

/// What reading a compose file needs from the host. Relative paths start at the file's directory.
pub trait Surroundings {
    /// Returns a variable that overrides those of `.env`.
    fn variable(&self, name: &str) -> Option<String>;
    fn read(&self, path: &Path) -> io::Result<String>;
    fn kind(&self, path: &Path) -> PathKind;
    /// The last part of the directory's path.
    fn directory_name(&self) -> String;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    Missing,
    FileOrDirectory,
    /// A socket or a device.
    Special,
}

/// The merged compose files with their variables replaced, and without the services of inactive profiles.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Project {
    pub name: ClusterName,
    /// The name before it was made a cluster's name.
    #[serde(skip)]
    pub full_name: String,
    /// False if the name is that of the file's directory.
    #[serde(skip)]
    pub is_named: bool,
    /// Each service comes after those that it depends on.
    pub services: Vec<Service>,
    /// The roles of the services that are skipped, or whose profiles are not selected.
    #[serde(skip)]
    pub inactive: BTreeSet<String>,
    /// The networks in use, by their keys.
    pub networks: BTreeMap<String, Network>,
    /// The definitions of the named volumes in use, by their keys. A volume need not have one.
    pub volumes: BTreeMap<String, Definition>,
    /// The values of the variables in use whose names suggest a secret.
    #[serde(skip)]
    pub secrets: BTreeSet<String>,
    /// The keys that have no effect, or another one than with Docker.
    #[serde(skip)]
    pub warnings: Vec<KeyError>,
    /// Further warnings for [`Purpose::Test`].
    #[serde(skip)]
    pub test_warnings: Vec<KeyError>,
    /// The keys that [`Purpose::Up`] refuses, because the data would not be where the file puts it.
    #[serde(skip)]
    pub only_in_tests: Vec<KeyError>,
    /// `None` leaves the choice to the host.
    #[serde(skip)]
    pub backend: Option<Backend>,
    #[serde(skip)]
    document: Arc<Document>,
}

impl Project {
    /// Gives an error about a key of the merged files the file and the line that the key comes from.
    pub fn locate(&self, error: KeyError) -> SpecError {
        self.document.locate(error)
    }

    /// Returns the names of the further files that were merged into the first.
    pub fn overrides(&self) -> &[String] {
        &self.document.overrides
    }
}

/// An entry of the top-level `volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Definition {
    /// The name on this host, if it is not `PROJECT_KEY`.
    pub name: Option<String>,
    pub is_external: bool,
}

/// An entry of the top-level `networks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Network {
    /// The name that Docker gives it, if that is not `PROJECT_KEY`. It is the domain of its services.
    pub name: Option<String>,
    pub subnet: Option<Ipv4Net>,
    pub gateway: Option<Ipv4Addr>,
    /// The part of the subnet for the services without a fixed address.
    pub ip_range: Option<Ipv4Net>,
    /// Whether the network gives no default route.
    pub is_internal: bool,
    pub mtu: Option<u16>,
}

/// A service's place on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Attachment {
    pub aliases: Vec<String>,
    pub address: Option<Ipv4Addr>,
    pub gateway_priority: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Networking {
    /// By the keys of the networks. There is at least one.
    Networks(BTreeMap<String, Attachment>),
    /// The service has only a loopback interface.
    None,
    /// The service uses the interfaces of another one.
    Service(String),
}

/// How to build a service's image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Build {
    /// A directory or a URL.
    pub context: String,
    /// Relative to the context.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub args: BTreeMap<String, String>,
    /// Further options of the build command, which all builders know.
    pub options: Vec<String>,
}

/// What Docker does after a service has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct RestartPolicy {
    /// Whether the service restarts after exit code 0, too.
    pub after_success: bool,
    /// `None` for no limit.
    pub max_restarts: Option<u32>,
}

/// `None` leaves a setting to the image.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Service {
    pub name: String,
    /// The name as a DNS label.
    pub role: NodeName,
    pub image: String,
    pub pull_policy: PullPolicy,
    pub build: Option<Build>,
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    pub environment: BTreeMap<String, String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub group_add: Vec<String>,
    pub ulimits: BTreeMap<String, Limit>,
    pub privileges: Privileges,
    pub sysctls: BTreeMap<String, String>,
    pub stop_signal: Option<String>,
    pub stop_seconds: u32,
    pub restart: RestartPolicy,
    pub init: bool,
    pub read_only: bool,
    pub stdin_open: bool,
    pub post_start: Vec<Hook>,
    pub health: HealthCheck,
    pub depends_on: BTreeMap<String, Condition>,
    pub hostname: Option<String>,
    pub container_name: Option<String>,
    pub networking: Networking,
    /// The services that have another name for this one, by those names.
    pub links: BTreeMap<String, String>,
    /// `None` stands for the host.
    pub extra_hosts: Vec<(String, Option<IpAddr>)>,
    pub dns: Dns,
    pub ports: Vec<Port>,
    pub expose: Vec<u16>,
    pub mounts: Vec<Mount>,
    /// The services whose volumes this one mounts too, each with whether it gets them read-only.
    pub volumes_from: Vec<(String, bool)>,
    pub replicas: u32,
    pub memory: Option<Bytes>,
    pub millicpus: Option<u32>,
    pub pids: Option<u32>,
    /// The keys that Stead cannot reproduce. The service runs only without them.
    #[serde(skip)]
    pub refusals: Vec<KeyError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    Missing,
    Always,
    Never,
    Build,
}

/// A command of `post_start`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Hook {
    pub command: Vec<String>,
    pub is_privileged: bool,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub environment: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Port {
    pub target: u16,
    /// 0 selects any free port.
    pub published: u16,
    pub host_ip: Option<IpAddr>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Mount {
    pub target: String,
    pub source: MountSource,
    pub read_only: bool,
    /// The part of a volume to mount.
    pub subpath: Option<String>,
    /// Whether a new volume starts without the image's files.
    pub no_copy: bool,
}

impl Mount {
    fn new(target: &str, source: MountSource) -> Self {
        Self { target: target.to_owned(), source, read_only: false, subpath: None, no_copy: false }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MountSource {
    /// A volume with this name, or an anonymous one.
    Volume(Option<String>),
    /// An existing path on this host.
    Host(String),
    /// A path on this host that does not exist yet.
    Missing(String),
    /// The file of an entry of `configs`.
    Config(String),
    /// The file of an entry of `secrets`.
    Secret(String),
    /// An entry of `configs` or `secrets` that has no file.
    Inline(InlineFile),
    /// Has the mount options.
    Tmpfs(Vec<String>),
}
