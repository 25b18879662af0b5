//! Finds the nodes that a scenario's names, roles and zones stand for. These do not change during a run.

use super::Experiment;
use std::net::IpAddr;
use stead_core::NodeName;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// What random faults choose their victims from.
pub(crate) struct Candidates {
    /// Sorted, and without duplicates.
    pub nodes: Vec<NodeName>,
    /// Names of the scenario's `targets`.
    pub targets: Vec<NodeName>,
}

impl Experiment {
    /// Returns the node with this name, or else the nodes with this role.
    pub(crate) fn select(&self, name: &NodeName) -> Vec<NodeName> {
        self.topology.select(name).into_iter().flatten().cloned().collect()
    }

    pub(crate) fn role_of(&self, node: &NodeName) -> NodeName {
        self.roles.get(node).unwrap_or(node).clone()
    }

    /// Returns the nodes that join the engine, or would if there were one.
    pub(crate) fn members(&self) -> Vec<NodeName> {
        self.tested.resolve().into_iter().filter(|node| node.is_member).map(|node| node.name).collect()
    }

    /// Returns the nodes that run a workload.
    pub(crate) fn clients(&self) -> Vec<NodeName> {
        self.scenario.workload.iter().filter_map(|workload| workload.node.clone()).collect()
    }

    /// Returns the node that has this name or address.
    pub(crate) fn identify(&self, word: &str) -> Option<NodeName> {
        let address = word.parse::<IpAddr>().ok();
        for node in &self.topology.nodes {
            let mut networks = node.nics.iter().flat_map(|nic| &nic.addresses);
            if node.name.as_str() == word || networks.any(|network| Some(network.addr()) == address) {
                return Some(node.name.clone());
            }
        }
        None
    }

    pub(crate) fn zone(&self, zone: &str) -> Vec<NodeName> {
        let Some(kubernetes) = &self.cluster.spec.kubernetes else { return Vec::new() };
        let default_label = kubernetes.labels.get(ZONE_LABEL);
        let mut members = self.members();
        members.retain(|node| {
            let node_label = kubernetes.nodes.get(node).and_then(|settings| settings.labels.get(ZONE_LABEL));
            node_label.or(default_label).is_some_and(|label| label.0 == zone)
        });
        members
    }

    pub(crate) fn candidates(&self) -> Candidates {
        let names = self.scenario.random.as_ref().map_or(&[][..], |random| &random.nodes);
        let mut nodes = if names.is_empty() { self.default_victims() } else { Vec::new() };
        let mut targets = Vec::new();
        for name in names {
            if self.scenario.targets.contains_key(name) {
                targets.push(name.clone());
            } else {
                nodes.extend(self.select(name));
            }
        }
        nodes.sort();
        nodes.dedup();
        Candidates { nodes, targets }
    }

    /// Returns the members, without those that run a workload or only jobs.
    fn default_victims(&self) -> Vec<NodeName> {
        let clients = self.clients();
        let jobs = self.survey.get().map_or(&[][..], |survey| &survey.jobs);
        let mut members = self.members();
        members.retain(|node| !clients.contains(node) && !jobs.contains(node));
        members
    }
}
