//! `stead snapshot create`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    commands::up,
    error::{Error, Result},
    output::size,
    progress,
};
use clap::Args;
use stead_cluster::up::recorded_request;
use stead_core::ClusterName;
use stead_operations::{
    snapshot,
    snapshot::{Contents, SnapshotName},
};

/// Take a snapshot of a cluster's disks, settings and images.
///
/// A running cluster is shut down cleanly, copied, and started again. With --memory, it is only paused.
#[derive(Debug, Args)]
pub struct Create {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Name of the new snapshot.
    snapshot: SnapshotName,
    /// Include the nodes' memory, so that a restore resumes their programs instead of booting. Needs the qemu or
    /// firecracker backend.
    #[arg(long, conflicts_with = "no_restart")]
    memory: bool,
    /// Leave the cluster stopped.
    #[arg(long)]
    no_restart: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Create {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Snapshot;

    fn run(self, app: &App) -> Result<Exit> {
        let Self { cluster, snapshot: name, .. } = &self;
        let contents = if self.memory { Contents::DisksAndMemory } else { Contents::Disks };
        app.block_on(async {
            let locked = up::open(app, cluster).await?;
            let (events, display) = progress::start(app);
            let captured = tokio::select! {
                result = snapshot::capture(&locked, name, contents, &events) => result.map_err(Error::from),
                interrupted = progress::interrupted() => {
                    interrupted?;
                    let state = match self.memory {
                        true => "the nodes continue".to_owned(),
                        false => format!("start the cluster with `stead up {cluster}`"),
                    };
                    Err(Error::interrupted(format!("interrupted; {state}. The snapshot is complete if `stead snapshot ls` lists it")))
                }
            };
            display.end(events).await;
            let captured = captured?;
            match &captured.snapshot {
                Ok(taken) if self.json => app.output.json(taken)?,
                Ok(taken) => app.output.print(format!("snapshot {name} of cluster {cluster} ({})\n", size(taken.size_bytes)))?,
                Err(_) => {}
            }
            let restarted = match captured.was_stopped && !self.no_restart {
                true => tokio::select! {
                    biased;
                    interrupted = progress::interrupted() => {
                        interrupted?;
                        Err(Error::interrupted(format!("interrupted; start the cluster with `stead up {cluster}`")))
                    }
                    result = up::apply(app, &locked, recorded_request(&locked)?) => result.map(drop),
                },
                false => Ok(()),
            };
            if let (Err(_), Err(e)) = (&captured.snapshot, &restarted) {
                app.output.print_err(format_args!("cluster {cluster} did not start again: {}", e.message()));
            }
            captured.snapshot?;
            restarted.map(|()| Exit::SUCCESS)
        })
    }
}
