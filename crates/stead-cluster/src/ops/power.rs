//! `stead node stop`, `start`, `reset` and `reboot`: changes the power state of nodes, which keep the configuration that they
//! last started with.

use crate::{
    Capability, Cluster, ClusterError, Events, Host, Layout, LockedCluster, Plan, Record,
    access::remote,
    apply::{
        execute::{self, Perform, StepError, Target},
        machines::save_state,
        node_steps::NodeSteps,
        observe,
    },
    cluster::WhenBusy,
    error::{NotUp, RequestError},
    faults::life_cycle,
    plan::{
        Action, Power, PowerGoal,
        desired::Desired,
        observed::{Observed, ObservedNode},
        state_disk,
    },
    state::{faults::stopping_fault, identities, lock::LockMode},
};
use std::collections::BTreeSet;
use stead_core::{ClusterName, EngineKind, NodeName};
use stead_machine::{MachinePhase, supervise};
use stead_spec::faults::Fault;

/// Brings nodes to a power state in parallel, or reboots them one after another. Returns once they have stopped, or
/// once their services are running and the other members can reach them.
///
/// A power cut is a fault, so it does not wait for the cluster's lock. The start after it and a reboot do.
///
/// # Errors
/// Fails without changes if a node does not exist or cannot reach the state. Otherwise reports each node's failure.
pub async fn switch(
    host: &Host,
    name: &ClusterName,
    names: &[String],
    mut power: Power,
    events: &Events,
) -> Result<(), ClusterError> {
    let cluster = Cluster::inspect(host, name)?;
    let layout = &cluster.layout;
    let nodes = select(&cluster, names, &power)?;
    if matches!(power, Power::Reset | Power::Restart) {
        check_node_binary(&cluster).await?;
    }
    let locked = match power {
        Power::Kill => {
            let locked = cluster.try_lock()?;
            life_cycle::record_power_cut(layout, &nodes).await;
            let result = cut(&cluster, locked.as_ref(), nodes, events).await;
            life_cycle::follow_boots(layout).await;
            return result;
        }
        Power::Reset => match cluster.try_lock()? {
            Some(locked) => locked,
            None => {
                cut(&cluster, None, nodes, events).await?;
                power = Power::On;
                cluster.lock_as(LockMode::Exclusive, WhenBusy::Wait, events).await?
            }
        },
        Power::Reboot(_) => {
            let writes_state = nodes.iter().any(|node| reboot_writes_state(layout, node));
            let mode = if writes_state { LockMode::Exclusive } else { LockMode::Shared };
            cluster.lock_as(mode, WhenBusy::Wait, events).await?
        }
        Power::On | Power::Off | Power::Restart => cluster.lock(events).await?,
    };
    // The command that held the lock may have changed the cluster.
    let nodes = select(&cluster, names, &power)?;
    if power != Power::Reset {
        life_cycle::Halting::observe(layout, &nodes).end(layout).await?;
    }
    if power == Power::On {
        finish_stops(&locked, events).await?;
    }
    let switched = reach(&locked, nodes, power, events).await;
    life_cycle::follow_boots(layout).await;
    switched
}

/// Fails if the nodes could not start again with the installed `stead-node`. Call this before stopping them for a restart.
pub async fn check_node_binary(cluster: &Cluster) -> Result<(), ClusterError> {
    let nodes = cluster.layout.existing_nodes()?;
    let mut machines = nodes.iter().filter_map(|node| remote::machine(&cluster.layout, node).ok());
    match machines.find(|machine| !machine.keeps_stead_node) {
        Some(machine) => crate::apply::machines::supply_node(&cluster.host, &machine).await.map(drop),
        None => Ok(()),
    }
}

fn reboot_writes_state(layout: &Layout, node: &NodeName) -> bool {
    let seen = ObservedNode::from_files(layout, node);
    let config = seen.machine.zip(seen.spec);
    seen.is_saving || config.is_some_and(|(machine, spec)| state_disk::missing(&machine, &spec).is_some())
}

/// Returns the plan that [`switch`] would apply.
pub async fn dry_run(
    host: &Host,
    name: &ClusterName,
    names: &[String],
    power: Power,
) -> Result<Plan, ClusterError> {
    let cluster = Cluster::inspect(host, name)?;
    let nodes = select(&cluster, names, &power)?;
    let ends_faults = match power {
        Power::Kill | Power::Reset => Vec::new(),
        _ => life_cycle::Halting::observe(&cluster.layout, &nodes).describe(),
    };
    Ok(Plan { ends_faults, ..plan(&cluster, nodes, power).await? })
}

/// Returns the named nodes, if they can reach the power state.
fn select(cluster: &Cluster, names: &[String], power: &Power) -> Result<BTreeSet<NodeName>, ClusterError> {
    let Cluster { host, layout, .. } = cluster;
    let nodes = names.iter().map(|name| remote::require_node(host, cluster.name(), name));
    let nodes = nodes.collect::<Result<BTreeSet<_>, _>>()?;
    match power {
        Power::Reboot(_) => {
            names.iter().try_for_each(|name| remote::connect(host, cluster.name(), name).map(drop))?
        }
        _ if !cluster.site.controls(Capability::Machines) => {
            return Err(RequestError::MetalPower(cluster.name().clone()).into());
        }
        Power::Off | Power::Kill => {}
        Power::On | Power::Reset | Power::Restart => {
            stead_network::observe(&layout.last_network())
                .ok_or_else(|| NotUp::Cluster(cluster.name().clone()))?;
            // A blank node must also join, which is more than a start.
            let is_lost = |node: &&NodeName| matches!(stopping_fault(layout, node), Some(Fault::Lose { .. }));
            if let Some(node) = nodes.iter().find(is_lost)
                && !cluster.record()?.engine.is_none()
            {
                return Err(remote::stopped(layout, node));
            }
            let operator = identities::operator(layout)?;
            nodes.iter().try_for_each(|node| remote::agent(layout, &operator, node).map(drop))?;
        }
    }
    Ok(nodes)
}

/// Returns the nodes whose shutdown an interrupted command has begun.
pub(super) fn unfinished_stops(cluster: &Cluster) -> Result<BTreeSet<NodeName>, ClusterError> {
    let is_stopping = |node: &NodeName| {
        let phase = supervise::observe(&cluster.layout.node(node)).map(|state| state.phase);
        phase.is_some_and(|phase| !matches!(phase, MachinePhase::Starting | MachinePhase::Running))
            || save_state::pending(&cluster.layout, node).is_some()
    };
    Ok(cluster.layout.existing_nodes()?.into_iter().filter(is_stopping).collect())
}

/// Finishes the shutdowns that an interrupted command began, so that the next plan does not rely on those nodes.
pub async fn finish_stops(cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
    let nodes = unfinished_stops(cluster)?;
    if nodes.is_empty() { Ok(()) } else { reach(cluster, nodes, Power::Off, events).await }
}

/// Like [`switch`], but leaves the faults alone.
pub async fn reach(
    cluster: &LockedCluster,
    nodes: BTreeSet<NodeName>,
    power: Power,
    events: &Events,
) -> Result<(), ClusterError> {
    Switch::new(cluster, PowerGoal { nodes, power }, events).await?.apply(events).await
}

/// Cuts the power of nodes. This is the only change that does not need the cluster's lock, which `locked` has if it was
/// free.
pub async fn cut(
    cluster: &Cluster,
    locked: Option<&LockedCluster>,
    nodes: BTreeSet<NodeName>,
    events: &Events,
) -> Result<(), ClusterError> {
    let mut target = Switch::new(cluster, PowerGoal { nodes, power: Power::Kill }, events).await?;
    // Without the lock, another command may already be starting a node again.
    target.nodes.cleans_up = locked.is_some();
    target.apply(events).await
}

pub(super) async fn plan(
    cluster: &Cluster,
    nodes: BTreeSet<NodeName>,
    power: Power,
) -> Result<Plan, ClusterError> {
    let mut target = Switch::new(cluster, PowerGoal { nodes, power }, &Events::none()).await?;
    let desired = target.nodes.desired.clone();
    execute::dry_run(&mut target, &desired).await
}

/// The target of a power goal. It observes once, because no step of such a plan can become stale.
struct Switch {
    nodes: NodeSteps,
    observed: Observed,
}

impl Switch {
    /// Contacts no agent for a local cluster unless the goal may lose instances, because nodes may be hung.
    async fn new(cluster: &Cluster, goal: PowerGoal, events: &Events) -> Result<Self, ClusterError> {
        // Each node needs a file descriptor for its connection.
        stead_os::process_state::raise_open_file_limit();
        let layout = &cluster.layout;
        // A cluster with damaged files must still stop.
        let engine = Record::load(layout).ok().flatten().map_or(EngineKind::None, |record| record.engine);
        let operator = identities::operator(layout).ok();
        let (mut observed, agents) = cluster.site.observe_for_power(layout, engine, &goal.power).await?;
        let desired = Desired::as_started(layout.last_network(), engine, &observed, goal);
        observe::losses(&mut observed, &agents, &desired).await;
        Ok(Self { nodes: NodeSteps::new(cluster, desired, operator, events), observed })
    }

    async fn apply(mut self, events: &Events) -> Result<(), ClusterError> {
        let desired = self.nodes.desired.clone();
        execute::converge(&mut self, &desired, events).await.map(drop)
    }
}

impl Target for Switch {
    async fn observe(&mut self) -> Result<Observed, ClusterError> {
        Ok(self.observed.clone())
    }

    async fn begin(&mut self, plan: &Plan) -> Result<(), ClusterError> {
        self.nodes.begin(plan).await
    }
}

impl Perform for Switch {
    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        self.nodes.report(action, self.nodes.act(action).await.map_err(StepError::from))
    }
}
