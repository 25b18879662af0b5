//! API types for the server, projects, profiles, certificates and warnings.

use super::{Config, Devices, Member, config, nullable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response to `GET /1.0`.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Server {
    /// The server's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// The API extensions that the server supports.
    #[serde(default, deserialize_with = "nullable")]
    pub api_extensions: Vec<String>,
    /// Whether the client is `trusted` or `untrusted`.
    #[serde(default)]
    pub auth: String,
    /// Details about the server. Empty for untrusted clients.
    #[serde(default)]
    pub environment: Environment,
}

impl Server {
    /// Returns whether the server supports an API extension.
    pub fn has(&self, extension: &str) -> bool {
        self.api_extensions.iter().any(|e| e == extension)
    }

    /// Returns whether a live migration suspends the VM for the whole transfer. LXD before 5.0.3, and from 5.1 to 5.12,
    /// saves the VM's memory to its disk, copies the disk, and resumes the VM.
    pub fn suspends_to_migrate(&self) -> bool {
        !self.has("migration_vm_live")
    }
}

/// A server's addresses, certificate and software versions.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Environment {
    /// The listen addresses, as `address:port`.
    #[serde(default, deserialize_with = "nullable")]
    pub addresses: Vec<String>,
    /// The supported CPU architectures, with the native one first.
    #[serde(default, deserialize_with = "nullable")]
    pub architectures: Vec<String>,
    /// The available instance drivers: `lxc`, `qemu` or `lxc | qemu`.
    #[serde(default)]
    pub driver: String,
    /// The server certificate, in PEM format.
    #[serde(default)]
    pub certificate: String,
    /// The SHA-256 fingerprint of the certificate, in hexadecimal.
    #[serde(default)]
    pub certificate_fingerprint: String,
    /// The host's kernel version.
    #[serde(default)]
    pub kernel_version: String,
    /// Either `incus` or `lxd`.
    #[serde(default)]
    pub server: String,
    /// Whether the server is a cluster member.
    #[serde(default)]
    pub server_clustered: bool,
    /// The server's member name.
    #[serde(default)]
    pub server_name: String,
    /// The daemon's PID, which changes on restart. 0 if not reported.
    #[serde(default)]
    pub server_pid: i64,
    /// The engine version.
    #[serde(default)]
    pub server_version: String,
}

/// A project, which groups instances and their resources.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Project {
    /// The project name.
    pub name: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The project's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// The API paths of the objects in the project.
    #[serde(default, deserialize_with = "nullable")]
    pub used_by: Vec<String>,
}

impl Project {
    /// Returns whether a configuration key is true, in any spelling that the engines accept.
    pub fn is(&self, setting: &str) -> bool {
        stead_core::instance::is_true(self.config.get(setting).map(String::as_str))
    }
    /// Returns whether the project's restrictions forbid placing instances on `member`. See `AllowClusterMember` in the
    /// engine's internal/server/project/permissions.go.
    pub fn excludes(&self, member: &Member) -> bool {
        let groups = self.config.get("restricted.cluster.groups").map_or("", String::as_str);
        let mut allowed = groups.split(',').map(str::trim).filter(|g| !g.is_empty()).peekable();
        self.is("restricted")
            && allowed.peek().is_some()
            && !allowed.any(|g| member.groups.iter().any(|of| of == g))
    }
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> ProjectPut {
        ProjectPut { config: self.config.clone(), description: self.description.clone() }
    }
}

/// The fields of [`Project`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ProjectPut {
    /// The project's configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
}

/// The response to `GET /1.0/projects/NAME/state`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ProjectState {
    /// Usage keyed by resource, such as `containers`, `memory`, `cpu` or `disk`.
    #[serde(default, deserialize_with = "nullable")]
    pub resources: BTreeMap<String, ProjectUsage>,
}

/// A project's usage and limit for one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProjectUsage {
    /// The limit, or -1 if unlimited.
    pub limit: i64,
    /// The current usage.
    pub usage: i64,
}

/// A profile, which is a reusable set of instance configuration and devices.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Profile {
    /// The profile name.
    pub name: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The profile's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// The profile's devices.
    #[serde(default, deserialize_with = "nullable")]
    pub devices: Devices,
    /// The API paths of the instances that use the profile.
    #[serde(default, deserialize_with = "nullable")]
    pub used_by: Vec<String>,
}

impl Profile {
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> ProfilePut {
        ProfilePut {
            config: self.config.clone(),
            description: self.description.clone(),
            devices: self.devices.clone(),
        }
    }
}

/// The fields of [`Profile`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ProfilePut {
    /// The profile's configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
    /// The profile's devices.
    pub devices: Devices,
}

/// An entry in the trust store.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Certificate {
    /// The SHA-256 fingerprint, in hexadecimal.
    pub fingerprint: String,
    /// The name that the certificate is stored under.
    pub name: String,
    /// One of `client`, `server` and `metrics`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The certificate, in PEM format.
    #[serde(default)]
    pub certificate: String,
    /// Whether the certificate can access only the projects in `projects`.
    #[serde(default)]
    pub restricted: bool,
    /// The projects that a restricted certificate can access.
    #[serde(default)]
    pub projects: Vec<String>,
}

/// A warning raised by the server.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Warning {
    /// The warning's UUID.
    pub uuid: String,
    /// One of `new`, `acknowledged` and `resolved`.
    #[serde(default)]
    pub status: String,
    /// One of `low`, `moderate` and `high`.
    #[serde(default)]
    pub severity: String,
    /// The warning type, such as `Offline cluster member`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The most recent message.
    #[serde(default)]
    pub last_message: String,
    /// The number of occurrences.
    #[serde(default)]
    pub count: i64,
    /// The member that raised the warning. Empty if it applies to the entire cluster.
    #[serde(default)]
    pub location: String,
    /// The affected project.
    #[serde(default)]
    pub project: String,
    /// The API path of the affected object.
    #[serde(default)]
    pub entity_url: String,
    /// When the warning first occurred.
    #[serde(default)]
    pub first_seen_at: String,
    /// When the warning last occurred.
    #[serde(default)]
    pub last_seen_at: String,
}
