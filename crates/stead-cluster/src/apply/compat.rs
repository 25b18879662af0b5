//! Compatibility with clusters and images from other Stead releases. Those from older releases keep working, and those
//! from newer releases are rejected.
//!
//! `desired` describes nodes for the current release. This module adapts the result to each node's image and running
//! machine, so that upgrading the `stead` binary restarts nothing. Protocol versions are handled in `stead-agent`, and
//! file versions in `stead_core::format`.

use super::kubernetes::network_policy;
use crate::{
    ClusterError, Events, Host, Layout,
    blocking::blocking,
    plan::{
        desired::{Desired, DesiredNode},
        observed::Observed,
    },
};
use std::{collections::BTreeMap, path::PathBuf};
use stead_cluster_file::ClusterSpec;
use stead_files::state;
use stead_image::Store;
use stead_machine::{NodeMachine, node::compat::ImageNode, supervise};
use stead_spec::{Manifest, NodeSpec, node::NodeRevision};

/// Adapts the desired nodes to their images and to machines that are already running. `manifests` are the cluster's
/// images.
///
/// # Errors
/// Fails if an image is from a newer release, or does not support a feature that a node uses.
pub(crate) fn adapt<'a>(
    desired: &mut Desired,
    cluster: &ClusterSpec,
    store: &Store,
    manifests: impl IntoIterator<Item = &'a Manifest>,
) -> Result<(), ClusterError> {
    let mut images: BTreeMap<PathBuf, ImageNode> = BTreeMap::new();
    for manifest in manifests {
        if let Some(boot) = &manifest.boot {
            images.insert(
                store.blob(&boot.stead_node.digest),
                ImageNode::read(manifest, |digest| store.blob(digest))?,
            );
        }
    }
    let may_add_policies = !desired.nodes.iter().any(network_policy::has_booted_without_key);
    for node in &mut desired.nodes {
        if supervise::observe(&node.machine.dir).is_some()
            && let Ok(Some(running)) = state::read_json(&node.machine.spec_dir.join("node.json"))
        {
            crate::domain::keep_names(&mut node.spec, &running);
        }
        let Some(image) = images.get(&node.machine.stead_node) else { continue };
        if let Some(kubernetes) = node.spec.engine.as_mut().and_then(|engine| engine.kubernetes.as_mut()) {
            network_policy::adapt(kubernetes, image.revision, may_add_policies);
        }
        image.check(&node.spec, node.machine.backend, node.machine.templates.is_some())?;
        if image.revision == NodeRevision::FIRST && supervise::observe(&node.machine.dir).is_some() {
            let machine = state::read_json(&node.machine.dir.join("machine.json")).unwrap_or_default();
            let spec = state::read_json(&node.machine.spec_dir.join("node.json")).unwrap_or_default();
            if let Some((machine, spec)) = machine.zip(spec) {
                keep_first_defaults(node, cluster, &machine, &spec);
            }
        }
    }
    Ok(())
}

/// Keeps a running node's current settings in cases where the first Stead release derived different defaults from the
/// same cluster file.
fn keep_first_defaults(
    node: &mut DesiredNode,
    cluster: &ClusterSpec,
    machine: &NodeMachine,
    spec: &NodeSpec,
) {
    // In the first release, the supervisor chose the accelerator.
    if machine.accelerator.is_none() && machine.backend == node.machine.backend {
        node.machine.accelerator = None;
    }
    // In the first release, nodes had no DNS server on networks without DHCP.
    let serving = cluster.networks.iter().filter(|network| network.dhcp);
    let servers: Vec<_> =
        serving.flat_map(|network| network.host_addresses()).map(|net| net.addr()).collect();
    let mut nameservers = node.spec.network.nameservers.clone();
    nameservers.retain(|address| servers.contains(address));
    if nameservers == spec.network.nameservers {
        node.spec.network.nameservers = nameservers;
    }
}

/// Returns the network if its running supervisor is from an older release.
pub(crate) fn outdated_network(layout: &Layout) -> Option<stead_network::HostNetworkSpec> {
    // If the network's spec is damaged or differs from the desired one, the plan recreates the network.
    let spec = state::read_json(&layout.network().join("network.json")).unwrap_or_default();
    spec.filter(|spec| stead_network::observe(spec).is_some_and(|state| state.is_outdated()))
}

/// Replaces a running network supervisor from an older release. Nodes stay connected.
pub(crate) async fn replace_network_supervisor(
    host: &Host,
    layout: &Layout,
    events: &Events,
) -> Result<(), ClusterError> {
    let Some(spec) = outdated_network(layout) else { return Ok(()) };
    events.step("network (replacing the supervisor from an older Stead release)");
    let exe = host.exe.clone();
    if let Err(e) = blocking("replace the network supervisor", move || stead_network::up(&exe, &spec)).await?
    {
        // This is only a warning. The plan restarts the network, and the new cluster file may have fixed the cause of
        // the error.
        events.warning(format!("network: {}", crate::error::chain(&e)));
    }
    Ok(())
}

/// Fails if any node runs an agent from a newer release.
pub(crate) fn refuse_newer_agents(observed: &Observed) -> Result<(), ClusterError> {
    let newer = observed.nodes.values().find_map(|node| node.other_version.clone());
    newer.map_or(Ok(()), |reason| Err(crate::error::RequestError::NewerAgent(reason).into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::desired_state;
    use stead_core::EngineKind;
    use stead_machine::node::compat::CompatError;
    use stead_spec::Backend;

    fn image(revision: NodeRevision) -> ImageNode {
        ImageNode { image: "old".parse().unwrap(), revision }
    }

    #[test]
    fn features_that_an_image_lacks_are_refused() {
        let node = desired_state("nodes: 1", 1, EngineKind::Incus).nodes.remove(0);
        for (backend, forks, feature) in [
            (Backend::Namespace, false, None),
            (Backend::Qemu, false, None),
            (Backend::Qemu, true, Some("`fork`")),
            (Backend::Firecracker, false, Some("the firecracker backend")),
        ] {
            let expected = feature
                .map(|feature| CompatError::Older { image: "old".parse().unwrap(), feature }.to_string());
            assert_eq!(
                image(NodeRevision::FIRST).check(&node.spec, backend, forks).err().map(|e| e.to_string()),
                expected
            );
            image(NodeRevision::SECOND).check(&node.spec, backend, forks).unwrap();
        }
    }

    #[test]
    fn a_node_of_the_first_release_is_unchanged_until_its_file_changes() {
        let adapted = |dhcp: bool, machine: &NodeMachine, spec: &NodeSpec| {
            let yaml = format!(
                "nodes: 1\nmachine: {{backend: qemu}}\nnetworks: [{{name: lan, ipv4: 10.1.0.0/24, dhcp: {dhcp}}}]"
            );
            let cluster =
                ClusterSpec::from_yaml("c", &format!("name: demo\nimage: incus-node\n{yaml}")).unwrap();
            let mut node = desired_state(&yaml, 1, EngineKind::Incus).nodes.remove(0);
            keep_first_defaults(&mut node, &cluster, machine, spec);
            node
        };
        let yaml =
            "nodes: 1\nmachine: {backend: qemu}\nnetworks: [{name: lan, ipv4: 10.1.0.0/24, dhcp: false}]";
        let current = desired_state(yaml, 1, EngineKind::Incus).nodes.remove(0);
        let mut first = current.clone();
        first.machine.accelerator = None;
        first.spec.network.nameservers.clear();
        assert_ne!(first, current);
        assert_eq!(adapted(false, &first.machine, &first.spec), first);
        assert_eq!(adapted(false, &current.machine, &current.spec), current);
        assert_eq!(adapted(true, &first.machine, &first.spec).spec, current.spec);
    }
}
