//! Runs `stead-fleet`'s commands on a cluster's members, through their agents.

use super::remote;
use crate::Host;
use futures_util::future::BoxFuture;
use std::{
    collections::BTreeMap,
    io::Read,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_core::ClusterName;
use stead_fleet::{
    access::{Redirect, Transport},
    shell::{CommandOutput, ShellError},
};
use stead_os::{chain, poll::Poller};
use stead_spec::agent::{ExecRequest, NodePhase};

/// Timeout for a command on a member. `du` can take minutes for a large instance on slow disks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// A liveness probe runs up to three commands in 20 seconds, and a node that is slow to boot or stop must still answer it.
const PHASE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has just run a command is not asked whether it is booting. Its answer costs two requests to the engine,
/// and a move runs dozens of commands.
const STILL_BOOTED: Duration = Duration::from_secs(1);
const PHASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Carries commands through the agents of a cluster's nodes.
#[derive(Debug)]
pub struct AgentTransport {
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
