//! `stead up` and `stead scale`: prepare the request, then observe, plan, verify and apply.

use crate::{
    ClusterError, Events, Host, Plan, Record,
    apply::{
        execute, execute::Target as _, local::LocalCluster, member_steps::MemberSteps, observe,
        observe::Agents, prepare, prepare::Prepared, verify,
    },
    down,
    down::DownMode,
    error::RequestError,
    lab,
    metal::MetalCluster,
    plan,
    plan::state_disk,
};
use serde::Serialize;
use std::time::{Duration, Instant};
use stead_model::{
    ClusterName, ImageName, NodeName,
    cluster::{Nodes, RoleCounts},
};

pub use prepare::UpRequest;

/// How many times [`roll_back`] is retried, so that it also removes machines that were still starting.
const ROLLBACK_RETRIES: u32 = 5;
const ROLLBACK_RETRY_DELAY: Duration = Duration::from_millis(300);

/// The result of `up`.
#[derive(Debug, Clone, Serialize)]
pub struct UpReport {
    /// The first plan that was applied.
    pub plan: Plan,
    /// Further plans, made because the cluster changed while a plan was being applied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<Plan>,
    /// The Kubernetes add-ons, manifests, labels and taints that were applied after the plan's other steps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub applied: Vec<String>,
    /// Total duration.
    pub seconds: f64,
    /// Open agent connections, for [`crate::status::status_with_agents`].
    #[serde(skip)]
    pub agents: Agents,
}

impl UpReport {
    fn new((plan, later): (Plan, Vec<Plan>), mut steps: MemberSteps, began: Instant) -> Self {
        let (applied, seconds) = (steps.take_applied(), began.elapsed().as_secs_f64());
        Self { plan, later, applied, seconds, agents: steps.into_agents() }
    }
}

/// Prepares the request and adds the automatic data disks.
async fn prepare(host: &Host, request: UpRequest, events: &Events) -> Result<Prepared, ClusterError> {
    let mut prepared = prepare::prepare(host, request, events).await?;
    state_disk::add(&mut prepared.desired);
    Ok(prepared)
}

/// Returns the plan for a request without applying it. Only the image store's layer cache may change.
pub async fn dry_run(host: &Host, request: UpRequest, events: &Events) -> Result<Plan, ClusterError> {
    if host.targets_bare_metal(&request.spec) {
        let mut target = MetalCluster::new(host, request, None, events).await?;
        let (observed, desired) = (target.observe().await?, &target.steps.desired);
        return verify::verified(plan::plan(desired, &observed), desired, &observed).await;
    }
    crate::state::formats::check_cluster(&host.layout(&request.spec.name))?;
    let prepared = prepare(host, request, events).await?;
    let observed = observe::settled(
        &prepared.layout,
        &prepared.record,
        &prepared.desired,
        &prepared.pki.operator,
        events,
    )
    .await?;
    verify::verified(plan::plan(&prepared.desired, &observed), &prepared.desired, &observed).await
}

/// Brings the cluster from any state to the requested one.
///
/// # Errors
/// Reports the first failure of each node. Running nodes stay up, and running `up` again resumes the work.
pub async fn up(host: &Host, request: UpRequest, events: &Events) -> Result<UpReport, ClusterError> {
    up_if(host, request, events, || Ok(())).await
}

/// Like [`up`], but first runs `check` while holding the cluster's lock, and changes nothing if it fails.
pub async fn up_if<E: From<ClusterError>>(
    host: &Host,
    request: UpRequest,
    events: &Events,
    check: impl FnOnce() -> Result<(), E>,
) -> Result<UpReport, E> {
    let _lock = host.lock(&request.spec, events).await?;
    check()?;
    Ok(up_to(host, request, None, events).await?)
}

/// Restarts one node with a different image. The image is saved in the record, so the next `up` or `scale` applies it
/// to the other nodes.
pub async fn reimage_node(
    host: &Host,
    cluster: &ClusterName,
    node: &NodeName,
    image: ImageName,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let Record { mut spec, base_dir, .. } = Record::require(&host.any_layout(cluster))?;
    spec.image = image;
    let _lock = host.lock(&spec, events).await?;
    up_to(host, UpRequest { spec, base_dir }, Some(node), events).await
}

/// Restarts several nodes with a different image at the same time, and returns once their agents respond.
///
/// This is for upgrades between engine versions that cannot run in the same cluster. An upgraded member blocks until
/// all other members are upgraded, so the plan must not wait for members to come online. Other nodes are unchanged, and
/// the image is saved in the record.
pub async fn reimage_together(
    host: &Host,
    cluster: &ClusterName,
    nodes: &[NodeName],
    image: ImageName,
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = host.any_layout(cluster);
    let _lock = host.lock(&Record::require(&layout)?.spec, events).await?;
    stead_os::process_state::raise_open_file_limit();
    let Record { mut spec, base_dir, .. } = Record::require(&layout)?;
    spec.image = image;
    if host.targets_bare_metal(&spec) {
        let mut target = MetalCluster::new(host, UpRequest { spec, base_dir }, Some(nodes), events).await?;
        let plan = verify::start_plan(cluster, target.steps.desired.engine, nodes, Vec::new()).await?;
        // A bare-metal start reboots a node that the observation has found running.
        target.observe().await?;
        target.begin(&plan).await?;
        return ClusterError::all(execute::execute(&plan, &target).await.failed);
    }
    down::finish_pending_stops(&layout).await?;
    let mut prepared = prepare(host, UpRequest { spec, base_dir }, events).await?;
    prepared.keep_others(nodes)?;
    let machines = prepared.desired.nodes.iter().map(|node| &node.machine).collect();
    let plan = verify::start_plan(cluster, prepared.desired.engine, nodes, machines).await?;
    let mut target = LocalCluster::new(host, prepared, events);
    target.begin(&plan).await?;
    let stopped = down::stop_cleanly(&layout, nodes).await;
    ClusterError::all(stopped.into_iter().filter_map(Result::err).collect())?;
    ClusterError::all(execute::execute(&plan, &target).await.failed)
}

/// Runs `up`; the caller holds the lock. If `only` is set, all other nodes keep the configuration they were last started with.
async fn up_to(
    host: &Host,
    request: UpRequest,
    only: Option<&NodeName>,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let began = Instant::now();
    // Each node needs a file descriptor for its connection.
    stead_os::process_state::raise_open_file_limit();
    if host.targets_bare_metal(&request.spec) {
        let spec = request.spec.clone();
        let mut target = MetalCluster::new(host, request, only.map(std::slice::from_ref), events).await?;
        let desired = target.steps.desired.clone();
        let plans = execute::converge(&mut target, &desired, events).await?;
        target.downloads.send_credentials(host, &spec, events).await;
        return Ok(UpReport::new(plans, target.steps, began));
    }
    let layout = host.layout(&request.spec.name);
    // Finish interrupted shutdowns first, so that the plan does not rely on machines that are stopping.
    down::finish_pending_stops(&layout).await?;
    let is_gone = |node: &NodeName| !layout.node(node).join("lock").exists();
    let network_is_gone = !layout.network().join("lock").exists();
    if Record::load(&layout)?
        .is_some_and(|record| network_is_gone || record.spec.node_names().iter().any(is_gone))
    {
        // Kill machines whose files were deleted, so that the plan recreates them.
        down::kill_orphans(&layout, events).await?;
    }
    let mut prepared = prepare(host, request, events).await?;
    if let Some(only) = only {
        prepared.keep_others(std::slice::from_ref(only))?;
    }
    crate::apply::compat::replace_network_supervisor(host, &layout, events).await?;
    let desired = prepared.desired.clone();
    let spec = prepared.record.spec.clone();
    let downloads = prepared.downloads.clone();
    let mut target = LocalCluster::new(host, prepared, events);
    let (plan, later) = execute::converge(&mut target, &desired, events).await?;
    downloads.send_credentials(host, &spec, events).await;
    lab::start_timeline(&layout, &spec, !plan.is_empty()).await?;
    Ok(UpReport::new((plan, later), target.steps, began))
}

/// Sets the number of nodes, or the number of nodes with a given role, and applies the change. If the cluster has roles
/// and `role` is `None`, the first role in the file is scaled.
///
/// # Errors
/// Fails like [`up`]. Also fails if the role is unknown, or if the cluster file lists its nodes by name and the
/// requested count exceeds the number listed.
pub async fn scale(
    host: &Host,
    cluster: &ClusterName,
    role: Option<&NodeName>,
    count: u32,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let record = Record::require(&host.any_layout(cluster))?;
    let mut spec = record.spec;
    let roles = if let Nodes::Roles(RoleCounts(counts)) = &spec.nodes { &counts[..] } else { &[] };
    if let Some(role) = role.filter(|role| !roles.iter().any(|(own, _)| own == *role)) {
        return Err(RequestError::UnknownRole { cluster: cluster.clone(), role: role.clone() }.into());
    }
    spec.nodes = match spec.nodes {
        Nodes::Roles(RoleCounts(mut counts)) => {
            let mut selected = counts.iter_mut().filter(|(own, _)| role.is_none_or(|role| own == role));
            if let Some((_, nodes)) = selected.next() {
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
            return Err(
                RequestError::NodesListed { cluster: cluster.clone(), listed: list.len(), count }.into()
            );
        }
    };
    // Drop the settings of removed nodes, which would otherwise fail validation.
    let names = spec.node_names();
    if let Some(kubernetes) = &mut spec.kubernetes {
        kubernetes.nodes.retain(|node, _| names.contains(node));
    }
    spec.check().map_err(|stead_model::KeyError { key, reason }| RequestError::Key { key, reason })?;
    up(host, UpRequest { spec, base_dir: record.base_dir }, events).await
}

/// Returns the clusters that `up --all` starts: all except those that were stopped deliberately.
pub fn autostart_clusters(host: &Host) -> Result<Vec<ClusterName>, ClusterError> {
    let mut clusters = host.clusters()?;
    // Keep damaged clusters, so that `up` reports them.
    clusters.retain(|name| {
        !matches!(Record::load(&host.layout(name)), Ok(None | Some(Record { stopped: true, .. })))
    });
    Ok(clusters)
}

/// Returns the request that an existing cluster was last brought up with.
pub fn recorded_request(host: &Host, cluster: &ClusterName) -> Result<UpRequest, ClusterError> {
    let Record { spec, base_dir, .. } = Record::require(&host.any_layout(cluster))?;
    Ok(UpRequest { spec, base_dir })
}

/// Returns whether `up` would create the cluster from nothing, which makes it safe to [`roll_back`].
pub fn is_new(host: &Host, cluster: &ClusterName) -> Result<bool, ClusterError> {
    let layout = host.layout(cluster);
    // Disks may exist without a record, and a rollback must not delete them.
    Ok(Record::load(&layout).is_ok_and(|record| record.is_none()) && layout.existing_nodes()?.is_empty())
}

/// Deletes a cluster whose first `up` was interrupted. Only call this if [`is_new`] was true before that `up`.
pub async fn roll_back(host: &Host, cluster: &ClusterName, events: &Events) -> Result<(), ClusterError> {
    let mut retries = 0;
    loop {
        match down::down(host, cluster, DownMode::Delete, events).await {
            Ok(()) | Err(ClusterError::NoCluster(_)) => return Ok(()),
            Err(e) if retries == ROLLBACK_RETRIES => return Err(e),
            // A machine that was still starting when `up` was interrupted may now be running, so try again.
            Err(_) => tokio::time::sleep(ROLLBACK_RETRY_DELAY).await,
        }
        retries += 1;
    }
}
