//! A scenario together with its cluster, and the names by which its faults select nodes.

mod step;
mod survey;
mod validate;

pub(crate) use step::{CommandStep, Step, end_us, occurrences};
pub use survey::{Cause, KnownPoint};
pub(crate) use survey::{DOWNTIME, Survey};

use crate::file::{Endpoint, Scenario, Workload};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::OnceLock};
use stead_cluster::{
    Cluster, ClusterError, Events, Host, snapshot,
    up::{self, UpRequest},
};
use stead_model::{
    Bytes, ClusterName, Failure, ImageName, KeyError, NodeName, Topology,
    cluster::{
        Backend, ResolvedNode,
        fault_rule::{Action, LinkEffect, LinkName, Rule},
    },
    faults::{PodEffect, Process, Watch},
    recipe::Service,
};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The memory of a VM by default.
const VM_MEMORY: Bytes = Bytes::gib(2);

/// A scenario that has been checked against its cluster.
#[derive(Debug, Clone)]
pub struct Experiment {
    pub scenario: Scenario,
    pub cluster: UpRequest,
    /// The absolute directory in which commands run on this host.
    pub directory: PathBuf,
    pub(crate) topology: Topology,
    /// Set before the first seed runs, if the random faults need it.
    pub(crate) survey: OnceLock<Survey>,
}

/// What each name of `targets` stands for at one moment.
pub(crate) type Located = BTreeMap<NodeName, Location>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Location {
    pub nodes: Vec<NodeName>,
    /// Empty unless the target selects pods.
    pub pods: Vec<Process>,
}

impl Experiment {
    /// # Errors
    /// Fails with a key of the scenario.
    pub fn new(scenario: Scenario, cluster: UpRequest, directory: PathBuf) -> Result<Self, KeyError> {
        let topology = Topology::from_spec(&cluster.spec)
            .map_err(|error| KeyError { key: "cluster".to_owned(), reason: error.to_string() })?;
        let mut experiment = Self { scenario, cluster, directory, topology, survey: OnceLock::new() };
        experiment.cluster.spec.watch = experiment.watch();
        validate::validate(&experiment).map(|()| experiment)
    }

    /// Returns what the nodes must observe for the scenario, in addition to what the cluster file asks for.
    fn watch(&self) -> Watch {
        let mut watch = self.cluster.spec.watch.clone();
        watch.assertions |= self.scenario.checks.assertions.is_some();
        for rule in &self.scenario.faults {
            let when = rule.when.as_ref().filter(|when| when.call.is_some());
            watch.calls.extend(when.and_then(|when| when.service.clone().or(rule.service.clone())));
        }
        if let Some(random) = self.scenario.random.as_ref().filter(|random| random.needs_crash_points()) {
            let all = (!self.has_engine()).then(|| Watch::ALL.to_owned());
            watch.calls.extend(random.service.clone().or(all));
        }
        watch.calls.sort();
        watch.calls.dedup();
        watch
    }

    /// Returns whether the cluster file names an engine. Its containers would inherit the watching of all services.
    pub(crate) fn has_engine(&self) -> bool {
        self.cluster.spec.engine_kind().is_some_and(|engine| !engine.is_none())
    }

    /// Returns the images that faults restart nodes into.
    pub fn other_images(&self) -> Vec<ImageName> {
        let scripted = self.scenario.faults.iter().filter_map(|rule| rule.image.clone());
        let mut images: Vec<ImageName> =
            scripted.chain(self.scenario.random.iter().filter_map(|random| random.image.clone())).collect();
        images.sort();
        images.dedup();
        images
    }

    /// Returns the cluster file's settings for a cluster with this name, and the keys that such a copy cannot have.
    pub(crate) fn request(&self, name: &ClusterName) -> (UpRequest, Vec<&'static str>) {
        let mut request = self.cluster.clone();
        let mut ignored = snapshot::rename(&mut request.spec, name);
        // The scenario's commands run in the cluster's network, where the host's ports are out of reach.
        if !std::mem::take(&mut request.spec.publish).is_empty() {
            ignored.insert(0, "publish");
        }
        (request, ignored)
    }

    /// Returns the keys of the cluster file that claim ports or routes of this host.
    pub fn ignored_keys(&self) -> Vec<&'static str> {
        self.request(&self.cluster.spec.name).1
    }

    /// Fails if `up` would refuse the cluster file on this host. Other errors are left to the runs.
    pub async fn check_cluster(&self, host: &Host) -> Result<(), ClusterError> {
        let Ok(name) = format!("test-plan-{}", std::process::id()).parse() else { return Ok(()) };
        let (cluster, (mut request, _)) = (Cluster::inspect(host, &name)?, self.request(&name));
        for image in [request.spec.image.clone()].into_iter().chain(self.other_images()) {
            request.spec.image = image;
            let planned = up::dry_run(&cluster, request.clone(), &Events::none()).await;
            planned.err().filter(Failure::is_bad_input).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Returns the memory that one run may take at any time: that of its VMs, and the limits of its other nodes.
    pub(crate) fn reserved_memory(&self, total: Bytes, auto: Backend) -> Bytes {
        let of_node = |node: &ResolvedNode| {
            let default = node.backend.or(auto).has_kernel().then_some(VM_MEMORY);
            node.memory.map(|memory| memory.resolve(total)).or(default).map_or(0, |memory| memory.0)
        };
        Bytes(self.cluster.spec.resolve().iter().map(of_node).sum())
    }

    pub(crate) fn address_of(&self, node: &NodeName) -> Option<IpAddr> {
        Some(self.topology.node(node.as_str())?.nics.first()?.addresses.first()?.addr())
    }

    /// Returns the services that the cluster file gives a node, with its variables. Those of its image are not known.
    pub(crate) fn services_of(&self, node: &NodeName) -> Vec<Service> {
        let spec = &self.cluster.spec;
        let found = spec.resolve().into_iter().find(|own| own.name == *node);
        let mut services = found.map(|node| spec.system_of(&node.role).services).unwrap_or_default();
        for service in &mut services {
            service.add_node_variables(node, self.address_of(node));
        }
        services
    }

    /// Returns the variables of a node's container, which `docker exec` would also give a command.
    pub(crate) fn container_environment(&self, node: &NodeName) -> BTreeMap<String, String> {
        let spec = &self.cluster.spec;
        let role = spec.entry(node).and_then(|entry| spec.roles.get(entry.role.as_ref()?));
        let container = role.filter(|role| role.container.is_some());
        let Some(mut service) = container.and_then(|role| role.services.first().cloned()) else {
            return BTreeMap::new();
        };
        service.add_node_variables(node, self.address_of(node));
        service.environment
    }

    /// Returns `None` for a program, and for the probe of a node.
    pub(crate) fn endpoint(&self, workload: &Workload) -> Option<Result<Endpoint, String>> {
        let http = workload.http.as_ref().map(|url| Endpoint::http(url, &self.topology));
        http.or_else(|| Some(Endpoint::tcp(workload.tcp.as_ref()?, &self.topology)))
    }

    /// Returns the node with this name, or else the nodes with this role.
    pub(crate) fn select(&self, name: &NodeName) -> Vec<NodeName> {
        self.topology.select(name).into_iter().flatten().cloned().collect()
    }

    /// Returns the node that has this name or address.
    pub(crate) fn identify(&self, word: &str) -> Option<NodeName> {
        let address = word.parse::<IpAddr>().ok();
        let mut nodes = self.topology.nodes.iter();
        let found = nodes.find(|node| {
            let mut own = node.nics.iter().flat_map(|nic| &nic.addresses);
            node.name.as_str() == word || own.any(|own| Some(own.addr()) == address)
        });
        found.map(|node| node.name.clone())
    }

    pub(crate) fn zone(&self, zone: &str) -> Vec<NodeName> {
        let Some(kubernetes) = &self.cluster.spec.kubernetes else { return Vec::new() };
        let is_in_zone = |node: &NodeName| {
            let own = kubernetes.nodes.get(node).and_then(|own| own.labels.get(ZONE_LABEL));
            own.or(kubernetes.labels.get(ZONE_LABEL)).is_some_and(|label| label.0 == zone)
        };
        self.members().into_iter().filter(is_in_zone).collect()
    }

    /// Returns the nodes that join the engine, or would if there were one.
    pub(crate) fn members(&self) -> Vec<NodeName> {
        self.cluster.spec.resolve().into_iter().filter(|node| node.is_member).map(|node| node.name).collect()
    }

    /// Returns the nodes that run a workload.
    pub(crate) fn clients(&self) -> Vec<NodeName> {
        self.scenario.workload.iter().filter_map(|workload| workload.node.clone()).collect()
    }

    /// Returns the nodes and the targets among which random faults choose.
    pub(crate) fn candidates(&self) -> (Vec<NodeName>, Vec<NodeName>) {
        let named = self.scenario.random.iter().flat_map(|random| &random.nodes);
        let (targets, names): (Vec<NodeName>, Vec<NodeName>) =
            named.cloned().partition(|name| self.scenario.targets.contains_key(name));
        let mut nodes: Vec<NodeName> = names.iter().flat_map(|name| self.select(name)).collect();
        if targets.is_empty() && names.is_empty() {
            let clients = self.clients();
            nodes = self.members().into_iter().filter(|node| !clients.contains(node)).collect();
        }
        let jobs = self.survey.get().map_or(&[][..], |survey| &survey.jobs);
        nodes.retain(|node| !names.is_empty() || !jobs.contains(node));
        nodes.sort();
        nodes.dedup();
        (nodes, targets)
    }

    /// Returns the names of `targets` that a step uses.
    pub(crate) fn targets_of(&self, step: &Step) -> Vec<&NodeName> {
        let used: Vec<&NodeName> = match step {
            Step::Command(CommandStep { nodes, .. }) | Step::Image { nodes, .. } => nodes.iter().collect(),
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
        location.map_or_else(|| vec![pod.clone()], |location| location.pods.clone())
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
            actions.extend(
                effects.iter().map(|effect| Action::PodTraffic { pod: pod.clone(), effect: effect.clone() }),
            );
        }
        actions
    }

    /// Returns the nodes that the names of nodes, roles and targets stand for.
    pub(crate) fn nodes_named(&self, names: &[NodeName], located: &Located) -> Vec<NodeName> {
        let lookup =
            |name| located.get(name).map_or_else(|| self.select(name), |location| location.nodes.clone());
        let mut nodes: Vec<NodeName> = names.iter().flat_map(lookup).collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Returns the rules that result from replacing the names of targets with nodes and pods.
    pub(crate) fn expand(&self, rule: &Rule, located: &Located) -> Vec<Rule> {
        let lookup = |name: &NodeName| {
            located.get(name).map_or_else(|| vec![name.clone()], |location| location.nodes.clone())
        };
        let mut rule = rule.clone();
        if let Some(trigger) = &mut rule.trigger {
            trigger.node = trigger.node.as_ref().and_then(|name| lookup(name).into_iter().next());
        }
        match &mut rule.action {
            Action::Process { process: pod @ Process::Pod(_), effect, .. } => {
                let effect = *effect;
                let pods = self.pods_named(pod, located).into_iter();
                let actions = pods.map(|process| Action::Process { nodes: Vec::new(), process, effect });
                return actions.map(|action| Rule { action, ..rule.clone() }).collect();
            }
            Action::PodTraffic { pod, effect } => {
                let actions = self.expand_pods(pod, effect, located);
                return actions.into_iter().map(|action| Rule { action, ..rule.clone() }).collect();
            }
            Action::Nodes { nodes, .. }
            | Action::Disk { nodes, .. }
            | Action::File { nodes, .. }
            | Action::Process { nodes, .. } => {
                *nodes = nodes.iter().flat_map(lookup).collect();
            }
            Action::Partition { groups, one_way } => {
                groups.iter_mut().for_each(|group| *group = group.iter().flat_map(lookup).collect());
                if !*one_way {
                    self.connect_clients(groups);
                }
            }
            Action::Link { link, effect } => {
                let actions = expand_link(link, effect, lookup);
                return actions.into_iter().map(|action| Rule { action, ..rule.clone() }).collect();
            }
        }
        vec![rule]
    }

    /// Adds the clients that a partition does not name to all its groups. Like this host, they then see both sides.
    fn connect_clients(&self, groups: &mut Vec<Vec<NodeName>>) {
        let listed: Vec<NodeName> = groups.iter().flatten().flat_map(|name| self.select(name)).collect();
        let unlisted =
            self.topology.nodes.iter().map(|node| node.name.clone()).filter(|n| !listed.contains(n));
        let all_clients = self.clients();
        let (clients, rest): (Vec<NodeName>, Vec<NodeName>) = unlisted.partition(|n| all_clients.contains(n));
        if !clients.is_empty() {
            groups.extend((!rest.is_empty()).then_some(rest));
            groups.iter_mut().for_each(|group| group.extend(clients.iter().cloned()));
        }
    }
}

/// Returns a fault for each pair of a node and a peer that the names stand for.
fn expand_link(
    link: &LinkName,
    effect: &LinkEffect,
    lookup: impl Fn(&NodeName) -> Vec<NodeName>,
) -> Vec<Action> {
    let links = match link {
        LinkName::End { node, interface } => lookup(node)
            .into_iter()
            .map(|node| LinkName::End { node, interface: interface.clone() })
            .collect(),
        LinkName::Whole(_) => vec![link.clone()],
    };
    let effects = match *effect {
        LinkEffect::Filter { port, peer: Some(ref peer), one_way } => lookup(peer)
            .into_iter()
            .map(|peer| LinkEffect::Filter { port, peer: Some(peer), one_way })
            .collect(),
        LinkEffect::Filter { peer: None, .. } | LinkEffect::Impair(_) => vec![effect.clone()],
    };
    let of_link = |link: &LinkName| {
        Vec::from_iter(
            effects.iter().map(|effect| Action::Link { link: link.clone(), effect: effect.clone() }),
        )
    };
    links.iter().flat_map(of_link).collect()
}

#[cfg(test)]
mod tests {
    use crate::fixtures::{experiment, names};
    use stead_model::cluster::Targets;

    #[test]
    fn targets_are_replaced_and_clients_see_both_sides() {
        let found = experiment(
            "workload: [{run: x, node: tester1}]\ntargets: {leader: {run: y}}\n\
             faults: [{partition: [[leader]]}, {link: 'leader:lan', down: true, peer: node3}, {node: leader, pause: true}]",
        );
        let leader = super::Location { nodes: names("node1 node2"), pods: Vec::new() };
        let located = [("leader".parse().unwrap(), leader)].into();
        let targets = Targets::new(&found.cluster.spec, &found.topology);
        let mut faults = Vec::new();
        for rule in found.scenario.faults.iter().map(|rule| rule.typed().unwrap()) {
            assert_eq!(found.targets_of(&super::Step::Fault(Box::new(rule.clone()))).len(), 1);
            faults
                .extend(found.expand(&rule, &located).iter().flat_map(|rule| targets.resolve(rule).unwrap()));
        }
        assert_eq!(
            Vec::from_iter(faults.iter().map(ToString::to_string)),
            [
                "network: partition node1,node2,tester1 | node3,tester1",
                "node1:lan: drop for peer node3",
                "node2:lan: drop for peer node3",
                "node1: paused",
                "node2: paused"
            ]
        );
        assert_eq!(found.identify("10.88.0.2"), "node1".parse().ok());
    }
}
