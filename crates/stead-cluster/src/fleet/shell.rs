//! Selects how fleet operations run commands on members: through a command such as ssh, through the node agents, or
//! locally.

use super::FleetError;
use crate::{Host, access::remote};
use futures_util::future::BoxFuture;
use std::{fs::File, path::Path, time::Duration};
use stead_fleet::shell::{CommandOutput, Shell, ShellError, TemplateShell};
use stead_incus::{Client, Endpoint};
use stead_model::{ClusterName, EngineFacts, agent::ExecRequest};
use stead_os::chain;

/// Timeout for a command on a member. `du` can take minutes for a large instance on slow disks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The available kinds of shell access, in order of preference.
#[derive(Debug, Clone, Copy)]
pub struct ShellOptions<'a> {
    pub host: &'a Host,
    /// A command prefix such as `ssh root@{member}`.
    pub command: Option<&'a str>,
    /// The Stead cluster whose agents can run commands.
    pub cluster: Option<&'a ClusterName>,
    /// Whether this process runs as root, which is required if the member is this host and its commands run locally.
    pub is_root: bool,
}

impl ShellOptions<'_> {
    /// Returns the best available shell for the cluster behind `client`.
    pub async fn resolve(self, client: &Client) -> Result<Box<dyn Shell>, FleetError> {
        if let Some(shell) = self.explicit()? {
            return Ok(shell);
        }
        // Assume that the member runs on this host only if the client uses the engine's standard socket. Any other
        // socket may lead to an engine inside a container or a node.
        let is_standard =
            |socket: &Path| EngineFacts::all().any(|f| f.sockets.iter().any(|s| Path::new(s) == socket));
        let member = match client.endpoint() {
            Endpoint::Unix(socket) if self.is_root && is_standard(socket) => {
                Some(client.server_info().await?.environment.server_name.clone())
            }
            _ => None,
        };
        Ok(Box::new(TemplateShell::local(member)))
    }

    /// Like [`Self::resolve`], for an engine that does not respond. Assumes that a local member is named `hostname`.
    pub fn resolve_offline(self, hostname: &str) -> Result<Box<dyn Shell>, FleetError> {
        match self.explicit()? {
            Some(shell) => Ok(shell),
            None => Ok(Box::new(TemplateShell::local(self.is_root.then(|| hostname.to_owned())))),
        }
    }

    fn explicit(self) -> Result<Option<Box<dyn Shell>>, FleetError> {
        Ok(match (self.command, self.cluster) {
            (Some(command), _) => {
                let shell = TemplateShell::parse(command);
                Some(Box::new(shell.ok_or_else(|| FleetError::NoPlaceholder(command.to_owned()))?))
            }
            (None, Some(cluster)) => {
                Some(Box::new(AgentShell { host: self.host.clone(), cluster: cluster.clone() }))
            }
            (None, None) => None,
        })
    }
}

/// Runs commands through the agents of a cluster's nodes.
struct AgentShell {
    host: Host,
    cluster: ClusterName,
}

impl AgentShell {
    /// Runs a command on a node. Its stdout goes to `file` if given, and is captured otherwise.
    async fn exec(
        &self,
        node: &str,
        argv: &[String],
        file: Option<File>,
    ) -> Result<CommandOutput, ShellError> {
        let exec = async {
            let agent = remote::connect(&self.host, &self.cluster, node).map_err(connection_failed)?;
            let session = agent.exec(&ExecRequest::new(argv)).await.map_err(connection_failed)?;
            match file {
                Some(mut file) => session.output_to(b"", &mut file).await,
                None => session.collect(b"").await,
            }
            .map_err(connection_failed)
        };
        let output = tokio::time::timeout(COMMAND_TIMEOUT, exec).await;
        let output = output.map_err(|_| ShellError::Timeout(COMMAND_TIMEOUT))??;
        Ok(CommandOutput { code: output.code, stdout: output.stdout, stderr: output.stderr })
    }
}

fn connection_failed(error: impl std::error::Error + 'static) -> ShellError {
    ShellError::Connection(chain(&error))
}

impl Shell for AgentShell {
    fn reaches(&self, member: &str) -> bool {
        remote::require_node(&self.host, &self.cluster, member).is_ok()
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(self.exec(member, argv, None))
    }
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        to: File,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        Box::pin(self.exec(member, argv, Some(to)))
    }
}
