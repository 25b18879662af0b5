//! Performs all steps of the list of faults that are due, including those that cut or restore a node's power.

use crate::lost;
use futures_util::{FutureExt, future::try_join_all};
use std::{collections::BTreeSet, future::pending, pin::pin, time::Duration};
use stead_cluster::faults::{
    controller::{Controller, Failure},
    perform::write_back,
    plan::Step,
    store,
};
use stead_cluster::{
    Cluster, ClusterError, Events, LockedCluster,
    error::FaultProblem,
    plan::Power,
    power,
    state::faults::{Entry, stopping_fault, take_precedence},
    up,
};
use stead_core::NodeName;
use stead_machine::supervise;
use stead_os::poll::Poller;
use stead_spec::faults::Fault;
use tokio::time::sleep;

/// How long a command retries a node that is unreachable, or a lock that is taken. A node may just have booted or resumed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long an interrupted replacement keeps the cluster's lock, so that a machine that it was starting is seen.
const INTERRUPTION_GRACE: Duration = Duration::from_millis(500);
/// One step can make another due, as the end of a power cut does for a limit. No chain is longer than this.
const MAX_ROUNDS: usize = 4;

/// The faults whose errors a command reports.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    All,
    Ids(&'a [u64]),
}

impl Scope<'_> {
    fn contains(self, id: u64) -> bool {
        match self {
            Self::All => true,
            Self::Ids(ids) => ids.contains(&id),
        }
    }
}

fn nodes_of<'a>(steps: impl IntoIterator<Item = &'a Step>) -> BTreeSet<NodeName> {
    steps.into_iter().filter_map(|step| step.entry.fault.node().cloned()).collect()
}

fn is_loss(entry: &Entry) -> bool {
    matches!(entry.fault, Fault::Lose { .. })
}

/// Returns whether a step ends a loss with a join, and not only with a boot.
fn is_replacement(step: &Step, has_engine: bool) -> bool {
    has_engine && is_loss(&step.entry) && !step.injects()
}

fn is_temporary(error: &ClusterError) -> bool {
    match error {
        ClusterError::Agent(error) => error.is_unreachable(),
        other => matches!(other, ClusterError::Busy(_)),
    }
}

/// Performs the due steps until the faults in `scope` have no more errors that a retry can fix. With a `controller` from
/// before the faults were listed, the supervisor cannot be the one that gets their errors.
pub(crate) async fn settle(
    cluster: &Cluster,
    mut controller: Option<Controller>,
    scope: Scope<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = &cluster.layout;
    let poller = Poller::new(RETRY_TIMEOUT, RETRY_INTERVAL);
    let has_loss = store::read(layout).entries.iter().any(|entry| scope.contains(entry.id) && is_loss(entry));
    // The supervisor may be replacing the node already, and must leave that to this command.
    let _precedence = if has_loss { take_precedence(layout) } else { None };
    let result = loop {
        let mut failures = apply_due_faults(cluster, controller.take(), events).await?;
        if has_loss {
            failures.extend(replace_lost(cluster, events, pending()).await?);
        }
        failures.retain(|failure| failure.ids.is_empty() || failure.ids.iter().any(|id| scope.contains(*id)));
        let may_retry = !failures.is_empty() && failures.iter().all(|failure| is_temporary(&failure.error));
        if !may_retry || !poller.wait().await {
            break Failure::all(failures);
        }
    };
    store::wake_supervisor(layout);
    result
}

/// Performs the steps that are due, except the replacement of members.
pub(crate) async fn apply_due_faults(
    cluster: &Cluster,
    controller: Option<Controller>,
    events: &Events,
) -> Result<Vec<Failure>, ClusterError> {
    let controller = match controller {
        Some(controller) => controller,
        None => Controller::open(&cluster.layout).await?,
    };
    controller.follow_triggers(&[]).await?;
    let has_engine = !cluster.record()?.engine.is_none();
    for _ in 0..MAX_ROUNDS {
        let before = store::read(&cluster.layout);
        let outages = controller
            .begin(move |step| step.entry.fault.is_outage() && !is_replacement(step, has_engine))
            .await?;
        let (cuts, starts): (Vec<Step>, Vec<Step>) = outages.into_iter().partition(Step::injects);
        let mut failures = controller.record_together(&cuts, cut(cluster, &cuts, events).await).await?;
        failures.extend(controller.record_together(&starts, start(cluster, &starts, events).await).await?);
        failures.extend(controller.perform_due(|_| true).await?);
        failures.extend(controller.silence().await?);
        if !failures.is_empty() || store::read(&cluster.layout) == before {
            return Ok(failures);
        }
    }
    Ok(Vec::new())
}

fn busy(cluster: &Cluster) -> ClusterError {
    ClusterError::Busy(cluster.name().clone())
}

/// Never waits, because that would delay the other faults.
fn lock(cluster: &Cluster) -> Result<LockedCluster, ClusterError> {
    cluster.try_lock()?.ok_or_else(|| busy(cluster))
}

async fn cut(cluster: &Cluster, steps: &[Step], events: &Events) -> Result<(), ClusterError> {
    if steps.is_empty() {
        return Ok(());
    }
    try_join_all(steps.iter().map(|step| write_back(&cluster.layout, step))).await?;
    // A power cut does not need the cluster's lock. Taking the disks away does.
    let locked = lock(cluster);
    power::cut(cluster, locked.as_ref().ok(), nodes_of(steps), events).await?;
    let lost = Vec::from_iter(nodes_of(steps.iter().filter(|step| is_loss(&step.entry))));
    if lost.is_empty() {
        return Ok(());
    }
    for disks in lost::quarantine_disks(&locked?, &lost).await? {
        events.warning(format!("the lost disks were moved to {}", disks.display()));
    }
    Ok(())
}

/// Starts nodes, and returns without waiting for their boot, which would delay the other faults.
async fn start(cluster: &Cluster, steps: &[Step], events: &Events) -> Result<(), ClusterError> {
    if steps.is_empty() {
        return Ok(());
    }
    let cluster = lock(cluster)?;
    let nodes = nodes_of(steps);
    power::finish_stops(&cluster, events).await?;
    let have_started = async {
        while !nodes.iter().all(|node| supervise::observe(&cluster.layout.node(node)).is_some()) {
            sleep(START_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        started = power::reach(&cluster, nodes.clone(), Power::On, events) => started,
        () = have_started => Ok(()),
    }
}

/// Replaces the lost members whose faults have ended, unless `interruption` resolves first. This takes as long as a join,
/// so other faults continue meanwhile.
pub(crate) async fn replace_lost(
    cluster: &Cluster,
    events: &Events,
    interruption: impl Future<Output = ()>,
) -> Result<Vec<Failure>, ClusterError> {
    let layout = &cluster.layout;
    if !store::read(layout).entries.iter().any(is_loss) {
        return Ok(Vec::new());
    }
    let record = cluster.record()?;
    let has_engine = !record.engine.is_none();
    let steps = Controller::open(layout).await?.begin(move |step| is_replacement(step, has_engine)).await?;
    let nodes = Vec::from_iter(nodes_of(&steps));
    let Some(first) = nodes.first() else { return Ok(Vec::new()) };

    let names = record.spec.node_names();
    let mut others = names.iter().filter(|node| !nodes.contains(node));
    let result = if others.any(|node| {
        supervise::observe(&layout.node(node)).is_none() || stopping_fault(layout, node).is_some()
    }) {
        Err(FaultProblem::Deferred(first.clone()).into())
    } else {
        rejoin(cluster, &nodes, events, interruption).await
    };
    Controller::open(layout).await?.record_together(&steps, result).await
}

async fn rejoin(
    cluster: &Cluster,
    nodes: &[NodeName],
    events: &Events,
    interruption: impl Future<Output = ()>,
) -> Result<(), ClusterError> {
    let mut interruption = pin!(interruption);
    if interruption.as_mut().now_or_never().is_some() {
        return Err(busy(cluster));
    }
    let locked = lock(cluster)?;
    tokio::select! {
        joined = up::rejoin(&locked, nodes, events) => joined,
        () = interruption => {
            sleep(INTERRUPTION_GRACE).await;
            Err(busy(cluster))
        }
    }
}
