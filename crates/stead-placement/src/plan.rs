//! The planner's output: an ordered list of moves, and a report on their effect and on any remaining violations.
//!
//! This module defines the types and their display text. The plan is computed by [`crate::plan()`].

use crate::{
    policy::{Downtime, GroupMode, GroupStrength},
    resource::Resource,
    settings::GroupId,
    snapshot::{Constraint, InstanceId, MemberName, MemberState, PoolName},
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The reason a member is not eligible for an instance, regardless of capacity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FilterReason {
    /// The member does not support this architecture.
    Architecture(String),
    /// The member cannot run virtual machines.
    VirtualMachines,
    /// The member is not in the cluster group that the instance targets.
    ClusterGroup(String),
    /// The member lacks a role that the instance requires.
    RoleMissing(String),
    /// The member has one of the policy's `avoid_roles`.
    RoleAvoided(String),
    /// The member lacks this storage pool.
    Pool(PoolName),
    /// The member lacks this network.
    Network(String),
    /// The member is being drained.
    Drained,
    /// The member accepts only instances that target one of its cluster groups.
    GroupOnly,
    /// The member accepts only manually placed instances.
    Manual,
    /// The member is not online.
    MemberIs(MemberState),
    /// The engine would reject the instance on this member.
    Barred(Constraint),
}

impl fmt::Display for FilterReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Architecture(a) => write!(f, "does not support the {a} architecture"),
            Self::VirtualMachines => f.write_str("cannot run virtual machines"),
            Self::ClusterGroup(g) => write!(f, "is not in cluster group {g}"),
            Self::RoleMissing(r) => write!(f, "lacks the role {r}"),
            Self::RoleAvoided(r) => write!(f, "has the role {r}, which is in the policy's avoid_roles"),
            Self::Pool(p) => write!(f, "has no pool {p}"),
            Self::Network(n) => write!(f, "has no network {n}"),
            Self::Drained => f.write_str("is being drained"),
            Self::GroupOnly => f.write_str("accepts only instances that target its cluster groups"),
            Self::Manual => f.write_str("accepts only manually placed instances"),
            Self::MemberIs(state) => f.write_str(match state {
                MemberState::Online => "is online",
                MemberState::Offline => "is offline",
                MemberState::Evacuated => "is evacuated",
                MemberState::Blocked => "is blocked",
            }),
            Self::Barred(constraint) => constraint.fmt(f),
        }
    }
}

/// The reason an instance cannot be moved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImmovableReason {
    /// The instance depends on something local to its member, such as a host device.
    Pinned,
    /// `user.stead.pin` is set.
    PinnedBySetting,
    /// The engine cannot migrate the instance.
    CannotMigrate,
    /// The instance is ephemeral, so stopping it for a move would delete it.
    Ephemeral,
    /// The instance's `cluster.evacuate` setting requires it to be stopped in place.
    StopsInPlace,
    /// The instance's `cluster.evacuate` setting requires live migration, which the engine cannot perform.
    OnlyLive,
    /// The instance's member is not online.
    MemberIs(MemberState),
    /// The instance's member accepts only manually placed instances.
    ManualMember,
    /// The move would cause more downtime than the policy allows.
    Downtime(Downtime),
    /// The instance was placed manually on a member that the scheduler would not choose.
    ByHand,
    /// No other member is eligible for the instance.
    NowhereElse,
}

impl fmt::Display for ImmovableReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pinned => "the instance is tied to its member",
            Self::PinnedBySetting => "the instance has user.stead.pin set",
            Self::CannotMigrate => "the engine cannot migrate the instance",
            Self::Ephemeral => "the instance is ephemeral, so stopping it for a move would delete it",
            Self::StopsInPlace => "the instance's cluster.evacuate setting keeps it on its member",
            Self::OnlyLive => "the instance's cluster.evacuate setting requires live migration, which the engine cannot perform",
            Self::MemberIs(MemberState::Offline) => "the instance's member is offline",
            Self::MemberIs(MemberState::Evacuated) => "the instance's member is evacuated",
            Self::MemberIs(_) => "the instance's member is blocked",
            Self::ManualMember => "the instance's member accepts only manually placed instances",
            Self::Downtime(Downtime::Short) => "the instance is running, and the policy allows no downtime",
            Self::Downtime(_) => "moving the instance requires stopping it, which the policy does not allow",
            Self::ByHand => "the instance was placed manually on a member that the scheduler would not choose",
            Self::NowhereElse => "no other member is eligible for the instance",
        })
    }
}

/// A violation of a hard constraint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Violation {
    /// An instance is on a member that is not suitable for it.
    Misplaced {
        /// The misplaced instance.
        instance: InstanceId,
        /// The instance's current member.
        member: MemberName,
        /// The reasons that the member is not suitable.
        why: Vec<FilterReason>,
    },
    /// More of a resource is committed on a member than its capacity allows.
    Overload {
        /// The overloaded member.
        member: MemberName,
        /// The overcommitted resource.
        resource: Resource,
        /// The committed amount, in MiB or millicores.
        promised: u64,
        /// The member's capacity including overcommit, in the same unit.
        usable: u64,
    },
    /// A strict group is not placed as required. Either instances of a spread group share a member, or instances of a
    /// compact group are on different members.
    Group {
        /// The affected group.
        group: GroupId,
        /// The mode that the group requires.
        mode: GroupMode,
        /// The number of instance pairs that are placed against the required mode.
        pairs: u64,
    },
    /// Instances share a failure domain although their group requires separate domains.
    Domains {
        /// The affected group.
        group: GroupId,
        /// The number of instance pairs that share a failure domain.
        pairs: u64,
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Misplaced { instance, member, why } => {
                let why: Vec<String> = why.iter().map(FilterReason::to_string).collect();
                write!(f, "{instance} should not be on {member}, which {}", why.join(" and "))
            }
            Self::Overload { member, resource: Resource::Cpu, promised, usable } => write!(
                f,
                "{member} has {} committed but a capacity of only {}",
                Resource::Cpu.show(*promised),
                Resource::Cpu.show(*usable)
            ),
            Self::Overload { member, resource, promised, usable } => write!(
                f,
                "{member} has {} of {resource} committed but a capacity of only {}",
                resource.show(*promised),
                resource.show(*usable)
            ),
            Self::Group { group, mode: GroupMode::Spread, .. } => {
                write!(f, "instances of the strictly spread group {group} share a member")
            }
            Self::Group { group, mode: GroupMode::Compact, .. } => {
                write!(f, "instances of the strictly compact group {group} are on different members")
            }
            Self::Domains { group, .. } => {
                write!(
                    f,
                    "instances of group {group} share a failure domain, but the group requires separate domains"
                )
            }
        }
    }
}

/// How certain it is that a violation cannot be repaired or an instance cannot be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// It is proven that no sequence of allowed moves solves the problem.
    Impossible,
    /// It is proven that the problem can be solved on its own, but not together with the others.
    AtOdds,
    /// The search found no solution, but one may exist.
    NotFound,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Impossible => "impossible",
            Self::AtOdds => "conflicts with other constraints",
            Self::NotFound => "no solution found",
        })
    }
}

/// A violation that the plan does not repair, with an explanation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Refusal {
    /// The remaining violation.
    pub violation: Violation,
    /// How certain it is that the violation cannot be repaired.
    pub verdict: Verdict,
    /// A human-readable explanation, including the relevant amounts.
    pub why: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.violation, self.verdict, self.why)
    }
}

/// The reason for a move.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// The instance must leave its current member.
    Misplaced,
    /// The source member is overcommitted on this resource.
    Overload(Resource),
    /// The move spreads a spread group over more members, or brings the instances of a compact group together.
    Group(GroupId),
    /// The move spreads a group across failure domains.
    Domains(GroupId),
    /// The move improves balance.
    Balance,
    /// The move frees capacity for a later move, or is one half of a swap.
    MakesRoom,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Misplaced => f.write_str("must leave its member"),
            Self::Overload(r) => write!(f, "{r} overcommitted"),
            Self::Group(g) => write!(f, "group {g}"),
            Self::Domains(g) => write!(f, "group {g} across domains"),
            Self::Balance => f.write_str("balance"),
            Self::MakesRoom => f.write_str("frees capacity"),
        }
    }
}

/// One step of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The instance to move.
    pub instance: InstanceId,
    /// The source member.
    pub from: MemberName,
    /// The target member.
    pub to: MemberName,
    /// The downtime that the move causes.
    pub downtime: Downtime,
    /// The amount of data to copy in MiB, or `None` if unknown.
    pub size_mib: Option<u64>,
    /// A lower bound on the data to copy in MiB, used if `size_mib` is `None`. It is 0 if no bound is known.
    #[serde(default)]
    pub at_least_mib: u64,
    /// The reasons for the move. There is always at least one.
    pub reasons: Vec<Reason>,
    /// The cluster's [`Imbalance`] before the move, in parts per million.
    pub imbalance_before_ppm: u64,
    /// The cluster's [`Imbalance`] after the move, in parts per million.
    pub imbalance_after_ppm: u64,
    /// The utilisation of the source member's most used resource before and after the move, in parts per million.
    pub from_level_ppm: (u64, u64),
    /// The utilisation of the target member's most used resource before and after the move, in parts per million.
    pub to_level_ppm: (u64, u64),
    /// The zero-based indices of the moves that must finish before this move starts. It may run concurrently with all
    /// other moves. A move reserves capacity on its target when it starts, and frees capacity on its source when it
    /// finishes.
    pub after: Vec<usize>,
}

/// A measure of how unevenly load is distributed. A value of 1 (1,000,000 ppm) is perfectly balanced.
///
/// A member's fair share of a resource is the utilisation that the member would have if all movable load were spread
/// evenly on top of the immovable load. The member's excess is how far its utilisation is above that share.
///
/// The imbalance is `1 + E / T`, where `E` is the highest excess and `T` is the mean utilisation of the most used
/// resource. Large instances can make perfect balance impossible, so `bound_ppm` gives a proven lower bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Imbalance {
    /// The imbalance before the plan, in parts per million.
    pub before_ppm: u64,
    /// The imbalance after the plan, in parts per million.
    pub after_ppm: u64,
    /// A lower bound on the imbalance of any placement, in parts per million.
    pub bound_ppm: u64,
}

/// A group whose instances are not spread out or kept together as configured, either before or after the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupReport {
    /// The affected group.
    pub group: GroupId,
    /// Whether the group is spread or compact.
    pub mode: GroupMode,
    /// Whether the mode is required or preferred.
    pub strength: GroupStrength,
    /// The number of instance pairs that violate the mode before the plan.
    pub pairs_before: u64,
    /// The number of instance pairs that violate the mode after the plan.
    pub pairs_after: u64,
    /// The number of instance pairs that share a failure domain before the plan. Always 0 for a compact group.
    #[serde(default)]
    pub domain_pairs_before: u64,
    /// The number of instance pairs that share a failure domain after the plan.
    #[serde(default)]
    pub domain_pairs_after: u64,
}

/// A warning about instance settings or a member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Finding {
    /// A setting has an invalid value and is treated as unset. An invalid `user.stead.pin` is treated as true.
    BadSetting {
        /// The instance that has the setting.
        instance: InstanceId,
        /// The configuration key.
        key: String,
        /// The invalid value.
        value: String,
    },
    /// A member is offline. Its instances are not moved, and its capacity and load are ignored.
    Offline {
        /// The offline member.
        member: MemberName,
        /// The number of instances on the member.
        instances: usize,
    },
    /// The plan moves instances that Terraform manages.
    Terraform {
        /// The Terraform-managed instances that the plan moves.
        instances: Vec<InstanceId>,
    },
    /// Instances in a group have conflicting settings. `spread` overrides `compact`, and `strict` overrides
    /// `preferred`.
    GroupDisagrees {
        /// The affected group.
        group: GroupId,
        /// The configuration key with conflicting values.
        key: String,
        /// An instance whose value is used.
        one: InstanceId,
        /// An instance whose value is ignored.
        other: InstanceId,
    },
    /// Instances that reach each other only while they are on one member. The caller has pinned them.
    LocalNetwork {
        /// The bridge that exists separately on each member.
        network: String,
        /// The instances that are attached to it.
        instances: Vec<InstanceId>,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadSetting { instance, key, value } => {
                write!(f, "{instance}: {key} has the invalid value {value:?}")
            }
            Self::Offline { member, instances: 0 } => write!(f, "{member} is offline"),
            Self::Offline { member, instances: 1 } => {
                write!(f, "{member} is offline, so its instance is neither moved nor counted")
            }
            Self::Offline { member, instances } => {
                write!(f, "{member} is offline, so its {instances} instances are neither moved nor counted")
            }
            Self::Terraform { instances } => write!(
                f,
                "Terraform manages {}: if the Terraform configuration sets a target, the next apply may \
                 destroy and recreate a moved instance; set user.stead.pin in that configuration to \
                 prevent the move",
                listed(instances)
            ),
            Self::LocalNetwork { network, instances } => write!(
                f,
                "{} stay together, because the bridge {network} does not connect members; if one of them does not \
                 need the others, list its NIC in user.stead.portable-devices",
                listed(instances)
            ),
            Self::GroupDisagrees { group, key, one, other } => {
                write!(
                    f,
                    "group {group}: {one} and {other} have different values for {key}; using the value from {one}"
                )
            }
        }
    }
}

/// Maximum number of names to list in a message.
const LISTED: usize = 3;

/// Formats names as `a, b, c and 7 more`.
fn listed(instances: &[InstanceId]) -> String {
    let names: Vec<String> = instances.iter().take(LISTED).map(ToString::to_string).collect();
    match instances.len().saturating_sub(LISTED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// A comparison of the cluster before and after the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// The imbalance before and after the plan.
    pub imbalance: Imbalance,
    /// The violations that exist before the plan.
    pub violations: Vec<Violation>,
    /// The violations that remain after the plan.
    pub refusals: Vec<Refusal>,
    /// The groups, strict or preferred, whose instances are not spread out or kept together as configured, either
    /// before or after the plan.
    pub groups: Vec<GroupReport>,
    /// Warnings about instance settings and members.
    pub findings: Vec<Finding>,
}

/// An ordered list of moves, with a report on their effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The moves in execution order. Each move is valid once the earlier ones have finished.
    pub moves: Vec<Move>,
    /// The effect of the moves, and the remaining violations.
    pub report: Report,
}
