//! Finds the nodes and pods that a scenario's targets stand for at this moment.

mod pods;

use super::{Journal, POLL_INTERVAL, Shell};
use crate::{
    Experiment,
    experiment::{Located, Location, Step},
    file::{Command, Target},
};
use pods::Query;
use std::time::Duration;
use stead_core::NodeName;
use stead_os::poll::Poller;

/// The circumstances of a lookup.
#[derive(Clone, Copy)]
pub(super) struct Search {
    /// Decides which pods a target with `count` gets.
    pub seed: u64,
    /// How long to wait for a target that selects pods.
    pub pod_timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
#[error("target {target}: {reason}")]
pub(super) struct NotFound {
    target: NodeName,
    reason: String,
    pub selects_pods: bool,
}

/// Adds the targets that a step uses to `located`, unless they are there.
pub(super) async fn locate_for(
    shell: &Shell<'_>,
    step: &Step,
    search: Search,
    located: &mut Located,
    journal: &Journal<'_>,
) -> Result<(), NotFound> {
    for name in shell.experiment.targets_of(step) {
        if located.contains_key(name) {
            continue;
        }
        let target = &shell.experiment.scenario.targets[name];
        let location = locate(shell, target, search, journal).await;
        let not_found =
            |reason| NotFound { target: name.clone(), reason, selects_pods: target.selects_pods() };
        located.insert(name.clone(), location.map_err(not_found)?);
    }
    Ok(())
}

async fn locate(
    shell: &Shell<'_>,
    target: &Target,
    search: Search,
    journal: &Journal<'_>,
) -> Result<Location, String> {
    let experiment = shell.experiment;
    if let Some(zone) = &target.zone {
        return Ok(Location { nodes: experiment.zone(zone), pods: Vec::new() });
    }
    let query = Query::of(target);
    let commands = match &query {
        Some(query) => on_control_planes(experiment, &query.command()),
        None => Vec::from_iter(target.command()),
    };
    let timeout = if target.selects_pods() { search.pod_timeout } else { experiment.scenario.timeout() };
    let poller = Poller::new(timeout, POLL_INTERVAL);
    let mut reason = String::new();
    for command in commands.iter().cycle() {
        reason = match (shell.run(command, journal).await, &query) {
            (Ok(output), Some(query)) => match query.select(&output, search.seed) {
                Ok(location) => return Ok(location),
                Err(reason) => reason,
            },
            (Ok(output), None) if output.trim().is_empty() => "the command printed no node".to_owned(),
            (Ok(output), None) => return identify(experiment, &output),
            (Err(failure), _) if !failure.has_run && command.node.is_none() => return Err(failure.reason),
            (Err(failure), _) => failure.reason,
        };
        if !poller.wait().await {
            break;
        }
    }
    Err(reason)
}

fn on_control_planes(experiment: &Experiment, script: &str) -> Vec<Command> {
    let kubernetes = experiment.tested.kubernetes.as_ref();
    let count = kubernetes.and_then(|settings| settings.control_planes).unwrap_or(1);
    let control_planes = experiment.members().into_iter().take(count as usize);
    control_planes.map(|node| Command { run: script.to_owned(), node: Some(node) }).collect()
}

fn identify(experiment: &Experiment, output: &str) -> Result<Location, String> {
    let node = |word| experiment.identify(word).ok_or_else(|| format!("{word:?} is not a node"));
    let nodes = output.split_whitespace().map(node).collect::<Result<_, _>>()?;
    Ok(Location { nodes, pods: Vec::new() })
}
