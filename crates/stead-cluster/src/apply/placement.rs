//! Chooses the member of a remote on which each machine starts. Machines on this host need no placement.

use crate::ClusterError;
use std::{collections::BTreeMap, path::Path};
use stead_core::NodeName;
use stead_fleet::{
    observe::{self, GatherOptions},
    plan::new_instances::{self, LaunchOptions, NewInstanceError},
    shell::NoShell,
};
use stead_machine::{
    Machine, NodeMachine, StoredMachine,
    backend::{self, Located, RemoteMachineError, Whereabouts},
};
use stead_os::note;
use stead_placement::{Policy, snapshot::InstanceKind};

#[derive(Debug, thiserror::Error)]
pub(super) enum PlacementError {
    #[error(transparent)]
    Remote(#[from] RemoteMachineError),
    #[error("cannot read the state of the remote")]
    Facts(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Instances(#[from] NewInstanceError),
    #[error("no member can host instance {instance}: {reason}")]
    NoMember { instance: String, reason: String },
}

/// The result of [`choose`]. It is empty unless the machines run on a clustered remote.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The names of all members of the remote.
    pub remote_members: Vec<String>,
    pub chosen: BTreeMap<NodeName, String>,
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

/// Chooses a member for each machine that runs on a remote. Changes nothing on the remote.
pub(super) async fn choose(machines: &[&NodeMachine]) -> Result<Placement, PlacementError> {
    let hosted = machines.iter().filter(|machine| machine.hosting.is_some());
    let (names, hosted): (Vec<_>, Vec<_>) = hosted.map(|one| (one.name.clone(), one.to_machine())).unzip();
    let Some(hosting) = hosted.first().and_then(Machine::hosting) else { return Ok(Placement::default()) };
    let located = backend::locate(hosting, &hosted).await?;
    let remote_members = located.members.clone();
    Ok(Placement { remote_members, chosen: place(names, located, &hosting.fleet).await? })
}

/// Places the nodes in one batch, so that they are spread across the members. `fleet` caches facts about the remote.
async fn place(
    names: Vec<NodeName>,
    located: Located,
    fleet: &Path,
) -> Result<BTreeMap<NodeName, String>, PlacementError> {
    let Located { client, whereabouts, .. } = located;
    let (mut members, mut nodes, mut batch) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for (node, whereabouts) in names.into_iter().zip(whereabouts) {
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
    let options = GatherOptions { cache_dir: Some(fleet), on_wait: &|member| note(member) };
    let mut facts =
        observe::gather(&client, options).await.map_err(|e| PlacementError::Facts(Box::new(e)))?;
    // A restart deletes the old instance before it creates the new one.
    facts.instances.retain(|old| old.project != backend::REMOTE_PROJECT || !nodes.contains_key(&old.name));
    let placement =
        new_instances::place_each(&client, facts, &Policy::default(), &batch, fleet, &NoShell).await?;
    if let Some(refused) = placement.refused.into_iter().next() {
        return Err(PlacementError::NoMember { instance: refused.instance.name, reason: refused.why });
    }
    for placed in placement.placed {
        members.extend(nodes.remove(&placed.instance.name).map(|node| (node, placed.member.0)));
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;
    use std::collections::BTreeSet;
    use stead_core::instance::{GROUP, GROUP_MODE, GROUP_STRENGTH};
    use stead_incus::{Dialect, requests::instances::NewInstance};
    use stead_testkit::fake::{Fake, Usage};

    fn instance(node: &str) -> NewInstance {
        let config = [(GROUP, "demo"), (GROUP_MODE, "spread"), (GROUP_STRENGTH, "preferred")];
        let config = config.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        NewInstance { name: format!("demo-{node}"), config, ..NewInstance::default() }
    }

    async fn members(fake: &Fake, nodes: &[&str]) -> BTreeSet<String> {
        let whereabouts = nodes.iter().map(|node| Whereabouts::Unplaced(instance(node).into())).collect();
        let located = Located { client: fake.client(), members: Vec::new(), whereabouts };
        let (names, cache) = (nodes.iter().map(|node| name(node)).collect(), tempfile::tempdir().unwrap());
        place(names, located, cache.path()).await.unwrap().into_values().collect()
    }

    #[tokio::test]
    async fn nodes_that_start_together_are_spread() {
        let fake = Fake::cluster(Dialect::Incus, 3).start();
        assert_eq!(members(&fake, &["a", "b", "c"]).await.len(), 3);
    }

    #[tokio::test]
    async fn restarted_node_ignores_its_own_instance() {
        let fake = Fake::cluster(Dialect::Incus, 2).start();
        for (node, member) in [("a", "node1"), ("b", "node2")] {
            fake.put_instance(backend::REMOTE_PROJECT, member, &instance(node), true, Usage::default());
        }
        assert_eq!(members(&fake, &["a"]).await, BTreeSet::from(["node1".to_owned()]));
        assert_eq!(members(&fake, &["b"]).await, BTreeSet::from(["node2".to_owned()]));
    }
}
