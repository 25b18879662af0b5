//! Looks up the names of a [`Rule`] in a cluster, and converts it into [`Fault`]s.

use super::{
    CallEffect, FaultRule, Trigger, fail,
    typed::{Action, LinkEffect, LinkName, NodeEffect, ProcessEffect, Rule, Target},
};
use crate::{ClusterSpec, ResolvedNode, topology::Topology};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{EngineKind, KeyError, names::NodeName, text::check_count};
use stead_spec::{
    Backend, BackendChoice,
    faults::{Fault, PodEffect, Process, Reaction, Sign, Timing, Watch},
};

/// The most faults on a timeline, counting a rule once for each of its nodes.
const MAX_FAULTS: usize = 4096;

/// The parts of a cluster that faults can name.
#[derive(Debug)]
pub struct Targets<'a> {
    topology: &'a Topology,
    nodes: Vec<ResolvedNode>,
    /// Each node's index in `nodes`.
    indexes: BTreeMap<NodeName, usize>,
    is_remote: bool,
    watch: Watch,
    /// `None` until the image is known, if the cluster file names no engine.
    pub engine: Option<EngineKind>,
    /// The keys of `kubernetes.clusters`.
    clusters: Vec<NodeName>,
    /// The cluster of the pods whose names do not say.
    pub selected: Option<NodeName>,
}

type Resolved<T> = Result<T, KeyError>;

/// A test for the faults of one target.
type Matcher = Box<dyn Fn(&Fault) -> bool + Send>;

impl<'a> Targets<'a> {
    pub fn new(spec: &ClusterSpec, topology: &'a Topology) -> Self {
        let nodes = spec.resolve();
        Self {
            topology,
            indexes: nodes.iter().map(|node| node.name.clone()).zip(0..).collect(),
            nodes,
            is_remote: spec.machine.remote.is_some(),
            watch: spec.watch.clone(),
            engine: spec.engine_kind(),
            clusters: spec.cluster_names(),
            selected: None,
        }
    }

    /// Replaces `auto` with the backend that a node runs on. Faults of a node whose backend is unknown are accepted.
    pub fn set_backends(&mut self, backend_of: impl Fn(&NodeName) -> Option<Backend>) {
        for node in &mut self.nodes {
            node.backend = backend_of(&node.name).map_or(node.backend, BackendChoice::Fixed);
        }
    }

    /// Returns one fault for each node that the rule names. An error has the key within the rule, which is empty if it
    /// concerns the whole rule.
    pub fn resolve(&self, rule: &Rule) -> Resolved<Vec<Fault>> {
        let faults = match &rule.action {
            Action::Link { link, effect } => vec![self.of_link(link, effect)?],
            Action::Partition { groups, one_way } => vec![self.partition(groups, *one_way)?],
            Action::Nodes { nodes, effect } => {
                self.select(nodes)?.map(|node| of_node(node.name.clone(), *effect)).collect()
            }
            Action::Disk { nodes, disk, effect } => {
                let of_disk = |node: &ResolvedNode| Ok(effect.on(node.name.clone(), serial(node, disk)?));
                self.select(nodes)?.map(of_disk).collect::<Resolved<_>>()?
            }
            Action::File { nodes, file, damage } => {
                let of_node = |node: &ResolvedNode| Fault::Damage {
                    node: node.name.clone(),
                    file: file.clone(),
                    damage: *damage,
                };
                self.select(nodes)?.map(of_node).collect()
            }
            Action::Process { nodes, process, effect } => {
                let process = &self.process("pod", process)?;
                let named = self.select(nodes)?.map(|node| Some(node.name.clone()));
                let anywhere = nodes.is_empty().then_some(None);
                named
                    .chain(anywhere)
                    .filter_map(|node| of_process(node, process.clone(), *effect, rule))
                    .collect()
            }
            Action::PodTraffic { pod, effect } => {
                let pod = self.process("pod", pod)?;
                let effect = match effect {
                    PodEffect::DropPeer(peer) => PodEffect::DropPeer(self.process("peer_pod", peer)?),
                    other => other.clone(),
                };
                vec![Fault::PodTraffic { pod, effect }]
            }
        };
        let faults = match &rule.trigger {
            Some(trigger) => {
                faults.into_iter().map(|fault| self.triggered(fault, trigger)).collect::<Resolved<_>>()?
            }
            None => faults,
        };
        match faults.iter().find_map(|fault| self.obstacle(fault)) {
            Some(reason) => fail(rule.effect_key, reason),
            None => Ok(faults),
        }
    }

    /// Returns the fault that waits for the trigger's moment, and then has the effect of `fault`.
    fn triggered(&self, fault: Fault, Trigger { node, service, moment }: &Trigger) -> Resolved<Fault> {
        if matches!(moment.sign, Sign::Call { .. }) && !self.watch.has_calls_of(service) {
            let reason = format!(
                "the calls of {service} are not watched; add `watch: {{ calls: [{service}] }}` to the cluster file"
            );
            return fail("when.call", reason);
        }
        let node = node.as_ref().or(fault.node()).filter(|node| self.topology.node(node.as_str()).is_some());
        let Some(node) = node.cloned() else { return fail("when.node", "`when.node` must name one node") };
        let process = Process::Service(service.clone());
        let reaction = match fault {
            Fault::Triggered { .. } => return Ok(fault),
            _ if fault == (Fault::KillProcess { node: Some(node.clone()), process: process.clone() }) => {
                Reaction::Kill
            }
            _ => Reaction::Inject(Box::new(fault)),
        };
        Ok(Fault::Triggered { node, process, moment: moment.clone(), reaction })
    }

    /// Resolves the `faults` of a cluster file. An error has the key within the file.
    pub fn timeline(&self, rules: &[FaultRule]) -> Resolved<Vec<(Fault, Timing)>> {
        let mut timeline = Vec::new();
        for (at, rule) in rules.iter().enumerate() {
            let resolved = rule.typed().and_then(|rule| Ok((self.resolve(&rule)?, rule.timing)));
            let (faults, timing) = resolved.or_else(|KeyError { key, reason }| {
                fail(format!("faults[{at}].{key}").trim_end_matches('.'), reason)
            })?;
            timeline.extend(faults.into_iter().map(|fault| (fault, timing)));
            check_count("faults", "faults of single nodes", timeline.len(), MAX_FAULTS)?;
        }
        Ok(timeline)
    }

    /// Returns a test for the faults of the rule's target. It ignores the rest of the rule.
    pub fn matcher(&self, rule: &FaultRule) -> Resolved<Matcher> {
        let names = |nodes: &[NodeName]| -> Resolved<Vec<NodeName>> {
            Ok(self.select(nodes)?.map(|node| node.name.clone()).collect())
        };
        let is_on = |fault: &Fault, nodes: &[NodeName]| fault.node().is_some_and(|node| nodes.contains(node));
        Ok(match Target::take(&mut rule.clone())? {
            Target::Link(link) => {
                let (node, network) = self.link_end(&link)?;
                let is_cable = self.topology.cable(&network).is_some();
                Box::new(move |fault| {
                    fault.link().is_some_and(|own| own.1 == network && (is_cable || *own.0 == node))
                })
            }
            Target::Partition(_) => Box::new(|fault| matches!(fault, Fault::Partition { .. })),
            Target::File(..) => return fail("file", "damage to a file cannot be healed"),
            Target::Nodes(nodes) => {
                let nodes = names(&nodes)?;
                Box::new(move |fault| is_on(fault, &nodes))
            }
            Target::Disk(nodes, disk) => {
                let disks: Vec<String> =
                    self.select(&nodes)?.map(|node| serial(node, &disk)).collect::<Resolved<_>>()?;
                let nodes = names(&nodes)?;
                Box::new(move |fault| {
                    is_on(fault, &nodes) && disks.iter().any(|disk| fault.disk() == Some(disk))
                })
            }
            Target::Process(nodes, process) => {
                let process = self.process("pod", &process)?;
                let nodes = names(&nodes)?;
                Box::new(move |fault| {
                    fault.process() == Some(&process) && (nodes.is_empty() || is_on(fault, &nodes))
                })
            }
        })
    }

    /// Expands node and role names.
    fn select(&self, names: &[NodeName]) -> Resolved<impl Iterator<Item = &ResolvedNode>> {
        let mut selected = BTreeSet::new();
        for name in names {
            selected.extend(self.topology.select(name).or_else(|e| fail("node", e.to_string()))?);
        }
        Ok(self.nodes.iter().filter(move |node| selected.contains(&node.name)))
    }

    /// Returns the node and the network of a link's first end.
    fn link_end(&self, link: &LinkName) -> Resolved<(NodeName, String)> {
        let wire = self.topology.wire(&link.to_string()).or_else(|e| fail("link", e.to_string()))?;
        Ok((wire.node.clone(), wire.nic.network.clone()))
    }

    fn of_link(&self, link: &LinkName, effect: &LinkEffect) -> Resolved<Fault> {
        let (node, network) = self.link_end(link)?;
        match effect.clone() {
            LinkEffect::Impair(faults) => Ok(Fault::Link { node, network, faults }),
            LinkEffect::Filter { peer: Some(peer), .. } if peer == node => {
                fail("peer", format!("{peer} cannot be its own peer"))
            }
            LinkEffect::Filter { peer: Some(peer), .. } if self.topology.node(peer.as_str()).is_none() => {
                fail("peer", format!("node {peer} not found"))
            }
            LinkEffect::Filter { port, peer, one_way } => {
                Ok(Fault::Filter { node, network, port, peer, one_way })
            }
        }
    }

    fn partition(&self, groups: &[Vec<NodeName>], one_way: bool) -> Resolved<Fault> {
        let groups = self.topology.partition(groups).or_else(|e| fail("partition", e.to_string()))?;
        match &groups[..] {
            [_, _, _, ..] if one_way => fail("one_way", "a one-way partition has one or two groups"),
            [first, second] if one_way && first.iter().any(|node| second.contains(node)) => {
                fail("one_way", "the groups of a one-way partition cannot overlap")
            }
            _ => Ok(Fault::Partition { groups, one_way }),
        }
    }

    /// Checks a process, and adds its cluster to the name of a pod if the lab has several. They may have pods of the same name.
    fn process(&self, key: &str, process: &Process) -> Resolved<Process> {
        self.check_engine(process)?;
        let Process::Pod(name) = process else { return Ok(process.clone()) };
        let names = Vec::from_iter(self.clusters.iter().map(NodeName::as_str));
        match (process.cluster(), &self.selected, names.first()) {
            (None, _, None) => Ok(process.clone()),
            (Some(cluster), _, None) => {
                fail(key, format!("there is no cluster {cluster}, because `kubernetes.clusters` is not set"))
            }
            (Some(cluster), ..) if names.contains(&cluster) => Ok(process.clone()),
            (Some(cluster), ..) => {
                fail(key, format!("there is no cluster {cluster}; the lab has {}", names.join(", ")))
            }
            (None, Some(selected), _) => Ok(process.in_cluster(selected)),
            (None, None, Some(first)) => {
                fail(key, format!("the lab has several clusters; name the pod's, as in {first}:{name}"))
            }
        }
    }

    /// Fails if the cluster's engine does not have this kind of process.
    fn check_engine(&self, process: &Process) -> Resolved<()> {
        let Some(engine) = self.engine else { return Ok(()) };
        match process {
            Process::Pod(_) if !engine.has_control_planes() => {
                fail("pod", format!("pods require Kubernetes, but the cluster's engine is {engine}"))
            }
            Process::Instance(_) if engine.is_none() || engine.has_control_planes() => fail(
                "instance",
                format!("instances require Incus or LXD, but the cluster's engine is {engine}"),
            ),
            Process::Service(_) | Process::Pod(_) | Process::Instance(_) => Ok(()),
        }
    }

    /// Returns why the backend of the fault's node cannot inject it.
    fn obstacle(&self, fault: &Fault) -> Option<String> {
        if let Fault::Triggered { reaction: Reaction::Inject(fault), .. } = fault {
            return self.obstacle(fault);
        }
        let node = &self.nodes[*self.indexes.get(fault.node()?)?];
        let BackendChoice::Fixed(backend) = node.backend else { return None };
        Some(match fault {
            Fault::Link { .. } | Fault::Filter { .. } if self.is_remote => {
                "the links of a cluster on a remote do not pass through this host; use a partition".to_owned()
            }
            Fault::Link { faults, .. } if faults.no_carrier && !backend.supports_carrier_loss() => {
                format!("the {backend} backend cannot remove a carrier; use `down`")
            }
            Fault::Lose { .. } if self.is_remote => {
                "a node's volumes on a remote cannot be set aside; use a power cut".to_owned()
            }
            Fault::Triggered { reaction: Reaction::FailWrite, .. } if !backend.supports_failed_writes() => {
                format!("the {backend} backend cannot fail a single write; use `backend: namespace`")
            }
            Fault::PowerCut { kept_percent: Some(_), .. } if self.is_remote => {
                "a power cut on a remote keeps all unsynced writes".to_owned()
            }
            _ if self.is_remote && (fault.disk().is_some() || matches!(fault, Fault::Damage { .. })) => {
                "disks on a remote are directories in a pool that other instances share".to_owned()
            }
            _ => return fault.in_table()?.obstacle(backend),
        })
    }
}

/// Returns the serial number of a node's disk. `data` also names the disk that Stead adds for an engine's state.
fn serial(node: &ResolvedNode, name: &str) -> Resolved<String> {
    let names = || Vec::from_iter(node.disks.iter().map(|disk| disk.name.as_str())).join(", ");
    match node.disks.iter().find(|disk| disk.name == name || disk.serial() == name) {
        Some(disk) => Ok(disk.serial().to_owned()),
        None if name == stead_spec::DATA_SERIAL => Ok(name.to_owned()),
        None if node.disks.is_empty() => fail("disk", format!("{} has no disks", node.name)),
        None => fail("disk", format!("{} has no disk {name:?}; its disks are {}", node.name, names())),
    }
}

fn of_node(node: NodeName, effect: NodeEffect) -> Fault {
    match effect {
        NodeEffect::PowerCut { kept_percent } => Fault::PowerCut { node, kept_percent },
        NodeEffect::Lose => Fault::Lose { node },
        NodeEffect::Pause => Fault::Pause { node },
        NodeEffect::InTable(chosen) => chosen.on(node, String::new()),
    }
}

/// A typed rule has the node and the trigger that its effect needs.
fn of_process(node: Option<NodeName>, process: Process, effect: ProcessEffect, rule: &Rule) -> Option<Fault> {
    Some(match effect {
        ProcessEffect::Kill => Fault::KillProcess { node, process },
        ProcessEffect::Pause => Fault::PauseProcess { node, process },
        ProcessEffect::Restart => Fault::RestartProcess { node: node?, process },
        ProcessEffect::Call(effect) => {
            let reaction = match effect {
                CallEffect::Hold => Reaction::Continue,
                CallEffect::Fail(error) => Reaction::Fail(error),
                CallEffect::FailWrite => Reaction::FailWrite,
            };
            Fault::Triggered { node: node?, process, moment: rule.trigger.as_ref()?.moment.clone(), reaction }
        }
    })
}
