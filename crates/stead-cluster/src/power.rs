//! Single nodes of a cluster are switched off and on, as machines in a rack are.
//!
//! A node comes back as it was last started: nothing is planned, and its engine is not asked. `up` starts stopped nodes, too.

pub mod losses;

use crate::{
    ClusterError, Events, Host, Layout, Record, bare, down, files, health, identities,
    machines::{self, save_state},
    plan::StopHow,
    remote,
    wait::Watch,
};
use futures_util::future::join_all;
use stead_files::Lock;
use stead_machine::{
    MachineSpec,
    network::{self, HostNetworkSpec},
    supervise,
};
use stead_model::{ClusterName, NodeName, NodeSpec};

/// What is done to nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    /// They stop, and keep their disks.
    Off(StopHow),
    /// Those that are stopped start.
    On,
    /// They are killed and start again.
    Reset,
    /// They stop cleanly and start again.
    Restart,
}

/// Switches nodes, all at the same time; returns when they have stopped, or their services run.
///
/// # Errors
/// There is no such node, or the cluster is not up: nothing is done then. Otherwise the failure of each node.
pub async fn switch(
    host: &Host,
    cluster: &ClusterName,
    names: &[String],
    power: Power,
    events: &Events,
) -> Result<(), ClusterError> {
    let nodes = names.iter().map(|name| remote::require_node(host, cluster, name));
    let nodes = nodes.collect::<Result<std::collections::BTreeSet<_>, _>>()?;
    let (layout, _lock) = running(host, cluster)?;
    down::finish(&layout).await?;
    let switched = nodes.iter().map(|node| async {
        match power {
            Power::Off(how) => stop(&layout, node, how, events).await,
            Power::On => start(host, &layout, node, events).await,
            Power::Reset | Power::Restart => {
                let how = if power == Power::Reset { StopHow::Kill } else { StopHow::Clean };
                stop(&layout, node, how, events).await?;
                start(host, &layout, node, events).await
            }
        }
    });
    ClusterError::all(join_all(switched).await.into_iter().filter_map(Result::err).collect())
}

/// Whether a reboot would lose state that [`Power::Restart`] keeps: the node must get its data disk first.
///
/// # Errors
/// A newer Stead wrote the cluster's files.
pub fn needs_data_disk(host: &Host, cluster: &ClusterName, node: &NodeName) -> Result<bool, ClusterError> {
    let layout = host.layout(cluster);
    crate::formats::check_cluster(&layout)?;
    Ok(save_state::needed(&layout, node).is_some())
}

/// The files and the lock of a cluster whose network runs.
fn running(host: &Host, cluster: &ClusterName) -> Result<(Layout, Lock), ClusterError> {
    if bare::is_one(host, cluster)? {
        return Err(ClusterError::Refused(format!(
            "the nodes of {cluster} are bare machines: only they have their power switches"
        )));
    }
    let layout = host.layout(cluster);
    let lock = layout.take_lock()?;
    Record::require(&layout)?;
    let spec: Option<HostNetworkSpec> = files::read_json(&layout.network().join("network.json"))?;
    match spec.as_ref().and_then(network::observe) {
        Some(_) => Ok((layout, lock)),
        None => Err(ClusterError::NotUp(format!("cluster {cluster} is not up"))),
    }
}

async fn stop(layout: &Layout, node: &NodeName, how: StopHow, events: &Events) -> Result<(), ClusterError> {
    let dir = layout.node(node);
    events.node(node, "stopping", "");
    match how {
        StopHow::Clean | StopHow::SaveState => match save_state::needed(layout, node) {
            Some(disk) => save_state::and_stop(layout, node, &disk).await?,
            None => machines::stop(&dir, node, down::agent(layout, node).as_ref()).await?,
        },
        StopHow::Kill => machines::kill(&dir, node).await?,
    }
    // A machine on a remote outlives a supervisor that was killed, or cut off.
    machines::clean_up(&dir, node).await?;
    events.node(node, "stopped", "");
    Ok(())
}

async fn start(host: &Host, layout: &Layout, node: &NodeName, events: &Events) -> Result<(), ClusterError> {
    let machine: MachineSpec = remote::machine(layout, node)?;
    if supervise::observe(&machine.dir).and_then(|state| state.absence).is_some_and(|absence| absence.is_off)
    {
        // Its supervisor still waits whether it only reboots.
        machines::stop(&machine.dir, node, None).await?;
    }
    if supervise::observe(&machine.dir).is_none() {
        let spec: Option<NodeSpec> = files::read_json(&layout.node_spec_dir(node).join("node.json"))?;
        let spec = spec.ok_or_else(|| remote::never_started(node))?;
        events.node(node, "starting", machine.backend.to_string());
        machines::start(host.exe.clone(), machine.clone(), &spec).await?;
    }
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    // A member may wait for others that are stopped.
    let runs = |status: &_| health::runs(status) || health::engine_answers(status);
    let status = Watch::new(&machine, &agent, events).until("its services to run", runs).await?;
    events.node(node, "running", health::uptime(&status));
    Ok(())
}
