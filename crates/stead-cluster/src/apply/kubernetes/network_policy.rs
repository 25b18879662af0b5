//! NetworkPolicies in images whose `stead-node` enforces them only if its spec has `network_policy: true`.
//!
//! Current nodes enforce them unless the key is false. The default is thus not in the node spec, and a stored cluster
//! gets it with its next image, without a restart of its own.

use super::Member;
use crate::{ClusterError, Events, apply::memory::Booted, blocking::blocking, plan::desired::DesiredNode};
use std::fs;
use stead_cluster_file::ClusterSpec;
use stead_files::state;
use stead_spec::{NodeSpec, kubernetes::KubernetesSpec, node::NodeRevision};

/// The last revision that ignores policies by default.
const LAST_OPT_IN: NodeRevision = NodeRevision::TRIGGERS;

/// Returns whether a node has booted without `network_policy: true`. Adding the key would restart it, or discard its
/// saved memory, and all nodes of a cluster must agree on it.
pub(crate) fn has_booted_without_key(node: &DesiredNode) -> bool {
    let saved = state::read_json::<Booted>(&node.machine.dir.join(Booted::FILE)).unwrap_or_default();
    let started = state::read_json::<NodeSpec>(&node.machine.spec_dir.join("node.json")).unwrap_or_default();
    let specs = started.into_iter().chain(saved.map(|booted| booted.spec));
    specs.filter_map(|spec| spec.engine?.kubernetes).any(|spec| spec.network_policy != Some(true))
}

/// Rewrites the key for a node of this revision. `may_add` allows a change to the spec that the node had before.
pub(crate) fn adapt(spec: &mut KubernetesSpec, revision: NodeRevision, may_add: bool) {
    if revision > LAST_OPT_IN || spec.network_policy == Some(true) {
        return;
    }
    let has_key = revision >= NodeRevision::KUBERNETES_OPTIONS;
    spec.network_policy = (may_add && has_key && spec.enforces_network_policies()).then_some(true);
}

/// Warns if this node ignores policies although the cluster file does not ask for that.
pub(super) async fn warn_if_ignored(
    member: &Member<'_>,
    cluster: &ClusterSpec,
    events: &Events,
) -> Result<(), ClusterError> {
    let is_chosen = cluster.kubernetes.as_ref().is_some_and(|options| options.network_policy.is_some());
    if is_chosen || member.spec.network_policy.is_some() {
        return Ok(());
    }
    let path = member.desired.machine.stead_node.clone();
    let read = move || NodeRevision::of_binary(&fs::read(path).unwrap_or_default());
    if blocking("read the image's stead-node", read).await? <= LAST_OPT_IN {
        events.warning(format!(
            "NetworkPolicies may be ignored, because image {0} is from an older Stead; rebuild it with `stead image \
             build {0}` and run `stead up`, which restarts the nodes",
            cluster.image
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_images_enforce_policies_unless_that_needs_a_restart() {
        let newer = NodeRevision(LAST_OPT_IN.0 + 1);
        for (options, revision, may_add, expected) in [
            ("{}", newer, true, None),
            ("{network_policy: false}", newer, true, Some(false)),
            ("{}", LAST_OPT_IN, true, Some(true)),
            ("{}", LAST_OPT_IN, false, None),
            ("{}", NodeRevision::SECOND, true, None),
            ("{cni: none}", LAST_OPT_IN, true, None),
            ("{network_policy: false}", LAST_OPT_IN, true, None),
            ("{network_policy: true}", LAST_OPT_IN, false, Some(true)),
        ] {
            let yaml = format!("name: demo\nimage: kubernetes-node\nnodes: 1\nkubernetes: {options}\n");
            let mut spec = ClusterSpec::from_yaml("c", &yaml).unwrap().kubernetes_nodes().unwrap().remove(0);
            adapt(&mut spec, revision, may_add);
            assert_eq!(spec.network_policy, expected, "{options} {revision:?} {may_add}");
        }
    }
}
