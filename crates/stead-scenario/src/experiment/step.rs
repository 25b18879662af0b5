//! The four things that an entry of a schedule can be. Clusters know only the first.

use std::mem::take;
use stead_cluster_file::{FaultRule, fault_rule::Rule};
use stead_core::{ImageName, KeyError, NodeName};
use stead_spec::faults::Time;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    Fault(Box<Rule>),
    Command(CommandStep),
    /// A graceful restart into another image.
    Image {
        nodes: Vec<NodeName>,
        image: ImageName,
    },
    /// The workloads that are programs are suspended.
    Idle,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CommandStep {
    /// Names of nodes, roles or targets. Without any, the commands run on this host.
    pub nodes: Vec<NodeName>,
    pub run: String,
    pub undo: Option<String>,
}

fn invalid<T>(key: &str, reason: impl Into<String>) -> Result<T, KeyError> {
    Err(KeyError { key: key.to_owned(), reason: reason.into() })
}

impl Step {
    /// # Errors
    /// The error has the key within the rule, which is empty if it concerns the whole rule.
    pub fn of(rule: &FaultRule) -> Result<Self, KeyError> {
        let mut keys = FaultRule { after_recovery: false, ..rule.clone() };
        if let Some(run) = keys.run.take() {
            let undo = keys.undo.take();
            return Ok(Self::Command(CommandStep { nodes: take_nodes(keys, "run")?, run, undo }));
        }
        if keys.undo.is_some() {
            return invalid("undo", "`undo` requires `run`");
        }
        if take(&mut keys.idle) {
            let has_nodes = !take_nodes(keys, "idle")?.is_empty();
            return if has_nodes {
                invalid("node", "`node` cannot be combined with `idle`")
            } else {
                Ok(Self::Idle)
            };
        }
        let Some(image) = keys.image.take() else {
            let typed = keys.typed()?;
            return Ok(Self::Fault(Box::new(typed)));
        };
        if keys.node.is_empty() {
            return invalid("image", "`image` requires `node`");
        }
        Ok(Self::Image { nodes: take_nodes(keys, "image")?, image })
    }

    /// Returns whether a step without `for` is a single event. Any other lasts until the end of the schedule.
    pub fn may_be_momentary(&self) -> bool {
        match self {
            Self::Fault(rule) => rule.may_be_momentary(),
            Self::Command(command) => command.undo.is_none(),
            Self::Image { .. } => true,
            Self::Idle => false,
        }
    }
}

/// Returns the rule's nodes, and refuses all other keys except its times.
fn take_nodes(mut keys: FaultRule, effect: &str) -> Result<Vec<NodeName>, KeyError> {
    let names = take(&mut keys.node);
    let lasts = keys.lasts.take();
    let every = keys.every.take();
    if every.is_some_and(|every| every <= lasts.unwrap_or_default()) {
        return invalid("every", "the period must be longer than the duration");
    }
    // A rule serialises only the keys that are set, so this also covers keys that are added later.
    let rest = serde_json::json!(keys);
    let mut other_keys = rest.as_object().into_iter().flat_map(|object| object.keys());
    if let Some(key) = other_keys.find(|key| *key != "at") {
        return invalid(key, format!("`{key}` cannot be combined with `{effect}`"));
    }
    names.iter().map(|name| name.parse().or_else(|e| invalid("node", format!("{e}")))).collect()
}

/// Returns one rule for each time that a scripted fault starts. Only a single event has no `for`.
pub(crate) fn occurrences(rules: &[FaultRule], duration: Time) -> Vec<FaultRule> {
    let mut faults = Vec::new();
    for rule in rules {
        let is_momentary = Step::of(rule).is_ok_and(|step| step.may_be_momentary());
        let mut occurrence = FaultRule { every: None, ..rule.clone() };
        if !is_momentary {
            let until_end = Time(duration.0 - rule.at.0);
            occurrence.lasts = rule.lasts.or(Some(until_end));
        }
        while occurrence.at < duration && end_us(&occurrence) <= duration.0 {
            faults.push(occurrence.clone());
            let Some(every) = rule.every else { break };
            occurrence.at = Time(occurrence.at.0.saturating_add(every.0));
        }
    }
    faults
}

pub(crate) fn end_us(rule: &FaultRule) -> u64 {
    rule.at.0.saturating_add(rule.lasts.map_or(0, |lasts| lasts.0))
}
