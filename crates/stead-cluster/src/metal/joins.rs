//! The unattended part of `stead cluster serve`: reports nodes that fail, and applies the plans that only add members.
//!
//! Nobody confirms these plans, so they never restart a machine, replace a member or initialise a second cluster.

use super::{nodes, prepare::desired, published::NodeConfig};
use crate::{
    ClusterError, Events, Host, Layout, LockedCluster, Plan, Record,
    apply::{
        execute::{Perform, StepError, execute},
        member_steps::MemberSteps,
        members,
        node_steps::NodeSteps,
        observe::Agents,
        verify::verified,
        wait::Watch,
    },
    error::chain,
    plan,
    plan::{
        Action,
        desired::Desired,
        health::{is_online, serves},
        observed::{Observed, ObservedNode},
    },
    state::identities,
};
use std::{collections::BTreeMap, convert::Infallible, time::Duration};
use stead_core::NodeName;
use stead_spec::agent::EngineState;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed plan. The cluster's lock is free during it.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);

/// Joins nodes as they boot, until the future is dropped. Each problem is reported once.
pub(super) async fn run(host: &Host, layout: &Layout, events: &Events) -> Infallible {
    let (mut agents, mut problems, mut last_error) = (Agents::new(), BTreeMap::new(), None);
    loop {
        let round = async {
            let (observed, responding) = nodes::observe(layout, std::mem::take(&mut agents)).await?;
            agents = responding;
            report_problems(&observed, &mut problems, events);
            let Some(record) = Record::load(layout)? else { return Ok(()) };
            // Plan without the lock first, so that an idle server never holds it.
            if joins(layout, &record, observed)?.is_some()
                && let Some(cluster) = host.metal_cluster(layout.cluster())?.try_lock()?
            {
                apply(&cluster, events).await?;
            }
            Ok::<_, ClusterError>(())
        };
        let error = round.await.err().map(|e| chain(&e));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            events.warning(error);
        }
        tokio::time::sleep(if error.is_some() { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
        last_error = error;
    }
}

/// `reported` has an entry for each node that has ever responded, with its current problem.
fn report_problems(observed: &Observed, reported: &mut BTreeMap<NodeName, Option<String>>, events: &Events) {
    for (name, node) in &observed.nodes {
        let problem = match &node.status {
            None if !reported.contains_key(name) && node.other_version.is_none() => continue,
            None => Some(node.other_version.clone().unwrap_or_else(|| "has stopped responding".to_owned())),
            Some(status) => {
                status.rescue.as_ref().map(|reason| format!("is in rescue mode: {reason}")).or_else(|| {
                    let failed =
                        status.engine.as_ref().filter(|engine| engine.state == EngineState::Failed)?;
                    Some(format!("cannot start its engine: {}", failed.detail.as_deref().unwrap_or_default()))
                })
            }
        };
        if reported.insert(name.clone(), problem.clone()).flatten() != problem {
            problem.into_iter().for_each(|problem| events.warning(format!("{name} {problem}")));
        }
    }
}

fn joins(
    layout: &Layout,
    record: &Record,
    observed: Observed,
) -> Result<Option<(Plan, Desired, Observed)>, ClusterError> {
    let configs = NodeConfig::read_all(layout, record)?;
    Ok(plan_joins(desired(layout, record, &configs, None), record, observed))
}

/// Plans for the part of the cluster that is online or waiting to join. Returns `None` if that adds no member, or if it
/// needs a step that only `stead up` may take.
pub(super) fn plan_joins(
    mut desired: Desired,
    record: &Record,
    mut observed: Observed,
) -> Option<(Plan, Desired, Observed)> {
    nodes::describe_machines(&mut observed, &desired);
    let takes_part = |name: &NodeName, node: &ObservedNode| {
        let is_ready = |state| is_online(state) || state == EngineState::Waiting;
        let is_first = record.members.is_empty() && node.engine().is_some_and(serves);
        node.machine.is_some()
            && node.is_up()
            && !record.leaving.contains_key(name)
            && (node.engine().is_some_and(is_ready) || is_first)
    };
    observed.nodes.retain(|name, node| takes_part(name, node));
    desired.nodes.retain(|node| observed.nodes.contains_key(&node.machine.name));
    // A member that has lost its state joins like a new node, which fails if the engine still lists it.
    let has_state = |name: &&NodeName| {
        observed.nodes.get(*name).is_some_and(|n| n.engine() != Some(EngineState::Waiting))
    };
    observed.members = record.members.iter().filter(has_state).cloned().collect();
    let has_cluster = observed.nodes.values().any(|node| node.engine().is_some_and(serves));
    if record.restoring.is_some() || !has_cluster || observed.members.len() == observed.nodes.len() {
        return None;
    }
    let plan = plan::plan(&desired, &observed);
    let only_adds = |action: &Action| match action {
        Action::Initialise { .. } => record.members.is_empty(),
        Action::Join { rejoin, .. } => !rejoin,
        Action::RenewCertificate { .. } => true,
        other => other.only_waits(),
    };
    plan.steps.iter().all(|step| only_adds(&step.action)).then_some((plan, desired, observed))
}

/// Observes, plans, verifies and applies.
async fn apply(cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
    let layout = &cluster.layout;
    let (record, (observed, _)) = (Record::require(layout)?, nodes::observe(layout, Agents::new()).await?);
    let Some((plan, desired, observed)) = joins(layout, &record, observed)? else { return Ok(()) };
    let plan = verified(plan, &desired, &observed).await?;
    let nodes = NodeSteps::new(cluster, desired, Some(identities::operator(layout)?), events);
    let mut steps = MemberSteps::new(nodes, record.clone());
    steps.protected = record.members;
    ClusterError::all(execute(&plan, &Joiner(steps)).await.failed)
}

/// Applies a plan without waiting for the cluster to become healthy, which may need machines that are still off.
struct Joiner(MemberSteps);

impl Perform for Joiner {
    async fn perform(&self, action: &Action) -> Result<(), StepError> {
        let Self(steps) = self;
        match action {
            Action::AwaitMember { node } if steps.protected.contains(node) => Ok(()),
            Action::AwaitMember { node } => {
                let (agent, quiet) = (steps.nodes.agent(node).await?, Events::none());
                let status =
                    members::await_online(&Watch::new(&steps.nodes.desired(node)?.machine, &agent, &quiet))
                        .await?;
                Ok(steps.record_member(node, &status).await?)
            }
            Action::AwaitSteady { .. } => Ok(steps.reconcile().await?),
            _ => steps.act(action).await,
        }
    }
}
