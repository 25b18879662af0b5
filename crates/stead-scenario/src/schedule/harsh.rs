//! Chooses faults from a seed that overlap, come in bursts, and hit nodes while they recover.
//!
//! A schedule is a series of episodes, most of which wait for the system to work again.

use super::{
    TICK_US,
    generator::Generator,
    kinds::{Choice, Window},
    mix::Mix,
    tried::Tried,
};
use crate::{
    Experiment,
    experiment::Candidates,
    file::{Kind, Random},
};
use std::collections::BTreeSet;
use stead_cluster_file::FaultRule;
use stead_core::NodeName;

/// Each seed prefers what the earlier seeds of its series have not tried. A series starts with seed 1.
const SERIES: u64 = 32;
/// A seed takes the most novel of this many sets of kinds.
const KIND_DRAWS: usize = 4;
/// One in this many episodes happens while the workload is suspended.
const IDLE_EPISODES: u64 = 5;
/// How long before such an episode the workload is suspended, so that its operations can end.
const IDLE_LEAD_TICKS: u64 = 3;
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
    mix: &'a Mix,
    tried: &'a Tried,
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
    let mix = Mix::new(experiment, random);
    let tried = Tried::default();
    let mut planner = Planner {
        experiment,
        mix: &mix,
        tried: &tried,
        generator: Generator(seed),
        kinds: Vec::new(),
        limit: random.may_fail(nodes.len()),
        longest: random.longest(duration).0 / TICK_US,
        nodes,
        targets,
    };
    // A schedule depends only on its seed, so the earlier ones are planned again.
    let first = seed - seed.saturating_sub(1) % SERIES;
    let schedules = (first..=seed).map(|seed| planner.schedule(seed, seed == first, duration.0 / TICK_US));
    schedules.fold(Vec::new(), |_, last| last)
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
    fn schedule(&mut self, seed: u64, is_first: bool, end: u64) -> Vec<FaultRule> {
        self.generator = Generator(seed);
        self.choose_kinds();
        let mut faults = Vec::new();
        // The workload needs a moment to store something that a fault can lose.
        let mut now = self.generator.within(5..=15).min(end / 6);
        let mut major = self.mix.major_kinds();
        // These faults leave at least half of the time to the others.
        let share =
            (end.saturating_sub(now) / 2 / major.len().max(1) as u64).clamp(MIN_TICKS + 1, self.longest + 1);
        // A compose file is often tested with only one seed, whichever that is.
        let is_compose = self.experiment.cluster.spec.has_only_containers();
        major.retain(|kind| {
            is_first || (is_compose && matches!(kind, Kind::Kill | Kind::Partition | Kind::PowerCut))
        });
        for kind in major {
            let window = Window { start: now, length: share - 1 };
            if window.end() <= end {
                let episode = self.single(kind, window);
                self.append(&mut faults, &episode, true);
                now += share;
            }
        }
        while now + MIN_TICKS <= end {
            let may_idle = self.may_idle();
            let is_idle = self.generator.one_in(IDLE_EPISODES) && may_idle;
            let mut episode = self.episode(if is_idle { now + IDLE_LEAD_TICKS } else { now });
            episode.retain(|fault| fault.window.end() <= end);
            let is_alone = episode.iter().any(|fault| fault.kind.is_alone());
            let waits = !self.generator.one_in(5) || is_alone;
            let episode_end = episode.iter().map(|fault| fault.window.end()).max().unwrap_or(now);
            if is_idle && !is_alone && !episode.is_empty() {
                let idle = FaultRule {
                    idle: true,
                    after_recovery: waits && !faults.is_empty(),
                    ..FaultRule::default()
                };
                faults.push(Window { start: now, length: episode_end - now }.lasting(idle));
                faults.extend(episode.iter().flat_map(|fault| self.rules(fault, true)));
            } else {
                self.append(&mut faults, &episode, waits);
            }
            now = episode_end + self.generator.within(2..=15);
        }
        faults
    }

    /// Each seed has only a few kinds, so that they recur and combine.
    fn choose_kinds(&mut self) {
        let count = self.generator.within(2..=6);
        let mut draw = || Vec::from_iter((0..count).map(|_| self.generator.pick(&self.mix.lots)));
        let draws: Vec<Vec<Kind>> = (0..KIND_DRAWS).map(|_| draw()).collect();
        // One new pair is enough, or the kinds with a high weight would lose it.
        let novel = draws.iter().position(|kinds| self.tried.new_pairs(kinds) > 0).unwrap_or(0);
        self.kinds.clone_from(&draws[novel]);
        self.tried.add_pairs(&self.kinds);
    }

    fn may_idle(&self) -> bool {
        let scenario = &self.experiment.scenario;
        let is_mix = scenario.random.as_ref().is_some_and(|random| random.kinds.contains(&Kind::Mix));
        is_mix && scenario.workload.iter().any(|workload| workload.run.is_some())
    }

    /// With `waits`, the episode starts once the system works again.
    fn append(&mut self, faults: &mut Vec<FaultRule>, episode: &[Placed], waits: bool) {
        let mut rules: Vec<FaultRule> = episode.iter().flat_map(|fault| self.rules(fault, false)).collect();
        if let Some(first) = rules.first_mut() {
            first.after_recovery = waits && !faults.is_empty();
        }
        faults.extend(rules);
    }

    /// Returns the fault for a target, if the seed chooses one. A target may be any node, so nothing can overlap its fault.
    fn on_target(&mut self, kind: Kind, window: Window) -> Option<Vec<Placed>> {
        let index = self.generator.index(self.targets.len() + self.nodes.len());
        Some(vec![Placed { kind, victims: vec![self.targets.get(index)?.clone()], window }])
    }

    fn single(&mut self, kind: Kind, window: Window) -> Vec<Placed> {
        self.on_target(kind, window).unwrap_or_else(|| {
            let mut episode = Vec::new();
            self.place(&mut episode, kind, window, Spread::Few);
            episode
        })
    }

    fn episode(&mut self, start: u64) -> Vec<Placed> {
        let kind = self.generator.pick(&self.kinds);
        let mut window = Window { start, length: self.length(kind) };
        if let Some(episode) = self.on_target(kind, window) {
            return episode;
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
        let mut free: Vec<&NodeName> =
            self.nodes.iter().filter(|node| !busy.contains(node) && self.mix.can_occur(kind, node)).collect();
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

    fn rules(&mut self, Placed { kind, victims, window }: &Placed, is_idle: bool) -> Vec<FaultRule> {
        let number = self.generator.next();
        let choice = Choice {
            experiment: self.experiment,
            victims,
            window: *window,
            number,
            tried: self.tried,
            is_idle,
        };
        choice.rules(*kind)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Experiment, Scenario,
        experiment::end_us,
        fixtures::{experiment, surveyed},
        schedule::{Coverage, Schedule, describe},
    };
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use stead_cluster_file::FaultRule;
    use stead_spec::faults::Call;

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
    fn the_first_seed_has_every_major_kind_and_later_ones_try_other_points() {
        let found = surveyed(&format!("{MIX}\nworkload: [{{run: client}}]"));
        let points = &found.survey.get().unwrap().points;
        let coverage = |seed| Coverage::of(&Schedule::new(&found, seed), points, |_| true);
        for kind in ["kill", "power-cut", "partition", "pause", "full-disk"] {
            assert!(coverage(1).kinds.contains(kind) && coverage(33).kinds.contains(kind), "{kind}");
        }
        let mut all = Coverage::default();
        (1..=16).for_each(|seed| all.add(&coverage(seed)));
        assert!(all.crash_points.len() == points.len() && all.kinds.contains("idle"), "{all:?}");
    }

    #[test]
    fn no_fault_waits_where_it_cannot_occur() {
        let mut found = surveyed(&format!("{MIX}\nworkload: [{{run: client}}]"));
        let survey = found.survey.get_mut().unwrap();
        survey.without_failed_writes.extend(survey.points.iter().map(|known| known.point.file.clone()));
        survey.services.insert("node3".parse().unwrap(), Vec::new());
        for faults in (1..=32).map(|seed| Schedule::new(&found, seed).faults) {
            for rule in &faults {
                let needs_service = rule.service.is_some() || rule.when.is_some() || rule.disk.is_some();
                assert!(
                    !rule.fail_write && (!needs_service || !rule.node.contains(&"node3".to_owned())),
                    "{rule:?}"
                );
                let waits_for_workload = rule.when.as_ref().is_some_and(|when| when.call == Some(Call::Sync));
                let is_idle = faults.iter().any(|other| other.idle && is_active(other, rule.at.0));
                assert!(!waits_for_workload || !is_idle, "{rule:?}");
            }
        }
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
        #![proptest_config(ProptestConfig::with_cases(64))]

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
