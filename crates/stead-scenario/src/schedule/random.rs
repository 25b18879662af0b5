//! Chooses faults from a seed. Users keep seeds, so a change here must not change the schedule of any seed.

use crate::{
    Experiment,
    file::{Keep, Kind, Random},
};
use std::ops::RangeInclusive;
use stead_model::{
    NodeName,
    cluster::FaultRule,
    faults::{Offset, Share, Time},
};

const DEFAULT_LONGEST: Time = Time(10_000_000);
/// All times are multiples of this.
const TICK_US: u64 = 100_000;

/// SplitMix64. The generators of libraries do not promise the same numbers in every version.
struct Generator(u64);

impl Generator {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.next() % (range.end() - range.start() + 1)
    }

    fn index(&mut self, length: usize) -> usize {
        self.within(0..=length as u64 - 1) as usize
    }
}

impl Random {
    pub(crate) const MIN_LONGEST: Time = Time(1_000_000);

    /// Returns the longest duration of a fault in a schedule of this duration.
    pub(crate) fn longest(&self, duration: Time) -> Time {
        self.lasts.unwrap_or(Time((duration.0 / 3).clamp(Self::MIN_LONGEST.0, DEFAULT_LONGEST.0)))
    }
}

impl Keep {
    /// Returns how many of `nodes` may have a fault at once.
    pub(crate) fn may_fail(self, nodes: usize) -> usize {
        match self {
            Self::Majority => nodes.saturating_sub(1) / 2,
            Self::One => nodes.saturating_sub(1),
            Self::None => nodes,
        }
    }
}

impl Experiment {
    /// Returns the rules for one kind of fault on `victims`, without times. `number` decides the fault's strength.
    pub(crate) fn random_rules(&self, kind: Kind, victims: &[NodeName], number: u64) -> Vec<FaultRule> {
        let nodes =
            FaultRule { node: victims.iter().map(ToString::to_string).collect(), ..FaultRule::default() };
        let links = |rule: FaultRule| {
            let network = self.topology.networks.first().map_or("", |network| &network.name);
            Vec::from_iter(
                victims
                    .iter()
                    .map(|node| FaultRule { link: Some(format!("{node}:{network}")), ..rule.clone() }),
            )
        };
        match kind {
            Kind::PowerCut => vec![FaultRule { power_cut: true, ..nodes }],
            Kind::Pause => vec![FaultRule { pause: true, ..nodes }],
            Kind::Lose => vec![FaultRule { lose: true, ..nodes }],
            Kind::Partition => {
                vec![FaultRule { partition: Some(vec![victims.to_vec()]), ..FaultRule::default() }]
            }
            Kind::Kill => {
                let service = self.scenario.random.as_ref().and_then(|random| random.service.clone());
                vec![FaultRule { kill: true, service, ..nodes }]
            }
            Kind::Delay => {
                links(FaultRule { delay: Some(Time((1 + number % 10) * 50_000)), ..FaultRule::default() })
            }
            Kind::Loss => {
                links(FaultRule { loss: Some(Share((10 + number % 5 * 10) as f64)), ..FaultRule::default() })
            }
            Kind::Clock => {
                let seconds = (1 + number / 2 % 120) as i64 * if number.is_multiple_of(2) { 1 } else { -1 };
                vec![FaultRule { clock: Some(Offset(seconds * 1_000_000)), ..nodes }]
            }
        }
    }
}

pub(super) fn choose(experiment: &Experiment, seed: u64) -> Vec<FaultRule> {
    let Some(random) = &experiment.scenario.random else { return Vec::new() };
    let (nodes, targets) = experiment.candidates();
    let duration = experiment.scenario.duration();
    let [longest, duration] = [random.longest(duration), duration].map(|time| time.0 / TICK_US);
    let (limit, rest) = (random.keep.may_fail(nodes.len()), longest / 2);
    let mut generator = Generator(seed);
    let mut faults = Vec::new();
    // When each node may have its next fault.
    let mut rested_at = vec![0; nodes.len()];
    let mut now = generator.within(longest / 5..=longest / 2);
    loop {
        let kind = random.kinds[generator.index(random.kinds.len())];
        let lasts = generator.within(longest / 2..=longest);
        let target = targets.get(generator.index(targets.len() + nodes.len()));
        let mut rests = rested_at.clone();
        rests.sort_unstable();
        // A target may be any node, and a replacement needs all others. Other faults wait until one more node may fail.
        let is_alone = target.is_some() || kind == Kind::Lose;
        let awaited = if is_alone { rests.last() } else { rests.get(nodes.len() - limit) };
        now = now.max(awaited.copied().unwrap_or_default());
        if now + lasts > duration {
            return faults;
        }
        let mut victims = Vec::from_iter(target.cloned());
        if target.is_none() {
            let mut free = Vec::from_iter((0..nodes.len()).filter(|at| rested_at[*at] <= now));
            let mut most = limit - (nodes.len() - free.len());
            if kind == Kind::Partition {
                most = most.min(nodes.len() - 1).max(1);
            }
            for _ in 0..=generator.index(most) {
                let at = free.swap_remove(generator.index(free.len()));
                rested_at[at] = now + lasts + rest;
                victims.push(nodes[at].clone());
            }
            victims.sort();
        }
        let times = |rule| FaultRule { at: Time(now * TICK_US), lasts: Some(Time(lasts * TICK_US)), ..rule };
        faults.extend(experiment.random_rules(kind, &victims, generator.next()).into_iter().map(times));
        now += if is_alone { lasts + rest } else { generator.within(longest / 2..=longest * 2) };
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        fixtures::experiment,
        schedule::{Schedule, describe, end_us},
    };
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use stead_model::cluster::FaultRule;

    fn victims(rule: &FaultRule) -> Vec<String> {
        let cut_off = rule.partition.iter().flatten().flatten().map(ToString::to_string);
        let of_link = rule.link.iter().map(|link| link.split(':').next().unwrap().to_owned());
        rule.node.iter().cloned().chain(cut_off).chain(of_link).collect()
    }

    #[test]
    fn a_seed_keeps_its_schedule() {
        let found = experiment("duration: 30s\nrandom: {kinds: [power-cut, partition, delay], keep: none}");
        let faults = Schedule::new(&found, 7).faults;
        let lines =
            faults.iter().map(|rule| format!("{} {} {}", rule.at, rule.lasts.unwrap(), describe(rule)));
        assert_eq!(
            Vec::from_iter(lines),
            [
                "4800ms 6200ms node: [node1, node3], power_cut: true",
                "17300ms 9s link: node2:lan, delay: 50ms"
            ]
        );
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
