//! `stead pod authority`.

use crate::{
    cli::{App, Exit, Run},
    error::Result,
};
use clap::{Args, ValueHint};
use std::path::PathBuf;
use stead_core::ClusterName;
use stead_pod::{ca, kubernetes};

/// Create the certificate authority (CA) for a cluster of pods, if it does not exist.
///
/// The CA consists of `tls.crt` and `tls.key`. Mount it into every pod of the cluster, and do not share it with
/// anything else.
#[derive(Debug, Args)]
pub struct Authority {
    /// Directory to store the CA in.
    #[arg(value_hint = ValueHint::DirPath, required_unless_present = "secret")]
    dir: Option<PathBuf>,
    /// Store the CA in this Secret in the current pod's Kubernetes namespace, instead of a directory.
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    secret: Option<String>,
    /// Name of the cluster.
    #[arg(long, value_name = "NAME", default_value = "stead")]
    cluster: ClusterName,
}

impl Run for Authority {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let (location, is_new) = match (&self.dir, &self.secret) {
            (Some(dir), _) => {
                let dir = app.context.absolute(dir);
                let (_, is_new) = ca::ensure(&dir, &self.cluster)?;
                (dir.display().to_string(), is_new)
            }
            (None, secret) => {
                let secret = secret.clone().unwrap_or_default();
                let generate = || ca::generate(&self.cluster);
                let is_new =
                    app.block_on(async { Ok(kubernetes::ensure_ca_secret(&secret, generate).await?) })?;
                (format!("Secret {secret}"), is_new)
            }
        };
        app.output
            .print_err(format_args!("{location}: {}", if is_new { "created" } else { "already exists" }));
        Ok(Exit::SUCCESS)
    }
}
