//! Reboots a node through its agent, optionally into a new image.

pub(crate) mod slots;

use crate::{ClusterError, Events, Host, error::RebootError, plan::RebootOptions};
use std::time::Duration;
use stead_agent::Client;
use stead_core::ClusterName;
use stead_machine::{NodeMachine, backend, supervise};
use stead_os::poll::Poller;
use stead_spec::agent::{EngineState, NodePhase, StopRequest};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the engine may take to report whether the node is still a member.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reboots the node behind `agent`, and waits until its services are running.
pub(crate) async fn reboot(
    host: &Host,
    machine: &NodeMachine,
    agent: &Client,
    options: &RebootOptions,
    events: &Events,
) -> Result<(), ClusterError> {
    let node = machine.name.clone();
    let boot_timeout = backend::startup_timeouts(machine.backend, machine.accelerator).running;
    let timeout = Duration::from_secs(options.deadline_s.into()) + boot_timeout;
    let mut boot_id = agent.status().await?.boot_id;
    let trial = match &options.image {
        Some(image) => Some((image, slots::install(host, agent, image, events).await?)),
        None => None,
    };
    events.node(&node, "starting", "rebooting");
    let poller = Poller::new(timeout, POLL_INTERVAL);
    agent.reboot(&StopRequest { deadline_s: options.deadline_s }).await?;
    if options.no_wait {
        return Ok(());
    }
    let mut trial_rescue = None;
    loop {
        if let Ok(status) = agent.status().await
            && status.boot_id != boot_id
        {
            let reason = status.rescue.unwrap_or_default();
            match status.phase {
                NodePhase::Running => break,
                // The trial boot failed, and the node will reboot into the previous image.
                NodePhase::Rescue if trial.is_some() && trial_rescue.is_none() => {
                    (trial_rescue, boot_id) = (Some(reason), status.boot_id);
                }
                NodePhase::Rescue => return Err(RebootError::Rescue { node, reason }.into()),
                _ => {}
            }
        }
        // A bare-metal machine that is powered off cannot be distinguished from an unreachable one.
        if !machine.backend.is_bare_metal() && supervise::observe(&machine.dir).is_none() {
            let error = supervise::last_state(&machine.dir).and_then(|state| state.error);
            let reason = error.unwrap_or_else(|| "its supervisor has exited".to_owned());
            return Err(RebootError::Exited { node, reason }.into());
        }
        if !poller.wait().await {
            return Err(RebootError::TimedOut {
                cluster: machine.cluster.clone(),
                node,
                seconds: timeout.as_secs(),
            }
            .into());
        }
    }
    if let Some((image, digest)) = trial {
        slots::await_marked_good(agent, image, &digest, trial_rescue).await?;
    }
    Ok(())
}

/// Waits until the node's engine has started, so that rebooting nodes one after another preserves quorum. Warns if the
/// node lost its membership in the reboot.
pub(super) async fn await_engine(cluster: &ClusterName, agent: &Client, events: &Events) {
    let poller = Poller::new(ENGINE_TIMEOUT, POLL_INTERVAL);
    while let Ok(engine) = agent.engine().await {
        if engine.state == EngineState::Waiting {
            events.warning(format!(
                "{} has no data disk and lost its {} membership; run `stead up {cluster}` to rejoin it",
                agent.node(),
                engine.kind
            ));
        }
        if engine.state != EngineState::Starting || !poller.wait().await {
            break;
        }
    }
}
