//! The one type for every fault that Stead can inject into a cluster. Its targets are names, so a fault stays with its
//! link or disk when the host's devices change.

pub mod kinds;
pub(super) mod means;
pub(super) mod request;

use super::{CallError, Faults, FilePattern, Moment, Share, Time};
use kinds::{Effect, Kind as _};
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_core::{Bytes, names::NodeName};

macro_rules! define_fault {
    ($($Type:ident)*) => {
        /// A fault and its target.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
        pub enum Fault {
            /// Impairs the link between a node and a network.
            Link {
                node: NodeName,
                network: String,
                faults: WireFaults,
            },
            /// Drops the frames on a link that match a TCP or UDP port, a peer, or both.
            Filter {
                node: NodeName,
                network: String,
                port: Option<u16>,
                peer: Option<NodeName>,
                one_way: bool,
            },
            /// Nodes exchange frames only if they share a group. The nodes that no group lists form one more group. With
            /// `one_way`, only the frames that the first group sends are dropped.
            Partition {
                groups: Vec<Vec<NodeName>>,
                one_way: bool,
            },
            PowerCut {
                node: NodeName,
                /// The percentage of the unsynced pages that reach the disk first.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                kept_percent: Option<f64>,
            },
            /// A power cut after which the node has blank disks.
            Lose {
                node: NodeName,
            },
            Pause {
                node: NodeName,
            },
            $($Type(kinds::$Type),)*
            /// Without a node, the process is searched on all nodes.
            KillProcess {
                node: Option<NodeName>,
                process: Process,
            },
            PauseProcess {
                node: Option<NodeName>,
                process: Process,
            },
            /// Stops a service with its stop signal, and starts it again.
            RestartProcess {
                node: NodeName,
                process: Process,
            },
            /// Impairs or drops the traffic of a pod, which is searched on all nodes.
            PodTraffic {
                pod: Process,
                effect: PodEffect,
            },
            /// Changes one of the matching files permanently.
            Damage {
                node: NodeName,
                file: FilePattern,
                damage: Damage,
            },
            /// Waits for a moment of a service. The reaction then lasts until this fault ends.
            Triggered {
                node: NodeName,
                process: Process,
                moment: Moment,
                reaction: Reaction,
            },
        }

        /// Matches each fault that is in [`kinds`].
        macro_rules! in_table {
            () => { $(Fault::$Type(_))|* };
        }

        impl Fault {
            /// Returns the fault, if it is one of those in [`kinds`].
            pub fn in_table(&self) -> Option<&dyn Effect> {
                match self {
                    $(Self::$Type(fault) => Some(fault),)*
                    _ => None,
                }
            }

            /// Returns the error that programs get from their files during the fault.
            pub fn storage_error(&self) -> Option<CallError> {
                match self {
                    $(Self::$Type(_) => kinds::$Type::STORAGE_ERROR,)*
                    Self::Triggered { reaction: Reaction::FailWrite, .. } => Some(CallError::Eio),
                    Self::Triggered { reaction: Reaction::Fail(error), .. } => Some(*error),
                    _ => None,
                }
            }

            /// See [`kinds::Kind::SLOWS_MACHINE`].
            pub fn slows_machine(&self) -> bool {
                match self {
                    $(Self::$Type(_) => kinds::$Type::SLOWS_MACHINE,)*
                    _ => false,
                }
            }
        }
    };
}
kinds::with_fault_types!(define_fault);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Damage {
    FlipBits(u32),
    /// Removes this much from the end.
    Truncate(Bytes),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodEffect {
    /// Affects all the pod's traffic. `from` applies to the packets that the pod sends.
    Impair(WireFaults),
    DropApiServer,
    /// Drops the traffic with another pod.
    DropPeer(Process),
}

/// A link's faults in each direction.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WireFaults {
    /// Faults applied to frames that the node sends.
    #[serde(default)]
    pub from: Faults,
    /// Faults applied to frames that the node receives.
    #[serde(default)]
    pub to: Faults,
    /// Whether the node's interface has no carrier, which also stops all frames.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_carrier: bool,
}

/// The processes of one service, pod or instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Process {
    Service(String),
    /// `NAMESPACE/NAME`, or `CLUSTER:NAMESPACE/NAME` in a lab with several clusters.
    Pod(String),
    /// `NAME`, or `PROJECT/NAME` outside the default project.
    Instance(String),
}

impl Process {
    /// Returns the cluster that a pod's name starts with.
    pub fn cluster(&self) -> Option<&str> {
        let Self::Pod(name) = self else { return None };
        name.split_once(':').map(|(cluster, _)| cluster)
    }

    /// Adds a cluster to the name of a pod.
    pub fn in_cluster(&self, cluster: &NodeName) -> Self {
        match self.without_cluster() {
            Self::Pod(name) => Self::Pod(format!("{cluster}:{name}")),
            other => other,
        }
    }

    /// Returns the process as its node knows it.
    pub fn without_cluster(&self) -> Self {
        match self {
            Self::Pod(name) if let Some((_, name)) = name.split_once(':') => Self::Pod(name.to_owned()),
            other => other.clone(),
        }
    }
}

/// What happens at a [`Moment`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reaction {
    /// The held call runs.
    Continue,
    Fail(CallError),
    /// The disk fails to write one block of the file that is being synced.
    FailWrite,
    /// The service is killed before its call runs.
    Kill,
    /// The host injects another fault. For a power cut, the call is held until then.
    Inject(Box<Fault>),
}

impl Reaction {
    /// Returns a text such as `held for 15ms, then killed`.
    pub fn describe(&self, hold_us: u64) -> String {
        let held = format!("held for {}", Time(hold_us));
        let effect = match self {
            Self::Continue => return held,
            Self::Fail(error) => error.to_string(),
            Self::FailWrite => "one block write fails".to_owned(),
            Self::Kill => "killed".to_owned(),
            Self::Inject(fault) => format!("[{fault}]"),
        };
        if hold_us == 0 { effect } else { format!("{held}, then {effect}") }
    }
}

impl PodEffect {
    /// Names the properties that the effect sets, without their values. Effects with different settings add up.
    pub fn setting(&self) -> String {
        let Self::Impair(WireFaults { from, to, .. }) = self else { return self.to_string() };
        let properties = [
            ("one-way", from != to),
            ("down", from.down),
            ("delay", from.delay_us > 0),
            ("jitter", from.jitter_us > 0),
            ("loss", from.loss_percent > 0.0),
            ("corrupt", from.corrupt_percent > 0.0),
            ("duplicate", from.duplicate_percent > 0.0),
            ("reorder", from.reorder_percent > 0.0),
            ("rate", from.rate_bits > 0),
        ];
        let set: Vec<&str> =
            properties.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
        set.join(" ")
    }
}

impl WireFaults {
    /// Returns whether neither direction has faults.
    pub fn is_none(&self) -> bool {
        self.from.is_none() && self.to.is_none() && !self.no_carrier
    }

    /// Merges in the faults of `other`, as [`Faults::with`] does.
    pub fn with(self, other: &Self) -> Self {
        let no_carrier = self.no_carrier || other.no_carrier;
        Self { from: self.from.with(&other.from), to: self.to.with(&other.to), no_carrier }
    }
}

/// The part of a node to which a fault is limited.
enum Part<'a> {
    Link(&'a NodeName, &'a str),
    Disk(&'a str),
    Process(&'a Process),
}

impl Fault {
    /// Returns the node that the fault names. For a link, this is the node at its first end.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Partition { .. } | Self::PodTraffic { .. } => None,
            Self::KillProcess { node, .. } | Self::PauseProcess { node, .. } => node.as_ref(),
            Self::Link { node, .. }
            | Self::Filter { node, .. }
            | Self::PowerCut { node, .. }
            | Self::RestartProcess { node, .. }
            | Self::Damage { node, .. }
            | Self::Triggered { node, .. }
            | Self::Lose { node }
            | Self::Pause { node } => Some(node),
            in_table!() => Some(self.in_table()?.target().0),
        }
    }

    /// Names every variant, so that a new fault cannot be described and healed as one of a whole node by mistake.
    fn part(&self) -> Option<Part<'_>> {
        match self {
            Self::Link { node, network, .. } | Self::Filter { node, network, .. } => {
                Some(Part::Link(node, network))
            }
            in_table!() => self.in_table()?.target().1.map(Part::Disk),
            Self::KillProcess { process, .. }
            | Self::PauseProcess { process, .. }
            | Self::RestartProcess { process, .. }
            | Self::PodTraffic { pod: process, .. }
            | Self::Triggered { process, .. } => Some(Part::Process(process)),
            Self::Partition { .. }
            | Self::PowerCut { .. }
            | Self::Lose { .. }
            | Self::Pause { .. }
            | Self::Damage { .. } => None,
        }
    }

    /// Returns the node and the network of a link fault.
    pub fn link(&self) -> Option<(&NodeName, &str)> {
        let Part::Link(node, network) = self.part()? else { return None };
        Some((node, network))
    }

    /// Returns the serial number of the disk that the fault affects.
    pub fn disk(&self) -> Option<&str> {
        let Part::Disk(serial) = self.part()? else { return None };
        Some(serial)
    }

    pub fn process(&self) -> Option<&Process> {
        let Part::Process(process) = self.part()? else { return None };
        Some(process)
    }

    pub fn is_in_network(&self) -> bool {
        matches!(self, Self::Link { .. } | Self::Filter { .. } | Self::Partition { .. })
    }

    /// Returns whether the fault takes only a moment, and leaves nothing to undo, given whether it has a duration.
    pub fn is_momentary(&self, has_duration: bool) -> bool {
        match self {
            Self::KillProcess { .. } | Self::RestartProcess { .. } => !has_duration,
            _ => matches!(self, Self::Damage { .. }),
        }
    }

    /// Returns whether the fault's node is powered off.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::PowerCut { .. } | Self::Lose { .. })
    }

    /// Returns whether two faults set the same property of the same target, so that only one can be in effect.
    pub fn is_same_setting(&self, other: &Self) -> bool {
        match self {
            Self::PodTraffic { pod, effect } => matches!(
                other,
                Self::PodTraffic { pod: other_pod, effect: other_effect } if other_pod == pod && other_effect.setting() == effect.setting()
            ),
            Self::Filter { .. } | Self::Damage { .. } | Self::Triggered { .. } => self == other,
            _ if self.is_outage() => other.is_outage() && self.node() == other.node(),
            _ => {
                std::mem::discriminant(self) == std::mem::discriminant(other)
                    && (self.node(), self.link(), self.disk(), self.process())
                        == (other.node(), other.link(), other.disk(), other.process())
            }
        }
    }

    /// Describes the target, such as `node1`, `node1:lan` or `disk data of node1`.
    pub fn target(&self) -> String {
        match (self.node(), self.link(), self.disk(), self.process()) {
            (_, Some((node, network)), ..) => format!("{node}:{network}"),
            (Some(node), _, Some(disk), _) => format!("disk {disk} of {node}"),
            (Some(node), .., Some(process)) => format!("{process} on {node}"),
            (None, .., Some(process)) => process.to_string(),
            (Some(node), ..) => node.to_string(),
            (None, ..) => "network".to_owned(),
        }
    }

    /// Describes the fault without its target, such as `power cut` or `delay 20ms`.
    pub fn effect(&self) -> String {
        let direction = |one_way: bool| if one_way { "one-way " } else { "" };
        match self {
            Self::Link { faults, .. } => faults.to_string(),
            Self::PodTraffic { effect, .. } => effect.to_string(),
            Self::Filter { port, peer, one_way, .. } => {
                let port = port.map(|port| format!(" of port {port}")).unwrap_or_default();
                let peer = peer.as_ref().map(|peer| format!(" for peer {peer}")).unwrap_or_default();
                format!("{}drop{port}{peer}", direction(*one_way))
            }
            Self::Partition { groups, one_way } => {
                let names =
                    |group: &Vec<NodeName>| Vec::from_iter(group.iter().map(NodeName::as_str)).join(",");
                let groups = Vec::from_iter(groups.iter().map(names)).join(" | ");
                format!("{}partition {groups}", direction(*one_way))
            }
            Self::PowerCut { kept_percent: None, .. } => "power cut".to_owned(),
            Self::PowerCut { kept_percent: Some(percent), .. } => {
                format!("power cut that keeps {} of the unsynced writes", Share(*percent))
            }
            Self::Lose { .. } => "lost with its disks".to_owned(),
            Self::Pause { .. } | Self::PauseProcess { .. } => "paused".to_owned(),
            in_table!() => self.in_table().map(Effect::describe).unwrap_or_default(),
            Self::KillProcess { .. } => "killed".to_owned(),
            Self::RestartProcess { .. } => "restarted".to_owned(),
            Self::Damage { file, damage: Damage::FlipBits(1), .. } => format!("a bit of {file} flipped"),
            Self::Damage { file, damage: Damage::FlipBits(bits), .. } => {
                format!("{bits} bits of {file} flipped")
            }
            Self::Damage { file, damage: Damage::Truncate(bytes), .. } => {
                format!("{file} truncated by {} bytes", bytes.0)
            }
            Self::Triggered { moment, reaction, .. } => {
                format!("at {moment}: {}", reaction.describe(moment.hold_us))
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.target(), self.effect())
    }
}

/// Lists the two directions separately if their faults differ.
impl fmt::Display for WireFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.from.is_none(), self.to.is_none()) {
            (true, true) if self.no_carrier => f.write_str("no carrier"),
            _ if self.no_carrier => write!(f, "no carrier, {}", Self { no_carrier: false, ..*self }),
            _ if self.from == self.to => self.from.fmt(f),
            (true, _) => write!(f, "to the node: {}", self.to),
            (_, true) => write!(f, "from the node: {}", self.from),
            _ => write!(f, "from the node: {}; to the node: {}", self.from, self.to),
        }
    }
}

impl fmt::Display for PodEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Impair(faults) if faults.from == faults.to => faults.from.fmt(f),
            Self::Impair(faults) => write!(f, "from the pod: {}", faults.from),
            Self::DropApiServer => f.write_str("cut off from the API server"),
            Self::DropPeer(peer) => write!(f, "cut off from {peer}"),
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service {name}"),
            Self::Pod(name) => write!(f, "pod {name}"),
            Self::Instance(name) => write!(f, "instance {name}"),
        }
    }
}
