//! Builds the fault list of a cluster that was created before there was one.

use crate::{Layout, Record, state::faults::FaultList};
use stead_network::faults::{self, Partition, Schedule, Wire};
use stead_spec::faults::{Fault, Timing, WireFaults};

/// Returns the faults of a cluster that has no list. Earlier releases kept them only in the network's schedule.
pub(crate) fn fault_list(layout: &Layout) -> FaultList {
    let mut list = import(faults::schedule(&layout.network()));
    if list.entries.iter().any(|entry| entry.is_from_file) {
        list.timeline =
            Record::load(layout).ok().flatten().map(|record| record.spec.faults).unwrap_or_default();
    }
    list
}

fn import(schedule: Schedule) -> FaultList {
    let mut list = FaultList::default();
    let link = |wire: &Wire, faults: WireFaults| {
        let node = wire.name.split(':').next()?.parse().ok()?;
        Some(Fault::Link { node, network: wire.bridge.clone(), faults })
    };
    let partition = |Partition { groups, one_way, .. }: Partition| Fault::Partition {
        groups: groups.into_iter().map(|group| group.nodes).collect(),
        one_way,
    };
    let standing = schedule.persistent.iter().filter_map(|(wire, faults)| link(wire, *faults));
    for fault in standing.chain(schedule.partition.map(partition)) {
        list.add(fault, Timing::default(), false);
    }
    let Some(began_us) = schedule.began_us else { return list };
    let links =
        schedule.timeline.iter().filter_map(|timed| Some((timed.timing(), link(&timed.wire, timed.faults)?)));
    let partitions =
        schedule.timed_partitions.into_iter().map(|timed| (timed.timing(), partition(timed.partition)));
    for (timing, fault) in links.chain(partitions) {
        list.add(fault, timing.after(began_us), true);
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::faults::Entry;
    use std::time::Duration;
    use stead_core::format;

    #[test]
    fn faults_of_earlier_releases_are_imported() {
        let fixtures = stead_testkit::released::fixtures("network-faults.");
        assert!(!fixtures.is_empty());
        for (path, text) in fixtures {
            let old: Schedule = format::decode(&text).unwrap();
            let list = import(old.clone());
            let count = old.persistent.len()
                + old.timeline.len()
                + old.timed_partitions.len()
                + old.partition.iter().count();
            assert_eq!(list.entries.len(), count, "{}", path.display());
            for now_us in (0..100).map(|s| old.began_us.unwrap_or(0) + s * 1_000_000) {
                for (wire, _) in old.wires_at(Duration::from_micros(now_us)) {
                    let is_own =
                        |entry: &Entry| entry.fault.link().is_some_and(|(_, network)| network == wire.bridge);
                    assert!(list.entries.iter().any(|entry| is_own(entry) && entry.wanted(now_us).is_some()));
                }
            }
        }
    }
}
