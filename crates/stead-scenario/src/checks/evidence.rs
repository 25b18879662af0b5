//! What a run must have observed before a check can pass.

use super::Subject;
use crate::history::{History, InjectedFault, shown};
use std::{
    collections::{BTreeSet, HashSet},
    mem::{Discriminant, discriminant},
};
use stead_spec::faults::Fault;

/// The summary of a pass, which says what was observed.
pub(crate) type Evidence = Result<String, Missing>;

/// Something that the run did not observe.
#[derive(Debug)]
pub(crate) struct Missing {
    pub observation: String,
    /// What the workload or the scenario must do, so that the next run observes it.
    pub step: String,
}

pub(super) fn missing<T>(observation: impl Into<String>, step: impl Into<String>) -> Result<T, Missing> {
    Err(Missing { observation: observation.into(), step: step.into() })
}

/// A time during which the system demonstrably kept a value.
#[derive(Clone, Copy)]
pub(super) struct Survival {
    /// When every change that can explain the read had been acknowledged.
    pub written_us: u64,
    /// When the read started.
    pub read_us: u64,
}

impl Survival {
    fn covers(&self, fault: &InjectedFault) -> bool {
        self.written_us < fault.in_effect_us() && fault.in_effect_us() < self.read_us
    }
}

/// Requires what every check of data needs. `step` says how its workload shows that data has survived a fault.
pub(super) fn require_data(subject: &Subject<'_>, survivals: &[Survival], step: &str) -> Result<(), Missing> {
    require_survival(subject.history, survivals, step)?;
    require_real_power_cuts(subject.history)?;
    require_answers_of_nodes(subject)
}

/// A store without a disk would otherwise pass whenever the workload overwrites its data, or never reads it again.
fn require_survival(history: &History, survivals: &[Survival], step: &str) -> Result<(), Missing> {
    let survived = history.faults.iter().filter(|fault| survivals.iter().any(|span| span.covers(fault)));
    let tested: HashSet<_> = survived.filter_map(erasing_kind).collect();
    let mut faults = history.faults.iter();
    match faults.find(|fault| erasing_kind(fault).is_some_and(|kind| !tested.contains(&kind))) {
        Some(fault) => missing(format!("nothing shows that data survived `{}`", fault.description), step),
        None => Ok(()),
    }
}

/// Returns the kind of a fault, if it erases memory.
fn erasing_kind(fault: &InjectedFault) -> Option<Discriminant<Fault>> {
    let part = fault.parts.first()?;
    let ends_process = matches!(part, Fault::KillProcess { .. } | Fault::RestartProcess { .. });
    (part.is_outage() || ends_process).then(|| discriminant(part))
}

fn require_real_power_cuts(history: &History) -> Result<(), Missing> {
    match history.writable_mounts.iter().find(|mount| history.outages_of(&mount.node).next().is_some()) {
        Some(mount) => missing(
            format!("the power cut of {} kept all unsynced writes to the mount {}", mount.node, mount.target),
            "store the data on a disk, and make the mount `read_only`",
        ),
        None => Ok(()),
    }
}

/// The data of a node that has stopped answering is not known.
fn require_answers_of_nodes(Subject { history, workloads, .. }: &Subject<'_>) -> Result<(), Missing> {
    let mut failing = BTreeSet::new();
    let mut working = BTreeSet::new();
    for operation in workloads.iter().flat_map(|workload| history.served_operations_of(*workload)) {
        let Some(node) = &operation.node else { continue };
        if operation.error_us().is_some() {
            failing.insert(node);
        } else if operation.answered_us() >= Some(history.healed_us) {
            working.insert(node);
        }
    }
    match failing.difference(&working).next() {
        Some(node) => silent_node(node),
        None => Ok(()),
    }
}

pub(super) fn silent_node<T>(node: &str) -> Result<T, Missing> {
    missing(
        format!("{} failed, and was not seen to answer again after the faults", shown(&node.into())),
        "keep sending operations to each node, or omit `node` if any node's answer is enough",
    )
}
