//! What a test needs to know about the containers of a compose file.

use super::Experiment;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::NodeName;
use stead_spec::node::{Container, Sharing};

impl Experiment {
    fn containers(&self) -> impl Iterator<Item = (&NodeName, &Container)> {
        let roles = &self.cluster.spec.roles;
        self.roles.iter().filter_map(|(node, role)| Some((node, roles.get(role)?.container.as_ref()?)))
    }

    /// See [`History::restart_limits`](crate::history::History::restart_limits).
    pub(super) fn restart_limits(&self) -> BTreeMap<String, u32> {
        self.containers()
            .filter_map(|(node, container)| Some((node.to_string(), container.max_restarts?)))
            .collect()
    }

    /// Returns what a test of containers cannot show, whatever its verdict is.
    pub(crate) fn not_checked(&self) -> Vec<String> {
        let workloads = &self.scenario.workload;
        let mut gaps = Vec::new();
        if self.cluster.spec.has_only_containers()
            && workloads.iter().all(|workload| workload.probe.is_some())
        {
            gaps.push(
                "whether data survives, because no client writes or reads any; that needs a `workload`"
                    .to_owned(),
            );
            let mut unprobed = self.members();
            unprobed.retain(|node| workloads.iter().all(|workload| workload.probe.as_ref() != Some(node)));
            if !unprobed.is_empty() {
                let names = Vec::from_iter(unprobed.iter().map(NodeName::as_str)).join(", ");
                gaps.push(format!(
                    "anything but the crashes and restarts of {names}; that needs a `healthcheck` or a port"
                ));
            }
        }
        let mut shared = BTreeSet::new();
        for (node, container) in self.containers() {
            let written =
                container.volumes.iter().filter(|it| it.sharing == Some(Sharing::Cluster) && !it.read_only);
            shared.extend(written.map(|volume| format!("{} of {}", volume.target, self.role_of(node))));
        }
        if !shared.is_empty() {
            let paths = Vec::from_iter(shared).join(", ");
            gaps.push(format!("lost writes and disk faults in shared volumes: {paths}"));
        }
        gaps
    }
}
