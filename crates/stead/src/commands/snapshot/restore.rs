//! `stead snapshot restore`, and the code that it shares with `stead create --from-snapshot`.

use crate::{
    cli::{App, Exit, Run},
    commands::up,
    error::{Error, Result},
    progress,
};
use clap::Args;
use std::time::Instant;
use stead_cluster::{
    snapshot,
    snapshot::{Existing, SnapshotName},
    up::UpReport,
};
use stead_model::ClusterName;

/// Reset a cluster to a snapshot and start it. All later changes are lost.
///
/// The cluster must be the one that the snapshot was taken of, or one that was created from a snapshot of that
/// cluster. If it does not exist, it is created.
#[derive(Debug, Args)]
pub struct Restore {
    /// Cluster name.
    cluster: ClusterName,
    /// Name of the snapshot.
    snapshot: SnapshotName,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Restore {
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            match start(app, &self.snapshot, &self.cluster, Existing::Reset).await? {
                Some(report) => up::finish(app, &self.cluster, &report, self.json).await,
                None => Ok(up::INTERRUPTED),
            }
        })
    }
}

/// Restores a snapshot and starts the cluster, like [`up::apply`].
pub async fn start(
    app: &App,
    name: &SnapshotName,
    cluster: &ClusterName,
    existing: Existing,
) -> Result<Option<UpReport>> {
    let began = Instant::now();
    let restore = async {
        let (events, display) = progress::start(app);
        let request = snapshot::restore(&app.host, name, cluster, existing, &events).await;
        display.end(events).await;
        up::apply(app, request?, || Ok(())).await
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
