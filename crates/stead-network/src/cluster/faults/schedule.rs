//! The desired faults of a network's links, both persistent and timed, and which of them apply at a given time.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf, time::Duration};
use stead_model::{
    NodeName,
    faults::Faults,
    format::{Format, Stored},
};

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

/// The NIC of a QEMU machine, whose carrier is set over QMP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmNic {
    pub qmp_socket: PathBuf,
    /// The device's ID in QEMU.
    pub id: String,
}

/// Groups of nodes that exchange no frames with any node outside their own group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    pub groups: Vec<Group>,
}

/// One side of a [`Partition`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Group {
    pub nodes: Vec<NodeName>,
    /// The [`Wire::device`] of each link of these nodes.
    pub devices: Vec<String>,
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

impl WireFaults {
    /// Returns whether neither direction has faults.
    pub fn is_none(&self) -> bool {
        self.from.is_none() && self.to.is_none() && !self.no_carrier
    }

    fn with(self, other: &Self) -> Self {
        let no_carrier = self.no_carrier || other.no_carrier;
        Self { from: self.from.with(&other.from), to: self.to.with(&other.to), no_carrier }
    }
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

/// Returns whether an entry of the timeline is active at `now_us`, and the next time at which it starts or ends.
fn phase(at_us: u64, lasts_us: Option<u64>, every_us: Option<u64>, now_us: u64) -> (bool, Option<u64>) {
    let Some(since) = now_us.checked_sub(at_us) else { return (false, Some(at_us)) };
    let Some(lasts) = lasts_us else { return (true, None) };
    let (begun, phase) = match every_us.filter(|every| *every > 0) {
        Some(every) => (now_us - since % every, since % every),
        None => (at_us, since),
    };
    match (phase < lasts, every_us) {
        (true, _) => (true, begun.checked_add(lasts)),
        (false, Some(every)) => (false, begun.checked_add(every)),
        (false, None) => (false, None),
    }
}

impl TimedFault {
    fn at(&self, now_us: u64) -> (bool, Option<u64>) {
        phase(self.at_us, self.lasts_us, self.every_us, now_us)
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
    /// The partition that stays in effect until it is cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<Partition>,
    /// Partitions that start and end at scheduled times.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timed_partitions: Vec<TimedPartition>,
    /// The NIC behind each VM's device that has or had a carrier fault. Entries outlive their faults, so that a new
    /// supervisor can restore a carrier that a killed one has removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vm_nics: BTreeMap<String, VmNic>,
}

impl Stored for Schedule {
    const FORMAT: Format = Format::implicit("fault schedule");
}

impl Schedule {
    /// Returns the active faults of each link at `now` (time since boot), and when they next change.
    pub fn at(&self, now: Duration) -> (BTreeMap<Wire, WireFaults>, Option<Duration>) {
        let now_us = now.as_micros() as u64;
        let mut active: BTreeMap<Wire, WireFaults> = self.persistent.iter().cloned().collect();
        let mut next = None;
        for (began, timed) in
            self.began_us.iter().flat_map(|began| self.timeline.iter().map(move |t| (*began, t)))
        {
            let (is_active, changes) = timed.at(now_us.saturating_sub(began));
            if is_active {
                let faults = active.entry(timed.wire.clone()).or_default();
                *faults = faults.with(&timed.faults);
            }
            let changes = changes.and_then(|at| at.checked_add(began)).map(Duration::from_micros);
            next = [next, changes].into_iter().flatten().min();
        }
        active.retain(|_, faults| !faults.is_none());
        (active, next)
    }

    /// Returns the active partitions at `now` (time since boot), and when they next change.
    pub fn partitions_at(&self, now: Duration) -> (Vec<Partition>, Option<Duration>) {
        let (mut active, mut next) = (Vec::from_iter(self.partition.clone()), None);
        let Some(began) = self.began_us else { return (active, next) };
        let now_us = (now.as_micros() as u64).saturating_sub(began);
        for timed in &self.timed_partitions {
            let (is_active, changes) = phase(timed.at_us, timed.lasts_us, timed.every_us, now_us);
            active.extend(is_active.then(|| timed.partition.clone()));
            let changes = changes.and_then(|at| at.checked_add(began)).map(Duration::from_micros);
            next = [next, changes].into_iter().flatten().min();
        }
        (active, next)
    }

    /// Returns whether the schedule has partitions or carrier faults, which supervisors before version 2 cannot read.
    pub(super) fn needs_version_2(&self) -> bool {
        let mut all = self.persistent.iter().map(|(_, f)| f).chain(self.timeline.iter().map(|t| &t.faults));
        self.partition.is_some() || !self.timed_partitions.is_empty() || all.any(|faults| faults.no_carrier)
    }

    /// Replaces a link's persistent faults.
    pub fn set(&mut self, wire: Wire, faults: WireFaults) {
        self.persistent.retain(|(other, _)| other.device != wire.device);
        if !faults.is_none() {
            self.persistent.push((wire, faults));
        }
    }

    /// Returns a link's persistent faults.
    pub fn persistent(&self, wire: &Wire) -> WireFaults {
        self.persistent
            .iter()
            .find(|(other, _)| other.device == wire.device)
            .map(|(_, f)| *f)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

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
        assert_eq!(schedule.at(s(12)), (BTreeMap::new(), None), "the timeline has not started");
        schedule.began_us = Some(100_000_000);
        let seen = |schedule: &Schedule, at: u64| {
            let (active, next) = schedule.at(s(at));
            (active.len(), next.map(|next| next.as_secs()))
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
        schedule.set(wire(1), faults(3));
        schedule.set(wire(2), faults(3));
        assert_eq!(schedule.at(s(110)).0, BTreeMap::from([(wire(1), faults(7)), (wire(2), faults(3))]));
        assert_eq!(schedule.at(s(115)).0[&wire(1)], faults(3));
        schedule.set(wire(2), WireFaults::default());
        assert_eq!((seen(&schedule, 115).0, schedule.persistent(&wire(1))), (1, faults(3)));
        schedule.timeline = vec![timed(1, None, None)];
        assert_eq!(seen(&schedule, 500), (1, None));
    }

    proptest! {
        /// The active faults never change before the reported next change.
        #[test]
        fn faults_change_only_at_the_reported_time(
            timeline in proptest::collection::vec((0u8..3, 0u64..40, proptest::option::of(1u64..9), proptest::option::of(1u64..9)), 0..6),
            now in 0u64..100,
        ) {
            let timeline = timeline.into_iter().map(|(n, at_us, lasts_us, more)| TimedFault {
                wire: wire(n),
                faults: faults(u64::from(n) + 1),
                at_us,
                lasts_us,
                every_us: lasts_us.and_then(|lasts| Some(lasts + more?)),
            });
            let schedule = Schedule { timeline: timeline.collect(), began_us: Some(0), ..Schedule::default() };
            let at = |us: u64| schedule.at(Duration::from_micros(us));
            let (active, next) = at(now);
            let next = next.map_or(now + 50, |next| next.as_micros() as u64);
            prop_assert!(next > now);
            for later in now..next {
                prop_assert_eq!(&at(later).0, &active, "{} to {}", now, later);
            }
        }
    }
}
