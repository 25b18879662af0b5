//! `stead snapshot restore`, and the code that it shares with `stead create --from-snapshot`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    commands::up,
    error::{Error, Result},
    naming::Select,
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{
    Cluster, LockedCluster,
    plan::Deletion,
    up::{UpReport, recorded_request},
};
use stead_core::ClusterName;
use stead_operations::snapshot::{Action, Existing, Keys, Restoration, SnapshotName};

/// Reset a cluster to a snapshot and start it. All later changes are lost.
///
/// The cluster must be the one that the snapshot was taken of, or one that was created from a snapshot of that
/// cluster. If it does not exist, it is created. A copy gets new keys, unless the snapshot has memory or its cluster
/// uses `bootstrap: kubeadm` or etcd's `wal-dir`. With --select, only the disks of that Kubernetes cluster are replaced.
#[derive(Debug, Args)]
pub struct Restore {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Name of the snapshot.
    snapshot: SnapshotName,
    /// Give the engine new keys, also if the snapshot was taken of this cluster, and fail if that is impossible.
    #[arg(long)]
    rotate_keys: bool,
    /// Let a copy keep the engine's keys, so that it starts faster and accepts the original's credentials.
    #[arg(long, conflicts_with = "rotate_keys")]
    keep_keys: bool,
    /// Print what would be deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Snapshot;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            if self.dry_run {
                return self.print_plan(app).await;
            }
            let cluster = Cluster::inspect(&self.select.host(app), &self.cluster)?;
            let locked = progress::show(app, async |events| cluster.lock(events).await).await?;
            match start(app, &self.snapshot, &locked, Existing::Reset, self.keys()).await? {
                Some(report) => up::finish(app, &self.cluster, &report, self.json).await,
                None => Ok(up::INTERRUPTED),
            }
        })
    }
}

impl Restore {
    fn keys(&self) -> Keys {
        Keys::select(self.rotate_keys, self.keep_keys)
    }

    async fn print_plan(&self, app: &App) -> Result<Exit> {
        let Self { cluster, snapshot, .. } = self;
        let plan = plan(
            app,
            snapshot,
            &Cluster::inspect(&self.select.host(app), cluster)?,
            Existing::Reset,
            self.keys(),
        )
        .await?;
        if self.json {
            app.output.json(&serde_json::json!({
                "action": plan.action,
                "deletes": plan.deletions,
                "kept_files": plan.kept_files,
                "rotates_keys": plan.rotates_keys,
            }))?;
        } else {
            let lost = Deletion::by_node(&plan.deletions).map(|line| format!("would replace {line}\n"));
            let action = if plan.action == Action::Reset { "reset to" } else { "created from" };
            let kept = plan.kept_files.iter().map(|name| format!("would keep the file {name:?}\n"));
            let changes: String = lost.chain(kept).collect();
            let keys = if plan.rotates_keys { ", with new keys" } else { "" };
            app.output
                .print(format!("{changes}cluster {cluster} would be {action} snapshot {snapshot}{keys}\n"))?;
        }
        Ok(Exit::SUCCESS)
    }
}

async fn plan(
    app: &App,
    name: &SnapshotName,
    cluster: &Cluster,
    existing: Existing,
    keys: Keys,
) -> Result<Restoration> {
    let plan = Restoration::plan(cluster, name, existing, keys).await?;
    plan.warnings.iter().for_each(|warning| app.output.print_err(format_args!("warning: {warning}")));
    Ok(plan)
}

/// Locks a cluster that may not exist yet.
pub async fn lock(app: &App, name: &ClusterName) -> Result<LockedCluster> {
    let cluster = Cluster::inspect(&app.host, name)?;
    Ok(progress::show(app, async |events| cluster.lock(events).await).await?)
}

/// Restores a snapshot and starts the cluster, like [`up::apply`].
pub async fn start(
    app: &App,
    name: &SnapshotName,
    locked: &LockedCluster,
    existing: Existing,
    keys: Keys,
) -> Result<Option<UpReport>> {
    let began = Instant::now();
    let restore = async {
        let plan = plan(app, name, locked, existing, keys).await?;
        for line in Deletion::by_node(&plan.deletions) {
            app.output.print_err(format_args!("replacing {line}"));
        }
        progress::show(app, async |events| plan.apply(locked, events).await).await?;
        up::apply(app, locked, recorded_request(locked)?).await
    };
    // One listener covers both steps, so that no signal is lost between them.
    let report = tokio::select! {
        biased;
        interrupted = progress::interrupted() => {
            interrupted?;
            return Err(Error::interrupted("interrupted; rerun the command to finish it"));
        }
        report = restore => report?,
    };
    Ok(report.map(|report| UpReport { seconds: began.elapsed().as_secs_f64(), ..report }))
}
