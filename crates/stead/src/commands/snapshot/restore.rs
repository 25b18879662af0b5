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
/// The cluster must be the one that the snapshot was taken of, or a copy that was made from the snapshot. If it does
/// not exist, it is created.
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
    let (events, display) = progress::start(app);
    let request = tokio::select! {
        result = snapshot::restore(&app.host, name, cluster, existing, &events) => result.map_err(Error::from),
        interrupted = progress::interrupted() => {
            interrupted?;
            Err(Error::interrupted("interrupted; rerun the command to resume"))
        }
    };
    display.end(events).await;
    let report = up::apply(app, request?, || Ok(())).await?;
    Ok(report.map(|report| UpReport { seconds: began.elapsed().as_secs_f64(), ..report }))
}
