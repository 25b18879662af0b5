//! Plans a change of the power state of some nodes. Such a plan changes neither the network nor the membership.

use super::{
    Action, Plan, Power, PowerGoal, StepId, StopMode,
    desired::{Desired, DesiredNode, EngineGroup, agent_address},
    observed::{Observed, ObservedNode},
    state_disk,
};
use std::collections::BTreeMap;
use stead_core::{ClusterName, EngineKind, NodeName};
use stead_network::HostNetworkSpec;
use stead_spec::{NodeSpec, node::RootUpper};

impl Desired {
    /// Returns the desired state in which each node keeps the configuration that it last started with. A running member
    /// that stops cleanly also gets its automatic data disk.
    pub(crate) fn as_started(
        network: HostNetworkSpec,
        engine: EngineKind,
        observed: &Observed,
        goal: PowerGoal,
    ) -> Self {
        let is_clean = matches!(goal.power, Power::Off | Power::Reboot(_));
        let node = |(name, seen): (&NodeName, &ObservedNode)| {
            let mut machine = seen.machine.clone()?;
            let spec = seen.spec.clone()?;
            if is_clean && seen.running.is_some() && observed.members.contains(name) {
                machine.disks.extend(state_disk::missing(&machine, &spec));
            }
            let data_disk = state_disk::data_disk(&machine).map(|disk| disk.serial.clone());
            Some(DesiredNode { agent: agent_address(&spec)?, machine, spec, data_disk, after: Vec::new() })
        };
        let nodes = Vec::from_iter(observed.nodes.iter().filter_map(node));
        Self {
            network,
            groups: EngineGroup::of_nodes(engine, &nodes),
            nodes,
            binaries: BTreeMap::new(),
            power: Some(goal),
            unlisted: Default::default(),
            consent: Default::default(),
        }
    }
}

pub(super) fn plan(goal: &PowerGoal, desired: &Desired, observed: &Observed) -> Plan {
    let mut plan = Plan::new(desired.network.cluster.clone(), desired.engine(), Vec::new());
    let selected = observed.nodes.iter().filter(|(name, _)| goal.nodes.contains(*name));
    let nodes: Vec<_> =
        selected.map(|(name, seen)| (name, seen, stop_mode(&goal.power, name, desired, observed))).collect();
    let is_running_member = |name: &NodeName| {
        observed.members.contains(name) && observed.nodes.get(name).is_some_and(|seen| seen.running.is_some())
    };

    // Members that stop together may take the quorum with them, which their instances need in order to stop.
    let clean = nodes.iter().filter(|(_, _, mode)| mode.is_some_and(|mode| mode != StopMode::Kill));
    let members: Vec<NodeName> =
        clean.map(|(name, ..)| (*name).clone()).filter(|name| is_running_member(name)).collect();
    let mut first = None;
    if members.len() > 1 || (members.len() == 1 && observed.members.len() == 1) {
        first = Some(plan.push(Action::StopWorkloads { nodes: members.clone() }, &[]));
        // A node that saves its state still needs its daemon, and that daemon needs the others.
        let is_saving = nodes.iter().any(|(_, _, mode)| *mode == Some(StopMode::SaveState));
        if state_disk::has_pools(desired.engine()) && !is_saving {
            first = Some(plan.push(Action::StopServices { nodes: members }, first.as_slice()));
        }
    }

    let mut booted: Vec<StepId> = Vec::new();
    let mut last_reboot = None;
    for (name, seen, mode) in nodes {
        let node = || name.clone();
        let stop = mode.map(|mode| Action::Stop { node: node(), mode, reasons: Vec::new() });
        let stopped = stop.map(|stop| plan.push(stop, first.as_slice()));
        if goal.power != Power::On && is_running_member(name) && mode != Some(StopMode::SaveState) {
            plan.warnings.extend(loss_warning(name, seen, &plan.cluster, desired.engine_of(name)));
        }
        match (&goal.power, stopped) {
            (Power::Off, None) => {
                plan.warnings.push(format!("{name} does not respond; check that it is powered off"));
            }
            (Power::Off | Power::Kill, _) => {}
            (Power::Reboot(options), None) => {
                // Nodes reboot one after another, which keeps the quorum and stops a bad image at the first node.
                let reboot = plan
                    .push(Action::Reboot { node: node(), options: options.clone() }, last_reboot.as_slice());
                last_reboot = (!options.no_wait).then_some(reboot);
                booted.extend(last_reboot);
            }
            (Power::On, None) if seen.running.is_some() => {
                plan.push(Action::AwaitAgent { node: node() }, &[]);
            }
            (power, stopped) => {
                if let Power::Reboot(_) = power {
                    plan.warnings.push(format!(
                        "{name} keeps its engine state in memory; this restart moves it to a data disk, and ignores \
                         --no-wait and --deadline"
                    ));
                }
                let start = plan.push(Action::Start { node: node(), initialises: false }, stopped.as_slice());
                booted.push(plan.push(Action::AwaitAgent { node: node() }, &[start]));
            }
        }
    }
    plan.warnings.extend(ephemeral_warnings(observed, |node| goal.nodes.contains(node)));

    let peers = observed.members.iter().filter(|name| is_running_member(name) || goal.nodes.contains(*name));
    let peers: Vec<NodeName> = peers.cloned().collect();
    // With half of the members or fewer, the database may have no quorum.
    let has_majority = peers.len() * 2 > observed.members.len();
    if !booted.is_empty()
        && has_majority
        && state_disk::has_pools(desired.engine())
        && goal.power != Power::Restart
    {
        plan.push(Action::AwaitPeers { nodes: peers }, &booted);
    }
    plan
}

/// Returns how an observed node's machine is stopped, or `None` if it is not.
fn stop_mode(power: &Power, name: &NodeName, desired: &Desired, observed: &Observed) -> Option<StopMode> {
    let seen = &observed.nodes[name];
    let gets_disk =
        |node: &DesiredNode| node.machine.name == *name && state_disk::data_disk(&node.machine).is_some();
    let saves = seen.is_saving
        || (seen.running.is_some()
            && !seen.has_data_disk()
            && observed.members.contains(name)
            && state_disk::has_pools(desired.engine_of(name))
            && desired.nodes.iter().any(gets_disk));
    match power {
        Power::On => seen.is_off_under_supervisor().then_some(StopMode::Kill),
        Power::Kill | Power::Reset => Some(StopMode::Kill),
        // A reboot from inside the machine cannot attach a disk.
        Power::Reboot(options) => (saves && options.image.is_none()).then_some(StopMode::SaveState),
        // Only its agent can stop a bare-metal node.
        Power::Off | Power::Restart if seen.hardware.is_some() && seen.status.is_none() => None,
        Power::Off | Power::Restart => Some(if saves { StopMode::SaveState } else { StopMode::Clean }),
    }
}

/// Returns a warning for each ephemeral instance on a node that stops.
pub(super) fn ephemeral_warnings(observed: &Observed, stops: impl Fn(&NodeName) -> bool) -> Vec<String> {
    let lost = observed.ephemeral.iter().filter(|instance| stops(&instance.node));
    lost.map(|lost| format!("stopping {} may delete the ephemeral instance {}", lost.node, lost.name))
        .collect()
}

/// Returns what a running member loses when it stops.
fn loss_warning(
    name: &NodeName,
    seen: &ObservedNode,
    cluster: &ClusterName,
    engine: EngineKind,
) -> Option<String> {
    if seen.has_data_disk() {
        return seen.spec.as_ref().and_then(host_path_warning);
    }
    let effect = match (state_disk::has_pools(engine), seen.has_pool) {
        (false, _) => " and its local volumes".to_owned(),
        (true, true) => format!(
            "; its instances remain on its storage disk, and `stead up {cluster}` recovers them if the image was \
             built by this version of Stead"
        ),
        (true, false) => String::new(),
    };
    Some(format!("{name} has no data disk and will lose its {engine} state{effect}"))
}

/// Returns what a Kubernetes node with a data disk loses when it stops, if its root filesystem is in memory.
pub(super) fn host_path_warning(spec: &NodeSpec) -> Option<String> {
    let is_kubernetes = spec.engine.as_ref().is_some_and(|engine| engine.kind.has_control_planes());
    (is_kubernetes && spec.root == RootUpper::Tmpfs).then(|| {
        let mounts = if spec.mounts.is_empty() { "" } else { " and its mounts" };
        format!(
            "{} has no persistent root and will lose the hostPath volumes outside /var/lib/kubernetes{mounts}",
            spec.name
        )
    })
}
