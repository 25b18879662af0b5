//! The faults of one run, and when each starts and ends.

mod coverage;
mod exhaustive;
pub(crate) mod generator;
mod harsh;
mod kinds;
mod mix;
mod random;
mod tried;

pub use coverage::Coverage;

use crate::{
    Experiment, Scenario,
    experiment::{Candidates, end_us, occurrences},
};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use stead_cluster_file::FaultRule;
use stead_spec::faults::Time;

/// The default duration if faults are random or repeat.
const OPEN_DURATION: Time = Time(60_000_000);
/// The default time from the start of a fault without an end, or of a run without faults, to the end of the run.
const TAIL_US: u64 = 10_000_000;
/// All times of random faults are multiples of this.
const TICK_US: u64 = 100_000;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Schedule {
    pub duration: Time,
    /// Sorted by their start. None repeats, and only a single event, such as one kill, has no `for`.
    pub faults: Vec<FaultRule>,
}

/// The faults that end and then those that start at one time, as indexes of [`Schedule::faults`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub ends: Vec<usize>,
    pub starts: Vec<usize>,
}

impl Scenario {
    pub fn duration(&self) -> Time {
        if let Some(duration) = self.duration {
            return duration;
        }
        let ends_us = self.faults.iter().map(|rule| {
            let lasts_us = rule.lasts.map_or(TAIL_US, |lasts| lasts.0);
            rule.at.0.saturating_add(lasts_us)
        });
        let scripted_us = ends_us.max().unwrap_or(TAIL_US);
        let is_open = self.random.is_some() || self.faults.iter().any(|rule| rule.every.is_some());
        Time(if is_open { scripted_us.max(OPEN_DURATION.0) } else { scripted_us })
    }
}

impl Schedule {
    /// The same scenario, nodes and seed always give the same schedule.
    pub fn new(experiment: &Experiment, seed: u64) -> Self {
        let random = choose_random(experiment, seed);
        let scenario = &experiment.scenario;
        let mut duration = scenario.duration();
        // An exhaustive schedule takes as long as its points need.
        let is_exhaustive = scenario.random.as_ref().is_some_and(|random| random.exhaustive);
        if is_exhaustive && let Some(visited_us) = random.iter().map(end_us).max() {
            let scripted_us = if scenario.faults.is_empty() { 0 } else { duration.0 };
            duration = Time(visited_us.max(scripted_us));
        }
        let mut faults = occurrences(&scenario.faults, duration);
        faults.extend(random);
        faults.sort_by_key(|rule| rule.at.0);
        Self { duration, faults }
    }

    /// Returns a line such as `2 faults in 12.5 s`.
    pub fn summary(&self) -> String {
        let plural = if self.faults.len() == 1 { "" } else { "s" };
        format!("{} fault{plural} in {:.1} s", self.faults.len(), self.duration.0 as f64 / 1e6)
    }

    /// Returns a line for each fault, which is also an entry of `faults` in a scenario.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.faults.iter().map(|rule| {
            let lasts =
                rule.lasts.map(|lasts| format!("for: {}s, ", lasts.0 as f64 / 1e6)).unwrap_or_default();
            format!("- {{ at: {}s, {lasts}{} }}", rule.at.0 as f64 / 1e6, describe(rule))
        })
    }

    /// Returns whether a fault starts while a trigger waits, and may lead a service there. The trigger is then meant to
    /// interrupt it.
    pub(crate) fn leads_to_trigger(&self, index: usize) -> bool {
        let rule = &self.faults[index];
        let can_lead = rule.when.is_none() && (rule.run.is_some() || rule.restart || rule.kill);
        let mut triggered = self.faults.iter().filter(|other| other.when.is_some());
        can_lead && triggered.any(|other| (other.at.0..end_us(other)).contains(&rule.at.0))
    }

    /// Returns what happens at each time, in microseconds. The last entry is the end of the schedule.
    pub(crate) fn changes(&self) -> BTreeMap<u64, Changes> {
        let mut changes = BTreeMap::from([(self.duration.0, Changes::default())]);
        for (index, rule) in self.faults.iter().enumerate() {
            changes.entry(rule.at.0).or_default().starts.push(index);
            if rule.lasts.is_some() {
                changes.entry(end_us(rule)).or_default().ends.push(index);
            }
        }
        changes
    }
}

fn choose_random(experiment: &Experiment, seed: u64) -> Vec<FaultRule> {
    let mut faults = match &experiment.scenario.random {
        None => Vec::new(),
        Some(random) if random.exhaustive => exhaustive::choose(experiment, random, seed),
        Some(random) if random.is_harsh() => harsh::choose(experiment, random, seed),
        Some(random) => random::choose(experiment, random, seed),
    };
    damage_a_minority(&mut faults, experiment.members().len());
    upgrade_each_node_once(&mut faults, experiment.candidates());
    faults
}

/// Keeps only the damage of the first damaged nodes: fewer than half of the members, or else one. Damage does not end, and
/// no system survives it on most of its replicas.
fn damage_a_minority(faults: &mut Vec<FaultRule>, members: usize) {
    let limit = (members.saturating_sub(1) / 2).max(1);
    let mut damaged: Vec<String> = Vec::new();
    for rule in faults.iter_mut().filter(|rule| rule.file.is_some()) {
        for node in &rule.node {
            if damaged.len() < limit && !damaged.contains(node) {
                damaged.push(node.clone());
            }
        }
        rule.node.retain(|node| damaged.contains(node));
    }
    faults.retain(|rule| rule.file.is_none() || !rule.node.is_empty());
}

/// Moves a second upgrade of a node to the next node that still has the old image, or drops it if there is none.
fn upgrade_each_node_once(faults: &mut Vec<FaultRule>, Candidates { nodes, targets }: Candidates) {
    let mut old: Vec<String> = nodes.iter().chain(&targets).map(ToString::to_string).collect();
    faults.retain_mut(|rule| {
        if rule.image.is_none() {
            return true;
        }
        if old.is_empty() {
            return false;
        }
        let index = old.iter().position(|node| rule.node.contains(node)).unwrap_or(0);
        rule.node = vec![old.remove(index)];
        true
    });
}

/// Formats a rule without its times, in the words of a scenario file.
pub(crate) fn describe(rule: &FaultRule) -> String {
    let Value::Object(keys) = serde_json::json!(rule) else { return String::new() };
    let shown = keys.iter().filter(|(key, _)| !["at", "for"].contains(&key.as_str()));
    Vec::from_iter(shown.map(|(key, value)| format!("{key}: {}", flow_style(value)))).join(", ")
}

/// Formats a value as YAML on one line, with quotes only where they are needed.
fn flow_style(value: &Value) -> String {
    match value {
        Value::String(text) if is_plain(text) => text.clone(),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(flow_style)).join(", ")),
        Value::Object(keys) => {
            let entries = keys.iter().map(|(key, value)| format!("{key}: {}", flow_style(value)));
            format!("{{ {} }}", Vec::from_iter(entries).join(", "))
        }
        scalar => scalar.to_string(),
    }
}

/// Returns whether YAML reads a text as the same string without quotes.
fn is_plain(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || "+-".contains(c))
        && text.parse::<f64>().is_err()
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-_./:%".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::experiment;

    #[test]
    fn scripted_faults_repeat_and_end_within_the_duration() {
        let text = "duration: 10s\nfaults: [{node: node1, pause: true, at: 1s, for: 2s, every: 4s}, \
                    {partition: [[node2]], at: 3s}, {node: node3, service: s, kill: true, at: 5s}]";
        let schedule = Schedule::new(&experiment(text), 1);
        let changes = schedule.changes();
        let seen = changes.iter().map(|(at, c)| format!("{} -{:?} +{:?}", Time(*at), c.ends, c.starts));
        assert_eq!(
            Vec::from_iter(seen),
            ["1s -[] +[0]", "3s -[0] +[1]", "5s -[] +[2, 3]", "7s -[2] +[]", "10s -[1] +[]"]
        );
        assert_eq!(describe(&schedule.faults[1]), "partition: [[node2]]");
    }
}
