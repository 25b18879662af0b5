//! The desired faults of a network's links, both persistent and timed, and which of them apply at a given time.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};
use stead_core::{
    NodeName,
    format::{Format, Stored},
};
use stead_spec::faults::{Timing, WireFaults};

/// The host side of a link between a machine and a network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wire {
    /// The display name, such as `node1:eth1`.
    pub name: String,
    /// The interface name in the cluster's network namespace.
    pub device: String,
    /// The bridge that the interface is attached to when it has no faults.
    pub bridge: String,
    pub mtu: u16,
}

/// The NIC of a QEMU machine, whose carrier is set over QMP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmNic {
    pub qmp_socket: PathBuf,
    /// The device's ID in QEMU.
    pub id: String,
}

/// Groups of nodes that exchange no frames with any node outside their own groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    pub groups: Vec<Group>,
    /// Whether only the frames of the first group are dropped, and only those to the second group if there is one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_way: bool,
    /// The [`Wire::device`] of each link of the routers that no group lists. They carry the packets within each group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<String>,
}

/// One side of a [`Partition`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub nodes: Vec<NodeName>,
    /// The [`Wire::device`] of each link of these nodes.
    pub devices: Vec<String>,
    /// The addresses of these nodes, by which their packets are recognised behind [`Partition::routers`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
}

/// A partition that is scheduled on the timeline. The times are those of a [`TimedFault`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimedPartition {
    pub partition: Partition,
    pub at_us: u64,
    pub lasts_us: Option<u64>,
    pub every_us: Option<u64>,
}

/// Drops the frames of one link that match a port, a peer or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Filter {
    pub device: String,
    /// A TCP or UDP port, as the source or the destination.
    pub port: Option<u16>,
    pub peer: Option<Peer>,
    /// Whether only the frames that the device's node sends are dropped.
    pub one_way: bool,
}

/// The node at the other end of the traffic that a [`Filter`] drops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    pub devices: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// A network that connects exactly two machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cable {
    pub bridge: String,
    /// The [`Wire::device`] of each machine.
    pub ends: [String; 2],
}

/// A fault that is scheduled on the timeline.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimedFault {
    pub wire: Wire,
    pub faults: WireFaults,
    /// The start time, in microseconds from the start of the timeline.
    pub at_us: u64,
    /// The duration in microseconds, or `None` for no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasts_us: Option<u64>,
    /// The repeat period in microseconds, which must exceed the duration. `None` means the fault occurs once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_us: Option<u64>,
}

impl TimedFault {
    pub fn timing(&self) -> Timing {
        Timing { at_us: self.at_us, lasts_us: self.lasts_us, every_us: self.every_us }
    }
}

impl TimedPartition {
    pub fn timing(&self) -> Timing {
        Timing { at_us: self.at_us, lasts_us: self.lasts_us, every_us: self.every_us }
    }
}

/// The desired faults of a network's links.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// Incremented on each change, so that a caller can wait for its own change to be applied.
    pub revision: u64,
    /// Faults that stay in effect until they are cleared.
    #[serde(default)]
    #[serde(rename = "standing")]
    pub persistent: Vec<(Wire, WireFaults)>,
    /// Faults that start and end at scheduled times.
    #[serde(default)]
    pub timeline: Vec<TimedFault>,
    /// The start of the timeline, in microseconds since the host booted. `None` means the timeline is not running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub began_us: Option<u64>,
    /// A partition that stays in effect until it is cleared. Only earlier releases set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<Partition>,
    /// Partitions that start and end at scheduled times.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timed_partitions: Vec<TimedPartition>,
    /// The NIC behind each VM's device that has or had a carrier fault. Entries outlive their faults, so that a new
    /// supervisor can restore a carrier that a killed one has removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vm_nics: BTreeMap<String, VmNic>,
    /// Filters, with their times on the timeline.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<(Filter, Timing)>,
    /// The links whose ends share their carrier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cables: Vec<Cable>,
}

impl Stored for Schedule {
    const FORMAT: Format = Format::implicit("fault schedule");
}

impl Schedule {
    /// Returns whether an entry of the timeline is active at `now` (time since boot).
    fn is_active(&self, timing: Timing, now: Duration) -> bool {
        self.began_us.is_some_and(|began| timing.after(began).active_since(now.as_micros() as u64).is_some())
    }

    /// Returns the active faults of each link. The timeline overrides a persistent fault of the same kind.
    pub fn wires_at(&self, now: Duration) -> BTreeMap<Wire, WireFaults> {
        let mut active: BTreeMap<Wire, WireFaults> = self.persistent.iter().cloned().collect();
        for timed in self.timeline.iter().filter(|timed| self.is_active(timed.timing(), now)) {
            let faults = active.entry(timed.wire.clone()).or_default();
            *faults = faults.with(&timed.faults);
        }
        active.retain(|_, faults| !faults.is_none());
        active
    }

    pub fn partitions_at(&self, now: Duration) -> Vec<Partition> {
        let timed = self.timed_partitions.iter().filter(|timed| self.is_active(timed.timing(), now));
        self.partition.iter().chain(timed.map(|timed| &timed.partition)).cloned().collect()
    }

    pub fn filters_at(&self, now: Duration) -> Vec<Filter> {
        let active = self.filters.iter().filter(|(_, timing)| self.is_active(*timing, now));
        active.map(|(filter, _)| filter.clone()).collect()
    }

    /// Returns the next time at which an entry of the timeline starts or ends.
    pub fn next_change(&self, now: Duration) -> Option<Duration> {
        let links = self.timeline.iter().map(TimedFault::timing);
        let partitions = self.timed_partitions.iter().map(TimedPartition::timing);
        let all = links.chain(partitions).chain(self.filters.iter().map(|(_, timing)| *timing));
        let next = all.filter_map(|timing| timing.after(self.began_us?).next_change(now.as_micros() as u64));
        next.min().map(Duration::from_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_spec::faults::Faults;

    fn wire(n: u8) -> Wire {
        Wire { name: format!("node{n}:eth1"), device: format!("v{n}"), bridge: "lan".into(), mtu: 1500 }
    }
    fn faults(delay_us: u64) -> WireFaults {
        WireFaults {
            from: Faults { delay_us, ..Faults::default() },
            to: Faults::default(),
            no_carrier: false,
        }
    }
    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn timed_faults_start_stop_and_repeat() {
        let timed = |at: u64, lasts: Option<u64>, every: Option<u64>| TimedFault {
            wire: wire(1),
            faults: faults(7),
            at_us: at * 1_000_000,
            lasts_us: lasts.map(|n| n * 1_000_000),
            every_us: every.map(|n| n * 1_000_000),
        };
        let mut schedule = Schedule { timeline: vec![timed(10, Some(5), Some(20))], ..Schedule::default() };
        assert_eq!(schedule.next_change(s(12)), None, "the timeline has not started");
        schedule.began_us = Some(100_000_000);
        let seen = |schedule: &Schedule, at: u64| {
            (schedule.wires_at(s(at)).len(), schedule.next_change(s(at)).map(|next| next.as_secs()))
        };
        for (at, want) in [
            (99, (0, Some(110))),
            (110, (1, Some(115))),
            (115, (0, Some(130))),
            (131, (1, Some(135))),
            (136, (0, Some(150))),
        ] {
            assert_eq!(seen(&schedule, at), want, "at {at} s");
        }
        // The timeline overrides a persistent fault of the same kind.
        schedule.persistent = vec![(wire(1), faults(3)), (wire(2), faults(3))];
        assert_eq!(schedule.wires_at(s(110)), BTreeMap::from([(wire(1), faults(7)), (wire(2), faults(3))]));
        assert_eq!(schedule.wires_at(s(115))[&wire(1)], faults(3));
        schedule.timeline = vec![timed(1, None, None)];
        assert_eq!(seen(&schedule, 500), (2, None));
    }
}
