//! Protects a cluster from the file of another project that uses the same cluster name.

use super::cluster_file::{file_directory, has_settings, is_same_directory};
use crate::{
    cli::App,
    error::{Error, Result},
    progress,
};
use std::{fmt, path::PathBuf};
use stead_cluster::{
    Cluster, Record,
    plan::Deletion,
    up,
    up::{Consent, UpRequest},
};
use stead_core::ClusterName;

/// A request to apply a file to a cluster that was brought up from another directory.
pub struct Takeover {
    cluster: ClusterName,
    directory: PathBuf,
    /// Whether at most the nodes differ, as when a script scales the cluster with a copy of its file.
    is_copy: bool,
}

impl Takeover {
    /// Returns `None` also for a project that has moved.
    pub fn find(app: &App, request: &UpRequest) -> Option<Self> {
        let layout = app.host.any_layout(&request.spec.name);
        let record = Record::load(&layout).ok()??;
        let directory = file_directory(&record, &layout)?;
        (directory.exists() && !is_same_directory(directory, &request.base_dir)).then(|| Self {
            cluster: request.spec.name.clone(),
            directory: directory.to_owned(),
            is_copy: has_settings(request.spec.clone(), &record),
        })
    }

    /// Fails if the file describes a different cluster, and its plan deletes data.
    pub async fn refuse_loss(
        &self,
        app: &App,
        cluster: &Cluster,
        request: &UpRequest,
        consent: &Consent,
    ) -> Result<()> {
        if self.is_copy {
            return Ok(());
        }
        let plan = progress::show(app, async |events| {
            up::dry_run_with(cluster, request.clone(), consent, events).await
        })
        .await?;
        if plan.deletes.is_empty() {
            return Ok(());
        }
        let deletions = Vec::from_iter(Deletion::by_node(&plan.deletes)).join("; ");
        Err(Error::bad_input_hint(
            format!("this file is from another directory than the cluster's, and would delete {deletions}"),
            format!(
                "give the file another `name` to create a second cluster, or change this one with `--name {}`",
                self.cluster
            ),
        ))
    }
}

impl fmt::Display for Takeover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {} was brought up from a file in {}", self.cluster, self.directory.display())?;
        if !self.is_copy {
            f.write_str("; without --name, a plan that deletes data is refused")?;
        }
        Ok(())
    }
}
