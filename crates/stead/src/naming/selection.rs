//! The option that selects one Kubernetes cluster of a lab.

use crate::cli::App;
use clap::Args;
use stead_cluster::Host;
use stead_core::NodeName;

#[derive(Debug, Args)]
pub struct Select {
    /// One of the lab's Kubernetes clusters, if its file has `kubernetes.clusters`.
    #[arg(long, value_name = "NAME")]
    select: Option<NodeName>,
}

impl Select {
    pub fn host(&self, app: &App) -> Host {
        app.host.selecting(self.select.as_ref())
    }
}
