//! Injects or undoes one fault of a running node, through its backend or its agent. Every operation can be repeated.

use super::{gate::Gate, plan::Step};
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
use std::{net::IpAddr, time::Duration};
use stead_machine::{
    StoredMachine,
    backend::faults::{self, Brake, Setting},
};
use stead_model::{
    NodeName,
    agent::{FaultOutcome, FaultRequest, PodRule, TrafficEffect},
    faults::{Fault, PodEffect, Process},
};
use tokio::time::{sleep, timeout};

/// Longer than the interval at which a supervisor polls its remote.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that does not respond may delay the faults that start together with its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// How a fault reaches its node.
enum Means<'a> {
    Backend(Setting<'a>),
    Agent(FaultRequest),
}

/// Returns `None` for the faults of the network and of the power, and for the end of damage.
fn means(entry: &Entry, on: bool) -> Option<Means<'_>> {
    let hold = entry.timing.lasts_us.is_some();
    Some(match &entry.fault {
        Fault::Pause { .. } => Means::Backend(Setting::Paused(on)),
        Fault::Cpu { percent, .. } => Means::Backend(Setting::CpuLimit(on.then_some(*percent))),
        Fault::SlowDisk { disk, iops, .. } => Means::Backend(Setting::DiskLimit(disk, on.then_some(*iops))),
        Fault::FailingDisk { disk, .. } => Means::Backend(Setting::DiskFails(disk, on)),
        Fault::FullDisk { disk, .. } => Means::Agent(FaultRequest::Fill { disk: disk.clone(), full: on }),
        Fault::Clock { offset_us, .. } => {
            Means::Agent(FaultRequest::Clock { offset_us: if on { *offset_us } else { 0 } })
        }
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
        Fault::PodTraffic { pod, effect } => Means::Agent(pod_request(pod, effect, Vec::new())),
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
    })
}

pub(super) fn needs_agent(entry: &Entry) -> bool {
    matches!(means(entry, true), Some(Means::Agent(_)))
}

/// Faults that set the same property of a pod get the same name, so that one replaces the other on the node.
fn pod_request(pod: &Process, effect: &PodEffect, rules: Vec<PodRule>) -> FaultRequest {
    let name = match effect {
        PodEffect::Impair(_) => format!("{pod}: impaired"),
        PodEffect::DropApiServer | PodEffect::DropPeer(_) => format!("{pod}: {effect}"),
    };
    FaultRequest::PodTraffic { name, rules }
}

async fn pod_rules(layout: &Layout, pod: &Process, effect: &PodEffect) -> Result<Vec<PodRule>, ClusterError> {
    let rule = |pod: &Process, effect| PodRule { pod: pod.clone(), effect };
    Ok(match effect {
        PodEffect::Impair(faults) => vec![rule(pod, TrafficEffect::Impair(*faults))],
        PodEffect::DropApiServer => vec![rule(pod, TrafficEffect::DropApiServer)],
        // A pod that calls its peer through a Service never sees the peer's address, so both pods must drop.
        PodEffect::DropPeer(peer) => vec![
            rule(pod, TrafficEffect::DropAddresses(pod_addresses(layout, peer).await?)),
            rule(peer, TrafficEffect::DropAddresses(pod_addresses(layout, pod).await?)),
        ],
    })
}

/// Asks the nodes and not the API server, which may be down.
async fn pod_addresses(layout: &Layout, pod: &Process) -> Result<Vec<IpAddr>, ClusterError> {
    let mut nodes = layout.existing_nodes()?;
    nodes.retain(|node| {
        remote::running_agent(layout, node).is_some() && stopping_fault(layout, node).is_none()
    });
    let question = FaultRequest::PodAddresses { pod: pod.clone() };
    let mut error = FaultProblem::NotRunning(pod.to_string()).into();
    for answer in join_all(nodes.iter().map(|node| request(layout, node, &question, None))).await {
        match answer {
            Ok(outcome) if outcome.found => return Ok(outcome.addresses),
            Ok(_) => {}
            Err(failure) => error = failure,
        }
    }
    Err(error)
}

/// Sends a request to a node's agent. With a gate, it connects first, and sends the request when the gate opens.
pub(crate) async fn request(
    layout: &Layout,
    node: &NodeName,
    request: &FaultRequest,
    gate: Option<Gate>,
) -> Result<FaultOutcome, ClusterError> {
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    if let Some(gate) = gate {
        let _ = timeout(CONNECT_TIMEOUT, agent.status()).await;
        gate.pass().await;
    }
    Ok(agent.fault(request).await?)
}

/// Saves the part of a node's unsynced writes that its power cut keeps, unless the cut has begun.
pub(crate) async fn write_back(layout: &Layout, step: &Step) -> Result<(), ClusterError> {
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
pub(super) async fn brake(layout: &Layout, step: &Step) -> Option<Brake> {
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
pub(super) async fn perform(
    layout: &Layout,
    step: &Step,
    gate: Option<Gate>,
) -> Result<Vec<NodeName>, ClusterError> {
    let fault = &step.entry.fault;
    let Some(means) = means(&step.entry, step.injects()) else { return Ok(Vec::new()) };
    let means = match fault {
        Fault::PodTraffic { pod, effect } if step.injects() => {
            Means::Agent(pod_request(pod, effect, pod_rules(layout, pod, effect).await?))
        }
        _ => means,
    };
    let known: Vec<NodeName> =
        step.entry.applied.iter().flat_map(|applied| applied.boots.keys().cloned()).collect();
    let nodes = match fault.node() {
        Some(node) => vec![node.clone()],
        None if step.injects() || known.is_empty() => layout.existing_nodes()?,
        None => known,
    };
    let running =
        nodes.into_iter().filter_map(|node| Some((Seen::read(layout, &node)?.pid?, node, gate.clone())));
    let running = Vec::from_iter(running);
    drop(gate);
    let on_node = async |(pid, node, gate): (i32, NodeName, Option<Gate>)| {
        let found = match &means {
            Means::Agent(_) if stopping_fault(layout, &node).is_some() => Err(remote::stopped(layout, &node)),
            Means::Agent(message) => request(layout, &node, message, gate).await.map(|outcome| outcome.found),
            Means::Backend(setting) => {
                let machine = remote::machine(layout, &node)?.to_machine();
                let set = faults::set(&machine, pid, *setting).await;
                if set.is_ok() && *setting == Setting::Paused(false) && machine.hosting().is_some() {
                    await_agent(layout, &node).await?;
                }
                set.map(|()| true)
                    .map_err(|source| FaultProblem::Backend { fault: fault.to_string(), source }.into())
            }
        };
        Ok::<_, ClusterError>(found?.then_some(node))
    };
    let (mut found, mut errors, results) =
        (Vec::new(), Vec::new(), join_all(running.into_iter().map(on_node)).await);
    let is_stopped = results.is_empty();
    results.into_iter().for_each(|result| result.map_or_else(|e| errors.push(e), |node| found.extend(node)));
    if !step.injects() {
        // A fault that could not be injected for these reasons has nothing to undo.
        errors.retain(|e| !FaultProblem::is_unsupported(e));
        return ClusterError::all(errors).map(|()| found);
    }
    match (fault.node(), errors.into_iter().next()) {
        // Another node may be unreachable, which does not matter once the pod or instance is found.
        _ if !found.is_empty() => Ok(found),
        (Some(node), _) if is_stopped => {
            Err(NotUp::Stopped { cluster: layout.cluster().clone(), node: node.clone() }.into())
        }
        (_, Some(error)) => Err(error),
        _ if matches!(fault, Fault::Damage { .. }) => Err(FaultProblem::NoFile(fault.to_string()).into()),
        _ if fault.disk().is_some() => Err(FaultProblem::NotMounted(fault.target()).into()),
        _ => Err(FaultProblem::NotRunning(fault.target()).into()),
    }
}
