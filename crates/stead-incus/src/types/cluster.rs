//! API types for clusters, members and groups.

use super::{Config, StorageSpace, config, nullable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response to `GET /1.0/cluster`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Cluster {
    /// The name of the member that responded.
    #[serde(default)]
    pub server_name: String,
    /// Whether the server is clustered.
    pub enabled: bool,
    /// The configuration keys that a joining member must provide.
    #[serde(default, deserialize_with = "nullable")]
    pub member_config: Vec<MemberConfigKey>,
}

/// A member-specific configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberConfigKey {
    /// Either `storage-pool` or `network`.
    pub entity: String,
    /// The name of the pool or network.
    pub name: String,
    /// The configuration key, such as `source`.
    pub key: String,
    /// The value for the joining member.
    #[serde(default)]
    pub value: String,
}

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Member {
    /// The member name.
    pub server_name: String,
    /// The member's URL, as `https://address:port`.
    #[serde(default)]
    pub url: String,
    /// Whether the member stores a copy of the database.
    #[serde(default)]
    pub database: bool,
    /// One of `Online`, `Offline`, `Evacuated`, `Blocked`, `Evacuating` and `Restoring`.
    pub status: String,
    /// A human-readable explanation of the status.
    #[serde(default)]
    pub message: String,
    /// The member's roles, such as `database` and `database-leader`.
    #[serde(default, deserialize_with = "nullable")]
    pub roles: Vec<String>,
    /// The member's configuration, such as `scheduler.instance` and `user.*` keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// The CPU architecture.
    #[serde(default)]
    pub architecture: String,
    /// The failure domain, which is `default` unless configured.
    #[serde(default)]
    pub failure_domain: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The cluster groups that the member belongs to.
    #[serde(default, deserialize_with = "nullable")]
    pub groups: Vec<String>,
}

/// The roles of a database voter. LXD 6.7 renamed `database` to `database-voter`.
const VOTER_ROLES: [&str; 3] = ["database", "database-voter", "database-leader"];
const NON_VOTER_ROLES: [&str; 2] = ["database-standby", "database-client"];

impl Member {
    /// Returns whether the member is known to count towards the database quorum.
    pub fn is_voter(&self) -> bool {
        // Old servers do not report roles.
        self.roles.iter().any(|role| VOTER_ROLES.contains(&role.as_str()))
            || self.roles.is_empty() && self.database
    }
    /// Returns a database role that this library does not know. Such a member may or may not be a voter.
    pub fn unknown_database_role(&self) -> Option<&str> {
        let is_known = |role: &str| VOTER_ROLES.contains(&role) || NON_VOTER_ROLES.contains(&role);
        self.roles.iter().map(String::as_str).find(|role| role.starts_with("database") && !is_known(role))
    }
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> MemberPut {
        MemberPut {
            roles: self.roles.clone(),
            failure_domain: self.failure_domain.clone(),
            description: self.description.clone(),
            config: self.config.clone(),
            groups: self.groups.clone(),
        }
    }
}

/// The fields of [`Member`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct MemberPut {
    /// The member's roles. Roles that the engine assigns must be left unchanged.
    pub roles: Vec<String>,
    /// The failure domain.
    pub failure_domain: String,
    /// A free-form description.
    pub description: String,
    /// The member's configuration keys.
    pub config: Config,
    /// The member's cluster groups. At least one is required.
    pub groups: Vec<String>,
}

/// The response to `GET /1.0/cluster/members/NAME/state`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct MemberState {
    /// Load, memory and uptime, from `sysinfo(2)`.
    pub sysinfo: SystemInfo,
    /// The disk usage of each storage pool on this member.
    #[serde(default, deserialize_with = "nullable")]
    pub storage_pools: BTreeMap<String, StorageSpace>,
}

/// A member's uptime, load and memory usage.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct SystemInfo {
    /// Seconds since boot.
    #[serde(rename = "uptime")]
    pub uptime_s: i64,
    /// Load averages over 1, 5 and 15 minutes.
    #[serde(deserialize_with = "nullable")]
    pub load_averages: Vec<f64>,
    /// Total memory in bytes.
    pub total_ram: u64,
    /// Free memory in bytes, excluding caches and buffers.
    pub free_ram: u64,
    /// Shared memory in bytes.
    pub shared_ram: u64,
    /// Memory used by buffers, in bytes.
    pub buffered_ram: u64,
    /// Total swap space in bytes.
    pub total_swap: u64,
    /// Free swap space in bytes.
    pub free_swap: u64,
    /// Number of processes.
    pub processes: u32,
}

/// A named group of cluster members.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct ClusterGroup {
    /// The group name.
    pub name: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The names of the group's members.
    #[serde(default, deserialize_with = "nullable")]
    pub members: Vec<String>,
    /// The group's configuration, or `None` if the server lacks the `clustering_groups_config` extension.
    #[serde(default)]
    pub config: Option<Config>,
}

impl ClusterGroup {
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> ClusterGroupPut {
        ClusterGroupPut {
            description: self.description.clone(),
            members: self.members.clone(),
            config: self.config.clone(),
        }
    }
}

/// The fields of [`ClusterGroup`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ClusterGroupPut {
    /// A free-form description.
    pub description: String,
    /// The names of the group's members.
    pub members: Vec<String>,
    /// The group's configuration keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<Config>,
}
