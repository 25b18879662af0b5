//! Injects or undoes one fault of a running node, through its backend or its agent. Every operation can be repeated.

use super::{gate::Gate, plan::Step, pods, request::request};
use crate::{
    ClusterError, Layout,
    access::remote,
    apply::machines::power_cut,
    error::{FaultProblem, NotUp},
    state::{
        faults::{Entry, Seen, stopping_fault},
        identities,
    },
};
use futures_util::future::join_all;
use std::time::Duration;
use stead_core::NodeName;
use stead_machine::{
    StoredMachine,
    backend::faults::{self, Brake},
};
use stead_spec::{
    agent::FaultRequest,
    faults::{Fault, Means, Setting},
};
use tokio::time::{sleep, timeout};

/// Longer than the interval at which a supervisor polls its remote.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a step: the nodes that have its target.
pub(crate) type Performed = Result<Vec<NodeName>, ClusterError>;

/// A running node that may have a step's target.
struct Recipient {
    node: NodeName,
    /// The machine's process.
    pid: i32,
    gate: Option<Gate>,
}

/// Returns `None` for the faults of the network and of the power, and for the end of damage.
fn means(entry: &Entry, on: bool) -> Option<Means<'_>> {
    let hold = entry.timing.lasts_us.is_some();
    Some(match &entry.fault {
        Fault::Pause { .. } => Means::Backend(Setting::Paused(on)),
        Fault::KillProcess { process, .. } => Means::Agent(match process.clone() {
            process if on => FaultRequest::Kill { process, hold },
            process => FaultRequest::Release { process },
        }),
        Fault::PauseProcess { process, .. } => Means::Agent(match process.clone() {
            process if on => FaultRequest::Pause { process },
            process => FaultRequest::Resume { process },
        }),
        Fault::RestartProcess { process, .. } => Means::Agent(match process.clone() {
            process if on => FaultRequest::Restart { process, hold },
            process => FaultRequest::Release { process },
        }),
        // `perform` adds the rules of an injection, because they depend on the pods' current addresses.
        Fault::PodTraffic { pod, effect } => Means::Agent(pods::undo_request(pod, effect)),
        Fault::Damage { file, damage, .. } if on => {
            Means::Agent(FaultRequest::Damage { file: file.clone(), damage: *damage })
        }
        Fault::Triggered { process, moment, reaction, .. } if on => Means::Agent(FaultRequest::Arm {
            id: entry.id,
            process: process.clone(),
            moment: moment.clone(),
            reaction: reaction.clone(),
            hold,
        }),
        Fault::Triggered { .. } => Means::Agent(FaultRequest::Disarm { id: entry.id }),
        Fault::Damage { .. }
        | Fault::Link { .. }
        | Fault::Filter { .. }
        | Fault::Partition { .. }
        | Fault::PowerCut { .. }
        | Fault::Lose { .. } => return None,
        fault => fault.in_table()?.means(on),
    })
}

pub(crate) fn needs_agent(entry: &Entry) -> bool {
    matches!(means(entry, true), Some(Means::Agent(_)))
}

/// Saves the part of a node's unsynced writes that its power cut keeps, unless the cut has begun.
pub async fn write_back(layout: &Layout, step: &Step) -> Result<(), ClusterError> {
    let Fault::PowerCut { node, kept_percent: Some(percent) } = &step.entry.fault else { return Ok(()) };
    if Seen::read(layout, node).is_none_or(|seen| seen.pid.is_none()) {
        return Ok(());
    }
    if stopping_fault(layout, node).is_some() {
        return Err(remote::stopped(layout, node));
    }
    request(layout, node, &FaultRequest::WriteBack { percent: *percent }, None).await.map(drop)
}

/// Returns the brake of a step that stops a whole node.
pub(crate) async fn brake(layout: &Layout, step: &Step) -> Option<Brake> {
    match &step.entry.fault {
        Fault::PowerCut { node, .. } | Fault::Lose { node } => {
            // The cut itself tries again, and reports the error.
            write_back(layout, step).await.ok()?;
            power_cut::arm(layout, node).await
        }
        Fault::Pause { node } => {
            let machine = remote::machine(layout, node).ok()?.to_machine();
            faults::brake_for_pause(&machine, Seen::read(layout, node)?.pid?)
        }
        _ => None,
    }
}

/// Gives the supervisor of a node on a remote time to see that the node has resumed. It refuses connections until then.
async fn await_agent(layout: &Layout, node: &NodeName) -> Result<(), ClusterError> {
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    let responds = async {
        while agent.status().await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let _ = timeout(RESUME_TIMEOUT, responds).await;
    Ok(())
}

/// Performs a step, and returns the nodes that have its target. Only a step that [`needs_agent`] may have a gate.
pub async fn perform(layout: &Layout, step: &Step, gate: Option<Gate>) -> Performed {
    let fault = &step.entry.fault;
    let means = match (fault, means(&step.entry, step.injects())) {
        (Fault::PodTraffic { pod, effect }, _) if step.injects() => {
            Means::Agent(pods::inject_request(layout, pod, effect).await?)
        }
        (_, Some(means)) => means,
        (_, None) => return Ok(Vec::new()),
    };
    let recipients = recipients(layout, step, gate)?;
    let is_stopped = recipients.is_empty();
    let results =
        join_all(recipients.into_iter().map(|recipient| deliver(layout, fault, &means, recipient))).await;

    let mut holders = Vec::new();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(holder) => holders.extend(holder),
            Err(error) => errors.push(error),
        }
    }
    if !step.injects() {
        pods::undo_elsewhere(layout, &step.entry).await;
        // A fault that could not be injected for these reasons has nothing to undo.
        errors.retain(|error| !FaultProblem::is_unsupported(error));
        ClusterError::all(errors)?;
        return Ok(holders);
    }
    // Another node may be unreachable, which does not matter once the pod or instance is found.
    if !holders.is_empty() {
        return Ok(holders);
    }
    if let Some(node) = fault.node().filter(|_| is_stopped) {
        return Err(NotUp::Stopped { cluster: layout.cluster().clone(), node: node.clone() }.into());
    }
    Err(errors.into_iter().next().unwrap_or_else(|| missing_target(fault).into()))
}

/// Takes the gate, which stays closed for as long as any clone of it has not been passed or dropped.
fn recipients(layout: &Layout, step: &Step, gate: Option<Gate>) -> Result<Vec<Recipient>, ClusterError> {
    let holders: Vec<NodeName> =
        step.entry.applied.iter().flat_map(|applied| applied.boots.keys().cloned()).collect();
    let nodes = match step.entry.fault.node() {
        Some(node) => vec![node.clone()],
        // A pod or instance is searched on all nodes.
        None if step.injects() || holders.is_empty() => layout.existing_nodes()?,
        None => holders,
    };
    let running = nodes.into_iter().filter_map(|node| {
        let pid = Seen::read(layout, &node)?.pid?;
        Some(Recipient { node, pid, gate: gate.clone() })
    });
    Ok(running.collect())
}

/// Returns the node if it has the target.
async fn deliver(
    layout: &Layout,
    fault: &Fault,
    means: &Means<'_>,
    recipient: Recipient,
) -> Result<Option<NodeName>, ClusterError> {
    let Recipient { node, pid, gate } = recipient;
    match means {
        Means::Agent(_) if stopping_fault(layout, &node).is_some() => Err(remote::stopped(layout, &node)),
        Means::Agent(message) => {
            let outcome = request(layout, &node, message, gate).await?;
            Ok(outcome.found.then_some(node))
        }
        Means::Backend(setting) => {
            let machine = remote::machine(layout, &node)?.to_machine();
            let result = faults::set(&machine, pid, *setting).await;
            result.map_err(|source| FaultProblem::Backend { fault: fault.to_string(), source })?;
            if *setting == Setting::Paused(false) && machine.hosting().is_some() {
                await_agent(layout, &node).await?;
            }
            Ok(Some(node))
        }
    }
}

fn missing_target(fault: &Fault) -> FaultProblem {
    if matches!(fault, Fault::Damage { .. }) {
        FaultProblem::NoFile(fault.to_string())
    } else if fault.disk().is_some() {
        FaultProblem::NotMounted(fault.target())
    } else {
        FaultProblem::NotRunning(fault.target())
    }
}
