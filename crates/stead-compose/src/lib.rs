//! Reads a [compose file](https://compose-spec.io), and converts it to a cluster file with a node for each service.
//!
//! [`Project::read`] needs no images, so mistakes are found before anything is downloaded. [`Project::cluster`] adds what the
//! images say. docs/guides/compose.md lists the keys.

mod convert;
mod dotenv;
mod entry;
mod interpolation;
mod mounts;
mod ports;
mod privileges;
mod read;
mod service;
#[cfg(test)]
mod tests;
mod values;
mod volumes;

pub use convert::Probe;
pub use read::is_compose_file;
pub use volumes::{Definition, Purpose, Storage};

use ipnet::Ipv4Net;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};
use stead_core::{Bytes, ClusterName, KeyError, NodeName};
use stead_spec::{privileges::Privileges, program::Limit};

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

/// A compose file with its variables replaced, and without the services of inactive profiles.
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
    /// The roles of the services whose profiles are not selected.
    #[serde(skip)]
    pub inactive: BTreeSet<String>,
    /// The subnet of the services' fixed addresses.
    pub subnet: Option<Ipv4Net>,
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
}

/// `None` leaves a setting to the image.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Service {
    pub name: String,
    /// The name as a DNS label.
    pub role: NodeName,
    pub image: String,
    pub pull_policy: PullPolicy,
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
    /// Whether the service restarts after exit code 0, too.
    pub always_restarts: bool,
    pub post_start: Vec<Hook>,
    pub health: HealthCheck,
    pub depends_on: BTreeMap<String, Condition>,
    pub hostname: Option<String>,
    pub aliases: Vec<String>,
    pub address: Option<Ipv4Addr>,
    pub ports: Vec<Port>,
    pub expose: Vec<u16>,
    pub mounts: Vec<Mount>,
    pub replicas: u32,
    pub memory: Option<Bytes>,
    pub cpus: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum PullPolicy {
    Missing,
    Always,
    Never,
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

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct HealthCheck {
    /// Starts with `CMD`, `CMD-SHELL` or `NONE`. Empty for the image's check.
    pub test: Vec<String>,
    pub timeout_us: Option<u64>,
    pub start_period_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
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
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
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
    Tmpfs,
}
