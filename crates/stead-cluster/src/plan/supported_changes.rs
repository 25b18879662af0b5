//! Rejects version, role and address changes that a running cluster does not support. Has no side effects.
//!
//! For Kubernetes, this module enforces the version skew policy. The planner also follows that policy by restarting
//! control planes before workers. For Incus and LXD, this module rejects rolling upgrades across release series.

use crate::plan::{
    desired::Desired,
    observed::{Observed, ObservedNode},
};
use ipnet::IpNet;
use std::net::IpAddr;
use stead_core::NodeName;
use stead_spec::{
    NodeSpec,
    agent::EngineState,
    kubernetes::Bootstrap,
    programs::kubernetes::{API_SERVER, KUBELET, KubernetesVersion},
};

/// How many minor versions a kubelet may lag behind the API server.
const MAX_KUBELET_SKEW: u32 = 3;

/// Returns why the running members cannot change to the desired state, or `None` if they can.
pub(crate) fn unsupported_change(desired: &Desired, observed: &Observed) -> Option<String> {
    let parts = super::groups::split(desired, observed);
    let mut groups = parts.iter().take(desired.groups.len());
    groups.find_map(|group| change_in_group(&group.desired, &group.observed))
}

/// Returns why a member cannot be in another Kubernetes cluster of the lab than before.
pub(crate) fn changed_cluster(desired: &Desired, observed: &Observed) -> Option<String> {
    let describe = |name: Option<&NodeName>| {
        name.map_or("the lab's only cluster".to_owned(), |name| format!("cluster {name}"))
    };
    let has_spec = |node: &&NodeName| observed.nodes.get(*node).is_some_and(|seen| seen.spec.is_some());
    observed.members.iter().filter(has_spec).filter(|_| desired.engine().has_control_planes()).find_map(|node| {
        let was = observed.cluster_of(node);
        match desired.groups.iter().find(|group| group.members.contains(node)) {
            Some(group) if group.name.as_ref() != was => Some(format!(
                "{node} cannot move from {} to {}; delete the lab, and create it again",
                describe(was),
                describe(group.name.as_ref())
            )),
            None if desired.groups.iter().all(|group| group.name.as_ref() != was) => Some(format!(
                "{node} is a member, and its {} cannot be removed or renamed; delete the lab, and create it again",
                describe(was).trim_start_matches("the ")
            )),
            _ => None,
        }
    })
}

fn change_in_group(desired: &Desired, observed: &Observed) -> Option<String> {
    if !desired.engine().has_control_planes() {
        return schema_change(desired, observed);
    }
    if let Some(reason) = immutable_setting_change(desired, observed) {
        return Some(reason);
    }
    let control_plane = |spec: &NodeSpec| Some(spec.engine.as_ref()?.kubernetes.as_ref()?.control_plane);
    let mut running: Vec<(&NodeName, bool, KubernetesVersion)> = Vec::new();
    for (name, node) in observed.nodes.iter().filter(|(name, _)| observed.members.contains(*name)) {
        let Some(was) = node.spec.as_ref().and_then(control_plane) else { continue };
        let wanted = desired.nodes.iter().find(|d| d.machine.name == *name);
        if let Some(becomes) = wanted.and_then(|d| control_plane(&d.spec)).filter(|becomes| *becomes != was) {
            let word = |plane| if plane { "a control plane" } else { "a worker" };
            return Some(format!(
                "{name} is {} and cannot become {}; remove it from the cluster first (the control planes \
                 are the first nodes in the cluster file)",
                word(was),
                word(becomes),
            ));
        }
        running.extend(current_version(desired, node, was).map(|version| (name, was, version)));
    }
    let to: KubernetesVersion = desired.version()?.parse().ok()?;
    let next = to.minor();
    let is_upgrade =
        running.iter().any(|(_, is_control_plane, from)| *is_control_plane && from.minor() < next);
    for (node, is_control_plane, from) in running {
        let now = from.minor();
        let reason = if is_control_plane && now > next {
            "Kubernetes does not support downgrading to an older minor version".to_owned()
        } else if is_control_plane && next > now + 1 {
            format!(
                "control planes can only be upgraded one minor version at a time, so go to 1.{} first",
                now + 1
            )
        } else if is_upgrade && next > now + MAX_KUBELET_SKEW {
            "a worker may be at most three minor versions older than the control planes".to_owned()
        } else {
            continue;
        };
        return Some(format!(
            "{node} has Kubernetes {from}, and the cluster cannot change to {to}: {reason}"
        ));
    }
    None
}

/// Returns the version of a control plane's API server or of a worker's kubelet, or `None` if the member has no state
/// that depends on it.
fn current_version(
    desired: &Desired,
    node: &ObservedNode,
    is_control_plane: bool,
) -> Option<KubernetesVersion> {
    let program = if is_control_plane { API_SERVER } else { KUBELET };
    let booted = || desired.versions(node.machine.as_ref()?).remove(program)?;
    if !node.is_up() {
        return booted().filter(|_| node.has_data_disk());
    }
    let engine =
        node.status.as_ref()?.engine.as_ref().filter(|engine| engine.state != EngineState::Waiting)?;
    // A node reports a version once an API server has responded. Until then, a failed upgrade can be undone.
    let reported = engine.version.as_ref()?;
    booted().or_else(|| reported.parse().ok())
}

/// Rejects a rolling upgrade of Incus or LXD to a version with a different database schema. An upgraded member blocks
/// until all other members are upgraded, so the first member to restart would never come back online.
fn schema_change(desired: &Desired, observed: &Observed) -> Option<String> {
    let to = desired.version()?;
    // Versions in the same series share a database schema.
    let series = |version: &str| version.splitn(3, '.').take(2).map(str::to_owned).collect::<Vec<_>>();
    let online = |node: &&NodeName| {
        let engine = observed.nodes.get(*node)?.status.as_ref()?.engine.as_ref()?;
        matches!(engine.state, EngineState::Online | EngineState::Evacuated)
            .then_some(engine.version.as_ref()?)
    };
    let members: Vec<(&NodeName, &String)> =
        observed.members.iter().filter_map(|node| Some((node, online(&node)?))).collect();
    let (node, from) = members.iter().find(|(_, from)| series(from) != series(to))?;
    (members.len() > 1).then(|| {
        format!(
            "{node} runs {from}, but the image has {to}; all members must be upgraded together with `stead \
             fleet upgrade-engine --cluster CLUSTER --image IMAGE`"
        )
    })
}

/// Rejects changes to network settings that are fixed when the cluster is created. They cannot change because existing
/// Services, pods and certificates keep their addresses.
fn immutable_setting_change(desired: &Desired, observed: &Observed) -> Option<String> {
    let part = |spec: &NodeSpec| Some(*spec.engine.as_ref()?.kubernetes.clone()?);
    let list = |ranges: &[IpNet]| ranges.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ");
    let members = observed.nodes.iter().filter(|(name, _)| observed.members.contains(*name));
    let kept = members.filter_map(|(name, node)| {
        let becomes = desired.nodes.iter().find(|d| d.machine.name == *name)?;
        Some((name, part(node.spec.as_ref()?)?, part(&becomes.spec)?))
    });
    let kept: Vec<_> = kept.collect();
    if let Some((name, was, becomes)) =
        kept.iter().find(|(_, was, becomes)| was.addresses != becomes.addresses)
    {
        let list = |all: &[IpAddr]| all.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
        return Some(format!(
            "the Kubernetes address of {name} cannot change from {} to {}, because the other nodes would not find it",
            list(&was.addresses),
            list(&becomes.addresses)
        ));
    }
    let (_, was, becomes) = kept.into_iter().next()?;
    let word = |by: Bootstrap| if by == Bootstrap::Kubeadm { "kubeadm" } else { "direct" }.to_owned();
    let (key, was, becomes) = [
        ("service_cidrs", list(&was.service_cidrs), list(&becomes.service_cidrs)),
        ("pod_cidrs", list(&was.pod_cidrs), list(&becomes.pod_cidrs)),
        ("domain", was.domain().to_owned(), becomes.domain().to_owned()),
        ("bootstrap", word(was.bootstrap), word(becomes.bootstrap)),
    ]
    .into_iter()
    .find(|(_, was, becomes)| was != becomes)?;
    Some(format!(
        "kubernetes.{key} is fixed when the cluster is created and cannot change from {was} to {becomes}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{as_applied, desired_state};
    use stead_core::EngineKind;

    fn kubernetes(yaml: &str, version: &str) -> Desired {
        with_version(desired_state(yaml, 1, EngineKind::Kubernetes), version)
    }

    fn with_version(mut desired: Desired, version: &str) -> Desired {
        desired.set_version(None, Some(version.to_owned()));
        desired
    }

    #[test]
    fn versions_go_one_step_at_a_time() {
        let all = ["node1", "node2"];
        let mut observed = as_applied(&kubernetes("nodes: 2", ""), EngineState::Online, &all);
        for node in observed.nodes.values_mut() {
            node.status.as_mut().unwrap().engine.as_mut().unwrap().version = Some("v1.37.2".into());
        }
        let error_for =
            |to: &str| unsupported_change(&kubernetes("nodes: 2", to), &observed).unwrap_or_default();
        assert_eq!((error_for("v1.37.0"), error_for("v1.38.1"), error_for("unknown")), Default::default());
        assert!(error_for("v1.39.0").ends_with("one minor version at a time, so go to 1.38 first"));
        assert!(error_for("v1.36.9").starts_with(
            "node1 has Kubernetes v1.37.2, and the cluster cannot change to v1.36.9: Kubernetes does not support"
        ));
        assert_eq!(
            (error_for("v1.38.0-alpha.0.12+0a1b2c"), error_for("v1.37.0-rc.1+checkout")),
            Default::default()
        );
    }

    #[test]
    fn a_stopped_cluster_has_the_version_of_its_binaries() {
        let error_for = |disks: &str, to: &str| {
            let mut desired = kubernetes(&format!("nodes: 1\n{disks}"), to);
            let mut observed = as_applied(&desired, EngineState::Online, &["node1"]);
            observed.nodes.values_mut().for_each(|node| (node.running, node.status) = (None, None));
            for layer in desired.nodes[0].machine.layers.clone() {
                desired.binaries.insert(layer, [(API_SERVER.to_owned(), "1.35.1".parse().ok())].into());
            }
            unsupported_change(&desired, &observed).unwrap_or_default()
        };
        let data = "machine: {disks: [{name: data, size: 8GiB, role: data}]}";
        assert!(error_for(data, "v1.34.3").contains("downgrading"));
        assert_eq!((error_for(data, "v1.36.0"), error_for("", "v1.34.3")), Default::default());
    }

    #[test]
    fn rolling_upgrade_across_series_is_rejected() {
        let desired = |to: &str| with_version(desired_state("nodes: 2", 1, EngineKind::Incus), to);
        let running = |state| {
            let mut observed = as_applied(&desired(""), state, &["node1", "node2"]);
            for node in observed.nodes.values_mut() {
                node.status.as_mut().unwrap().engine.as_mut().unwrap().version = Some("6.0.4".into());
            }
            observed
        };
        let observed = running(EngineState::Online);
        assert_eq!(unsupported_change(&desired("6.0.6"), &observed), None);
        assert!(
            unsupported_change(&desired("7.0.1"), &observed)
                .unwrap()
                .starts_with("node1 runs 6.0.4, but the image has 7.0.1")
        );
        // Without quorum the members restart together, which is allowed.
        assert_eq!(unsupported_change(&desired("7.0.1"), &running(EngineState::Offline)), None);
    }

    #[test]
    fn address_ranges_cannot_change() {
        let observed = as_applied(&kubernetes("nodes: 1", ""), EngineState::Online, &["node1"]);
        let error_for = |key: &str| {
            unsupported_change(&kubernetes(&format!("nodes: 1\nkubernetes: {{{key}}}"), ""), &observed)
        };
        for (key, reason) in [
            ("service_cidrs: [10.111.0.0/16, 'fd00:77::/112']", "kubernetes.service_cidrs is fixed"),
            ("pod_cidrs: [10.112.0.0/16, 'fd00:78::/56']", "kubernetes.pod_cidrs is fixed"),
            ("bootstrap: kubeadm", "cannot change from direct to kubeadm"),
        ] {
            assert!(error_for(key).unwrap().contains(reason), "{key}");
        }
        assert_eq!(error_for("proxy: iptables"), None);
        let moved = kubernetes("nodes: 1\nnetworks: [{name: lan, ipv4: 10.9.0.0/24, ipv6: 'fd99::/64'}]", "");
        assert!(unsupported_change(&moved, &observed).unwrap().contains("to 10.9.0.2, fd99::2"));
    }

    #[test]
    fn node_role_cannot_change() {
        let names = ["node1", "node2", "node3"];
        let observed = as_applied(&kubernetes("nodes: 3", ""), EngineState::Online, &names);
        let more = kubernetes("nodes: 3\nkubernetes: {control_planes: 3}", "");
        assert!(
            unsupported_change(&more, &observed)
                .unwrap()
                .starts_with("node2 is a worker and cannot become a control plane")
        );
        let single = as_applied(&kubernetes("nodes: 1", ""), EngineState::Online, &["node1"]);
        assert_eq!(unsupported_change(&more, &single), None);
    }
}
