//! The kinds of fault that a harsh schedule chooses from, and the nodes on which each can occur.

use crate::{
    Experiment,
    experiment::{Candidates, Located},
    file::{Kind, Random},
};
use std::collections::BTreeMap;
use stead_core::NodeName;

/// The kinds of the mix, and how often each is drawn. [`Kind::IN_TABLE`] has more.
const MIX: [(Kind, usize); 15] = [
    (Kind::CrashPoint, 6),
    (Kind::Kill, 3),
    (Kind::PowerCut, 2),
    (Kind::PartialPowerCut, 2),
    (Kind::Partition, 3),
    (Kind::PartialPartition, 1),
    (Kind::OneWayPartition, 1),
    (Kind::Pause, 2),
    (Kind::SlowCall, 3),
    (Kind::FailedWrite, 2),
    (Kind::Command, 3),
    (Kind::Restart, 1),
    (Kind::Delay, 1),
    (Kind::Loss, 1),
    (Kind::DiskErrors, 1),
];
/// The kinds that the mix has in addition, if `pods` is set.
const POD_MIX: [(Kind, usize); 5] = [
    (Kind::PodKill, 3),
    (Kind::ApiPartition, 3),
    (Kind::PodPause, 2),
    (Kind::PodPartition, 2),
    (Kind::PodDelay, 1),
];
/// How often a kind that is listed beside the mix is drawn.
const LISTED_WEIGHT: usize = 3;
/// The first seed has the first possible kind of each group.
const MAJOR: [&[Kind]; 5] = [
    &[Kind::Kill, Kind::PodKill],
    &[Kind::Partition, Kind::PodPartition],
    &[Kind::PowerCut],
    &[Kind::Pause, Kind::PodPause],
    &[Kind::FullDisk, Kind::DiskErrors, Kind::SlowDisk],
];

pub(super) struct Mix {
    /// Each kind as often as it should be drawn. This is never empty, because every node can lose its power.
    pub lots: Vec<Kind>,
    /// The nodes on which each kind can occur.
    places: BTreeMap<Kind, Vec<NodeName>>,
}

impl Mix {
    pub fn new(experiment: &Experiment, random: &Random) -> Self {
        let Candidates { nodes, .. } = experiment.candidates();
        // With only targets, any member can become a victim.
        let nodes = if nodes.is_empty() { experiment.members() } else { nodes };
        let mut mix = Self { lots: Vec::new(), places: BTreeMap::new() };
        if random.kinds.contains(&Kind::Mix) {
            let of_pods = POD_MIX.into_iter().filter(|_| !random.pods.is_empty());
            let in_table = Kind::IN_TABLE.iter().copied().filter(|(_, weight)| *weight > 0);
            for (kind, weight) in MIX.into_iter().chain(in_table).chain(of_pods) {
                mix.add(kind, weight, places(experiment, random, kind, &nodes));
            }
        }
        for &kind in random.kinds.iter().filter(|kind| **kind != Kind::Mix) {
            // The session refuses a listed kind that is possible nowhere.
            let possible = places(experiment, random, kind, &nodes);
            mix.add(kind, LISTED_WEIGHT, if possible.is_empty() { nodes.clone() } else { possible });
        }
        mix
    }

    fn add(&mut self, kind: Kind, weight: usize, places: Vec<NodeName>) {
        if !places.is_empty() {
            self.lots.extend(std::iter::repeat_n(kind, weight));
            self.places.insert(kind, places);
        }
    }

    pub fn can_occur(&self, kind: Kind, node: &NodeName) -> bool {
        self.places.get(&kind).is_some_and(|places| places.contains(node))
    }

    pub fn major_kinds(&self) -> Vec<Kind> {
        MAJOR
            .iter()
            .filter_map(|group| group.iter().copied().find(|kind| self.places.contains_key(kind)))
            .collect()
    }
}

fn places(experiment: &Experiment, random: &Random, kind: Kind, nodes: &[NodeName]) -> Vec<NodeName> {
    let is_possible = |node: &&NodeName| match kind {
        Kind::PowerCut => true,
        Kind::Command => !random.commands.is_empty(),
        // A disk that no service writes to may not even be mounted.
        _ if kind.needs_disk() && !experiment.may_write_to_disk(node) => false,
        _ => experiment.check_kind(kind, node, &Located::default()).is_ok(),
    };
    nodes.iter().filter(is_possible).cloned().collect()
}
