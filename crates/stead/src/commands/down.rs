//! `stead down`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{ClusterError, down, down::DownMode, plan::Deletion, power::losses};
use stead_model::ClusterName;

/// Stop a cluster and delete all of its data.
#[derive(Debug, Args)]
pub struct Down {
    /// Cluster name [default: the only cluster]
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
}

impl Run for Down {
    fn run(self, app: &App) -> Result<Exit> {
        let cluster = &match self.cluster {
            Some(cluster) => cluster,
            None if self.all => return all(app),
            None if self.if_exists && app.host.all_clusters()?.is_empty() => return Ok(Exit::SUCCESS),
            None => super::default_cluster::only(&app.host)?,
        };
        let began = Instant::now();
        let mode = match (self.keep_disks, self.until_boot) {
            (false, _) => DownMode::Delete,
            (true, false) => DownMode::KeepDisks,
            (true, true) => DownMode::UntilBoot,
        };
        let down = app.block_on(async {
            if self.keep_disks {
                super::stop::warn_of_losses(app, cluster, &[], true).await;
            } else {
                for line in Deletion::by_node(&losses::down_deletions(&app.host, cluster).await) {
                    app.output.print_err(format_args!("deleting {line}"));
                }
            }
            let (events, display) = progress::start(app);
            let result = down::down(&app.host, cluster, mode, &events).await;
            display.end(events).await;
            Ok(result)
        })?;
        match down {
            Err(ClusterError::NoCluster(_)) if self.if_exists => {}
            other => {
                other?;
                let is_restartable = self.keep_disks && !app.host.is_bare_metal(cluster).unwrap_or(false);
                let kept = if is_restartable { "; its disks were kept for the next `stead up`" } else { "" };
                let seconds = began.elapsed().as_secs_f64();
                app.output.print(format!("cluster {cluster} is down ({seconds:.1} s){kept}\n"))?;
            }
        }
        Ok(Exit::SUCCESS)
    }
}

/// Stops every running cluster, continuing after failures.
fn all(app: &App) -> Result<Exit> {
    let mut failed = None;
    for cluster in stead_cluster::up::autostart_clusters(&app.host)? {
        let stopped = app.block_on(async {
            super::stop::warn_of_losses(app, &cluster, &[], true).await;
            let (events, display) = progress::start(app);
            let result = down::down(&app.host, &cluster, DownMode::UntilBoot, &events).await;
            display.end(events).await;
            Ok(result?)
        });
        match stopped {
            Ok(()) => app.output.print(format!("cluster {cluster} is down\n"))?,
            Err(e) => {
                app.output.print_err(format_args!("cluster {cluster}: {}", e.message()));
                failed = Some(e);
            }
        }
    }
    failed.map_or(Ok(Exit::SUCCESS), Err)
}
