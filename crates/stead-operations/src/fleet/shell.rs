//! Selects how fleet operations run commands on members: through a command such as ssh, through the node agents, or
//! locally. Each of them is wrapped in a [`VerifiedShell`].

use super::FleetError;
use futures_util::future::BoxFuture;
use std::{
    collections::BTreeMap,
    io::Read,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_cluster::{Host, access::remote};
use stead_fleet::{
    access::{Redirect, TemplateTransport, Transport, VerifiedShell, engines},
    shell::{CommandOutput, NoShell, Shell, ShellError},
};
use stead_incus::{Client, Endpoint};
use stead_model::{
    ClusterName, EngineFacts,
    agent::{ExecRequest, NodePhase},
};
use stead_os::{chain, poll::Poller};

/// Timeout for a command on a member. `du` can take minutes for a large instance on slow disks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// A liveness probe runs up to three commands in 20 seconds, and a node that is slow to boot or stop must still answer it.
const PHASE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has just run a command is not asked whether it is booting. Its answer costs two requests to the engine,
/// and a move runs dozens of commands.
const STILL_BOOTED: Duration = Duration::from_secs(1);
const PHASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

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

/// Shell access to a cluster whose API may be unavailable.
pub struct OfflineShell {
    pub shell: Box<dyn Shell>,
    /// The member that is this host, if the shell reaches no other.
    pub local_member: Option<String>,
}

impl ShellOptions<'_> {
    /// Returns the best available shell for the cluster behind `client`.
    pub async fn resolve(self, client: &Client) -> Result<Box<dyn Shell>, FleetError> {
        // Assume that the member runs on this host only if the client uses the engine's standard socket. Any other
        // socket may lead to an engine inside a container or a node.
        let is_standard =
            |socket: &Path| EngineFacts::all().any(|f| f.sockets.iter().any(|s| Path::new(s) == socket));
        let transport = match (self.explicit()?, client.endpoint()) {
            (Some(transport), _) => transport,
            (None, Endpoint::Unix(socket)) if self.is_root && is_standard(socket) => Box::new(
                TemplateTransport::Local(client.server_info().await?.environment.server_name.clone()),
            ),
            (None, _) => return Ok(Box::new(NoShell)),
        };
        Ok(Box::new(VerifiedShell::new(transport, super::fingerprint_of(client).await?)))
    }

    /// Like [`Self::resolve`], for the cluster with the certificate `fingerprint`, which need not respond. For
    /// `certificates`, see [`VerifiedShell::with_certificates`].
    pub async fn resolve_offline(
        self,
        fingerprint: &str,
        certificates: BTreeMap<String, String>,
    ) -> Result<OfflineShell, FleetError> {
        let mut transport = self.explicit()?;
        let mut local_member = None;
        if transport.is_none() && self.is_root {
            let local = engines(&TemplateTransport::Local(String::new()), "").await.unwrap_or_default();
            let engine = local.into_iter().find(|engine| engine.cluster == fingerprint);
            local_member =
                engine.and_then(|engine| engine.member.or(certificates.get(&engine.server).cloned()));
            transport = local_member
                .clone()
                .map(|name| Box::new(TemplateTransport::Local(name)) as Box<dyn Transport>);
        }
        let shell: Box<dyn Shell> = match transport {
            Some(transport) => Box::new(
                VerifiedShell::new(transport, fingerprint.to_owned()).with_certificates(certificates),
            ),
            None => Box::new(NoShell),
        };
        Ok(OfflineShell { shell, local_member })
    }

    fn explicit(self) -> Result<Option<Box<dyn Transport>>, FleetError> {
        Ok(match (self.command, self.cluster) {
            (Some(command), _) => {
                let transport = TemplateTransport::parse(command);
                Some(Box::new(transport.ok_or_else(|| FleetError::NoPlaceholder(command.to_owned()))?))
            }
            (None, Some(cluster)) => Some(Box::new(AgentTransport::new(self.host.clone(), cluster.clone()))),
            (None, None) => None,
        })
    }
}

/// Carries commands through the agents of a cluster's nodes.
pub(super) struct AgentTransport {
    host: Host,
    cluster: ClusterName,
    /// When a command last succeeded on each node.
    last_successes: Mutex<BTreeMap<String, Instant>>,
}

impl AgentTransport {
    pub fn new(host: Host, cluster: ClusterName) -> Self {
        Self { host, cluster, last_successes: Mutex::default() }
    }

    fn last_successes(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.last_successes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn connection_failed(error: impl std::error::Error + 'static) -> ShellError {
    ShellError::Connection(chain(&error))
}

/// The agent answers before the engine's directory is mounted, and after it is unmounted. The node then looks like a host
/// without an engine, so this waits until it has booted, or fails once it is off.
async fn await_stable_phase(agent: &stead_agent::Client) -> Result<(), ShellError> {
    let poller = Poller::new(PHASE_TIMEOUT, PHASE_POLL_INTERVAL);
    loop {
        let phase = agent.status().await.map_err(connection_failed)?.phase;
        let is_changing = matches!(phase, NodePhase::Booting | NodePhase::Stopping);
        if !is_changing || !poller.wait().await {
            return Ok(());
        }
    }
}

impl Transport for AgentTransport {
    fn reaches(&self, member: &str) -> bool {
        remote::require_node(&self.host, &self.cluster, member).is_ok()
    }
    fn exec<'a>(
        &'a self,
        member: &'a str,
        argv: &'a [String],
        redirect: Redirect,
    ) -> BoxFuture<'a, Result<CommandOutput, ShellError>> {
        let exec = async move {
            let agent = remote::connect(&self.host, &self.cluster, member).map_err(connection_failed)?;
            let last_success = self.last_successes().get(member).copied();
            if last_success.is_none_or(|time| time.elapsed() > STILL_BOOTED) {
                await_stable_phase(&agent).await?;
            }
            let session = agent.exec(&ExecRequest::new(argv)).await.map_err(connection_failed)?;
            match redirect {
                Redirect::None => session.collect(b"").await,
                Redirect::Stdout(mut file) => session.output_to(b"", &mut file).await,
                Redirect::Stdin(mut file) => {
                    let mut input = Vec::new();
                    file.read_to_end(&mut input).map_err(connection_failed)?;
                    session.collect(&input).await
                }
            }
            .map_err(connection_failed)
        };
        Box::pin(async move {
            let output = tokio::time::timeout(COMMAND_TIMEOUT, exec).await;
            let output = output.map_err(|_| ShellError::Timeout(COMMAND_TIMEOUT))??;
            if output.code == 0 {
                self.last_successes().insert(member.to_owned(), Instant::now());
            }
            Ok(CommandOutput { code: output.code, stdout: output.stdout, stderr: output.stderr })
        })
    }
}
