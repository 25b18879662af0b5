//! `stead cluster scale`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    commands::{preflight, up},
    error::{Error, Result},
    progress,
};
use clap::Args;
use stead_cluster::{
    Cluster,
    up::{Consent, Origin, scaled_request},
};
use stead_cluster_file::MAX_NODES;
use stead_core::{ClusterName, NodeName};

/// Add or remove nodes.
///
/// Removed nodes are evacuated first, then deleted with their disks. A node whose instances or volumes cannot move
/// is not removed, whether it is running or not.
#[derive(Debug, Args)]
pub struct Scale {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// The new number of nodes.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_NODES)))]
    count: u32,
    /// Scale the nodes with this role [default: the first role in the cluster file].
    #[arg(long)]
    role: Option<NodeName>,
    /// Print the plan without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Scale {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Count;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let role = self.role.as_ref();
            let consent = Consent { origin: Origin::Scale, ..Consent::default() };
            if self.dry_run {
                let request = scaled_request(&Cluster::inspect(&app.host, &self.cluster)?, role, self.count)?;
                let fetch = preflight::images_to_fetch(app, &request.spec, &[]);
                return up::dry_run(app, request, &consent, &fetch, &[], None, self.json).await;
            }
            let cluster = up::open(app, &self.cluster).await?;
            let request = scaled_request(&cluster, role, self.count)?;
            let (events, display) = progress::start(app);
            let result = tokio::select! {
                result = stead_cluster::up::up_with(&cluster, request, consent, &events) => result.map_err(Error::from),
                interrupted = progress::interrupted() => {
                    interrupted?;
                    Err(Error::interrupted("interrupted; rerun the command to resume"))
                }
            };
            display.end(events).await;
            let report = result?;
            let exit = up::finish(app, &self.cluster, &report, self.json).await?;
            if !self.json && !report.plan.is_empty() {
                app.output.print_err("if you have a cluster file, update it: `stead up FILE` applies the number of nodes in the file");
            }
            Ok(exit)
        })
    }
}
