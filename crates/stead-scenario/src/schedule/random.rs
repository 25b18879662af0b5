//! Chooses faults from a seed, and gives each node a rest after its fault.

use super::{
    TICK_US,
    generator::Generator,
    kinds::{Choice, Window},
    tried::Tried,
};
use crate::{
    Experiment,
    experiment::Candidates,
    file::{Kind, Random},
};
use stead_cluster_file::FaultRule;
use stead_core::NodeName;

/// Tracks which nodes may have a fault. All times are in ticks.
struct Rota {
    nodes: Vec<NodeName>,
    /// When each node may have its next fault.
    rested_at: Vec<u64>,
    /// How many nodes may have a fault, or rest from one, at once.
    limit: usize,
}

pub(super) fn choose(experiment: &Experiment, random: &Random, seed: u64) -> Vec<FaultRule> {
    let Candidates { nodes, targets } = experiment.candidates();
    let duration = experiment.scenario.duration();
    let end = duration.0 / TICK_US;
    let longest = random.longest(duration).0 / TICK_US;
    let rest = longest / 2;
    let mut rota = Rota { rested_at: vec![0; nodes.len()], limit: random.may_fail(nodes.len()), nodes };

    let mut generator = Generator(seed);
    let tried = Tried::default();
    let mut faults = Vec::new();
    let mut now = generator.within(longest / 5..=longest / 2);
    loop {
        let kind = generator.pick(&random.kinds);
        let length = generator.within(longest / 2..=longest);
        // An index beyond the targets means that the fault goes to nodes.
        let target = targets.get(generator.index(targets.len() + rota.nodes.len()));

        // A target may be any node, and a replacement needs all others. Other faults wait until one more node may fail.
        let is_alone = target.is_some() || kind.is_alone();
        let earliest = if is_alone { rota.all_rested_at() } else { rota.has_room_at() };
        now = now.max(earliest);
        let window = Window { start: now, length };
        if window.end() > end {
            return faults;
        }

        let victims = match target {
            Some(target) => vec![target.clone()],
            None => rota.take_victims(&mut generator, kind, now, window.end() + rest),
        };
        let choice = Choice {
            experiment,
            victims: &victims,
            window,
            number: generator.next(),
            tried: &tried,
            is_idle: false,
        };
        faults.extend(choice.rules(kind));
        now += if is_alone { length + rest } else { generator.within(longest / 2..=longest * 2) };
    }
}

impl Rota {
    fn all_rested_at(&self) -> u64 {
        self.rested_at.iter().copied().max().unwrap_or(0)
    }

    /// Returns the time from which fewer than `limit` nodes are unavailable.
    fn has_room_at(&self) -> u64 {
        let mut times = self.rested_at.clone();
        times.sort_unstable();
        times.get(self.nodes.len() - self.limit).copied().unwrap_or(0)
    }

    /// Chooses at least one rested node, and makes the chosen ones unavailable until `until`.
    fn take_victims(&mut self, generator: &mut Generator, kind: Kind, now: u64, until: u64) -> Vec<NodeName> {
        let total = self.nodes.len();
        let mut rested: Vec<usize> = (0..total).filter(|index| self.rested_at[*index] <= now).collect();
        let unavailable = total - rested.len();
        let mut most = self.limit - unavailable;
        if kind.others_needed() > 0 {
            most = most.min(total.saturating_sub(kind.others_needed())).max(1);
        }
        let count = 1 + generator.index(most);

        let mut victims = Vec::new();
        for _ in 0..count {
            let index = rested.swap_remove(generator.index(rested.len()));
            self.rested_at[index] = until;
            victims.push(self.nodes[index].clone());
        }
        victims.sort();
        victims
    }
}

#[cfg(test)]
mod tests {
    use crate::{experiment::end_us, fixtures::experiment, schedule::Schedule};
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use stead_cluster_file::FaultRule;

    fn victims(rule: &FaultRule) -> Vec<String> {
        let cut_off = rule.partition.iter().flatten().flatten().map(ToString::to_string);
        let of_link = rule.link.iter().map(|link| link.split(':').next().unwrap().to_owned());
        rule.node.iter().cloned().chain(cut_off).chain(of_link).collect()
    }

    #[test]
    fn a_seed_decides_the_schedule() {
        let found = experiment("duration: 30s\nrandom: {kinds: [power-cut, partition, delay], keep: none}");
        let lines = |seed| Vec::from_iter(Schedule::new(&found, seed).lines());
        assert_eq!(lines(7), lines(7));
        assert_ne!(lines(7), lines(8));
    }

    proptest! {
        #[test]
        fn limits_hold_for_every_seed(seed: u64, keep in 0..3usize, with_target: bool, longest in 1..40u64) {
            let (keep, limit) = [("majority", 1), ("one", 2), ("none", 3)][keep];
            let nodes = if with_target { "[node, leader]" } else { "[]" };
            let found = experiment(&format!(
                "targets: {{leader: {{run: x}}}}\n\
                 random: {{kinds: [power-cut, partition, loss], keep: {keep}, nodes: {nodes}, for: {longest}s}}"
            ));
            let schedule = Schedule::new(&found, seed);
            prop_assert!(!schedule.faults.is_empty());
            for rule in &schedule.faults {
                prop_assert!(end_us(rule) <= schedule.duration.0);
                let active = schedule.faults.iter().filter(|other| other.at <= rule.at && rule.at.0 < end_us(other));
                let hit: Vec<String> = active.flat_map(victims).collect();
                prop_assert_eq!(BTreeSet::from_iter(&hit).len(), hit.len());
                prop_assert!(hit.len() <= limit && !hit.contains(&"tester1".to_owned()));
                prop_assert!(hit.len() == 1 || !hit.contains(&"leader".to_owned()));
            }
        }
    }
}
