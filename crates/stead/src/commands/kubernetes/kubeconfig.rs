//! `stead kubernetes kubeconfig`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    naming::Select,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_cluster::access::{client_env, kubeconfig};
use stead_core::ClusterName;

/// Print a Kubernetes cluster's kubeconfig, or merge it into your own.
///
/// The kubeconfig contains a client key that grants administrator access to the cluster.
#[derive(Debug, Args)]
pub struct Kubeconfig {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Merge into FILE instead of printing, and switch to the context `stead-CLUSTER`. Other entries are kept [default:
    /// ~/.kube/config]
    #[arg(long, value_name = "FILE", num_args = 0..=1, require_equals = true, value_hint = ValueHint::FilePath)]
    merge: Option<Option<PathBuf>>,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Kubeconfig {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let file = match &self.merge {
            None => None,
            Some(Some(file)) => Some(app.context.absolute(file)),
            Some(None) => {
                let home = app.context.home.as_ref();
                let home = home
                    .ok_or_else(|| Error::bad_input("HOME is not set; specify the file with --merge=FILE"))?;
                Some(app.context.absolute(&home.join(".kube/config")))
            }
        };
        let config =
            app.block_on(async { Ok(client_env::kubeconfig(&self.select.host(app), &self.cluster).await?) })?;
        match file {
            None => app.output.result(self.json, &config, kubeconfig::to_yaml(&config)?)?,
            Some(file) => {
                kubeconfig::merge(&config, &file)?;
                let context = config["current-context"].as_str().unwrap_or_default();
                app.output.print_err(format_args!("{}: switched to context {context}", file.display()));
                let merged = serde_json::json!({ "file": file.to_string_lossy(), "context": context });
                app.output.result(self.json, &merged, "")?;
                let kubeconfigs = app.context.kubeconfig.as_deref();
                if kubeconfigs
                    .is_some_and(|list| !list.split(':').any(|it| app.context.absolute(it.as_ref()) == file))
                {
                    app.output.print_err(
                        "warning: kubectl will not read this file, because KUBECONFIG names others",
                    );
                }
            }
        }
        Ok(Exit::SUCCESS)
    }
}
