//! Checks a [`FaultRule`] against a cluster, and converts it into [`Fault`]s.

use super::FaultRule;
use crate::{
    KeyError,
    cluster::{Backend, BackendChoice, ClusterSpec, EngineKind, ResolvedNode, topology::Topology},
    faults::{Fault, Faults, Process, Timing, WireFaults},
    names::NodeName,
    node::AGENT_PORT,
    text::check_count,
};

/// The most faults on a timeline, counting a rule once for each of its nodes.
const MAX_FAULTS: usize = 4096;
/// The longest name of a service, pod or instance, in bytes. Kubernetes allows 63 for a namespace and 253 for a name.
const MAX_NAME: usize = 317;

/// The parts of a cluster that faults can name.
#[derive(Debug)]
pub struct Targets<'a> {
    topology: &'a Topology,
    nodes: Vec<ResolvedNode>,
    is_remote: bool,
    /// `None` until the image is known, if the cluster file names no engine.
    pub engine: Option<EngineKind>,
}

type Resolved<T> = Result<T, KeyError>;

fn fail<T>(key: &str, reason: impl Into<String>) -> Resolved<T> {
    Err(KeyError::new(key, reason.into()))
}

impl<'a> Targets<'a> {
    pub fn new(spec: &ClusterSpec, topology: &'a Topology) -> Self {
        Self {
            topology,
            nodes: spec.resolve(),
            is_remote: spec.machine.remote.is_some(),
            engine: spec.engine_kind(),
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
    pub fn resolve(&self, rule: &FaultRule) -> Resolved<Vec<Fault>> {
        let target = target_key(rule)?;
        let effect = effect_key(rule, target)?;
        check_timing(rule)?;
        let faults = match (&rule.link, &rule.partition) {
            (Some(link), _) => vec![self.link(rule, link)?],
            (_, Some(groups)) => vec![self.partition(groups, rule.one_way)?],
            _ if rule.node.is_empty() => Vec::from_iter(self.process(rule, None)?),
            _ => self.select(&rule.node)?.map(|node| self.of_node(rule, node)).collect::<Resolved<_>>()?,
        };
        match faults.iter().find_map(|fault| self.obstacle(fault)) {
            Some(reason) => fail(effect, reason),
            None => Ok(faults),
        }
    }

    /// Resolves the `faults` of a cluster file. An error has the key within the file.
    pub fn timeline(&self, rules: &[FaultRule]) -> Resolved<Vec<(Fault, Timing)>> {
        let mut timeline = Vec::new();
        for (at, rule) in rules.iter().enumerate() {
            let faults = self.resolve(rule).or_else(|KeyError { key, reason }| {
                fail(format!("faults[{at}].{key}").trim_end_matches('.'), reason)
            })?;
            timeline.extend(faults.into_iter().map(|fault| (fault, rule.timing())));
            check_count("faults", "faults of single nodes", timeline.len(), MAX_FAULTS)?;
        }
        Ok(timeline)
    }

    /// Returns a test for the faults of the rule's target. It ignores the rest of the rule.
    pub fn matcher(&self, rule: &FaultRule) -> Resolved<impl Fn(&Fault) -> bool + use<>> {
        let target = target_key(rule)?;
        let link = rule.link.as_ref().map(|link| self.topology.wire(link)).transpose();
        let link = link.or_else(|e| fail("link", e.to_string()))?;
        let is_cable = link.as_ref().is_some_and(|wire| self.topology.cable(&wire.nic.network).is_some());
        let link = link.map(|wire| (wire.node.clone(), wire.nic.network.clone()));
        let nodes: Vec<&ResolvedNode> = self.select(&rule.node)?.collect();
        let disks = nodes.iter().filter_map(|node| Some(serial(node, rule.disk.as_ref()?)));
        let disks = disks.collect::<Resolved<Vec<String>>>()?;
        let nodes: Vec<NodeName> = nodes.iter().map(|node| node.name.clone()).collect();
        let process = self.process(rule, None)?.and_then(|fault| fault.process().cloned());
        Ok(move |fault: &Fault| {
            let is_on_node = fault.node().is_some_and(|node| nodes.contains(node));
            match (target, &link, fault.link()) {
                (_, Some((node, network)), Some(own)) => own.1 == network && (is_cable || own.0 == node),
                ("partition", ..) => matches!(fault, Fault::Partition { .. }),
                ("node", ..) => is_on_node,
                ("disk", ..) => {
                    is_on_node && fault.disk().is_some_and(|own| disks.iter().any(|disk| disk == own))
                }
                _ => {
                    process.is_some()
                        && fault.process() == process.as_ref()
                        && (is_on_node || nodes.is_empty())
                }
            }
        })
    }

    /// Expands node and role names.
    fn select(&self, names: &[String]) -> Resolved<impl Iterator<Item = &ResolvedNode>> {
        let mut selected = std::collections::BTreeSet::new();
        for name in names {
            let name = name.parse().or_else(|e| fail("node", format!("{e}")))?;
            selected.extend(self.topology.select(&name).or_else(|e| fail("node", e.to_string()))?);
        }
        Ok(self.nodes.iter().filter(move |node| selected.contains(&node.name)))
    }

    fn link(&self, rule: &FaultRule, link: &str) -> Resolved<Fault> {
        let wire = self.topology.wire(link).or_else(|e| fail("link", e.to_string()))?;
        let (node, network) = (wire.node.clone(), wire.nic.network.clone());
        let from = rule.faults().changed(&Default::default()).or_else(|e| fail("", e.to_string()))?;
        if rule.no_carrier && rule.one_way {
            return fail("one_way", "a carrier is always lost in both directions");
        }
        if rule.port.is_none() && rule.peer.is_none() {
            let to = if rule.one_way { Faults::default() } else { from };
            let faults = WireFaults { from, to, no_carrier: rule.no_carrier };
            return match faults.is_none() {
                true => fail("", no_fault(link, "link")),
                false => Ok(Fault::Link { node, network, faults }),
            };
        }
        if rule.no_carrier || from != (Faults { down: true, ..Faults::default() }) {
            return fail("", "`port` and `peer` require `down`, and limit no other fault");
        }
        match (rule.port, &rule.peer) {
            (Some(0), _) => fail("port", "0 is not between 1 and 65535"),
            (Some(AGENT_PORT), _) => {
                fail("port", format!("{AGENT_PORT} is the agent's port, which heals faults"))
            }
            (_, Some(peer)) if *peer == node => fail("peer", format!("{peer} cannot be its own peer")),
            (_, Some(peer)) if self.topology.node(peer.as_str()).is_none() => {
                fail("peer", format!("node {peer} not found"))
            }
            (port, peer) => {
                Ok(Fault::Filter { node, network, port, peer: peer.clone(), one_way: rule.one_way })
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

    /// Returns `None` if the rule names no process.
    fn process(&self, rule: &FaultRule, node: Option<NodeName>) -> Resolved<Option<Fault>> {
        let (key, name) = match (&rule.service, &rule.pod, &rule.instance) {
            (Some(name), ..) => ("service", name),
            (_, Some(name), _) => ("pod", name),
            (.., Some(name)) => ("instance", name),
            _ => return Ok(None),
        };
        let is_part = |part: &str| {
            !part.starts_with('.')
                && !part.is_empty()
                && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        let parts = if key == "service" { 1 } else { 2 };
        if name.len() > MAX_NAME || !name.splitn(parts, '/').all(is_part) {
            return fail(key, format!("{:?} is not a valid name", crate::text::excerpt(name, 80)));
        }
        let lacks = |has: fn(EngineKind) -> bool| self.engine.filter(|engine| !has(*engine));
        let process = match key {
            "service" => Process::Service(name.clone()),
            "pod" if let Some(engine) = lacks(EngineKind::has_control_planes) => {
                return fail(key, format!("pods require Kubernetes, but the cluster's engine is {engine}"));
            }
            "pod" if name.contains('/') => Process::Pod(name.clone()),
            "pod" => Process::Pod(format!("default/{name}")),
            _ if let Some(engine) = lacks(|engine| !engine.is_none() && !engine.has_control_planes()) => {
                return fail(
                    key,
                    format!("instances require Incus or LXD, but the cluster's engine is {engine}"),
                );
            }
            _ => Process::Instance(name.strip_prefix("default/").unwrap_or(name).to_owned()),
        };
        Ok(Some(if rule.kill {
            Fault::KillProcess { node, process }
        } else {
            Fault::PauseProcess { node, process }
        }))
    }

    fn of_node(&self, rule: &FaultRule, resolved: &ResolvedNode) -> Resolved<Fault> {
        let node = resolved.name.clone();
        if let Some(fault) = self.process(rule, Some(node.clone()))? {
            return Ok(fault);
        }
        if let Some(disk) = &rule.disk {
            let disk = serial(resolved, disk)?;
            return match rule.iops {
                // cgroup v2 rejects a limit of 1.
                Some(iops @ 2..) => Ok(Fault::SlowDisk { node, disk, iops }),
                Some(_) => fail("iops", "`iops` must be at least 2"),
                None if rule.full => Ok(Fault::FullDisk { node, disk }),
                None => Ok(Fault::FailingDisk { node, disk }),
            };
        }
        match (rule.cpu, rule.clock) {
            (Some(share), _) if share.0 < 1.0 => fail("cpu", format!("{share} is not between 1% and 100%")),
            (Some(share), _) => Ok(Fault::Cpu { node, percent: share.0 }),
            (_, Some(offset)) if offset.0 == 0 => fail("clock", "the shift must not be 0"),
            (_, Some(offset)) => Ok(Fault::Clock { node, offset_us: offset.0 }),
            _ if rule.power_cut => Ok(Fault::PowerCut { node }),
            _ if rule.lose => Ok(Fault::Lose { node }),
            _ => Ok(Fault::Pause { node }),
        }
    }

    /// Returns why the backend of the fault's node cannot inject it.
    fn obstacle(&self, fault: &Fault) -> Option<String> {
        let node = self.nodes.iter().find(|node| Some(&node.name) == fault.node())?;
        let BackendChoice::Fixed(backend) = node.backend else { return None };
        Some(match fault {
            Fault::Link { .. } | Fault::Filter { .. } if self.is_remote => {
                "the links of a cluster on a remote do not pass through this host; use a partition".to_owned()
            }
            Fault::Link { faults, .. } if faults.no_carrier && !backend.supports_carrier_loss() => {
                format!("the {backend} backend cannot remove a carrier; use `down`")
            }
            Fault::Clock { .. } if !backend.has_kernel() => {
                format!("{} shares the clock of its host's kernel; use `backend: qemu`", node.name)
            }
            Fault::Lose { .. } if self.is_remote => {
                "a node's volumes on a remote cannot be set aside; use a power cut".to_owned()
            }
            _ if self.is_remote && fault.disk().is_some() => {
                "disks on a remote are directories in a pool that other instances share".to_owned()
            }
            Fault::FailingDisk { .. } if !backend.supports_disk_errors() => {
                format!("the {backend} backend cannot make a disk fail; use `backend: qemu`")
            }
            _ => return None,
        })
    }
}

/// Returns the serial number of a node's disk. `data` also names the disk that Stead adds for an engine's state.
fn serial(node: &ResolvedNode, name: &str) -> Resolved<String> {
    let names = || Vec::from_iter(node.disks.iter().map(|disk| disk.name.as_str())).join(", ");
    match node.disks.iter().find(|disk| disk.name == name || disk.serial() == name) {
        Some(disk) => Ok(disk.serial().to_owned()),
        None if name == crate::cluster::DATA_SERIAL => Ok(name.to_owned()),
        None if node.disks.is_empty() => fail("disk", format!("{} has no disks", node.name)),
        None => fail("disk", format!("{} has no disk {name:?}; its disks are {}", node.name, names())),
    }
}

fn set_keys<const N: usize>(keys: [(&'static str, bool); N]) -> Vec<&'static str> {
    keys.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| key).collect()
}

/// Returns the key that decides what kind of target the rule has.
fn target_key(rule: &FaultRule) -> Resolved<&'static str> {
    let keys = set_keys([
        ("link", rule.link.is_some()),
        ("partition", rule.partition.is_some()),
        ("disk", rule.disk.is_some()),
        ("service", rule.service.is_some()),
        ("pod", rule.pod.is_some()),
        ("instance", rule.instance.is_some()),
        ("node", !rule.node.is_empty()),
    ]);
    match keys[..] {
        [key @ ("disk" | "service")] => fail(key, format!("`{key}` requires `node`")),
        [key] | [key @ ("disk" | "service"), "node"] => Ok(key),
        [] => fail("", "a fault needs a target: `node`, `link`, `partition`, `pod` or `instance`"),
        [first, second, ..] => {
            fail("", format!("a fault has one target, so set either `{first}` or `{second}`"))
        }
    }
}

/// Returns the keys that say what happens to a kind of target.
fn effects_of(target: &str) -> &'static [&'static str] {
    match target {
        "link" => {
            &["no_carrier", "down", "delay", "jitter", "loss", "corrupt", "duplicate", "reorder", "rate"]
        }
        "partition" => &[],
        "node" => &["power_cut", "lose", "pause", "cpu", "clock"],
        "disk" => &["iops", "full", "errors"],
        _ => &["kill", "pause"],
    }
}

fn no_fault(name: &str, target: &str) -> String {
    format!("{name} has no fault; set one of `{}`", effects_of(target).join("`, `"))
}

/// Checks that the rule's effects suit its target, and returns the key of the first one.
fn effect_key(rule: &FaultRule, target: &'static str) -> Resolved<&'static str> {
    let keys = set_keys([
        ("no_carrier", rule.no_carrier),
        ("down", rule.down),
        ("delay", rule.delay.is_some()),
        ("jitter", rule.jitter.is_some()),
        ("loss", rule.loss.is_some()),
        ("corrupt", rule.corrupt.is_some()),
        ("duplicate", rule.duplicate.is_some()),
        ("reorder", rule.reorder.is_some()),
        ("rate", rule.rate.is_some()),
        ("power_cut", rule.power_cut),
        ("lose", rule.lose),
        ("pause", rule.pause),
        ("cpu", rule.cpu.is_some()),
        ("clock", rule.clock.is_some()),
        ("kill", rule.kill),
        ("iops", rule.iops.is_some()),
        ("full", rule.full),
        ("errors", rule.errors),
    ]);
    // Earlier releases accepted link faults of 0 beside a partition.
    let is_ignored = |key: &str| {
        target == "partition" && rule.faults().is_none() && effects_of("link")[2..].contains(&key)
    };
    let misplaced = keys.iter().copied().filter(|key| !effects_of(target).contains(key) && !is_ignored(key));
    let modifiers = set_keys([
        ("one_way", rule.one_way && !["link", "partition"].contains(&target)),
        ("port", rule.port.is_some() && target != "link"),
        ("peer", rule.peer.is_some() && target != "link"),
    ]);
    if let Some(key) = misplaced.chain(modifiers).next() {
        let article = if target == "instance" { "an" } else { "a" };
        return fail(key, format!("`{key}` does not apply to {article} {target}"));
    }
    match (target, &keys[..]) {
        ("partition", _) => Ok(target),
        (_, []) => fail("", no_fault(rule.link.as_deref().unwrap_or(&format!("the {target}")), target)),
        ("link", [first, ..]) | (_, [first]) => Ok(first),
        (_, [first, second, ..]) => {
            fail(second, format!("`{first}` and `{second}` are two faults; give each separately"))
        }
    }
}

fn check_timing(rule: &FaultRule) -> Resolved<()> {
    /// A shorter period would kill a process faster than Stead can reach its node.
    const MIN_KILL_PERIOD_US: u64 = 100_000;
    match (rule.every, rule.lasts) {
        (Some(every), None) if rule.kill && every.0 < MIN_KILL_PERIOD_US => {
            fail("every", "the period must be at least 100ms")
        }
        (Some(_), None) if !rule.kill => {
            fail("every", "`every` requires `for`, the duration of each occurrence")
        }
        (Some(every), Some(lasts)) if every.0 <= lasts.0 => {
            fail("every", format!("the period {every} must be longer than the duration {lasts}"))
        }
        // Earlier releases accepted this for links and partitions.
        (_, Some(lasts)) if lasts.0 == 0 && rule.link.is_none() && rule.partition.is_none() => {
            fail("for", "the duration must not be 0")
        }
        _ => Ok(()),
    }
}
