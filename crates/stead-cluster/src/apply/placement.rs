//! Chooses the member of a remote on which each machine starts. Machines on this host need no placement.

use crate::{ClusterError, Plan, plan::desired::Desired};
use std::collections::BTreeMap;
use stead_fleet::{
    observe::{self, GatherOptions},
    plan::new_instances::{self, LaunchOptions, NewInstanceError},
    shell::NoShell,
};
use stead_machine::{
    NodeMachine, StoredMachine,
    backend::{self, RemoteMachineError, Whereabouts},
};
use stead_model::NodeName;
use stead_os::note;
use stead_placement::{Policy, snapshot::InstanceKind};

#[derive(Debug, thiserror::Error)]
enum PlacementError {
    #[error(transparent)]
    Remote(#[from] RemoteMachineError),
    #[error("cannot read the state of the remote")]
    Facts(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Instances(#[from] NewInstanceError),
    #[error("no member can host instance {instance}: {reason}")]
    NoMember { instance: String, reason: String },
}

/// Fills in [`Plan::members`] for the nodes that the plan starts. Changes nothing on the remote.
pub(crate) async fn add_to(plan: &mut Plan, desired: &Desired) -> Result<(), ClusterError> {
    let is_started = |machine: &&NodeMachine| plan.started().any(|node| *node == machine.name);
    let machines: Vec<_> = desired.nodes.iter().map(|node| &node.machine).filter(is_started).collect();
    plan.members = choose(&machines).await?;
    Ok(())
}

/// Returns a member for each machine, or nothing if the machines do not run on a clustered remote.
pub(crate) async fn choose(machines: &[&NodeMachine]) -> Result<BTreeMap<NodeName, String>, ClusterError> {
    place(machines).await.map_err(|source| ClusterError::Placement(Box::new(source)))
}

/// Writes the chosen member to a file that the machine's supervisor reads.
pub(crate) fn record(
    machine: &NodeMachine,
    members: &BTreeMap<NodeName, String>,
) -> Result<(), ClusterError> {
    let Some(member) = members.get(&machine.name) else { return Ok(()) };
    backend::assign_member(&machine.to_machine(), member)
        .map_err(|source| ClusterError::Placement(Box::new(source)))
}

async fn place(machines: &[&NodeMachine]) -> Result<BTreeMap<NodeName, String>, PlacementError> {
    let mut members = BTreeMap::new();
    let Some(hosting) = machines.iter().find_map(|machine| machine.hosting.as_ref()) else {
        return Ok(members);
    };
    let all: Vec<_> = machines.iter().map(|machine| machine.to_machine()).collect();
    let (client, whereabouts) = backend::locate(hosting, &all).await?;
    let (mut nodes, mut batch) = (BTreeMap::new(), Vec::new());
    for (node, whereabouts) in machines.iter().map(|machine| machine.name.clone()).zip(whereabouts) {
        match whereabouts {
            Whereabouts::On(member) => drop(members.insert(node, member)),
            Whereabouts::Unplaced(instance) => {
                let instance = *instance;
                let options = LaunchOptions {
                    kind: InstanceKind::Container,
                    architecture: Some(std::env::consts::ARCH.to_owned()),
                    project: backend::REMOTE_PROJECT.to_owned(),
                    profiles: Vec::new(),
                    config: instance.config,
                    devices: instance.devices,
                    cluster_group: None,
                };
                nodes.insert(instance.name.clone(), node);
                batch.push((instance.name, options));
            }
        }
    }
    if batch.is_empty() {
        return Ok(members);
    }
    let options = GatherOptions { cache_dir: Some(&hosting.fleet), on_wait: &|member| note(member) };
    let mut facts =
        observe::gather(&client, options).await.map_err(|e| PlacementError::Facts(Box::new(e)))?;
    // A restart deletes the old instance before it creates the new one.
    facts.instances.retain(|old| old.project != backend::REMOTE_PROJECT || !nodes.contains_key(&old.name));
    let placement =
        new_instances::place_each(&client, facts, &Policy::default(), &batch, &hosting.fleet, &NoShell)
            .await?;
    if let Some(refused) = placement.refused.into_iter().next() {
        return Err(PlacementError::NoMember { instance: refused.instance.name, reason: refused.why });
    }
    for placed in placement.placed {
        members.extend(nodes.remove(&placed.instance.name).map(|node| (node, placed.member.0)));
    }
    Ok(members)
}
