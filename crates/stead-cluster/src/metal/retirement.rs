//! Retires a server that has left the cluster file: wipes its disks if the user has named it, and revokes its keys.
//!
//! [`crate::apply::kubernetes::keys`] replaces the keys of Kubernetes. Incus and LXD stop trusting a member's certificate
//! when the member is removed.

use super::published::{self, NodeConfig};
use crate::{
    ClusterError, Events, Host, Layout,
    apply::observe::Agents,
    error::RequestError,
    plan::{desired::Desired, observed::Observed},
    state::{lock::try_lock, retired::Retired},
};
use std::time::{Duration, Instant};
use stead_agent::Client;
use stead_core::NodeName;
use stead_files::state;
use stead_metal::Inventory;
use stead_spec::agent::{WipeRequest, WipeState};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server that is wiping its disks may be unreachable.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds the disks of the surplus servers that the user has named.
///
/// # Errors
/// Fails if such a server cannot wipe its disks. Also fails for an unknown name, because a typing error would otherwise remove
/// the server with its disks unchanged.
pub(super) async fn observe(
    layout: &Layout,
    desired: &Desired,
    agents: &Agents,
    observed: &mut Observed,
) -> Result<(), ClusterError> {
    let is_wanted = |node: &NodeName| desired.nodes.iter().any(|want| want.machine.name == *node);
    let retired = Retired::load(layout)?.certificates;
    for node in
        desired.consent.erase.iter().filter(|node| !is_wanted(node) && !observed.nodes.contains_key(*node))
    {
        if !retired.contains_key(node) {
            return Err(RequestError::MetalEraseUnknown(node.clone()).into());
        }
        observed
            .network_warnings
            .push(format!("{node} was removed earlier, so this command wipes none of its disks"));
    }
    let is_retired = |node: &NodeName| desired.consent.erase.contains(node) && !is_wanted(node);
    for (node, seen) in observed.nodes.iter_mut().filter(|(node, _)| is_retired(node)) {
        let refuse = |reason| RequestError::MetalWipe { node: node.clone(), reason };
        let agent = agents.get(node).ok_or_else(|| refuse("it does not respond"))?;
        let disks = agent.wipe_status().await?.disks;
        if disks.is_empty() {
            return Err(refuse("it is still booting, or uses no disk").into());
        }
        seen.hardware.get_or_insert_default().disks_to_wipe = disks;
    }
    Ok(())
}

/// Wipes a server's disks, or waits for the wipe that an interrupted command began.
pub(super) async fn wipe(agent: &Client, disks: &[String], events: &Events) -> Result<(), ClusterError> {
    let (node, names) = (agent.node(), disks.join(", "));
    let failed = |reason| ClusterError::Program {
        node: node.clone(),
        reason: format!("its disks may still hold keys and data, because {reason}"),
    };
    agent.wipe(&WipeRequest { disks: disks.to_vec() }).await?;
    let mut last_response = Instant::now();
    loop {
        match agent.wipe_status().await.map(|status| status.state) {
            Ok(WipeState::Running { percent }) => {
                last_response = Instant::now();
                events.node(node, "stopping", format!("wiping {names}: {percent}%"));
            }
            Ok(WipeState::Done) => {
                events.step(format!("{node}: wiped {names}"));
                return Ok(());
            }
            Ok(WipeState::Failed { error }) => return Err(failed(format!("the wipe failed: {error}"))),
            Ok(WipeState::Idle) => return Err(failed("it rebooted during the wipe".to_owned())),
            Err(_) if last_response.elapsed() < SILENCE_TIMEOUT => {}
            Err(_) => return Err(failed("it stopped responding during the wipe".to_owned())),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records a server as retired, and deletes its files.
pub(crate) fn forget(layout: &Layout, node: &NodeName) -> Result<(), ClusterError> {
    if let Some(NodeConfig { boot, spec }) = NodeConfig::read(layout, node)? {
        Retired::add(layout, &spec, boot.mac)?;
    }
    Ok(state::remove_tree(&layout.node(node))?)
}

/// Makes the boot server forget the keys of retired servers. A running boot server does this itself.
pub(super) fn forget_deliveries(host: &Host, layout: &Layout) -> Result<(), ClusterError> {
    let name = layout.cluster().as_str();
    let Some(_lock) = try_lock(&published::server_lock(host, name))? else { return Ok(()) };
    let mut inventory = Inventory::open(Vec::new(), &published::deliveries(host, name), &[], false)?;
    Ok(inventory.forget(&published::retired_macs(layout)?)?)
}
