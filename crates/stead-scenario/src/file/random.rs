//! The `random` of a scenario.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use stead_core::{ImageName, NodeName};
use stead_spec::faults::{
    Time,
    kinds::{self, Chosen, Random as _},
};

/// The choices and limits of random faults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Random {
    /// The kinds to choose from. `[mix]` is a good start.
    pub kinds: Vec<Kind>,
    /// The nodes, roles and targets to choose from. Defaults to all nodes except routers, testers and those that run a
    /// workload. A fault on a target never overlaps another, and `keep` does not limit it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeName>,
    /// How many of these nodes have no random fault at any time. Defaults to `none` with `harsh` or `exhaustive`, and
    /// otherwise to `majority`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
    /// The longest duration of a fault. Without `harsh`, the shortest is half of it, and so is a node's rest after a fault.
    /// Defaults to 10s, or to a third of `duration` if that is less. With `exhaustive`, it defaults to 3s.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub lasts: Option<Time>,
    /// Let faults overlap, come in bursts, and hit nodes that are recovering. Each seed uses only some of the kinds.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub harsh: bool,
    /// Visit every crash point in turn, with a kill and with a power cut. Requires `kinds: [crash-point]`, and no `duration`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exhaustive: bool,
    /// The service for the kinds that need one. Without an engine, it defaults to all services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The targets for the kinds that hit pods. They must select pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<NodeName>,
    /// The commands of the kind `command`, such as a compaction. Stead also learns the crash points that they reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<RandomCommand>,
    /// The image of the kind `upgrade`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
}

/// A command that the seed may choose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RandomCommand {
    /// The command, for `sh -c`.
    pub run: String,
    /// The command that undoes it when the fault ends. It is repeated until it succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<String>,
    /// The node or target to run both on, or a role from which the seed chooses a node. Defaults to this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
}

macro_rules! define_kind {
    ($($Type:ident $Name:ident $weight:literal [$($attributes:tt)*])*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
        #[serde(rename_all = "kebab-case")]
        pub enum Kind {
            /// Sets `harsh`, and adds all kinds that the cluster supports, except `lose`, `clock`, `upgrade`, `failed-call`,
            /// `bit-flip` and `truncate`.
            Mix,
            /// Cut the nodes' power.
            PowerCut,
            /// Cut the nodes' power, and keep 10 to 90 % of their unsynced pages.
            PartialPowerCut,
            /// Pause the nodes.
            Pause,
            /// Separate the nodes from the others.
            Partition,
            /// Separate the nodes from all others but one, which reaches both sides.
            PartialPartition,
            /// Drop either what the nodes send to the others, or what they receive.
            OneWayPartition,
            /// Keep a service dead on the nodes.
            Kill,
            /// Stop a service gracefully, and keep it stopped.
            Restart,
            /// Replace the nodes with blank ones. This overlaps no other random fault.
            Lose,
            /// Delay the frames of the nodes' first link by 50 to 500 ms.
            Delay,
            /// Drop 10 to 50 % of the frames of the nodes' first link.
            Loss,
            /// Run one of `commands`.
            Command,
            /// Restart a node into `image`, for the rest of the run. This overlaps no other random fault.
            Upgrade,
            $($($attributes)* $Name,)*
            /// Make the nodes' first disk fail, and then cut their power.
            DiskErrors,
            /// Kill a service, or cut its node's power, at a crash point.
            CrashPoint,
            /// Hold a service's call at a crash point.
            SlowCall,
            /// Return EIO or ENOSPC at a crash point.
            FailedCall,
            /// Fail one block write when a service syncs, and later cut the power, which shows what the disk really has.
            FailedWrite,
            /// Stop a service, and flip a bit in a file that it writes. A run damages only a minority of the nodes, or one.
            BitFlip,
            /// Like `bit-flip`, but truncate the file by up to 4 KiB.
            Truncate,
            /// Kill the pods of one of `pods`, once.
            PodKill,
            /// Pause the pods of one of `pods`.
            PodPause,
            /// Drop all traffic of the pods of one of `pods`.
            PodPartition,
            /// Separate the pods of one of `pods` from the API server.
            ApiPartition,
            /// Delay the traffic of the pods of one of `pods` by 50 to 500 ms.
            PodDelay,
        }

        impl Kind {
            /// The kinds that are in [`kinds`], and how often the mix draws each.
            pub(crate) const IN_TABLE: &[(Self, usize)] = &[$((Self::$Name, $weight)),*];

            /// Returns the fault of such a kind. `number` decides its strength.
            #[allow(clippy::unit_arg, reason = "the value of a flag is `()`")]
            pub(crate) fn chosen(self, number: u64) -> Option<Chosen> {
                match self {
                    $(Self::$Name => Some(Chosen::$Type(kinds::$Type::random(number))),)*
                    _ => None,
                }
            }
        }

        /// Matches each kind that is in [`kinds`].
        macro_rules! kind_in_table {
            () => { $(Kind::$Name)|* };
        }
        pub(crate) use kind_in_table;
    };
}
stead_spec::with_random_faults!(define_kind);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Keep {
    /// More than half.
    Majority,
    /// At least one.
    One,
    /// All nodes may fail at once.
    None,
}

impl Random {
    pub(crate) const MIN_LONGEST: Time = Time(1_000_000);
    const DEFAULT_LONGEST: Time = Time(10_000_000);
    const DEFAULT_WAIT_FOR_POINT: Time = Time(3_000_000);

    pub(super) fn mix() -> Self {
        Self {
            kinds: vec![Kind::Mix],
            nodes: Vec::new(),
            keep: None,
            lasts: None,
            harsh: false,
            exhaustive: false,
            service: None,
            pods: Vec::new(),
            commands: Vec::new(),
            image: None,
        }
    }

    /// Returns the longest duration of a fault in a schedule of this duration.
    pub(crate) fn longest(&self, duration: Time) -> Time {
        match self.lasts {
            Some(lasts) => lasts,
            None if self.exhaustive => Self::DEFAULT_WAIT_FOR_POINT,
            None => Time((duration.0 / 3).clamp(Self::MIN_LONGEST.0, Self::DEFAULT_LONGEST.0)),
        }
    }

    pub(crate) fn is_harsh(&self) -> bool {
        self.harsh || self.kinds.contains(&Kind::Mix)
    }

    /// Returns how many of `nodes` may have a fault at once.
    pub(crate) fn may_fail(&self, nodes: usize) -> usize {
        // These kinds harm no node, and come one at a time.
        if self.keep.is_none() && self.kinds.iter().all(|kind| kind.hits_pods()) {
            return nodes.min(1);
        }
        let default = if self.is_harsh() || self.exhaustive { Keep::None } else { Keep::Majority };
        match self.keep.unwrap_or(default) {
            Keep::Majority => nodes.saturating_sub(1) / 2,
            Keep::One => nodes.saturating_sub(1),
            Keep::None => nodes,
        }
    }

    pub(crate) fn needs_crash_points(&self) -> bool {
        self.kinds.iter().any(|kind| kind.needs_crash_points())
    }

    /// Returns whether the faults depend on what a first run shows.
    pub fn needs_survey(&self) -> bool {
        self.needs_crash_points()
            || self.service.is_none() && self.kinds.iter().any(|kind| kind.needs_service())
    }
}

impl Kind {
    pub(crate) fn needs_service(self) -> bool {
        matches!(self, Self::Kill | Self::Restart) || self.needs_crash_points()
    }

    pub(crate) fn needs_crash_points(self) -> bool {
        self == Self::Mix || self.waits_for_call() || self.damages()
    }

    pub(crate) fn waits_for_call(self) -> bool {
        matches!(self, Self::CrashPoint | Self::SlowCall | Self::FailedCall | Self::FailedWrite)
    }

    pub(crate) fn hits_pods(self) -> bool {
        matches!(
            self,
            Self::PodKill | Self::PodPause | Self::PodPartition | Self::ApiPartition | Self::PodDelay
        )
    }

    /// Returns whether the fault can make a node's writes fail.
    pub(crate) fn fails_writes(self) -> bool {
        matches!(self, Self::Mix | Self::DiskErrors)
            || self.chosen(0).and_then(Chosen::storage_error).is_some()
    }

    pub(crate) fn needs_disk(self) -> bool {
        self == Self::DiskErrors || self.chosen(0).is_some_and(Chosen::is_of_disk)
    }

    pub(crate) fn damages(self) -> bool {
        matches!(self, Self::BitFlip | Self::Truncate)
    }

    /// Returns whether the fault needs all other nodes to run.
    pub(crate) fn is_alone(self) -> bool {
        matches!(self, Self::Lose | Self::Upgrade)
    }

    /// Returns how many nodes must stay outside the fault, or it would separate nothing.
    pub(crate) fn others_needed(self) -> usize {
        match self {
            Self::Partition | Self::OneWayPartition => 1,
            Self::PartialPartition => 2,
            _ => 0,
        }
    }
}
