//! A scenario together with its cluster.

mod containers;
mod names;
mod step;
mod survey;
mod targets;
mod validate;

pub(crate) use names::Candidates;
pub(crate) use step::{CommandStep, Step, end_us, occurrences};
pub use survey::{Cause, KnownPoint};
pub(crate) use survey::{DOWNTIME, Survey};
pub(crate) use targets::{Located, Location};

use crate::{
    file::{Endpoint, Scenario, Workload},
    history::{History, WritableMount},
};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::OnceLock};
use stead_cluster::{
    Cluster, ClusterError, Events, Host,
    up::{self, UpRequest},
};
use stead_cluster_file::{ClusterSpec, ResolvedNode, Topology};
use stead_core::{Bytes, ClusterName, Failure, ImageName, KeyError, NodeName};
use stead_operations::snapshot;
use stead_spec::{Backend, faults::Watch, recipe::Service};

/// The memory of a VM by default.
const VM_MEMORY: Bytes = Bytes::gib(2);

/// A scenario that has been checked against its cluster.
#[derive(Debug, Clone)]
pub struct Experiment {
    pub scenario: Scenario,
    pub cluster: UpRequest,
    /// The absolute directory in which commands run on this host.
    pub directory: PathBuf,
    /// The cluster file, limited to the Kubernetes cluster that the scenario selects.
    pub(crate) tested: ClusterSpec,
    pub(crate) topology: Topology,
    /// The role of each node.
    roles: BTreeMap<NodeName, NodeName>,
    /// Set before the first seed runs, if the random faults need it.
    pub(crate) survey: OnceLock<Survey>,
}

impl Experiment {
    /// # Errors
    /// Fails with a key of the scenario.
    pub fn new(scenario: Scenario, cluster: UpRequest, directory: PathBuf) -> Result<Self, KeyError> {
        let topology = Topology::from_spec(&cluster.spec)
            .map_err(|error| KeyError { key: "cluster".to_owned(), reason: error.to_string() })?;
        let roles = cluster.spec.resolve().into_iter().map(|node| (node.name, node.role)).collect();
        let tested = tested_cluster(&cluster.spec, scenario.select.as_ref())?;
        let mut experiment =
            Self { scenario, cluster, directory, tested, topology, roles, survey: OnceLock::new() };
        experiment.cluster.spec.watch = experiment.watch();
        validate::validate(&experiment)?;
        Ok(experiment)
    }

    /// Returns what the nodes must observe for the scenario, in addition to what the cluster file asks for.
    fn watch(&self) -> Watch {
        let mut watch = self.cluster.spec.watch.clone();
        watch.assertions |= self.scenario.checks.assertions.is_some();
        let mut random_kinds = self.scenario.random.iter().flat_map(|random| &random.kinds);
        watch.logs |= random_kinds.any(|kind| kind.fails_writes());
        for rule in &self.scenario.faults {
            watch.logs |= rule.full || rule.errors;
            if let Some(when) = &rule.when
                && when.call.is_some()
            {
                let service = when.service.as_ref().or(rule.service.as_ref());
                watch.calls.extend(service.cloned());
            }
        }
        if let Some(random) = &self.scenario.random
            && random.needs_crash_points()
        {
            if let Some(service) = &random.service {
                watch.calls.push(service.clone());
            } else if !self.has_engine() {
                watch.calls.push(Watch::ALL.to_owned());
            }
        }
        watch.calls.sort();
        watch.calls.dedup();
        watch
    }

    /// Returns whether the cluster file names an engine. Its containers would inherit the watching of all services.
    pub(crate) fn has_engine(&self) -> bool {
        self.cluster.spec.engine_kind().is_some_and(|engine| !engine.is_none())
    }

    /// Returns the networks whose links a random fault of a node's traffic must hit. For containers, and in a lab with routers, those are all that
    /// the node is on, because the engine and the services may use any. `node` can also be a target, which stands for any member.
    pub(crate) fn data_networks(&self, node: &str) -> Vec<&str> {
        let nodes = &self.topology.nodes;
        let spec = &self.cluster.spec;
        let is_lab = nodes.iter().any(|node| node.forwards)
            || spec.networks.iter().any(|network| network.engine)
            || spec.has_only_containers();
        let candidates = match self.topology.node(node) {
            Some(node) => vec![node.name.clone()],
            None => self.members(),
        };
        let own = nodes.iter().filter(|node| candidates.contains(&node.name)).flat_map(|node| &node.nics);
        let own = Vec::from_iter(own.filter(|nic| nic.is_physical()).map(|nic| nic.network.as_str()));
        let all = self.topology.networks.iter().take(if is_lab { usize::MAX } else { 1 });
        all.map(|network| network.name.as_str()).filter(|name| own.contains(name)).collect()
    }

    /// Returns the history of a run that has not started.
    pub(crate) fn new_history(&self, seed: u64) -> History {
        let spec = &self.cluster.spec;
        let mut writable_mounts = Vec::new();
        for node in spec.resolve() {
            let writable = spec.mounts_of(&node).filter(|mount| !mount.read_only);
            writable_mounts.extend(
                writable
                    .map(|mount| WritableMount { node: node.name.to_string(), target: mount.target.clone() }),
            );
        }
        let workloads = self.scenario.workload.iter().map(Workload::name).collect();
        History {
            writable_mounts,
            restart_limits: self.restart_limits(),
            watches_calls: !spec.watch.calls.is_empty(),
            ..History::new(seed, workloads)
        }
    }

    /// Returns the images of the nodes, and the [`Self::other_images`].
    pub(crate) fn images(&self) -> Vec<ImageName> {
        let of_roles = self.cluster.spec.roles.values().filter_map(|role| role.image.clone());
        of_roles.chain([self.cluster.spec.image.clone()]).chain(self.other_images()).collect()
    }

    /// Returns the images that faults restart nodes into.
    pub fn other_images(&self) -> Vec<ImageName> {
        let scripted = self.scenario.faults.iter().filter_map(|rule| rule.image.clone());
        let random = self.scenario.random.as_ref().and_then(|random| random.image.clone());
        let mut images: Vec<ImageName> = scripted.chain(random).collect();
        images.sort();
        images.dedup();
        images
    }

    /// Returns the cluster file's settings for a cluster with this name, without the [`Self::ignored_keys`].
    pub(crate) fn request(&self, name: &ClusterName) -> UpRequest {
        let mut request = self.cluster.clone();
        make_copy(&mut request.spec, name);
        request
    }

    /// Returns the keys of the cluster file that claim ports or routes of this host.
    pub fn ignored_keys(&self) -> Vec<&'static str> {
        let mut spec = self.cluster.spec.clone();
        make_copy(&mut spec, &self.cluster.spec.name)
    }

    /// Fails if `up` would refuse the cluster file on this host. Other errors are left to the runs.
    pub async fn check_cluster(&self, host: &Host) -> Result<(), ClusterError> {
        let Ok(name) = format!("test-plan-{}", std::process::id()).parse() else { return Ok(()) };
        let cluster = Cluster::inspect(host, &name)?;
        let mut request = self.request(&name);
        for image in [request.spec.image.clone()].into_iter().chain(self.other_images()) {
            request.spec.image = image;
            let planned = up::dry_run(&cluster, request.clone(), &Events::none()).await;
            if let Err(error) = planned
                && error.is_bad_input()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the memory that one run may take at any time: that of its VMs, and the limits of its other nodes.
    pub(crate) fn reserved_memory(&self, total: Bytes, auto: Backend) -> Bytes {
        let nodes = self.cluster.spec.resolve();
        Bytes(nodes.iter().map(|node| memory_of(node, total, auto).0).sum())
    }

    pub(crate) fn address_of(&self, node: &NodeName) -> Option<IpAddr> {
        Some(self.topology.node(node.as_str())?.nics.first()?.addresses.first()?.addr())
    }

    /// Returns the services that the cluster file gives a node, with its variables. Those of its image are not known.
    pub(crate) fn services_of(&self, node: &NodeName) -> Vec<Service> {
        let spec = &self.cluster.spec;
        let Some(resolved) = spec.resolve().into_iter().find(|resolved| resolved.name == *node) else {
            return Vec::new();
        };
        let mut services = spec.system_of(&resolved.role).services;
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
    pub(crate) fn endpoint(&self, workload: &Workload) -> Result<Option<Endpoint>, String> {
        if let Some(url) = &workload.http {
            return Endpoint::http(url, &self.topology).map(Some);
        }
        if let Some(address) = &workload.tcp {
            return Endpoint::tcp(address, &self.topology).map(Some);
        }
        Ok(None)
    }
}

fn tested_cluster(lab: &ClusterSpec, selected: Option<&NodeName>) -> Result<ClusterSpec, KeyError> {
    let known = Vec::from_iter(lab.cluster_names().iter().map(ToString::to_string)).join(", ");
    let reason = match selected {
        None if known.is_empty() => return Ok(lab.clone()),
        Some(name) if let Some(spec) = lab.select(name) => return Ok(spec),
        Some(_) if known.is_empty() => "the cluster file does not set `kubernetes.clusters`".to_owned(),
        Some(name) => format!("the lab has no cluster {name}, but only {known}"),
        None => {
            return Err(KeyError::new(
                "cluster",
                format!("the lab has the clusters {known}; name one with `select`"),
            ));
        }
    };
    Err(KeyError::new("select", reason))
}

/// Renames a cluster, and removes the keys that a second copy of it cannot have. Returns those keys.
fn make_copy(spec: &mut ClusterSpec, name: &ClusterName) -> Vec<&'static str> {
    let mut removed = snapshot::rename(spec, name);
    // The scenario's commands run in the cluster's network, where the host's ports are out of reach.
    if !spec.publish.is_empty() {
        spec.publish.clear();
        removed.insert(0, "publish");
    }
    removed
}

fn memory_of(node: &ResolvedNode, total: Bytes, auto: Backend) -> Bytes {
    match node.memory {
        Some(memory) => memory.resolve(total),
        None if node.backend.or(auto).has_kernel() => VM_MEMORY,
        None => Bytes(0),
    }
}

#[cfg(test)]
mod tests {
    use crate::fixtures::{experiment, names, on_cluster};
    use stead_cluster_file::Targets;

    #[test]
    fn the_default_disks_of_an_engine_can_keep_a_set_up() {
        let accepts = |keys: &str| {
            on_cluster("setup: [{run: x}]", &format!("{{name: c, image: i, nodes: 1, {keys}}}")).is_ok()
        };
        assert!(accepts("engine: incus"));
        assert!(!accepts("engine: incus, machine: {disks: []}") && !accepts("engine: none"));
    }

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
