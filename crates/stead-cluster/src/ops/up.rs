//! `stead up` and `stead cluster scale`: prepare the request, then observe, plan, verify and apply.

use super::down::{self, DownMode};
use crate::{
    Capability, Cluster, ClusterError, Events, Host, Layout, LockedCluster, Plan, Record,
    cluster::UpGoal,
    damage,
    error::RequestError,
    faults::life_cycle,
    plan::{Power, PowerGoal},
};
use std::time::Duration;
use stead_cluster_file::{Nodes, RoleCounts};
use stead_core::{ClusterName, ImageName, NodeName};

pub use crate::{
    cluster::{UpReport, UpRequest},
    plan::desired::Consent,
    state::record::Origin,
};

/// How many times [`roll_back`] is retried, so that it also removes machines that were still starting.
const ROLLBACK_RETRIES: u32 = 5;
const ROLLBACK_RETRY_DELAY: Duration = Duration::from_millis(300);

/// Returns the plan for a request without applying it. Only the image store's layer cache may change.
pub async fn dry_run(cluster: &Cluster, request: UpRequest, events: &Events) -> Result<Plan, ClusterError> {
    dry_run_with(cluster, request, &Consent::default(), events).await
}

/// Like [`dry_run`], for [`up_with`].
pub async fn dry_run_with(
    cluster: &Cluster,
    request: UpRequest,
    consent: &Consent,
    events: &Events,
) -> Result<Plan, ClusterError> {
    cluster.site.plan_up(cluster, request, consent, events).await
}

/// Brings a cluster from any state to the requested one.
///
/// # Errors
/// Reports the first failure of each node. Running nodes stay up, and running `up` again resumes the work.
pub async fn up(
    cluster: &LockedCluster,
    request: UpRequest,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    up_with(cluster, request, Consent::default(), events).await
}

/// Like [`up`], for a command that may change the list of nodes or erase some of them.
pub async fn up_with(
    cluster: &LockedCluster,
    request: UpRequest,
    consent: Consent,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let goal = UpGoal { request, consent, only: None, power: None };
    let report = damage::report_around(cluster, events, up_on_site(cluster, goal, events)).await?;
    start_timeline(cluster, report).await
}

/// Starts the cluster file's faults if they or the cluster have changed.
pub async fn start_timeline(cluster: &LockedCluster, mut report: UpReport) -> Result<UpReport, ClusterError> {
    let Cluster { layout, site, .. } = &**cluster;
    let record = cluster.record()?;
    // A fault would interrupt the rotation, which starts the timeline at its end.
    if !site.controls(Capability::Network) || layout.dir().join(Layout::KEYS_ROTATING).exists() {
        return Ok(report);
    }
    if life_cycle::is_timeline_due(layout, &record, !report.plan.is_empty()) {
        report.has_started_faults = !record.spec.faults.is_empty();
        life_cycle::start_timeline(cluster, &record).await?;
    }
    life_cycle::follow_boots(layout).await;
    Ok(report)
}

/// Starts nodes with blank disks, and joins them in place of the members that they were. The other nodes keep their
/// configuration.
pub async fn rejoin(
    cluster: &LockedCluster,
    nodes: &[NodeName],
    events: &Events,
) -> Result<(), ClusterError> {
    let consent = Consent { erase: nodes.iter().cloned().collect(), ..Consent::default() };
    let goal = UpGoal { request: recorded_request(cluster)?, consent, only: Some(nodes), power: None };
    up_on_site(cluster, goal, events).await.map(drop)
}

/// Like [`up`], with the settings that the cluster last had.
pub async fn resume(cluster: &LockedCluster, events: &Events) -> Result<UpReport, ClusterError> {
    up(cluster, recorded_request(cluster)?, events).await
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
    reimage(&Cluster::open(host, cluster, events).await?, std::slice::from_ref(node), image, None, events)
        .await
}

/// Like [`reimage_node`], but restarts several nodes at the same time, and returns once their agents respond.
///
/// This is for upgrades between engine versions that cannot run in the same cluster. An upgraded member blocks until
/// all other members are upgraded, so the plan must not wait for members to come online.
pub async fn reimage_together(
    host: &Host,
    cluster: &ClusterName,
    nodes: &[NodeName],
    image: ImageName,
    events: &Events,
) -> Result<(), ClusterError> {
    let goal = PowerGoal { nodes: nodes.iter().cloned().collect(), power: Power::Restart };
    reimage(&Cluster::open(host, cluster, events).await?, nodes, image, Some(goal), events).await.map(drop)
}

async fn reimage(
    cluster: &LockedCluster,
    nodes: &[NodeName],
    image: ImageName,
    power: Option<PowerGoal>,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    let mut request = recorded_request(cluster)?;
    request.spec.image = image;
    up_on_site(cluster, UpGoal { request, consent: Consent::default(), only: Some(nodes), power }, events)
        .await
}

async fn up_on_site(
    cluster: &LockedCluster,
    goal: UpGoal<'_>,
    events: &Events,
) -> Result<UpReport, ClusterError> {
    // Each node needs a file descriptor for its connection.
    stead_os::process_state::raise_open_file_limit();
    let report = cluster.site.up(cluster, goal, events).await?;
    // A cluster works without the reserve.
    let _ = stead_files::reserve::fill(&cluster.layout.dir());
    Ok(report)
}

/// Returns the request that sets the number of nodes, or the number of nodes with a given role. If the cluster has roles
/// and `role` is `None`, the first role in the file is scaled.
///
/// # Errors
/// Fails if the role is unknown, or if the cluster file lists its nodes by name and the requested count exceeds the
/// number listed.
pub fn scaled_request(
    cluster: &Cluster,
    role: Option<&NodeName>,
    count: u32,
) -> Result<UpRequest, ClusterError> {
    let UpRequest { mut spec, base_dir } = recorded_request(cluster)?;
    let roles = if let Nodes::Roles(RoleCounts(counts)) = &spec.nodes { &counts[..] } else { &[] };
    if let Some(role) = role.filter(|role| !roles.iter().any(|(own, _)| own == *role)) {
        return Err(RequestError::UnknownRole { cluster: cluster.name().clone(), role: role.clone() }.into());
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
            return Err(RequestError::NodesListed {
                cluster: cluster.name().clone(),
                listed: list.len(),
                count,
            }
            .into());
        }
    };
    // Drop the settings of removed nodes, which would otherwise fail validation.
    let names = spec.node_names();
    if let Some(kubernetes) = &mut spec.kubernetes {
        kubernetes.nodes.retain(|node, _| names.contains(node));
    }
    spec.check().map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
    Ok(UpRequest { spec, base_dir })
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
pub fn recorded_request(cluster: &Cluster) -> Result<UpRequest, ClusterError> {
    let Record { spec, base_dir, .. } = cluster.record()?;
    Ok(UpRequest { spec, base_dir })
}

/// Returns whether `up` would create the cluster from nothing, which makes it safe to [`roll_back`].
pub fn is_new(cluster: &Cluster) -> Result<bool, ClusterError> {
    // A bare-metal machine may already have stored its keys. Disks may exist without a record.
    Ok(cluster.site.controls(Capability::Machines)
        && !cluster.layout.record().exists()
        && cluster.layout.existing_nodes()?.is_empty())
}

/// Deletes a cluster whose first `up` was interrupted. Only call this if [`is_new`] was true before that `up`.
pub async fn roll_back(cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
    let mut retries = 0;
    loop {
        match down::down(cluster, DownMode::Delete, events).await {
            Ok(()) => return Ok(()),
            Err(e) if retries == ROLLBACK_RETRIES => return Err(e),
            // A machine that was still starting when `up` was interrupted may now be running, so try again.
            Err(_) => tokio::time::sleep(ROLLBACK_RETRY_DELAY).await,
        }
        retries += 1;
    }
}
