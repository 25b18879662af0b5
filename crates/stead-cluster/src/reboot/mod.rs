//! Reboots a node through its agent, optionally into a new image.

pub(crate) mod slots;

use crate::{ClusterError, Host, access::remote, error::RebootError};
use std::time::Duration;
use stead_agent::Client;
use stead_model::{
    ClusterName, EngineKind, ImageName,
    agent::{EngineState, NodePhase, StopRequest},
};
use stead_os::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the engine may take to report whether the node is still a member.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub struct RebootOptions<'a> {
    /// How long the node's services may take to stop.
    pub stop_seconds: u32,
    /// The image for an A/B update of a bare-metal node.
    pub image: Option<&'a ImageName>,
    /// Whether to wait until the node is running again.
    pub wait: bool,
}

/// Reboots the node behind `agent` and returns how long that took, excluding the image upload. Calls `on_upload` with
/// the image and its size in bytes before an upload starts.
pub async fn reboot(
    host: &Host,
    cluster: &ClusterName,
    agent: &Client,
    options: RebootOptions<'_>,
    on_upload: impl FnOnce(&ImageName, u64),
) -> Result<Duration, ClusterError> {
    let node = agent.node().clone();
    let stop_timeout = Duration::from_secs(options.stop_seconds.into());
    let timeout = stop_timeout + remote::boot_timeout(host, cluster, node.as_str())?;
    let mut boot_id = agent.status().await?.boot_id;
    let trial = match options.image {
        Some(image) => Some((image, slots::install(host, agent, image, on_upload).await?)),
        None => None,
    };
    let poller = Poller::new(timeout, POLL_INTERVAL);
    agent.reboot(&StopRequest { deadline_s: options.stop_seconds }).await?;
    if !options.wait {
        return Ok(poller.elapsed());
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
        if let Some(reason) = remote::exit_reason(host, cluster, node.as_str())? {
            return Err(RebootError::Exited { node, reason }.into());
        }
        if !poller.wait().await {
            return Err(
                RebootError::TimedOut { cluster: cluster.clone(), node, seconds: timeout.as_secs() }.into()
            );
        }
    }
    if let Some((image, digest)) = trial {
        slots::await_marked_good(agent, image, &digest, trial_rescue).await?;
    }
    Ok(poller.elapsed())
}

/// Waits until the node's engine has started, so that rebooting nodes one after another preserves quorum. Returns the
/// kind of engine if the node lost its membership in the reboot, and `None` otherwise.
pub async fn await_engine(agent: &Client) -> Option<EngineKind> {
    let poller = Poller::new(ENGINE_TIMEOUT, POLL_INTERVAL);
    loop {
        let engine = agent.engine().await.ok()?;
        if engine.state != EngineState::Starting || !poller.wait().await {
            return (engine.state == EngineState::Waiting).then_some(engine.kind);
        }
    }
}
