//! The `--shell` argument, shared by the subcommands that run shell commands on cluster members.

use crate::{cli::App, error::Result};
use clap::Args;
use stead_core::ClusterName;
use stead_fleet::{
    image_sync,
    shell::{Shell, quote},
};
use stead_incus::Client;
use stead_operations::fleet::ShellOptions;

/// Shell access to the members.
#[derive(Debug, Default, Args)]
pub struct ShellArgument {
    /// Command prefix for running commands on a member, such as 'ssh root@{member}' [default: with --cluster,
    /// commands run through the node agents; for root and a local engine, they run directly on this host]
    #[arg(long, value_name = "COMMAND")]
    shell: Option<String>,
}

impl ShellArgument {
    pub fn options<'a>(&'a self, app: &'a App, cluster: Option<&'a ClusterName>) -> ShellOptions<'a> {
        ShellOptions {
            host: &app.host,
            command: self.shell.as_deref(),
            cluster,
            is_root: app.context.is_root,
        }
    }

    /// Returns the argument as it was given, after a space, for a command that a message suggests.
    pub fn flag(&self) -> String {
        self.shell.as_ref().map(|command| format!(" --shell {}", quote(command))).unwrap_or_default()
    }

    /// Returns the best available way to run commands on the cluster's members.
    pub async fn resolve(
        &self,
        app: &App,
        cluster: Option<&ClusterName>,
        client: &Client,
    ) -> Result<Box<dyn Shell>> {
        Ok(self.options(app, cluster).resolve(client).await?)
    }
}

/// Makes an uploaded image durable on the members that the shell reaches. The image is usable even if that fails.
pub async fn sync_images(app: &App, client: &Client, shell: &dyn Shell) {
    for error in image_sync::sync_images(client, shell).await {
        let reason = stead_os::chain(&error);
        app.output.print_err(format_args!("warning: a power cut can damage the new image: {reason}"));
    }
}
