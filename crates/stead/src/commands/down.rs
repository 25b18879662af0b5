//! `stead down`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    naming::default_cluster,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::Capability;
use stead_cluster::{Cluster, ClusterError, down, down::DownMode, plan::Deletion};
use stead_model::ClusterName;

/// Stop a cluster and delete all of its data.
#[derive(Debug, Args)]
pub struct Down {
    /// Cluster name or cluster file [default: the only cluster]
    cluster: Option<ClusterName>,
    /// Shut the nodes down cleanly and keep their disks, so that `up` can restart the cluster.
    #[arg(long)]
    keep_disks: bool,
    /// Stop all running clusters, except bare-metal ones. Requires --keep-disks. `stead up --all` restarts
    /// them.
    #[arg(long, requires = "keep_disks", conflicts_with = "cluster")]
    all: bool,
    /// Let `stead up --all` restart the cluster (used when systemd stops its scope).
    #[arg(long, hide = true, requires = "keep_disks")]
    until_boot: bool,
    /// Succeed even if the cluster does not exist.
    #[arg(long)]
    if_exists: bool,
    /// Print what would be stopped or deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Down {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let cluster = match &self.cluster {
            Some(cluster) => cluster.clone(),
            None if self.all => return self.all(app),
            None if self.if_exists && app.host.all_clusters()?.is_empty() => return Ok(Exit::SUCCESS),
            None => default_cluster::only(&app.host)?,
        };
        let began = Instant::now();
        let mode = match (self.keep_disks, self.until_boot) {
            (false, _) => DownMode::Delete,
            (true, false) => DownMode::KeepDisks,
            (true, true) => DownMode::UntilBoot,
        };
        match self.down(app, &cluster, mode) {
            Err(e) if self.if_exists && matches!(e.source_as(), Some(ClusterError::NoCluster(_))) => {}
            Err(e) => return Err(e),
            Ok(()) if self.dry_run => {}
            Ok(()) => {
                let is_restartable = self.keep_disks
                    && app.host.site(&cluster).map_or(true, |site| site.controls(Capability::Disks));
                let kept = if is_restartable { "; its disks were kept for the next `stead up`" } else { "" };
                let seconds = began.elapsed().as_secs_f64();
                app.output.print(format!("cluster {cluster} is down ({seconds:.1} s){kept}\n"))?;
            }
        }
        Ok(Exit::SUCCESS)
    }
}

impl Down {
    fn down(&self, app: &App, name: &ClusterName, mode: DownMode) -> Result<()> {
        app.block_on(async {
            if self.dry_run {
                return print_plan(app, &Cluster::existing(&app.host, name)?, mode).await;
            }
            let cluster = super::up::open(app, name).await?;
            down::check_mode(&cluster, mode)?;
            if mode == DownMode::Delete {
                for line in Deletion::by_node(&down::deletions(&cluster).await) {
                    app.output.print_err(format_args!("deleting {line}"));
                }
            }
            Ok(progress::show(app, async |events| down::down(&cluster, mode, events).await).await?)
        })
    }

    /// Stops every running cluster, continuing after failures.
    fn all(&self, app: &App) -> Result<Exit> {
        let mut failed = None;
        for cluster in stead_cluster::up::autostart_clusters(&app.host)? {
            match self.down(app, &cluster, DownMode::UntilBoot) {
                Ok(()) if self.dry_run => {}
                Ok(()) => app.output.print(format!("cluster {cluster} is down\n"))?,
                Err(e) => {
                    app.output.print_err(format_args!("cluster {cluster}: {}", e.message()));
                    failed = Some(e);
                }
            }
        }
        failed.map_or(Ok(Exit::SUCCESS), Err)
    }
}

async fn print_plan(app: &App, cluster: &Cluster, mode: DownMode) -> Result<()> {
    down::check_mode(cluster, mode)?;
    if mode != DownMode::Delete {
        return app.output.print(down::shutdown_plan(cluster).await?.to_string());
    }
    let deletions = down::deletions(cluster).await;
    let lost: String = Deletion::by_node(&deletions).map(|line| format!("would delete {line}\n")).collect();
    app.output.print(format!("{lost}cluster {} would be deleted\n", cluster.name()))
}
