//! Injects and ends the faults that a cluster has by itself, and records when they took effect.

use super::{Active, Context, Runner};
use crate::run::nodes;
use std::collections::{BTreeMap, BTreeSet};
use stead_cluster::{ClusterError, state::previous_logs};
use stead_cluster_file::fault_rule::{Action, Rule};
use stead_core::{Failure, NodeName};
use stead_faults::{FaultState, Firing, ListedFault};
use stead_os::chain;
use stead_spec::faults::{Fault, Process, Reaction};

/// A fault ends by itself this long after its planned end, in case this process is killed.
const MARGIN_US: u64 = 3_600_000_000;
/// How much longer than twice its planned time a fault may last.
const MAX_OVERRUN_US: u64 = 10_000_000;

impl Runner<'_> {
    /// Starts the rules together. Each has the index of its entry in the schedule.
    pub(super) async fn inject(&mut self, rules: Vec<(usize, Rule)>) {
        let Context { shell, journal, .. } = self.context;
        let (owners, mut rules): (Vec<usize>, Vec<Rule>) = rules.into_iter().unzip();
        for rule in &mut rules {
            rule.timing.at_us = 0;
            rule.timing.lasts_us = rule.timing.lasts_us.map(|lasts_us| lasts_us + MARGIN_US);
        }
        let needed: BTreeSet<NodeName> =
            rules.iter().flat_map(running_nodes).flat_map(|name| shell.experiment.select(name)).collect();
        for node in needed.intersection(&self.restarted) {
            nodes::await_services(shell, node).await;
        }

        let start_us = journal.now_us();
        let injected = journal.with_warnings(async |events| {
            stead_faults::inject_together(shell.host, &shell.cluster, &rules, events).await
        });
        let mut by_index: BTreeMap<usize, Vec<ListedFault>> = BTreeMap::new();
        match injected.await {
            Ok(faults) => {
                for (index, of_rule) in owners.into_iter().zip(faults) {
                    by_index.entry(index).or_default().extend(of_rule);
                }
            }
            Err(error) => return self.refused(&BTreeSet::from_iter(owners), &rules, &needed, &error),
        }
        let applied_us = journal.now_us();

        // A power cut ends the pause of its node, and the faults of its processes.
        let outages = by_index.values().flatten().filter(|listed| listed.fault.is_outage());
        let cut: Vec<NodeName> = outages.filter_map(|listed| listed.fault.node().cloned()).collect();
        let is_superseded = |listed: &ListedFault| {
            listed.state == FaultState::Done
                && !cut.is_empty()
                && listed.fault.node().is_none_or(|node| cut.contains(node))
        };
        for (index, faults) in by_index {
            let rule = &self.context.schedule.faults[index];
            let expected = if rule.lasts.is_some() { FaultState::Active } else { FaultState::Done };
            match faults.iter().find(|listed| listed.state != expected && !is_superseded(listed)) {
                Some(ListedFault { error: Some(reason), .. }) => self.context.not_applied(&[index], reason),
                _ if rule.when.is_some() => {}
                Some(missed) => {
                    self.context.not_applied(&[index], &format!("{} is not running", missed.target))
                }
                None => {
                    let parts: Vec<Fault> = faults.iter().map(|listed| listed.fault.clone()).collect();
                    self.note_outages(index, &parts);
                    self.context.record(index, summary(&faults), parts, start_us..applied_us);
                }
            }
            if rule.lasts.is_some() {
                self.active.insert(index, Active::Faults(faults));
            }
        }
    }

    fn refused(
        &self,
        indexes: &BTreeSet<usize>,
        rules: &[Rule],
        nodes: &BTreeSet<NodeName>,
        error: &ClusterError,
    ) {
        let may_be_off = self.active.values().any(|active| {
            let Active::Faults(faults) = active else { return false };
            let mut awaited =
                faults.iter().map(|listed| effect_of(&listed.fault)).filter(|fault| fault.is_outage());
            faults.iter().any(|listed| matches!(listed.fault, Fault::Triggered { .. }))
                && awaited.any(|fault| fault.node().is_some_and(|node| nodes.contains(node)))
        });
        let lacks_file =
            error.is_bad_input() && rules.iter().all(|rule| matches!(rule.action, Action::File { .. }));
        // The API server reports a pod as running for a while after its node or its processes have died.
        let lacks_pod = error.is_bad_input() && rules.iter().all(|rule| hits_pod(&rule.action));
        if may_be_off || lacks_file || lacks_pod {
            indexes.iter().for_each(|index| self.context.miss(*index, &chain(error)));
        } else {
            self.context.not_applied(&Vec::from_iter(indexes.iter().copied()), &chain(error));
        }
    }

    /// Saves the logs of the nodes that have lost their power, which their next power cut replaces.
    fn note_outages(&mut self, index: usize, parts: &[Fault]) {
        let Context { shell, journal, .. } = self.context;
        for node in parts.iter().filter(|part| part.is_outage()).filter_map(Fault::node) {
            let logs = previous_logs::all(&shell.host.layout(&shell.cluster), node).into_iter();
            let named = logs
                .map(|(path, text)| (format!("nodes/{node}/before-fault-{index}/{}", path.display()), text));
            journal.saved_logs.borrow_mut().extend(named);
            self.restarted.insert(node.clone());
        }
    }

    /// Ends faults, given by the indexes of their entries in the schedule.
    pub(super) async fn heal(&mut self, ending: BTreeMap<usize, Vec<ListedFault>>) {
        let Context { shell, schedule, journal } = self.context;
        for (index, faults) in &ending {
            match schedule.faults[*index].when {
                Some(_) => self.record_firings(*index, faults).await,
                None => self.check_duration(*index),
            }
        }
        let faults: Vec<ListedFault> = ending.values().flatten().cloned().collect();
        let ended = journal.with_warnings(async |events| {
            stead_faults::end(shell.host, &shell.cluster, &faults, events).await
        });
        if let Err(e) = ended.await {
            journal.problem(format!("a fault did not end ({}): {}", summary(&faults), chain(&e)));
        }
        ending.into_keys().for_each(|index| self.context.record_end(index));
    }

    /// Reports a fault that has lasted much too long, because another one took so long to start or end.
    fn check_duration(&self, index: usize) {
        let Context { schedule, journal, .. } = self.context;
        // A survey follows several schedules, whose indexes repeat.
        let Some(fault) = journal.history().faults.iter().rfind(|fault| fault.index == index).cloned() else {
            return;
        };
        let planned = schedule.faults[index].lasts.unwrap_or_default();
        let real_us = journal.now_us() - fault.in_effect_us();
        if real_us > planned.0 * 2 + MAX_OVERRUN_US {
            journal.problem(format!(
                "a fault lasted {} s instead of {planned} ({})",
                real_us / 1_000_000,
                fault.description
            ));
        }
    }

    async fn record_firings(&mut self, index: usize, faults: &[ListedFault]) {
        let Context { shell, journal, .. } = self.context;
        let firings = match stead_faults::stop_waiting(shell.host, &shell.cluster, faults).await {
            Ok(firings) => firings,
            Err(e) => return self.context.not_applied(&[index], &chain(&e)),
        };
        let now_us = journal.now_us();
        let mut misses = Vec::new();
        for (listed, firing) in faults.iter().zip(firings) {
            let Fault::Triggered { moment, reaction, .. } = &listed.fault else { continue };
            let Some(Firing { ago, cause, has_reacted, error }) = firing else {
                misses.push(format!("its moment did not come for {}", listed.target));
                continue;
            };
            if let Some(reason) = error {
                self.context.not_applied(&[index], &reason);
            }
            // The end of the fault may also end its hold.
            if !has_reacted && *reaction != Reaction::Continue {
                misses.push(format!("it ended just after its moment came for {}", listed.target));
                continue;
            }
            let start_us = now_us.saturating_sub(ago.as_micros() as u64);
            let applied_us = if *reaction == Reaction::Continue {
                start_us
            } else {
                now_us.min(start_us + moment.hold_us)
            };
            let parts = vec![effect_of(&listed.fault)];
            self.note_outages(index, &parts);
            let description =
                format!("{}: at the {cause}: {}", listed.target, reaction.describe(moment.hold_us));
            self.context.record(index, description, parts, start_us..applied_us);
        }
        // Some moments, such as winning an election, come on only one of the nodes.
        if misses.len() == faults.len() {
            self.context.miss(index, &misses.join("; "));
        } else if !misses.is_empty() {
            self.context.list_miss(index, &misses.join("; "));
        }
    }
}

fn hits_pod(action: &Action) -> bool {
    matches!(action, Action::PodTraffic { .. } | Action::Process { process: Process::Pod(_), .. })
}

/// Returns the nodes or roles whose services must have started for a rule. Before that, a node has no logs that would show
/// that a power cut has hidden nothing.
fn running_nodes(rule: &Rule) -> impl Iterator<Item = &NodeName> {
    rule.action.nodes().iter().chain(rule.trigger.as_ref().and_then(|trigger| trigger.node.as_ref()))
}

/// Returns the plain fault that a triggered one amounts to, if there is one.
fn effect_of(fault: &Fault) -> Fault {
    match fault.clone() {
        Fault::Triggered { reaction: Reaction::Inject(effect), .. } => *effect,
        Fault::Triggered { node, process, reaction: Reaction::Kill, .. } => {
            Fault::KillProcess { node: Some(node), process }
        }
        other => other,
    }
}

/// Describes faults, such as `node1, node2: power cut`.
fn summary(faults: &[ListedFault]) -> String {
    match faults {
        [] => String::new(),
        [only] if only.fault.node().is_none() && only.fault.is_in_network() => only.effect.clone(),
        [first, ..] if faults.iter().any(|listed| listed.effect != first.effect) => {
            Vec::from_iter(faults.iter().map(|listed| listed.fault.to_string())).join("; ")
        }
        [first, ..] => {
            format!(
                "{}: {}",
                Vec::from_iter(faults.iter().map(|listed| &*listed.target)).join(", "),
                first.effect
            )
        }
    }
}
