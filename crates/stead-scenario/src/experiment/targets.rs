//! Replaces the names of targets in a fault with the nodes and pods that they stand for. `run` looks those up.

use super::{CommandStep, Experiment, Step};
use std::collections::BTreeMap;
use stead_cluster_file::fault_rule::{Action, LinkEffect, LinkName, Rule};
use stead_core::NodeName;
use stead_spec::faults::{PodEffect, Process};

/// What each name of `targets` stands for at one moment.
pub(crate) type Located = BTreeMap<NodeName, Location>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Location {
    pub nodes: Vec<NodeName>,
    /// Empty unless the target selects pods.
    pub pods: Vec<Process>,
}

impl Experiment {
    /// Returns the names of `targets` that a step uses.
    pub(crate) fn targets_of(&self, step: &Step) -> Vec<&NodeName> {
        let used: Vec<&NodeName> = match step {
            Step::Command(CommandStep { nodes, .. }) | Step::Image { nodes, .. } => nodes.iter().collect(),
            Step::Idle => Vec::new(),
            Step::Fault(rule) => {
                let Rule { action, trigger, .. } = &**rule;
                let mut used: Vec<&NodeName> = match action {
                    Action::Link { link, effect } => link.node().into_iter().chain(effect.peer()).collect(),
                    Action::Partition { groups, .. } => groups.iter().flatten().collect(),
                    _ => action.nodes().iter().collect(),
                };
                used.extend(self.pod_targets_of(action));
                used.extend(trigger.as_ref().and_then(|trigger| trigger.node.as_ref()));
                used
            }
        };
        self.scenario.targets.keys().filter(|name| used.contains(name)).collect()
    }

    /// Returns the targets that an action has in place of pods.
    pub(crate) fn pod_targets_of(&self, action: &Action) -> Vec<&NodeName> {
        let pods = match action {
            Action::PodTraffic { pod, effect: PodEffect::DropPeer(peer) } => vec![pod, peer],
            Action::PodTraffic { pod, .. } | Action::Process { process: pod, .. } => vec![pod],
            _ => Vec::new(),
        };
        pods.into_iter().filter_map(|pod| self.pod_target(pod)).collect()
    }

    fn pod_target(&self, pod: &Process) -> Option<&NodeName> {
        let Process::Pod(name) = pod else { return None };
        // A rule gives every name without a namespace the default one.
        let name: NodeName = name.strip_prefix("default/")?.parse().ok()?;
        let (name, target) = self.scenario.targets.get_key_value(&name)?;
        target.selects_pods().then_some(name)
    }

    fn pods_named(&self, pod: &Process, located: &Located) -> Vec<Process> {
        let location = self.pod_target(pod).and_then(|name| located.get(name));
        match location {
            Some(location) => location.pods.clone(),
            None => vec![pod.clone()],
        }
    }

    /// Returns a fault for each pod, or for each pair of a pod and a peer. A pod on both sides counts only as `pod`.
    fn expand_pods(&self, pod: &Process, effect: &PodEffect, located: &Located) -> Vec<Action> {
        let pods = self.pods_named(pod, located);
        let effects = match effect {
            PodEffect::DropPeer(peer) => {
                let peers = self.pods_named(peer, located).into_iter().filter(|peer| !pods.contains(peer));
                peers.map(PodEffect::DropPeer).collect()
            }
            PodEffect::Impair(_) | PodEffect::DropApiServer => vec![effect.clone()],
        };
        let mut actions = Vec::new();
        for pod in &pods {
            for effect in &effects {
                actions.push(Action::PodTraffic { pod: pod.clone(), effect: effect.clone() });
            }
        }
        actions
    }

    /// Returns the nodes that the names of nodes, roles and targets stand for.
    pub(crate) fn nodes_named(&self, names: &[NodeName], located: &Located) -> Vec<NodeName> {
        let mut nodes = Vec::new();
        for name in names {
            match located.get(name) {
                Some(location) => nodes.extend_from_slice(&location.nodes),
                None => nodes.extend(self.select(name)),
            }
        }
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Returns the rules that result from replacing the names of targets with nodes and pods.
    pub(crate) fn expand(&self, rule: &Rule, located: &Located) -> Vec<Rule> {
        let mut rule = rule.clone();
        if let Some(trigger) = &mut rule.trigger {
            // A trigger watches one node.
            trigger.node = replace_targets(trigger.node.as_slice(), located).into_iter().next();
        }
        let actions = self.expand_action(rule.action.clone(), located);
        actions.into_iter().map(|action| Rule { action, ..rule.clone() }).collect()
    }

    /// An action names only one pod or link, so a target with several becomes several actions.
    fn expand_action(&self, mut action: Action, located: &Located) -> Vec<Action> {
        match &mut action {
            Action::Process { process: pod @ Process::Pod(_), effect, .. } => {
                let effect = *effect;
                let pods = self.pods_named(pod, located).into_iter();
                return pods.map(|process| Action::Process { nodes: Vec::new(), process, effect }).collect();
            }
            Action::PodTraffic { pod, effect } => return self.expand_pods(pod, effect, located),
            Action::Link { link, effect } => return self.expand_link(link, effect, located),
            Action::Nodes { nodes, .. }
            | Action::Disk { nodes, .. }
            | Action::File { nodes, .. }
            | Action::Process { nodes, .. } => *nodes = replace_targets(nodes, located),
            Action::Partition { groups, one_way } => {
                for group in groups.iter_mut() {
                    *group = replace_targets(group, located);
                }
                if !*one_way {
                    self.connect_clients(groups);
                }
            }
        }
        vec![action]
    }

    /// Returns a fault for each pair of a node and a peer that the names stand for.
    fn expand_link(&self, link: &LinkName, effect: &LinkEffect, located: &Located) -> Vec<Action> {
        let links = match link {
            LinkName::End { node, interface } => {
                let mut nodes = replace_targets(std::slice::from_ref(node), located);
                if located.contains_key(node)
                    && self.topology.networks.iter().any(|network| network.name == *interface)
                {
                    // The nodes of a target may be in different racks.
                    nodes.retain(|node| {
                        self.topology.node(node.as_str()).is_some_and(|n| n.nic_on(interface).is_some())
                    });
                }
                nodes.into_iter().map(|node| LinkName::End { node, interface: interface.clone() }).collect()
            }
            LinkName::Whole(_) => vec![link.clone()],
        };
        let effects = match *effect {
            LinkEffect::Filter { port, peer: Some(ref peer), one_way } => {
                let peers = replace_targets(std::slice::from_ref(peer), located);
                peers.into_iter().map(|peer| LinkEffect::Filter { port, peer: Some(peer), one_way }).collect()
            }
            LinkEffect::Filter { peer: None, .. } | LinkEffect::Impair(_) => vec![effect.clone()],
        };
        let mut actions = Vec::new();
        for link in &links {
            for effect in &effects {
                actions.push(Action::Link { link: link.clone(), effect: effect.clone() });
            }
        }
        actions
    }

    /// Adds the clients that a partition does not name to all its groups. Like this host, they then see both sides.
    fn connect_clients(&self, groups: &mut Vec<Vec<NodeName>>) {
        let listed: Vec<NodeName> = groups.iter().flatten().flat_map(|name| self.select(name)).collect();
        // A router must stay unlisted to carry the packets within each group.
        let names = self.topology.nodes.iter().filter(|node| !node.forwards).map(|node| node.name.clone());
        let unlisted = names.filter(|node| !listed.contains(node));
        let all_clients = self.clients();
        let (clients, rest): (Vec<NodeName>, Vec<NodeName>) =
            unlisted.partition(|node| all_clients.contains(node));
        if clients.is_empty() {
            return;
        }
        // The unlisted nodes form an implicit group, which must be spelled out to get the clients too.
        if !rest.is_empty() {
            groups.push(rest);
        }
        for group in groups {
            group.extend_from_slice(&clients);
        }
    }
}

/// Keeps the names of nodes and roles, which the cluster resolves itself.
fn replace_targets(names: &[NodeName], located: &Located) -> Vec<NodeName> {
    let mut replaced = Vec::new();
    for name in names {
        match located.get(name) {
            Some(location) => replaced.extend_from_slice(&location.nodes),
            None => replaced.push(name.clone()),
        }
    }
    replaced
}
