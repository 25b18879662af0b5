//! Chooses the tests of a shard, and the order in which tests start.

use super::{
    Planned, area,
    git::Change,
    results::{Latest, Results, Verdict},
};
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use std::{collections::BTreeMap, str::FromStr};
use stead_testkit::needs::Tier;

/// One of several parts of a run, written as `2/5`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    number: usize,
    count: usize,
}

impl FromStr for Shard {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let numbers = text.split_once('/').and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
        let (number, count) = numbers.context("expected two numbers, such as 2/5")?;
        ensure!((1..=count).contains(&number), "the first number must be from 1 to {count}");
        Ok(Self { number, count })
    }
}

impl Shard {
    /// Deals the tests of each tier out in turn. Durations and results play no part, so that all machines agree.
    pub fn select(self, mut tests: Vec<Planned>) -> Vec<Planned> {
        tests.sort_by_cached_key(|plan| (plan.demand.tier, plan.test.full_name()));
        tests.into_iter().skip(self.number - 1).step_by(self.count).collect()
    }
}

/// Orders the tests so that the run ends early. VM tests have the fewest slots, so they start first.
pub fn longest_first(tests: &mut [Planned]) {
    let is_vm = |plan: &Planned| plan.demand.tier == Tier::Vm;
    tests.sort_by(|a, b| is_vm(b).cmp(&is_vm(a)).then(b.demand.expected_s.total_cmp(&a.demand.expected_s)));
}

/// Why a test should run, from the most urgent reason to the least.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Failed,
    /// Tests without a VM give the most results in a given time.
    NeverRan {
        is_vm: bool,
    },
    AreaChanged(Timestamp),
    Unchanged(Timestamp),
}

/// Orders the tests by the value of a new result. `changed_since` returns the files that have changed since a
/// commit, or `None` if that is unknown.
pub fn most_urgent_first(
    tests: &mut [Planned],
    results: &Results,
    changed_since: impl Fn(&str) -> Option<Vec<Change>>,
) {
    let mut changes = BTreeMap::new();
    tests.sort_by_cached_key(|plan| {
        let name = plan.test.full_name();
        match results.latest(&name) {
            Some(Latest { outcome: Verdict::Failed, .. }) => Urgency::Failed,
            Some(Latest { outcome: Verdict::Passed, commit, ended, .. }) => {
                match changes.entry(commit).or_insert_with(|| changed_since(commit)) {
                    Some(changes) if !changes.iter().any(|change| area::contains(&name, &change.file)) => {
                        Urgency::Unchanged(*ended)
                    }
                    _ => Urgency::AreaChanged(*ended),
                }
            }
            _ => Urgency::NeverRan { is_vm: plan.demand.tier == Tier::Vm },
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::results::tests::latest;

    fn names(tests: &[Planned]) -> Vec<String> {
        tests.iter().map(|plan| plan.test.name.clone()).collect()
    }

    #[test]
    fn failed_tests_come_first_and_unchanged_ones_last() {
        let rows = [
            ("new", Some(latest(Verdict::Passed, 5))),
            ("old", Some(latest(Verdict::Passed, 1))),
            ("changed", Some(latest(Verdict::Passed, 4))),
            ("unknown commit", Some(latest(Verdict::Passed, 3))),
            ("vm", None),
            ("never", None),
            ("skipped", Some(latest(Verdict::Skipped, 9))),
            ("failed", Some(latest(Verdict::Failed, 9))),
        ];
        let tier = |name| if name == "vm" { Tier::Vm } else { Tier::Engine };
        let mut tests = rows.each_ref().map(|(name, _)| Planned::example(name, tier(*name)));
        let mut results = Results::default();
        results.declare(tests.iter().map(|plan| (plan.test.full_name(), "engine")));
        for (plan, (_, latest)) in tests.iter().zip(rows) {
            latest.into_iter().for_each(|latest| results.record(&plan.test.full_name(), latest));
        }
        most_urgent_first(&mut tests, &results, |commit| match commit {
            "c3" => None,
            "c4" => Some(vec![Change { file: "crates/p/src/lib.rs".into(), lines: 1 }]),
            _ => Some(vec![Change { file: "README.md".into(), lines: 1 }]),
        });
        assert_eq!(
            names(&tests),
            ["failed", "never", "skipped", "vm", "unknown commit", "changed", "old", "new"]
        );
    }

    #[test]
    fn every_test_is_in_exactly_one_shard() {
        let all = || Vec::from_iter((10..33).map(|n| Planned::example(&n.to_string(), Tier::ALL[n % 5])));
        for count in [1, 2, 5, 40] {
            let shards = (1..=count).map(|number| {
                let mut tests = all();
                tests.rotate_left(number % 23);
                names(&Shard { number, count }.select(tests))
            });
            let shards = Vec::from_iter(shards);
            assert!(shards.iter().all(|shard| shard.len() <= 23usize.div_ceil(count)));
            let mut together = shards.concat();
            together.sort();
            assert_eq!(together, names(&all()));
        }
        assert_eq!("2/5".parse::<Shard>().unwrap(), Shard { number: 2, count: 5 });
        for bad in ["", "2", "0/5", "6/5", "0/0", "-1/2", "1/2/3"] {
            assert!(bad.parse::<Shard>().is_err(), "{bad}");
        }
    }

    #[test]
    fn virtual_machines_and_long_tests_start_first() {
        let mut tests = [("unit", Tier::Unit), ("vm", Tier::Vm), ("engine", Tier::Engine)]
            .map(|(name, tier)| Planned::example(name, tier));
        tests[2].demand.expected_s = 1000.0;
        longest_first(&mut tests);
        assert_eq!(names(&tests), ["vm", "engine", "unit"]);
    }
}
