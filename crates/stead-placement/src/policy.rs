//! The placement policy: overcommit ratios, balance weights, tolerance and limits on moves.
//!
//! This module defines the policy file's format, defaults and validation. It also computes how much of each resource is
//! reserved for an instance.

use crate::{
    resource::Resource,
    snapshot::{Amounts, Instance, InstanceKind, Member, MemberName, Workload},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use stead_core::{SpecError, text};

/// A percentage for each kind of resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PerResource {
    /// The percentage for memory.
    pub memory: u32,
    /// The percentage for CPU.
    pub cpu: u32,
    /// The percentage for each member-local storage pool.
    pub disk: u32,
}

impl PerResource {
    /// Returns the percentage for a resource.
    pub(crate) fn of(self, resource: &Resource) -> u32 {
        match resource {
            Resource::Memory => self.memory,
            Resource::Cpu => self.cpu,
            Resource::Disk(_) => self.disk,
        }
    }
}

/// The memory and CPU reserved for an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Commitment {
    /// Memory in MiB.
    pub memory_mib: u64,
    /// CPU in millicores (thousandths of a hardware thread).
    pub cpu_milli: u64,
}

/// How to size an instance that does not set `limits.memory` or `limits.cpu`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Unlimited {
    /// Use the amounts in `container` or `virtual_machine`.
    Default,
    /// Use a container's measured usage, falling back to the default. Virtual machines always use the default, because
    /// they have a fixed size even without limits.
    Measured,
}

/// Whether stopped instances count towards memory and CPU commitments. Their disks always count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Stopped {
    /// Count stopped instances, because they may be started at any time.
    Count,
    /// Ignore the memory and CPU of stopped instances.
    Ignore,
}

/// The downtime that a move causes. The values are ordered, so a policy that allows one value also allows all shorter
/// downtimes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Downtime {
    /// No downtime, because the move is a live migration or the instance is already stopped.
    None,
    /// The instance is stopped only while the last changes are copied.
    Short,
    /// The instance is stopped for the entire copy.
    Full,
}

impl Downtime {
    /// Returns whether a running instance is stopped.
    pub fn interrupts(self) -> bool {
        self != Self::None
    }
}

/// How a group's instances are distributed across members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GroupMode {
    /// Place each instance on a different member (anti-affinity).
    Spread,
    /// Place all instances on the same member (affinity).
    Compact,
}

/// Whether a group's mode is required or preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GroupStrength {
    /// A hard constraint that no move or placement may violate.
    Strict,
    /// A soft constraint that is followed where capacity allows.
    Preferred,
}

/// The defaults for groups whose instances do not specify these settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupDefaults {
    /// The default for `user.stead.group.mode`.
    pub mode: GroupMode,
    /// The default for `user.stead.group.strength`.
    pub strength: GroupStrength,
    /// The default for `user.stead.group.domains`.
    #[serde(default = "preferred")]
    pub domains: GroupStrength,
}

fn preferred() -> GroupStrength {
    GroupStrength::Preferred
}

/// A placement policy. All keys are optional, and unknown keys are rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Policy {
    /// How much of each resource may be committed, as a percentage of the member's physical amount.
    pub overcommit_percent: PerResource,
    /// The weight of each resource in the balance calculation. A resource with weight 0 is not balanced.
    pub weight_percent: PerResource,
    /// How to size instances that have no limits.
    pub unlimited: Unlimited,
    /// The default commitment for a container without limits.
    pub container: Commitment,
    /// The default commitment for a virtual machine without limits. The default matches the default VM size
    /// of Incus and LXD.
    pub virtual_machine: Commitment,
    /// Whether stopped instances count towards memory and CPU commitments.
    pub stopped: Stopped,
    /// The default group settings.
    pub group: GroupDefaults,
    /// Cluster groups to treat as failure domains. They apply to members that have no failure domain configured. Such a
    /// member's domain is the first listed group that it belongs to.
    pub domain_groups: Vec<String>,
    /// How far a member may exceed its fair share before instances are moved to improve balance. The value is a
    /// percentage of the cluster's mean utilisation.
    pub tolerance_percent: u32,
    /// The minimum improvement for a balancing move or swap, in the same unit as `tolerance_percent`. It does not apply
    /// to a move that brings a member within the tolerance.
    pub least_gain_percent: u32,
    /// The maximum number of moves in a plan. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_moves: Option<usize>,
    /// The maximum downtime that a move may cause for a running instance.
    pub downtime: Downtime,
    /// The members to drain, by moving all of their instances to other members.
    #[schemars(with = "BTreeSet<String>")]
    pub drain: BTreeSet<MemberName>,
    /// Members with any of these roles do not accept instances.
    pub avoid_roles: BTreeSet<String>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            // CPU can be time-shared, so it is safe to overcommit. Memory and disk are not.
            overcommit_percent: PerResource { memory: 100, cpu: 400, disk: 100 },
            // Uneven disk usage matters less than uneven memory usage. Capacity limits apply regardless of weight.
            weight_percent: PerResource { memory: 100, cpu: 100, disk: 50 },
            unlimited: Unlimited::Measured,
            // The typical size of a Debian container that runs one service.
            container: Commitment { memory_mib: 512, cpu_milli: 500 },
            virtual_machine: Commitment { memory_mib: 1024, cpu_milli: 1000 },
            stopped: Stopped::Count,
            group: GroupDefaults {
                mode: GroupMode::Spread,
                strength: GroupStrength::Preferred,
                domains: GroupStrength::Preferred,
            },
            domain_groups: Vec::new(),
            // A smaller imbalance is not noticeable and does not justify the cost of a move.
            tolerance_percent: 5,
            least_gain_percent: 1,
            max_moves: None,
            downtime: Downtime::Full,
            drain: BTreeSet::new(),
            avoid_roles: BTreeSet::new(),
        }
    }
}

/// Measured usage is rounded up to a multiple of these amounts, so that small fluctuations do not cause moves.
pub const STEP: Commitment = Commitment { memory_mib: 256, cpu_milli: 250 };

/// The maximum value for overcommit ratios, weights and tolerances.
pub const MAX_PERCENT: u32 = 10_000;

impl Policy {
    /// Parses and validates a policy in YAML or JSON.
    ///
    /// # Errors
    /// Fails on syntax errors, unknown keys and out-of-range values. The error includes the file, line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        let policy: Self = text::from_yaml(file, yaml)?;
        policy.check().map_err(|(key, message)| SpecError::for_key(file, yaml, key, message))?;
        Ok(policy)
    }

    /// Validates the policy's numeric values.
    ///
    /// # Errors
    /// Returns the first invalid key and a description of the problem.
    pub fn check(&self) -> Result<(), (&'static str, String)> {
        let (o, w) = (self.overcommit_percent, self.weight_percent);
        for (key, percent) in [("memory", o.memory), ("cpu", o.cpu), ("disk", o.disk)] {
            if percent == 0 || percent > MAX_PERCENT {
                return Err((
                    "overcommit_percent",
                    format!("{key}: must be between 1 and {MAX_PERCENT}, got {percent}"),
                ));
            }
        }
        for (key, percent) in [("memory", w.memory), ("cpu", w.cpu), ("disk", w.disk)] {
            if percent > MAX_PERCENT {
                return Err((
                    "weight_percent",
                    format!("{key}: must be at most {MAX_PERCENT}, got {percent}"),
                ));
            }
        }
        if (w.memory, w.cpu, w.disk) == (0, 0, 0) {
            return Err(("weight_percent", "all weights are 0, so nothing would be balanced".to_owned()));
        }
        for (key, percent) in
            [("tolerance_percent", self.tolerance_percent), ("least_gain_percent", self.least_gain_percent)]
        {
            if percent > MAX_PERCENT {
                return Err((key, format!("must be at most {MAX_PERCENT}, got {percent}")));
            }
        }
        for (key, c) in [("container", self.container), ("virtual_machine", self.virtual_machine)] {
            if c.memory_mib.max(c.cpu_milli) > crate::snapshot::MAX_AMOUNT {
                return Err((
                    key,
                    format!("memory_mib and cpu_milli must not exceed {}", crate::snapshot::MAX_AMOUNT),
                ));
            }
        }
        Ok(())
    }

    /// Returns a member's failure domain, if it has one.
    pub fn domain_of<'a>(&'a self, member: &'a Member) -> Option<&'a str> {
        let group = || self.domain_groups.iter().find(|g| member.cluster_groups.contains(*g));
        member.domain.as_deref().or_else(|| group().map(String::as_str))
    }

    /// Returns the memory and CPU committed to an existing instance.
    pub fn committed(&self, instance: &Instance) -> Commitment {
        if !(instance.running || instance.resumes) && self.stopped == Stopped::Ignore {
            return Commitment { memory_mib: 0, cpu_milli: 0 };
        }
        self.required(&instance.workload, instance.measured)
    }

    /// Returns the memory and CPU that a workload requires, given its measured usage.
    pub fn required(&self, workload: &Workload, measured: Amounts) -> Commitment {
        let default = match workload.kind {
            InstanceKind::Container => self.container,
            InstanceKind::VirtualMachine => self.virtual_machine,
        };
        let measured = match (self.unlimited, workload.kind) {
            (Unlimited::Measured, InstanceKind::Container) => Amounts {
                memory_mib: measured.memory_mib.map(|used| used.max(1).next_multiple_of(STEP.memory_mib)),
                cpu_milli: measured.cpu_milli.map(|used| used.max(1).next_multiple_of(STEP.cpu_milli)),
            },
            _ => Amounts::default(),
        };
        let limits = workload.limits;
        Commitment {
            memory_mib: limits.memory_mib.or(measured.memory_mib).unwrap_or(default.memory_mib),
            cpu_milli: limits.cpu_milli.or(measured.cpu_milli).unwrap_or(default.cpu_milli),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_keys_and_invalid_values_are_rejected() {
        let error = |yaml| Policy::from_yaml("p.yaml", yaml).unwrap_err().to_string();
        assert!(error("tolerance: 3\n").contains("unknown key \"tolerance\""), "{}", error("tolerance: 3\n"));
        assert_eq!(
            error("overcommit_percent: { memory: 0, cpu: 1, disk: 1 }\n"),
            "p.yaml:1: overcommit_percent: memory: must be between 1 and 10000, got 0"
        );
        assert!(
            error("weight_percent: { memory: 0, cpu: 0, disk: 0 }\n").contains("nothing would be balanced")
        );
        assert_eq!(Policy::from_yaml("p.yaml", "{}").unwrap(), Policy::default());
        let json = serde_json::to_string(&Policy::default()).unwrap();
        assert_eq!(Policy::from_yaml("p.yaml", &json).unwrap(), Policy::default());
    }
}
