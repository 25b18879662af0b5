//! `up` and `scale`: prepare, observe, plan, check and execute.

use crate::{
    ClusterError, Events, Host, Plan, Record, down, execute, lab,
    machines::state_disk,
    observe::{self, Agents},
    plan::{Action, Step, StepId},
    prepare::{self, Prepared},
    site::Site,
};
use serde::Serialize;
use std::time::Instant;
use stead_model::{
    ClusterName, ImageName, NodeName,
    cluster::{Nodes, RoleCounts},
};

pub use prepare::UpRequest;

/// The result of `up`.
#[derive(Debug, Clone, Serialize)]
pub struct UpReport {
    /// The executed plan.
    pub plan: Plan,
    /// Later plans, made because the cluster changed meanwhile.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<Plan>,
    /// Its duration in seconds.
    pub seconds: f64,
    /// The agents that it spoke to, for [`crate::status::status_through`].
    #[serde(skip)]
    pub agents: Agents,
}

/// Prepares the request, and gives nodes their automatic data disks.
async fn prepare(host: &Host, request: UpRequest, events: &Events) -> Result<Prepared, ClusterError> {
    let mut prepared = prepare::prepare(host, request, events).await?;
    state_disk::add(&mut prepared.desired);
    Ok(prepared)
}

/// The plan for this request; only the image store's layer cache changes.
///
/// # Errors
/// The request is impossible, or the state cannot be read.
pub async fn dry_run(host: &Host, request: UpRequest, events: &Events) -> Result<Plan, ClusterError> {
    crate::formats::check_cluster(&host.layout(&request.spec.name))?;
    let prepared = prepare(host, request, events).await?;
    let observed = observe::settled(
        &prepared.layout,
        &prepared.record,
        &prepared.desired,
        &prepared.pki.operator,
        events,
    )
    .await?;
    execute::planned(&prepared.desired, &observed)
}

/// Brings the cluster to the requested state, from any state.
///
/// # Errors
/// The first failure of each node; running nodes stay up, and another `up` continues from there.
pub async fn up(host: &Host, request: UpRequest, events: &Events) -> Result<UpReport, ClusterError> {
    up_to(host, request, None, events).await
}

/// Has one node boot another image. The cluster is recorded with it, so the next `up` or `scale` gives it to the others.
///
/// # Errors
/// As [`up`].
pub async fn renew(
    host: &Host,
    cluster: &ClusterName,
    node: &NodeName,
    image: ImageName,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let Record { mut spec, base_dir, .. } = Record::require(&host.layout(cluster))?;
    spec.image = image;
    up_to(host, UpRequest { spec, base_dir }, Some(node), events).await
}

/// Has some nodes boot another image at the same time, and returns when their agents answer. That is for versions of an engine that do not
/// work beside each other: members with the new one wait for those without it, so that no plan may wait for members. All other nodes stay as
/// they were last started, and the cluster is recorded with the image.
///
/// # Errors
/// As [`up`].
pub async fn renew_together(
    host: &Host,
    cluster: &ClusterName,
    nodes: &[NodeName],
    image: ImageName,
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = host.layout(cluster);
    let _lock = layout.take_lock()?;
    stead_os::origin::allow_files();
    down::finish(&layout).await?;
    let Record { mut spec, base_dir, .. } = Record::require(&layout)?;
    spec.image = image;
    let mut prepared = prepare(host, UpRequest { spec, base_dir }, events).await?;
    prepared.keep_others(nodes)?;
    let (engine, mut steps) = (prepared.desired.engine, Vec::new());
    for (n, node) in (0..).zip(nodes) {
        let (start, answers) = (StepId(2 * n + 1), StepId(2 * n + 2));
        let action = Action::Start { node: node.clone(), initialises: false };
        steps.push(Step { id: start, action, after: Vec::new() });
        let action = Action::AwaitAgent { node: node.clone() };
        steps.push(Step { id: answers, action, after: vec![start] });
    }
    let plan = Plan::new(cluster.clone(), engine, steps);
    let mut site = Site::new(host, prepared, events);
    execute::World::begin(&mut site, &plan).await?;
    let stopped = down::stop_cleanly(&layout, nodes).await;
    ClusterError::all(stopped.into_iter().filter_map(Result::err).collect())?;
    ClusterError::all(execute::execute(&plan, &site).await.failed)
}

/// With `only`, all other nodes stay as they were last started.
async fn up_to(
    host: &Host,
    request: UpRequest,
    only: Option<&NodeName>,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let began = Instant::now();
    let layout = host.layout(&request.spec.name);
    let _lock = layout.take_lock()?;
    // A connection to each node.
    stead_os::origin::allow_files();
    // First finish what an interrupted command began to end, so that the plan does not rely on ending machines.
    down::finish(&layout).await?;
    let is_gone = |node: &NodeName| !layout.node(node).join("lock").exists();
    let network_is_gone = !layout.network().join("lock").exists();
    if Record::load(&layout)?
        .is_some_and(|record| network_is_gone || record.spec.node_names().iter().any(is_gone))
    {
        // What somebody deleted the files of is made again.
        down::end_orphans(&layout, events).await?;
    }
    let mut prepared = prepare(host, request, events).await?;
    if let Some(only) = only {
        prepared.keep_others(std::slice::from_ref(only))?;
    }
    crate::compat::replace_network_supervisor(host, &layout, events).await?;
    let desired = prepared.desired.clone();
    let spec = prepared.record.spec.clone();
    let mut site = Site::new(host, prepared, events);
    let (plan, later) = execute::converge(&mut site, &desired, events).await?;
    lab::begin(&layout, &spec, !plan.is_empty()).await?;
    Ok(UpReport { plan, later, seconds: began.elapsed().as_secs_f64(), agents: site.into_agents() })
}

/// Changes the number of nodes, or of those with a role, and brings the cluster to it. Where nodes have roles and none is named, the
/// file's first one is meant.
///
/// # Errors
/// As [`up`]; the nodes are listed by name and more are requested; or none has the role.
pub async fn scale(
    host: &Host,
    cluster: &ClusterName,
    role: Option<&NodeName>,
    count: u32,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let record = Record::require(&host.layout(cluster))?;
    let mut spec = record.spec;
    let roles = if let Nodes::Roles(RoleCounts(counts)) = &spec.nodes { &counts[..] } else { &[] };
    if let Some(role) = role.filter(|role| !roles.iter().any(|(own, _)| own == *role)) {
        return Err(ClusterError::Refused(format!(
            "the file of cluster {cluster} has no number of nodes for {role}"
        )));
    }
    spec.nodes = match spec.nodes {
        Nodes::Roles(RoleCounts(mut counts)) => {
            let mut meant = counts.iter_mut().filter(|(own, _)| role.is_none_or(|role| own == role));
            if let Some((_, nodes)) = meant.next() {
                *nodes = count;
            }
            Nodes::Roles(RoleCounts(counts))
        }
        Nodes::Count(_) => Nodes::Count(count),
        Nodes::List(mut list) if (count as usize) <= list.len() => {
            list.truncate(count as usize);
            Nodes::List(list)
        }
        Nodes::List(list) => {
            return Err(ClusterError::Refused(format!(
                "cluster {cluster} lists its {} nodes by name, so it cannot be scaled to {count}: add nodes to its file and run `stead up FILE`",
                list.len()
            )));
        }
    };
    // What the file says of nodes that are gone is no mistake here.
    let names = spec.node_names();
    if let Some(kubernetes) = &mut spec.kubernetes {
        kubernetes.nodes.retain(|node, _| names.contains(node));
    }
    spec.check().map_err(|(key, why)| ClusterError::Refused(format!("{key}: {why}")))?;
    up(host, UpRequest { spec, base_dir: record.base_dir }, events).await
}
