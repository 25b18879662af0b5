//! Chooses faults from a seed that overlap, come in bursts, and hit nodes while they recover.
//!
//! A schedule is a series of episodes, most of which wait for the system to work again.

use super::{
    TICK_US,
    generator::Generator,
    kinds::{Choice, Window},
};
use crate::{
    Experiment,
    experiment::{Candidates, Located},
    file::{Kind, Random},
};
use std::collections::BTreeSet;
use stead_model::{NodeName, cluster::FaultRule};

/// The kinds of the mix, and how often each is drawn.
const MIX: [(Kind, usize); 17] = [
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
    (Kind::SlowDisk, 1),
    (Kind::FullDisk, 1),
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
/// The shortest fault. Some kinds divide it between two rules.
const MIN_TICKS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Single,
    /// One fault on as many nodes as may fail.
    Everywhere,
    /// Each fault starts before the previous one ends.
    Overlap,
    /// A second fault follows soon after the first.
    DuringRecovery,
    /// Many short faults of one kind.
    Burst,
}

const SHAPES: [Shape; 8] = [
    Shape::Single,
    Shape::Single,
    Shape::Everywhere,
    Shape::Everywhere,
    Shape::Overlap,
    Shape::Overlap,
    Shape::DuringRecovery,
    Shape::Burst,
];

/// How many nodes a fault goes to.
#[derive(Debug, Clone, Copy)]
enum Spread {
    /// Usually one, and sometimes more.
    Few,
    /// As many as may fail.
    Widest,
}

/// A fault of the current episode.
struct Placed {
    kind: Kind,
    victims: Vec<NodeName>,
    window: Window,
}

struct Planner<'a> {
    experiment: &'a Experiment,
    generator: Generator,
    /// This seed's kinds. One may be repeated.
    kinds: Vec<Kind>,
    nodes: Vec<NodeName>,
    targets: Vec<NodeName>,
    /// How many nodes may have a fault at once.
    limit: usize,
    longest: u64,
}

pub(super) fn choose(experiment: &Experiment, random: &Random, seed: u64) -> Vec<FaultRule> {
    let Candidates { nodes, targets } = experiment.candidates();
    let duration = experiment.scenario.duration();
    let mut generator = Generator(seed);
    let available = available_kinds(experiment, random, &nodes);
    // Each seed has only a few kinds, so that they recur and combine.
    let kind_count = generator.within(2..=6);
    let kinds = (0..kind_count).map(|_| generator.pick(&available)).collect();
    let limit = random.may_fail(nodes.len());
    let longest = random.longest(duration).0 / TICK_US;
    let mut planner = Planner { experiment, generator, kinds, nodes, targets, limit, longest };

    let mut faults = Vec::new();
    let mut now = planner.generator.within(0..=10);
    while now + MIN_TICKS <= duration.0 / TICK_US {
        let mut episode = planner.episode(now);
        episode.retain(|fault| fault.window.end() * TICK_US <= duration.0);
        let mut rules: Vec<FaultRule> = episode.iter().flat_map(|fault| planner.rules(fault)).collect();
        let is_alone = episode.iter().any(|fault| fault.kind.is_alone());
        let waits = !planner.generator.one_in(5) || is_alone;
        if let Some(first) = rules.first_mut() {
            first.after_recovery = waits && !faults.is_empty();
        }
        faults.extend(rules);
        let end = episode.iter().map(|fault| fault.window.end()).max().unwrap_or(now);
        now = end + planner.generator.within(2..=15);
    }
    faults
}

/// Returns each kind as often as it should be drawn. The result is never empty, because every node can lose its power.
fn available_kinds(experiment: &Experiment, random: &Random, nodes: &[NodeName]) -> Vec<Kind> {
    let mut weights = Vec::new();
    if random.kinds.contains(&Kind::Mix) {
        // With only targets, any member can become a victim.
        let victims = if nodes.is_empty() { experiment.members() } else { nodes.to_vec() };
        weights.extend(MIX.into_iter().filter(|(kind, _)| is_possible(experiment, random, *kind, &victims)));
        if !random.pods.is_empty() {
            weights.extend(POD_MIX);
        }
    }
    let listed = random.kinds.iter().filter(|kind| **kind != Kind::Mix);
    weights.extend(listed.map(|kind| (*kind, LISTED_WEIGHT)));
    weights.into_iter().flat_map(|(kind, weight)| std::iter::repeat_n(kind, weight)).collect()
}

/// Returns whether the mix can have this kind, given the nodes that may become its victims.
fn is_possible(experiment: &Experiment, random: &Random, kind: Kind, nodes: &[NodeName]) -> bool {
    let mut verdicts = nodes.iter().map(|node| experiment.check_kind(kind, node, &Located::default()));
    match kind {
        Kind::PowerCut => true,
        Kind::Command => !random.commands.is_empty(),
        Kind::SlowDisk | Kind::FullDisk | Kind::DiskErrors => {
            // A disk that no service writes to may not even be mounted.
            let uses_disks = experiment.survey.get().is_none_or(|survey| !survey.points.is_empty());
            uses_disks && verdicts.all(|verdict| verdict.is_ok())
        }
        _ if kind.needs_service() => verdicts.any(|verdict| verdict.is_ok()),
        _ => verdicts.all(|verdict| verdict.is_ok()),
    }
}

impl Placed {
    fn overlaps(&self, window: Window) -> bool {
        self.window.start <= window.end() && window.start <= self.window.end()
    }

    /// Returns whether a victim cannot have a fault of this kind at the same time. A node that is off, paused or behind
    /// a lossy link may not get its second fault. A partition, which is a kind that needs other nodes, hinders nothing.
    fn hinders(&self, kind: Kind) -> bool {
        let involves_partition = self.kind.others_needed() > 0 || kind.others_needed() > 0;
        !involves_partition && self.kind != Kind::Command
    }
}

impl Planner<'_> {
    fn episode(&mut self, start: u64) -> Vec<Placed> {
        let kind = self.generator.pick(&self.kinds);
        let mut window = Window { start, length: self.length(kind) };
        // A target may be any node, so nothing can overlap its fault.
        let index = self.generator.index(self.targets.len() + self.nodes.len());
        if let Some(target) = self.targets.get(index) {
            return vec![Placed { kind, victims: vec![target.clone()], window }];
        }
        let shape = if kind.is_alone() { Shape::Single } else { self.generator.pick(&SHAPES) };
        let mut episode = Vec::new();
        match shape {
            Shape::Single => self.place(&mut episode, kind, window, Spread::Few),
            Shape::Everywhere => self.place(&mut episode, kind, window, Spread::Widest),
            Shape::Overlap | Shape::DuringRecovery => {
                self.place(&mut episode, kind, window, Spread::Few);
                for _ in 0..self.generator.within(1..=2) {
                    let start = match shape {
                        Shape::Overlap => window.start + self.generator.within(1..=window.length),
                        _ => window.end() + self.generator.within(1..=15),
                    };
                    let next = self.generator.pick(&self.kinds);
                    window = Window { start, length: self.length(next) };
                    if !next.is_alone() {
                        self.place(&mut episode, next, window, Spread::Few);
                    }
                }
            }
            Shape::Burst => {
                for _ in 0..self.generator.within(3..=6) {
                    let takes_time = kind.waits_for_call() || kind == Kind::Command;
                    let shortest = if takes_time { 10 } else { MIN_TICKS };
                    window.length = self.generator.within(shortest..=shortest + 6).min(self.longest);
                    self.place(&mut episode, kind, window, Spread::Few);
                    window.start = window.end() + self.generator.within(1..=10);
                }
            }
        }
        episode
    }

    /// Short faults find races, and long ones outlast timeouts.
    fn length(&mut self, kind: Kind) -> u64 {
        let longest = self.longest;
        let range = match (kind, self.generator.index(4)) {
            (Kind::SlowCall | Kind::FailedWrite, _) => longest / 3..=longest,
            // The service needs time to reach the call.
            (Kind::CrashPoint | Kind::FailedCall, 0) => longest / 2..=longest,
            (Kind::CrashPoint | Kind::FailedCall | Kind::Command, _) => longest / 5..=longest / 3,
            (_, 0) => MIN_TICKS..=10,
            (_, 1 | 2) => longest / 10..=longest / 2,
            _ => longest / 2..=longest,
        };
        let shortest = if kind.waits_for_call() { 4 * MIN_TICKS } else { MIN_TICKS };
        self.generator.within(range).max(shortest)
    }

    /// Adds a fault, unless no node can have it at that time.
    fn place(&mut self, episode: &mut Vec<Placed>, kind: Kind, window: Window, spread: Spread) {
        let mut faulty = BTreeSet::new();
        let mut busy = BTreeSet::new();
        for other in episode.iter().filter(|other| other.overlaps(window)) {
            faulty.extend(&other.victims);
            if other.hinders(kind) {
                busy.extend(&other.victims);
            }
        }

        let wanted = self.victim_count(kind, spread);
        let mut free: Vec<&NodeName> = self.nodes.iter().filter(|node| !busy.contains(node)).collect();
        let mut room = self.limit.saturating_sub(faulty.len());
        let mut victims = Vec::new();
        while victims.len() < wanted && !free.is_empty() {
            let node = free.swap_remove(self.generator.index(free.len()));
            // A node that already has a fault does not count against the limit again.
            if faulty.contains(node) {
                victims.push(node.clone());
            } else if room > 0 {
                room -= 1;
                victims.push(node.clone());
            }
        }
        victims.sort();
        if !victims.is_empty() {
            episode.push(Placed { kind, victims, window });
        }
    }

    fn victim_count(&mut self, kind: Kind, spread: Spread) -> usize {
        let most = if kind.is_alone() || kind.damages() {
            1
        } else {
            self.nodes.len().saturating_sub(kind.others_needed()).max(1)
        };
        match spread {
            Spread::Widest => most,
            Spread::Few if self.generator.one_in(3) => 1 + self.generator.index(most),
            Spread::Few => 1,
        }
    }

    fn rules(&mut self, Placed { kind, victims, window }: &Placed) -> Vec<FaultRule> {
        let number = self.generator.next();
        let choice = Choice { experiment: self.experiment, victims, window: *window, number };
        choice.rules(*kind)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Experiment, Scenario,
        experiment::end_us,
        fixtures::{experiment, surveyed},
        schedule::{Schedule, describe},
    };
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use stead_model::cluster::FaultRule;

    const MIX: &str = "random: {kinds: [mix], commands: [{run: compact, node: node}]}";

    fn is_active(rule: &FaultRule, time_us: u64) -> bool {
        (rule.at.0..end_us(rule)).contains(&time_us)
    }

    #[test]
    fn the_mix_has_every_kind_and_shape_but_no_seed_has_all() {
        let found = surveyed(MIX);
        let schedules = Vec::from_iter((0..100).map(|seed| Schedule::new(&found, seed).faults));
        let wanted = [
            "keep_unsynced",
            "one_way",
            "], [",
            "pause",
            "restart",
            "run: compact",
            "iops",
            "full",
            "errors",
            "delay",
            "loss",
            "fail_write",
            "hold: 20ms",
            "after_recovery",
            "[node1, node2, node3], power_cut",
        ];
        let has = |faults: &[FaultRule], text: &str| faults.iter().any(|rule| describe(rule).contains(text));
        for text in wanted {
            assert!(schedules.iter().any(|faults| has(faults, text)), "{text}");
        }
        assert!(schedules.iter().all(|faults| !wanted.iter().all(|text| has(faults, text))));
        assert!(!schedules.iter().any(|faults| has(faults, "flip_bits") || has(faults, "truncate")));
        let overlaps = |faults: &&Vec<FaultRule>| {
            faults.iter().any(|cut| {
                cut.power_cut
                    && faults.iter().any(|other| other.partition.is_some() && is_active(other, cut.at.0))
            })
        };
        assert!(schedules.iter().filter(overlaps).count() > 3);
    }

    #[test]
    fn the_mix_leaves_out_what_the_cluster_lacks() {
        let found = experiment("random: {kinds: [mix]}");
        found.survey.set(Default::default()).unwrap();
        for rule in (0..50).flat_map(|seed| Schedule::new(&found, seed).faults) {
            assert!(
                rule.service.is_none() && rule.when.is_none() && rule.disk.is_none() && rule.run.is_none(),
                "{rule:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn every_schedule_is_a_valid_scenario(seed: u64, is_harsh: bool, longest in 1..15u64) {
            let kinds = if is_harsh { "mix" } else { "partial-partition, one-way-partition, disk-errors, crash-point, failed-write, command" };
            let found = surveyed(&format!(
                "random: {{kinds: [{kinds}, bit-flip, truncate, failed-call, upgrade], image: new, keep: none, for: {longest}s, commands: [{{run: x, undo: y}}]}}"
            ));
            let schedule = Schedule::new(&found, seed);
            prop_assert!(!schedule.faults.is_empty());
            let damaged = schedule.faults.iter().filter(|rule| rule.file.is_some()).flat_map(|rule| &rule.node);
            prop_assert!(BTreeSet::from_iter(damaged).len() <= 1);
            let scenario = Scenario { random: None, duration: Some(schedule.duration), faults: schedule.faults.clone(), ..found.scenario };
            let again = Experiment::new(Scenario::from_yaml("s", &scenario.to_yaml()).unwrap(), found.cluster, found.directory);
            prop_assert_eq!(Schedule::new(&again.unwrap(), 0), schedule);
        }

        #[test]
        fn keep_holds_and_no_node_has_two_faults_of_its_own(seed: u64, keep in 0..3usize) {
            let (keep, limit) = [("majority", 1), ("one", 2), ("none", 3)][keep];
            let found = experiment(&format!("random: {{kinds: [power-cut, pause, kill], service: db, harsh: true, keep: {keep}}}"));
            let faults = Schedule::new(&found, seed).faults;
            for rule in &faults {
                let hit = Vec::from_iter(faults.iter().filter(|other| is_active(other, rule.at.0)).flat_map(|other| &other.node));
                prop_assert!(hit.len() <= limit && BTreeSet::from_iter(&hit).len() == hit.len());
            }
        }
    }
}
