//! Checks, before an instance is stopped for a move, that it can be moved and will start on the target.
//!
//! The planner's constraints are checked again, because the cluster may have changed since the plan was made. Project
//! limits are not checked, because they do not apply to a move within the cluster.

use crate::{
    instance::{disks, own, power, project_of},
    observe::{resources::ClusterResources, size, size::Size},
    scriptlet::installed::{Candidate, Installed},
    shell::{NoShell, Shell},
    sysctl::{Kernels, requirements::Requirements},
};
use std::fmt;
use stead_incus::{
    Client, Error,
    types::{Instance, Member},
};
use stead_instance::volume_path;
use stead_placement::{
    plan::Move,
    snapshot::{Constraint, PoolName},
};

const LACKS_RECORD: &str =
    "its volume or one of its snapshots has no record in the database, so it could not start again";

/// A reason why a move must not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The instance cannot be moved to any member.
    Unmovable(&'static str),
    /// A device or setting ties the instance to its member.
    Tied(String),
    /// The target would reject the instance.
    Rejected(Constraint),
    NoPool(String),
    /// The target lacks a managed network.
    NoNetwork(String),
    NoSpace {
        pool: String,
        free_mib: u64,
        /// Lower bound on the size of the instance.
        needs_mib: u64,
    },
}

impl Obstacle {
    /// Returns whether the obstacle is specific to the target, so that replanning can choose another member.
    pub fn is_target_specific(&self) -> bool {
        matches!(self, Self::Rejected(_) | Self::NoPool(_) | Self::NoNetwork(_))
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unmovable(reason) => f.write_str(reason),
            Self::Tied(tie) => write!(f, "it is tied to its member: {tie}"),
            Self::Rejected(bar) => write!(f, "the target {bar}"),
            Self::NoPool(pool) => write!(f, "the target has no pool {pool}"),
            Self::NoNetwork(network) => write!(f, "the target has no network {network}"),
            Self::NoSpace { pool, free_mib, needs_mib } => {
                write!(
                    f,
                    "the target has {free_mib} MiB free in pool {pool}, but the instance needs {needs_mib} MiB"
                )
            }
        }
    }
}

/// Returns everything that prevents the planned move.
pub async fn obstacles(
    client: &Client,
    shell: &dyn Shell,
    instance: &Instance,
    planned: &Move,
    members: &[Member],
) -> Result<Vec<Obstacle>, Error> {
    let full = client.instance_full(project_of(instance), &instance.name).await?;
    let to = planned.to.0.as_str();
    let resources = ClusterResources::gather(client, &[to], &[instance]).await?;
    let unmovable = || instance.unmovable(power::may_run(instance)).map(Obstacle::Unmovable);
    let mut found: Vec<Obstacle> =
        resources.tie(&full).map(Obstacle::Tied).or_else(unmovable).into_iter().collect();
    let records = instance.root_pool().and_then(|pool| resources.volumes.get(pool));
    if records.is_some_and(|records| !records.has_records_of(&full)) {
        found.push(Obstacle::Unmovable(LACKS_RECORD));
    }
    let keeps_running = instance.moves_live() && !client.server_info().await?.suspends_to_migrate();
    if !keeps_running && own::is_own(client, instance).await {
        found.push(Obstacle::Unmovable(own::REASON));
    }
    if let Some(scriptlet) =
        Installed::fetch(client).await?.filter(|s| s.can_be_asked() && !s.tells_moves_apart())
    {
        found.extend(scriptlet.rejection(client, &Candidate::of(instance), to).await.map(Obstacle::Rejected));
    }
    let target = members.iter().find(|m| m.server_name == to);
    found.extend(target.and_then(|m| resources.constraint(instance, m)).map(Obstacle::Rejected));
    let needs = [Requirements::parse(&instance.expanded_config)];
    let kernel = Kernels::query(client, &target.into_iter().collect::<Vec<_>>(), shell, &needs).await;
    found.extend(kernel.constraints(&needs[0]).into_values().map(Obstacle::Rejected));
    let on_target = |locations: &[String]| locations.is_empty() || locations.iter().any(|l| l == to);
    for (device, pool, _) in disks(&instance.expanded_devices) {
        if !resources.pools.iter().any(|p| p.name == pool && on_target(&p.locations)) {
            found.push(Obstacle::NoPool(pool.to_owned()));
            continue;
        }
        let is_root = instance.expanded_devices[device].get("path").is_some_and(|p| p == "/");
        if is_root && !resources.is_shared(pool) {
            found.extend(check_space(client, planned, instance, pool).await?);
            let bar = Obstacle::Rejected(Constraint::LeftOver(PoolName(pool.to_owned())));
            if !found.contains(&bar) && is_on_disk(client, shell, to, pool, instance).await {
                found.push(bar);
            }
        }
    }
    for network in instance.expanded_devices.values().filter_map(|d| d.get("network")) {
        if !resources.networks.iter().any(|n| n.name == *network && on_target(&n.locations)) {
            found.push(Obstacle::NoNetwork(network.clone()));
        }
    }
    Ok(found)
}

/// Returns whether the instance's volume path already exists on the target's disk, even though the database has no
/// record of it. Returns false without shell access.
async fn is_on_disk(
    client: &Client,
    shell: &dyn Shell,
    member: &str,
    pool: &str,
    instance: &Instance,
) -> bool {
    if !shell.reaches(member) {
        return false;
    }
    let directory = crate::daemon::pools_parent(shell, member, client.dialect()).await;
    let Some(path) = volume_path(directory, pool, instance) else { return false };
    let argv = ["test", "-e", path.as_str()].map(str::to_owned);
    shell.run(member, &argv).await.is_ok_and(|output| output.code == 0)
}

/// Returns an obstacle if the target's pool is known to be too small for the instance.
async fn check_space(
    client: &Client,
    planned: &Move,
    instance: &Instance,
    pool: &str,
) -> Result<Option<Obstacle>, Error> {
    let needs_mib = match planned.size_mib {
        Some(mib) => mib,
        None if planned.at_least_mib > 0 => planned.at_least_mib,
        None => {
            let Size { mib, at_least_mib } =
                size::measure_root(client, &NoShell, &size::ImageSizes::default(), pool, instance).await?;
            mib.unwrap_or(at_least_mib)
        }
    };
    let space = client.storage_space(pool, Some(&planned.to.0)).await?.space;
    let free_mib = space.total.saturating_sub(space.used) >> 20;
    let lacks = space.total > 0 && free_mib < needs_mib;
    Ok(lacks.then(|| Obstacle::NoSpace { pool: pool.to_owned(), free_mib, needs_mib }))
}
