//! Selects how `stead fleet` runs commands on members: through the node agents, through a command such as ssh, or
//! locally.

use crate::{
    cli::App,
    error::{Error, Result},
};
use clap::Args;
use std::{collections::BTreeSet, fs::File, io::Write as _, path::Path, time::Duration};
use stead_agent::Event;
use stead_cluster::{Host, access::remote};
use stead_fleet::shell::{CommandOutput, MEMBER, Shell, TemplateShell};
use stead_incus::{Client, Endpoint};
use stead_model::{ClusterName, EngineFacts, agent::ExecRequest};
use stead_os::chain;

/// Timeout for a command on a member. `du` can take minutes for a large instance on slow disks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// Shell access to the members.
#[derive(Debug, Args)]
pub struct ShellArgument {
    /// Command prefix for running commands on a member, such as 'ssh root@{member}' [default: the node agents with
    /// --cluster, or this host for a local engine]
    #[arg(long, value_name = "COMMAND")]
    shell: Option<String>,
}

impl ShellArgument {
    /// Returns the best available shell for the cluster.
    pub async fn resolve(
        &self,
        app: &App,
        cluster: Option<&ClusterName>,
        client: &Client,
    ) -> Result<Box<dyn Shell>> {
        if let Some(given) = self.explicit(app, cluster)? {
            return Ok(given);
        }
        let mut here = BTreeSet::new();
        // Only the standard socket means that this host is the member. Another socket may belong to a container or a
        // node.
        let is_standard =
            |socket: &Path| EngineFacts::all().any(|f| f.sockets.iter().any(|s| Path::new(s) == socket));
        if app.context.is_root
            && let Endpoint::Unix(socket) = client.endpoint()
            && is_standard(socket)
        {
            here.insert(client.server_info().await?.environment.server_name.clone());
        }
        Ok(Box::new(TemplateShell { template: Vec::new(), local_members: here }))
    }

    /// Like [`Self::resolve`], for an engine that does not respond. Assumes that a local member is named `host`.
    pub fn resolve_offline(
        &self,
        app: &App,
        cluster: Option<&ClusterName>,
        host: &str,
    ) -> Result<Box<dyn Shell>> {
        if let Some(given) = self.explicit(app, cluster)? {
            return Ok(given);
        }
        let here = app.context.is_root.then(|| host.to_owned()).into_iter().collect();
        Ok(Box::new(TemplateShell { template: Vec::new(), local_members: here }))
    }

    /// Returns the shell selected by `--shell` or `--cluster`, if any.
    fn explicit(&self, app: &App, cluster: Option<&ClusterName>) -> Result<Option<Box<dyn Shell>>> {
        if let Some(command) = &self.shell {
            let template: Vec<String> = command.split_whitespace().map(str::to_owned).collect();
            if !template.iter().any(|word| word.contains(MEMBER)) {
                return Err(Error::bad_input(format!(
                    "--shell {command:?} must contain the placeholder {MEMBER}"
                )));
            }
            return Ok(Some(Box::new(TemplateShell { template, local_members: BTreeSet::new() })));
        }
        Ok(cluster.map(|cluster| {
            Box::new(AgentShell { host: app.host.clone(), cluster: cluster.clone() }) as Box<dyn Shell>
        }))
    }
}

/// Runs commands through the agents of a cluster's nodes.
struct AgentShell {
    host: Host,
    cluster: ClusterName,
}

impl AgentShell {
    /// Runs a command on a node. Its stdout goes to `to` if given, and is captured otherwise.
    async fn exec(
        &self,
        node: &str,
        argv: &[String],
        mut to: Option<File>,
    ) -> std::result::Result<CommandOutput, String> {
        let agent = remote::connect(&self.host, &self.cluster, node).map_err(|e| chain(&e))?;
        let request =
            ExecRequest { command: argv.to_vec(), environment: Default::default(), cwd: None, tty: None };
        let (mut input, mut events) = agent.exec(&request).await.map_err(|e| chain(&e))?.split();
        input.close_stdin().await.map_err(|e| chain(&e))?;
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let mut code = None;
        while let Some(event) = events.next().await.map_err(|e| chain(&e))? {
            match event {
                Event::Stdout(bytes) => match &mut to {
                    Some(file) => {
                        file.write_all(&bytes).map_err(|e| format!("cannot write the output: {e}"))?
                    }
                    None => stdout.extend_from_slice(&bytes),
                },
                Event::Stderr(bytes) => stderr.extend_from_slice(&bytes),
                Event::Exit(exit) => {
                    stderr.extend(exit.error.into_iter().flat_map(String::into_bytes));
                    code = Some(exit.code);
                }
            }
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let code = code.ok_or("the connection closed before the command finished")?;
        Ok(CommandOutput { code, stdout: text(&stdout), stderr: text(&stderr) })
    }
}

impl Shell for AgentShell {
    fn reaches(&self, member: &str) -> bool {
        remote::require_node(&self.host, &self.cluster, member).is_ok()
    }
    fn run<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
    ) -> std::pin::Pin<Box<dyn Future<Output = std::result::Result<CommandOutput, String>> + Send + 'a>> {
        Box::pin(with_timeout(self.exec(member, argv, None)))
    }
    fn run_to_file<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        to: File,
    ) -> std::pin::Pin<Box<dyn Future<Output = std::result::Result<CommandOutput, String>> + Send + 'a>> {
        Box::pin(with_timeout(self.exec(member, argv, Some(to))))
    }
}

async fn with_timeout(
    ran: impl Future<Output = std::result::Result<CommandOutput, String>>,
) -> std::result::Result<CommandOutput, String> {
    match tokio::time::timeout(COMMAND_TIMEOUT, ran).await {
        Ok(ran) => ran,
        Err(_) => Err(format!("the command timed out after {} s", COMMAND_TIMEOUT.as_secs())),
    }
}
