//! Converts the flat keys of a [`FaultRule`] into a typed [`Rule`]. Needs no cluster.
//!
//! Each step takes the keys that it understands out of the rule, and a key that is left over is refused. A new key can
//! therefore never be ignored, or mistaken for another fault.

use super::{CallEffect, FaultRule, Trigger, fail};
use std::{fmt, mem::take};
use stead_core::{KeyError, names::NodeName};
use stead_spec::{
    faults::{Damage, Faults, FilePattern, PodEffect, Process, Time, Timing, WireFaults, kinds::Chosen},
    node::AGENT_PORT,
};

/// The longest name of a service, pod or instance, in bytes. Kubernetes allows 63 for a namespace and 253 for a name.
const MAX_NAME: usize = 317;
/// A shorter period would kill a process faster than Stead can reach its node.
const MIN_KILL_PERIOD_US: u64 = 100_000;
const MAX_FLIPPED_BITS: u32 = 1024;

/// A fault whose keys fit together. Its names have not been looked up in a cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    pub action: Action,
    pub timing: Timing,
    pub trigger: Option<Trigger>,
    /// The key that selects the effect, for errors.
    pub effect_key: &'static str,
}

/// A target and its effect. `nodes` has names of nodes or roles.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Link {
        link: LinkName,
        effect: LinkEffect,
    },
    Partition {
        groups: Vec<Vec<NodeName>>,
        one_way: bool,
    },
    Nodes {
        nodes: Vec<NodeName>,
        effect: NodeEffect,
    },
    Disk {
        nodes: Vec<NodeName>,
        disk: String,
        effect: Chosen,
    },
    File {
        nodes: Vec<NodeName>,
        file: FilePattern,
        damage: Damage,
    },
    /// A pod or instance has no `nodes`, because it is searched on all of them.
    Process {
        nodes: Vec<NodeName>,
        process: Process,
        effect: ProcessEffect,
    },
    PodTraffic {
        pod: Process,
        effect: PodEffect,
    },
}

/// A target without an effect, as `stead heal` names it.
#[derive(Debug)]
pub(super) enum Target {
    Link(LinkName),
    Partition(Vec<Vec<NodeName>>),
    Nodes(Vec<NodeName>),
    Disk(Vec<NodeName>, String),
    File(Vec<NodeName>, FilePattern),
    Process(Vec<NodeName>, Process),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkName {
    /// A node's end of a link. `interface` may also be the name of its network.
    End { node: NodeName, interface: String },
    /// A link or network with two nodes.
    Whole(String),
}

#[derive(Debug, Clone, PartialEq)]
pub enum LinkEffect {
    Impair(WireFaults),
    Filter { port: Option<u16>, peer: Option<NodeName>, one_way: bool },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum NodeEffect {
    PowerCut { kept_percent: Option<f64> },
    Lose,
    Pause,
    InTable(Chosen),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessEffect {
    Kill,
    Pause,
    Restart,
    Call(CallEffect),
}

/// A key that selects an effect, and that effect if the key is set.
type Choice<Effect> = (&'static str, Option<Effect>);

impl FaultRule {
    /// # Errors
    /// The error has the key within the rule, which is empty if it concerns the whole rule.
    pub fn typed(&self) -> Result<Rule, KeyError> {
        let mut keys = self.clone();
        refuse_scenario_keys(&keys)?;
        let timing = take_timing(&mut keys);
        let trigger = Trigger::take(&mut keys)?;
        let target = Target::take(&mut keys)?;
        let kind = target.kind();
        let (effect_key, action) = match target {
            Target::Link(link) => {
                let (key, effect) = link_effect(keys, &link)?;
                (key, Action::Link { link, effect })
            }
            Target::Partition(groups) => (kind, partition(keys, groups)?),
            Target::Nodes(nodes) => {
                let (key, effect) = node_effect(keys)?;
                (key, Action::Nodes { nodes, effect })
            }
            Target::Disk(nodes, disk) => {
                let (key, effect) = disk_effect(keys)?;
                (key, Action::Disk { nodes, disk, effect })
            }
            Target::File(nodes, file) => {
                let (key, damage) = damage(keys)?;
                (key, Action::File { nodes, file, damage })
            }
            Target::Process(_, pod @ Process::Pod(_)) if concerns_traffic(&keys) => {
                let (key, effect) = pod_effect(keys, &pod)?;
                (key, Action::PodTraffic { pod, effect })
            }
            Target::Process(nodes, process) => {
                let (key, effect) = process_effect(keys, kind, self.hold.is_some())?;
                (key, Action::Process { nodes, process, effect })
            }
        };
        let rule = Rule { action, timing, trigger, effect_key };
        check_trigger(&rule)?;
        check_timing(&rule)?;
        Ok(rule)
    }
}

impl Action {
    /// Returns the names of the nodes or roles in `node`.
    pub fn nodes(&self) -> &[NodeName] {
        match self {
            Self::Link { .. } | Self::Partition { .. } | Self::PodTraffic { .. } => &[],
            Self::Nodes { nodes, .. }
            | Self::Disk { nodes, .. }
            | Self::File { nodes, .. }
            | Self::Process { nodes, .. } => nodes,
        }
    }
}

impl Rule {
    /// Returns whether the fault takes only a moment unless it has a duration.
    pub fn may_be_momentary(&self) -> bool {
        use ProcessEffect::{Kill, Restart};
        self.trigger.is_none()
            && matches!(self.action, Action::Process { effect: Kill | Restart, .. } | Action::File { .. })
    }
}

fn refuse_scenario_keys(keys: &FaultRule) -> Result<(), KeyError> {
    let set = [
        ("run", keys.run.is_some()),
        ("undo", keys.undo.is_some()),
        ("image", keys.image.is_some()),
        ("idle", keys.idle),
        ("after_recovery", keys.after_recovery),
    ];
    match set.into_iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => fail(key, format!("`{key}` works only in a scenario of `stead test`")),
        None => Ok(()),
    }
}

fn check_trigger(Rule { action, trigger, effect_key, timing, .. }: &Rule) -> Result<(), KeyError> {
    let Some(trigger) = trigger else { return Ok(()) };
    check_name("when.service", &trigger.service, 1)?;
    if trigger.node.is_none() && action.nodes().is_empty() {
        return fail("when", "name the node to watch, in `when.node`");
    }
    let hold_us = trigger.moment.hold_us;
    if *effect_key != "hold" && hold_us > 0 && timing.lasts_us.is_some_and(|lasts_us| lasts_us <= hold_us) {
        return fail(
            "hold",
            format!("`hold` must be shorter than `for`, or `{effect_key}` would never take effect"),
        );
    }
    match action {
        Action::Process { process, effect: ProcessEffect::Call(_), .. }
            if trigger.node.is_some() || *process != Process::Service(trigger.service.clone()) =>
        {
            fail(
                effect_key,
                format!("`{effect_key}` affects the watched service; name it only in `node` and `service`"),
            )
        }
        _ => Ok(()),
    }
}

impl Target {
    pub(super) fn take(keys: &mut FaultRule) -> Result<Self, KeyError> {
        let nodes = take(&mut keys.node).into_iter().map(|name| node_name("node", &name));
        let nodes = nodes.collect::<Result<Vec<NodeName>, KeyError>>()?;
        let process = |process: Process| Self::Process(nodes.clone(), process);
        let targets = [
            keys.link.take().map(|link| LinkName::parse(&link).map(Self::Link)),
            keys.partition.take().map(|groups| Ok(Self::Partition(groups))),
            keys.disk.take().map(|disk| Ok(Self::Disk(nodes.clone(), disk))),
            keys.file.take().map(|file| {
                Ok(Self::File(nodes.clone(), file.try_into().or_else(|e| fail::<FilePattern>("file", e))?))
            }),
            keys.service.take().map(|name| service(name).map(process)),
            keys.pod.take().map(|name| pod("pod", name).map(process)),
            keys.instance.take().map(|name| instance(&name).map(process)),
        ];
        let mut targets = targets.into_iter().flatten().collect::<Result<Vec<Self>, KeyError>>()?;
        if !nodes.is_empty() && !targets.iter().any(Self::is_on_nodes) {
            targets.push(Self::Nodes(nodes.clone()));
        }
        let mut targets = targets.into_iter();
        match (targets.next(), targets.next()) {
            (None, _) => fail("", "a fault needs a target: `node`, `link`, `partition`, `pod` or `instance`"),
            (Some(first), Some(second)) => {
                let (first, second) = (first.kind(), second.kind());
                fail("", format!("a fault has one target, so set either `{first}` or `{second}`"))
            }
            (Some(only), None) if only.is_on_nodes() && nodes.is_empty() => {
                fail(only.kind(), format!("`{}` requires `node`", only.kind()))
            }
            (Some(only), None) => Ok(only),
        }
    }

    /// Returns whether the target is a part of the nodes that `node` names.
    fn is_on_nodes(&self) -> bool {
        matches!(self, Self::Disk(..) | Self::File(..) | Self::Process(_, Process::Service(_)))
    }

    /// Returns the key that names this kind of target.
    fn kind(&self) -> &'static str {
        match self {
            Self::Link(_) => "link",
            Self::Partition(_) => "partition",
            Self::Nodes(_) => "node",
            Self::Disk(..) => "disk",
            Self::File(..) => "file",
            Self::Process(_, Process::Service(_)) => "service",
            Self::Process(_, Process::Pod(_)) => "pod",
            Self::Process(_, Process::Instance(_)) => "instance",
        }
    }
}

impl LinkEffect {
    pub fn peer(&self) -> Option<&NodeName> {
        match self {
            Self::Filter { peer, .. } => peer.as_ref(),
            Self::Impair(_) => None,
        }
    }
}

impl LinkName {
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::End { node, .. } => Some(node),
            Self::Whole(_) => None,
        }
    }

    fn parse(text: &str) -> Result<Self, KeyError> {
        Ok(match text.split_once(':') {
            Some((node, interface)) => {
                Self::End { node: node_name("link", node)?, interface: interface.to_owned() }
            }
            None => Self::Whole(text.to_owned()),
        })
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::End { node, interface } => write!(f, "{node}:{interface}"),
            Self::Whole(name) => f.write_str(name),
        }
    }
}

fn node_name(key: &str, name: &str) -> Result<NodeName, KeyError> {
    name.parse().or_else(|e| fail(key, format!("{e}")))
}

fn service(name: String) -> Result<Process, KeyError> {
    check_name("service", &name, 1)?;
    Ok(Process::Service(name))
}

fn pod(key: &str, name: String) -> Result<Process, KeyError> {
    let (cluster, name) =
        name.split_once(':').map_or((None, name.as_str()), |(cluster, name)| (Some(cluster), name));
    check_name(key, name, 2)?;
    let pod = Process::Pod(if name.contains('/') { name.to_owned() } else { format!("default/{name}") });
    match cluster {
        Some(cluster) => Ok(pod.in_cluster(&node_name(key, cluster)?)),
        None => Ok(pod),
    }
}

fn instance(name: &str) -> Result<Process, KeyError> {
    check_name("instance", name, 2)?;
    Ok(Process::Instance(name.strip_prefix("default/").unwrap_or(name).to_owned()))
}

fn check_name(key: &str, name: &str, max_parts: usize) -> Result<(), KeyError> {
    let is_part = |part: &str| {
        !part.starts_with('.')
            && !part.is_empty()
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    if name.len() > MAX_NAME || !name.splitn(max_parts, '/').all(is_part) {
        return fail(key, format!("{:?} is not a valid name", stead_core::text::excerpt(name, 80)));
    }
    Ok(())
}

fn take_timing(keys: &mut FaultRule) -> Timing {
    Timing {
        at_us: take(&mut keys.at).0,
        lasts_us: keys.lasts.take().map(|time| time.0),
        every_us: keys.every.take().map(|time| time.0),
    }
}

fn take_impairments(keys: &mut FaultRule) -> Faults {
    Faults {
        delay_us: keys.delay.take().map_or(0, |time| time.0),
        jitter_us: keys.jitter.take().map_or(0, |time| time.0),
        loss_percent: keys.loss.take().map_or(0.0, |share| share.0),
        corrupt_percent: keys.corrupt.take().map_or(0.0, |share| share.0),
        duplicate_percent: keys.duplicate.take().map_or(0.0, |share| share.0),
        reorder_percent: keys.reorder.take().map_or(0.0, |share| share.0),
        rate_bits: keys.rate.take().map_or(0, |rate| rate.0),
        down: take(&mut keys.down),
    }
}

/// Returns the first key that is still set. Only `at` is also serialized with its default.
fn first_key(keys: &FaultRule) -> Option<String> {
    serde_json::json!(keys).as_object()?.keys().find(|key| *key != "at").cloned()
}

fn refuse_rest(rest: &FaultRule, kind: &str) -> Result<(), KeyError> {
    let article = if kind == "instance" { "an" } else { "a" };
    first_key(rest).map_or(Ok(()), |key| fail(&key, format!("`{key}` does not apply to {article} {kind}")))
}

fn no_fault<T>(target: &str, keys: &[&str]) -> Result<T, KeyError> {
    fail("", format!("{target} has no fault; set one of `{}`", keys.join("`, `")))
}

/// Returns the one effect that is set. `rest` has the keys that no choice has taken.
fn only<Effect: Copy>(
    choices: &[Choice<Effect>],
    rest: &FaultRule,
    kind: &str,
) -> Result<(&'static str, Effect), KeyError> {
    refuse_rest(rest, kind)?;
    let set = Vec::from_iter(choices.iter().filter_map(|(key, effect)| Some((*key, (*effect)?))));
    match set[..] {
        [] => no_fault(&format!("the {kind}"), &Vec::from_iter(choices.iter().map(|(key, _)| *key))),
        [only] => Ok(only),
        [(first, _), (second, _), ..] => {
            fail(second, format!("`{first}` and `{second}` are two faults; give each separately"))
        }
    }
}

/// Returns the keys that impair traffic, and whether each is set.
fn impairment_keys(keys: &FaultRule) -> [(&'static str, bool); 8] {
    [
        ("down", keys.down),
        ("delay", keys.delay.is_some()),
        ("jitter", keys.jitter.is_some()),
        ("loss", keys.loss.is_some()),
        ("corrupt", keys.corrupt.is_some()),
        ("duplicate", keys.duplicate.is_some()),
        ("reorder", keys.reorder.is_some()),
        ("rate", keys.rate.is_some()),
    ]
}

fn concerns_traffic(keys: &FaultRule) -> bool {
    keys.api_server
        || keys.one_way
        || keys.peer_pod.is_some()
        || impairment_keys(keys).iter().any(|(_, is_set)| *is_set)
}

fn pod_effect(mut keys: FaultRule, target: &Process) -> Result<(&'static str, PodEffect), KeyError> {
    let set = impairment_keys(&keys);
    let from = take_impairments(&mut keys);
    let one_way = take(&mut keys.one_way);
    let api_server = take(&mut keys.api_server);
    let peer = keys.peer_pod.take().map(|name| pod("peer_pod", name)).transpose()?;
    if let Some(key) = first_key(&keys) {
        return fail(&key, format!("`{key}` cannot be combined with a fault of a pod's traffic"));
    }

    let (key, effect) = match (peer, api_server) {
        (Some(_), true) => {
            return fail("api_server", "`peer_pod` and `api_server` are two faults; give each separately");
        }
        (Some(peer), false) if peer == *target => {
            return fail("peer_pod", "`peer_pod` must differ from `pod`");
        }
        (Some(peer), false) => ("peer_pod", PodEffect::DropPeer(peer)),
        (None, true) => ("api_server", PodEffect::DropApiServer),
        (None, false) => {
            let from = from.changed(&Default::default()).or_else(|e| fail("", e.to_string()))?;
            let to = if one_way { Faults::default() } else { from };
            return match set.into_iter().find(|(_, is_set)| *is_set && !from.is_none()) {
                Some((key, _)) => Ok((key, PodEffect::Impair(WireFaults { from, to, no_carrier: false }))),
                None => no_fault("the pod", &set.map(|(key, _)| key)),
            };
        }
    };
    if one_way || from != (Faults { down: true, ..Faults::default() }) {
        return fail(
            key,
            format!("`{key}` requires `down`, and cannot be combined with another effect or `one_way`"),
        );
    }
    Ok((key, effect))
}

/// The effects of a link can be combined.
fn link_effect(mut keys: FaultRule, link: &LinkName) -> Result<(&'static str, LinkEffect), KeyError> {
    let set = [&[("no_carrier", keys.no_carrier)], &impairment_keys(&keys)[..]].concat();
    let from = take_impairments(&mut keys);
    let no_carrier = take(&mut keys.no_carrier);
    let one_way = take(&mut keys.one_way);
    let port = keys.port.take();
    let peer = keys.peer.take();
    refuse_rest(&keys, "link")?;

    let from = from.changed(&Default::default()).or_else(|e| fail("", e.to_string()))?;
    let faults = WireFaults { from, to: if one_way { Faults::default() } else { from }, no_carrier };
    let Some((key, _)) = set.iter().copied().find(|(_, is_set)| *is_set && !faults.is_none()) else {
        return no_fault(&link.to_string(), &Vec::from_iter(set.iter().map(|(key, _)| *key)));
    };
    if no_carrier && one_way {
        return fail("one_way", "a carrier is always lost in both directions");
    }
    if port.is_none() && peer.is_none() {
        return Ok((key, LinkEffect::Impair(faults)));
    }
    if no_carrier || from != (Faults { down: true, ..Faults::default() }) {
        return fail("", "`port` and `peer` require `down`, and limit no other fault");
    }
    match port {
        Some(0) => fail("port", "0 is not between 1 and 65535"),
        Some(AGENT_PORT) => fail("port", format!("{AGENT_PORT} is the agent's port, which heals faults")),
        Some(_) | None => Ok((key, LinkEffect::Filter { port, peer, one_way })),
    }
}

fn partition(mut keys: FaultRule, groups: Vec<Vec<NodeName>>) -> Result<Action, KeyError> {
    let one_way = take(&mut keys.one_way);
    // Earlier releases accepted link faults of 0 beside a partition.
    let mut rest = keys.clone();
    let has_only_zeros = take_impairments(&mut rest).is_none();
    refuse_rest(if has_only_zeros { &rest } else { &keys }, "partition")?;
    Ok(Action::Partition { groups, one_way })
}

fn node_effect(mut keys: FaultRule) -> Result<(&'static str, NodeEffect), KeyError> {
    let kept_percent = keys.keep_unsynced.take().map(|share| share.0);
    if kept_percent.is_some() && !keys.power_cut {
        return fail("keep_unsynced", "`keep_unsynced` requires `power_cut`");
    }
    let mut choices = vec![
        ("power_cut", take(&mut keys.power_cut).then_some(NodeEffect::PowerCut { kept_percent })),
        ("lose", take(&mut keys.lose).then_some(NodeEffect::Lose)),
        ("pause", take(&mut keys.pause).then_some(NodeEffect::Pause)),
    ];
    let in_table = keys.take_chosen(false).into_iter();
    choices.extend(in_table.map(|(key, chosen)| (key, chosen.map(NodeEffect::InTable))));
    let (key, effect) = only(&choices, &keys, "node")?;
    if let NodeEffect::InTable(chosen) = effect {
        chosen.check().or_else(|reason| fail(key, reason))?;
    }
    Ok((key, effect))
}

fn disk_effect(mut keys: FaultRule) -> Result<(&'static str, Chosen), KeyError> {
    let (key, chosen) = only(&keys.take_chosen(true), &keys, "disk")?;
    chosen.check().or_else(|reason| fail(key, reason))?;
    Ok((key, chosen))
}

fn damage(mut keys: FaultRule) -> Result<(&'static str, Damage), KeyError> {
    let choices = [
        ("flip_bits", keys.flip_bits.take().map(Damage::FlipBits)),
        ("truncate", keys.truncate.take().map(Damage::Truncate)),
    ];
    match only(&choices, &keys, "file")? {
        (key, Damage::FlipBits(bits)) if !(1..=MAX_FLIPPED_BITS).contains(&bits) => {
            fail(key, format!("{bits} is not between 1 and {MAX_FLIPPED_BITS}"))
        }
        (key, Damage::Truncate(bytes)) if bytes.0 == 0 => fail(key, "the size must not be 0"),
        valid => Ok(valid),
    }
}

fn process_effect(
    mut keys: FaultRule,
    kind: &str,
    holds: bool,
) -> Result<(&'static str, ProcessEffect), KeyError> {
    let mut choices = vec![
        ("kill", take(&mut keys.kill).then_some(ProcessEffect::Kill)),
        ("pause", take(&mut keys.pause).then_some(ProcessEffect::Pause)),
    ];
    if kind == "pod" {
        // Another function handles these, but an error must offer them.
        choices.extend([("down", None), ("delay", None), ("loss", None)]);
    }
    if kind == "service" {
        choices.extend([
            ("restart", take(&mut keys.restart).then_some(ProcessEffect::Restart)),
            ("fail_call", keys.fail_call.take().map(|error| ProcessEffect::Call(CallEffect::Fail(error)))),
            ("fail_write", take(&mut keys.fail_write).then_some(ProcessEffect::Call(CallEffect::FailWrite))),
        ]);
        let only_holds = holds && choices.iter().all(|(_, effect)| effect.is_none());
        choices.push(("hold", only_holds.then_some(ProcessEffect::Call(CallEffect::Hold))));
    }
    only(&choices, &keys, kind)
}

fn check_timing(rule: &Rule) -> Result<(), KeyError> {
    let Timing { lasts_us, every_us, .. } = rule.timing;
    let may_be_momentary = rule.may_be_momentary();
    let is_in_network = matches!(rule.action, Action::Link { .. } | Action::Partition { .. });
    match (every_us, lasts_us) {
        (_, Some(_)) if may_be_momentary && matches!(rule.action, Action::File { .. }) => {
            fail("for", "damage to a file does not end")
        }
        (Some(every), None) if may_be_momentary && every < MIN_KILL_PERIOD_US => {
            fail("every", "the period must be at least 100ms")
        }
        (Some(_), None) if !may_be_momentary => {
            fail("every", "`every` requires `for`, the duration of each occurrence")
        }
        (Some(every), Some(lasts)) if every <= lasts => fail(
            "every",
            format!("the period {} must be longer than the duration {}", Time(every), Time(lasts)),
        ),
        // Earlier releases accepted this for links and partitions.
        (_, Some(0)) if !is_in_network => fail("for", "the duration must not be 0"),
        _ => Ok(()),
    }
}
