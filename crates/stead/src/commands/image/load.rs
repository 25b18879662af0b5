//! `stead image load`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result, ResultExt},
    progress,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_cluster::access::containers;
use stead_model::ClusterName;

/// Load container images into all nodes of a running Kubernetes cluster.
///
/// Accepts archives from `docker save`, `podman save` and `stead image export`. To add an archive from
/// `stead image save` to the store, use `stead image import`.
#[derive(Debug, Args)]
pub struct Load {
    /// Name of the cluster.
    cluster: ClusterName,
    /// Container image archives to load.
    #[arg(required = true, value_hint = ValueHint::FilePath)]
    archives: Vec<PathBuf>,
}

impl Run for Load {
    fn run(self, app: &App) -> Result<Exit> {
        let archives: Vec<PathBuf> = self.archives.iter().map(|a| app.context.absolute(a)).collect();
        for archive in &archives {
            containers::check_archive(archive).input_context(format!("cannot read {}", archive.display()))?;
        }
        app.block_on(async {
            let (events, display) = progress::start(app);
            let result = tokio::select! {
                result = containers::load(&app.host, &self.cluster, &archives, &events) => result.map_err(Error::from),
                interrupted = progress::interrupted() => {
                    interrupted?;
                    Err(Error::interrupted("interrupted; the images may have been loaded on some nodes"))
                }
            };
            display.end(events).await;
            let nodes = result?;
            let images = if archives.len() == 1 { "archive" } else { "archives" };
            app.output.print(format!("{} {images} imported into {} nodes\n", archives.len(), nodes.len()))?;
            Ok(Exit::SUCCESS)
        })
    }
}
