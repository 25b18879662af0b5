//! `stead cluster wait`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
    naming::Select,
    progress,
};
use clap::Args;
use std::time::{Duration, Instant};
use stead_core::ClusterName;
use stead_operations::ready;
use stead_spec::faults::Time;

/// Wait until a cluster's nodes and workloads are ready.
///
/// All nodes must be running, with their services and their engine. On Kubernetes, DNS must answer, every Deployment,
/// StatefulSet and DaemonSet must be rolled out, and every pod that has not ended must be ready. On Incus and LXD, the
/// instances that start with their member must be running.
///
/// After the timeout, the command lists what is not ready, and exits with 1.
#[derive(Debug, Args)]
pub struct Wait {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// How long to wait. With 0s, the command checks once.
    #[arg(long, value_name = "TIME", default_value = "5min")]
    timeout: Time,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Wait {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let Self { cluster, timeout, select, json } = self;
        let began = Instant::now();
        app.block_on(progress::show(app, async |events| {
            Ok(ready::wait(&select.host(app), &cluster, Duration::from_micros(timeout.0), events).await?)
        }))?;
        let seconds = began.elapsed().as_secs_f64();
        let result = serde_json::json!({ "cluster": cluster, "seconds": seconds });
        app.output.result(json, &result, format!("cluster {cluster} is ready ({seconds:.1} s)\n"))?;
        Ok(Exit::SUCCESS)
    }
}
