//! A point-in-time description of a cluster. A snapshot and a policy are the planner's only inputs.
//!
//! This module defines the format and its validation. The caller reads the engine's API and parses values such as
//! `limits.memory`, and the policy decides how the amounts are counted.

use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
pub use stead_core::engine_names::{InstanceId, MemberName, PoolName};
pub use stead_core::instance::Evacuation;
use stead_core::{Failure, FailureKind, SpecError, text};

/// The maximum for any memory, disk or CPU amount; 2^40 MiB is one exbibyte. With this limit, a sum over the whole
/// cluster fits easily in 128 bits, even when it is scaled to parts per million.
pub const MAX_AMOUNT: u64 = 1 << 40;
/// The maximum number of members in a snapshot. It is far above what the engines can handle.
pub const MAX_MEMBERS: usize = 10_000;
/// The maximum number of instances in a snapshot.
pub const MAX_INSTANCES: usize = 1_000_000;
/// The maximum size of a snapshot in JSON. For comparison, `stead fleet snapshot` prints 45 MiB for 3,000 members and
/// 60,000 instances. Instance settings and lists of excluded members add to that.
const MAX_JSON_BYTES: usize = 128 << 20;
/// The maximum length of a name, in bytes. The engines allow 63 for instances and members.
const MAX_NAME_BYTES: usize = 255;

/// A member's availability.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// The member is reachable and in service.
    Online,
    /// The member is unreachable, so no instance can be moved to or from it.
    Offline,
    /// The member was evacuated. Any instances that remain on it stay there until the member is restored.
    Evacuated,
    /// The member is reachable but accepts no work, for example while it waits for other members to be upgraded.
    Blocked,
}

/// The value of a member's `scheduler.instance` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Schedulable {
    /// Accepts any instance.
    All,
    /// Accepts only instances that target one of the member's cluster groups.
    Group,
    /// Accepts only manually placed instances. The planner does not move instances that are on such a member.
    Manual,
}

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's name in the cluster.
    pub name: MemberName,
    /// The architectures that the member supports, using the engine's names, such as `x86_64` and `i686`.
    pub architectures: BTreeSet<String>,
    /// Whether the member is online, offline, evacuated or blocked.
    pub state: MemberState,
    /// Which instances the engine's scheduler may place on the member.
    pub schedulable: Schedulable,
    /// The cluster groups that the member belongs to.
    #[serde(default)]
    pub cluster_groups: BTreeSet<String>,
    /// The member's failure domain, such as a rack, if known. Members in the same domain may fail together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The member's roles in the engine.
    #[serde(default)]
    pub roles: BTreeSet<String>,
    /// True if the member can run virtual machines.
    #[serde(default)]
    pub virtual_machines: bool,
    /// The memory available to instances, in MiB. It is ignored for an offline member, whose amounts are unknown.
    pub memory_mib: u64,
    /// The CPU capacity in millicores (1000 per hardware thread).
    pub cpu_milli: u64,
    /// The member's storage pools and their sizes in MiB. A null size means that the pool is shared or its size is
    /// unknown. Space in such a pool is not tracked.
    #[serde(default)]
    pub pools_mib: BTreeMap<PoolName, Option<u64>>,
    /// The networks that instances on this member can attach to.
    #[serde(default)]
    pub networks: BTreeSet<String>,
}

/// The type of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InstanceKind {
    /// A system container.
    Container,
    /// A virtual machine.
    VirtualMachine,
}

/// Memory and CPU amounts. Either is `None` if unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Amounts {
    /// Memory in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// CPU in millicores (thousandths of a hardware thread).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_milli: Option<u64>,
}

/// The reason that the engine would reject a particular instance on a particular member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Constraint {
    /// This pool has a leftover volume with the instance's name, so the engine cannot create the instance's volume.
    LeftOver(PoolName),
    /// The member lacks a custom volume that is attached to the instance.
    Volume {
        /// The pool that should contain the volume.
        pool: PoolName,
        /// The name of the custom volume.
        name: String,
    },
    /// The member has another custom volume with the name of one that would move with the instance.
    VolumeTaken {
        /// The pool that contains the volume.
        pool: PoolName,
        /// The name of the custom volume.
        name: String,
    },
    /// The member lacks the parent interface of one of the instance's devices.
    Parent(String),
    /// The instance's project is restricted to other cluster groups (`restricted.cluster.groups`).
    Project(String),
    /// The member's kernel cannot provide a sysctl value that the instance requires.
    Parameter {
        /// The sysctl name in dotted form.
        key: String,
        /// The required value, such as `262144 or more`.
        needs: String,
        /// The reason the requirement cannot be met, such as the current value.
        why: String,
    },
    /// The member's kernel lacks a module that the instance requires.
    Module(String),
    /// The server's placement scriptlet rejects the instance on this member.
    Scriptlet {
        /// The digest of the scriptlet's text. The rejection no longer applies once the scriptlet has changed.
        sha256: String,
        /// The scriptlet's error message.
        why: String,
    },
    /// The member has a fault, and receives no instances. The text continues a sentence that starts with its name.
    Unfit(String),
    /// The member has recently refused a move, with this error.
    Refused(String),
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeftOver(pool) => {
                write!(f, "has a leftover volume with the instance's name in pool {pool}")
            }
            Self::Volume { pool, name } => write!(f, "has no volume {name} in pool {pool}"),
            Self::VolumeTaken { pool, name } => write!(f, "has another volume {name} in pool {pool}"),
            Self::Parent(parent) => write!(f, "has no interface {parent}"),
            Self::Project(project) => write!(f, "is not in a cluster group that project {project} may use"),
            Self::Parameter { key, needs, why } => write!(f, "cannot set {key} to {needs}: {why}"),
            Self::Module(name) => write!(f, "has no kernel module {name}"),
            Self::Scriptlet { why, .. } => write!(f, "is rejected by the placement scriptlet ({why})"),
            Self::Unfit(fault) => f.write_str(fault),
            Self::Refused(error) => write!(f, "has just refused a move ({error})"),
        }
    }
}

/// The placement requirements of an existing or a new instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    /// The instance's project and name.
    pub id: InstanceId,
    /// Whether the instance is a container or a virtual machine.
    pub kind: InstanceKind,
    /// The instance's architecture, using the engine's name for it.
    pub architecture: String,
    /// The cluster group that the instance targets (`--target @group`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_group: Option<String>,
    /// The values of `limits.memory` and `limits.cpu`, if set.
    #[serde(default)]
    pub limits: Amounts,
    /// The space committed in each pool that holds the instance's disks, in MiB. It is 0 for disks without a size.
    #[serde(default)]
    pub disk_mib: BTreeMap<PoolName, u64>,
    /// The networks that the instance is attached to.
    #[serde(default)]
    pub networks: BTreeSet<String>,
    /// The instance's `user.stead.*` settings, by full key.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
    /// Members that are excluded for this instance regardless of the other rules, with the reason for each.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub barred: BTreeMap<MemberName, Constraint>,
}

/// The least disruptive migration method that the engine supports for an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Migration {
    /// Live migration, without stopping the instance.
    Live,
    /// Copy the running instance, stop it, copy the remaining changes, and start it on the target.
    Refresh,
    /// The instance can only be moved while stopped.
    Stopped,
    /// The instance cannot be moved.
    Never,
}

/// An existing instance and its current placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Instance {
    /// The instance's placement requirements.
    pub workload: Workload,
    /// The instance's current member.
    pub member: MemberName,
    /// True if the instance is running or frozen.
    pub running: bool,
    /// True if an evacuation stopped the instance, and it will be restarted after it is moved.
    #[serde(default)]
    pub resumes: bool,
    /// True if the engine deletes the instance when it stops.
    #[serde(default)]
    pub ephemeral: bool,
    /// The instance's `cluster.evacuate` behaviour.
    #[serde(default)]
    pub evacuation: Evacuation,
    /// True if the instance depends on something local to its member, such as a host device.
    #[serde(default)]
    pub pinned: bool,
    /// True if the instance's settings show that Terraform manages it. Terraform may recreate an instance that was
    /// moved.
    #[serde(default)]
    pub terraform: bool,
    /// The available migration method.
    pub migration: Migration,
    /// The amount of data that a move copies in MiB, or `None` if unknown.
    pub size_mib: Option<u64>,
    /// A lower bound on the amount of data that a move copies in MiB, used if `size_mib` is `None`. It is 0 if no bound
    /// is known.
    #[serde(default)]
    pub at_least_mib: u64,
    /// The instance's measured memory and CPU usage.
    #[serde(default)]
    pub measured: Amounts,
}

/// A point-in-time description of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    /// The cluster's members, in any order.
    pub members: Vec<Member>,
    /// The cluster's instances, in any order.
    pub instances: Vec<Instance>,
}

/// An invalid snapshot is classified as bad input. Code that builds a snapshot from the engine's responses overrides
/// this classification.
impl Failure for SnapshotError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// A snapshot failed validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Two members or two instances have the same name.
    #[error("duplicate {what} {name:?}")]
    Twice {
        /// Either "member" or "instance".
        what: &'static str,
        /// The duplicated name.
        name: String,
    },
    /// A name is empty or too long.
    #[error("{what} name {name:?} is empty or too long")]
    BadName {
        /// One of "member", "instance" or "project".
        what: &'static str,
        /// The invalid name, truncated to 80 characters.
        name: String,
    },
    /// An instance is on a member that the snapshot does not list.
    #[error("instance {instance} is on unknown member {member:?}")]
    NoSuchMember {
        /// The instance that refers to the member.
        instance: String,
        /// The unknown member name.
        member: String,
    },
    /// An amount exceeds [`MAX_AMOUNT`].
    #[error("{what} of {name:?} is {amount}, which exceeds the limit of {MAX_AMOUNT}")]
    TooMuch {
        /// The name of the field, such as `memory_mib`.
        what: &'static str,
        /// The name of the member or instance.
        name: String,
        /// The out-of-range value.
        amount: u64,
    },
    /// The snapshot exceeds [`MAX_MEMBERS`] or [`MAX_INSTANCES`].
    #[error("the snapshot has {count} {what}, which exceeds the limit of {limit}")]
    TooMany {
        /// Either "members" or "instances".
        what: &'static str,
        /// The number in the snapshot.
        count: usize,
        /// The maximum allowed.
        limit: usize,
    },
}

impl Snapshot {
    /// Parses and validates a snapshot in JSON.
    ///
    /// # Errors
    /// Fails if the text is malformed or inconsistent. The error includes the file, line and key where known.
    pub fn from_json(file: &str, json: &str) -> Result<Self, SpecError> {
        let snapshot: Self = text::from_json_with_limit(file, json, MAX_JSON_BYTES)?;
        snapshot.check().map_err(|e| SpecError {
            file: file.to_owned(),
            line: None,
            column: None,
            key: None,
            message: e.to_string(),
            suggestion: None,
        })?;
        Ok(snapshot)
    }

    /// Checks that names are unique, that every instance is on a listed member, and that amounts are in range.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), SnapshotError> {
        too_many("members", self.members.len(), MAX_MEMBERS)?;
        too_many("instances", self.instances.len(), MAX_INSTANCES)?;
        let mut names = BTreeSet::new();
        for m in &self.members {
            check_name("member", &m.name.0)?;
            if !names.insert(&m.name) {
                return Err(SnapshotError::Twice { what: "member", name: m.name.0.clone() });
            }
            bounded("memory_mib", &m.name, m.memory_mib)?;
            bounded("cpu_milli", &m.name, m.cpu_milli)?;
            for size in m.pools_mib.values().flatten() {
                bounded("pools_mib", &m.name, *size)?;
            }
        }
        let mut ids = std::collections::HashSet::with_capacity(self.instances.len());
        for i in &self.instances {
            i.workload.check()?;
            if !ids.insert(&i.workload.id) {
                return Err(SnapshotError::Twice { what: "instance", name: i.workload.id.to_string() });
            }
            if !names.contains(&i.member) {
                return Err(SnapshotError::NoSuchMember {
                    instance: i.workload.id.to_string(),
                    member: i.member.0.chars().take(80).collect(),
                });
            }
            bounded("size_mib", &i.workload.id, i.size_mib.unwrap_or(0))?;
            bounded("at_least_mib", &i.workload.id, i.at_least_mib)?;
            bounded("measured", &i.workload.id, i.measured.memory_mib.unwrap_or(0))?;
            bounded("measured", &i.workload.id, i.measured.cpu_milli.unwrap_or(0))?;
        }
        Ok(())
    }

    /// Returns a copy of the snapshot with each `(instance, target)` move applied.
    pub fn with_moves<'a>(&self, moves: impl IntoIterator<Item = (&'a InstanceId, &'a MemberName)>) -> Self {
        let mut after = self.clone();
        let at: std::collections::HashMap<InstanceId, usize> =
            self.instances.iter().enumerate().map(|(n, i)| (i.workload.id.clone(), n)).collect();
        for (id, to) in moves {
            if let Some(n) = at.get(id) {
                after.instances[*n].member = to.clone();
            }
        }
        after
    }
}

impl Workload {
    /// Checks that the workload's names are valid and its amounts are in range.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), SnapshotError> {
        check_name("instance", &self.id.name)?;
        check_name("project", &self.id.project)?;
        bounded("limits.memory", &self.id, self.limits.memory_mib.unwrap_or(0))?;
        bounded("limits.cpu", &self.id, self.limits.cpu_milli.unwrap_or(0))?;
        self.disk_mib.values().try_for_each(|size| bounded("disk_mib", &self.id, *size))
    }
}

fn too_many(what: &'static str, count: usize, limit: usize) -> Result<(), SnapshotError> {
    if count > limit { Err(SnapshotError::TooMany { what, count, limit }) } else { Ok(()) }
}

fn check_name(what: &'static str, name: &str) -> Result<(), SnapshotError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        return Err(SnapshotError::BadName { what, name: name.chars().take(80).collect() });
    }
    Ok(())
}

fn bounded(what: &'static str, name: &impl fmt::Display, amount: u64) -> Result<(), SnapshotError> {
    if amount > MAX_AMOUNT {
        return Err(SnapshotError::TooMuch { what, name: name.to_string(), amount });
    }
    Ok(())
}
