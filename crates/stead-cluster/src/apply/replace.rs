//! Replaces a Kubernetes binary on a running node and restarts its component, through the script in the node's layer of
//! own binaries.
//!
//! The node reports the binary as pending from the moment it is mounted until its component has stayed up, so a command
//! that is killed in between leaves the step for the next plan. A binary whose component fails is reverted.

use crate::{
    ClusterError, Events,
    blocking::blocking,
    error::Unhealthy,
    plan::{desired::DesiredNode, observed::Observed, own_binaries, own_binaries::Running},
};
use futures_util::future::{join, join_all};
use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    time::{Duration, Instant},
};
use stead_agent::{Client, Event};
use stead_core::{Digest, NodeName};
use stead_image::kubernetes::{own::SCRIPT_PATH, versions::copy_program};
use stead_spec::{
    agent::{EngineState, ExecRequest, ServiceState, ServiceStatus},
    programs::kubernetes::API_SERVER,
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

/// How long a restarted component must run before its binary is kept, in milliseconds.
const STABLE_MS: u64 = 3000;
/// Timeout for a node to finish booting, and for a component to restart. A crashing service waits up to 30 s.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one command of the script, including an upload to an emulated node.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHUNK_BYTES: usize = 256 << 10;
/// Number of lines of a failed component's log to show.
const LOG_LINES: u64 = 10;

/// Asks every node that has own binaries which ones it runs.
pub(crate) async fn observe(observed: &mut Observed, agents: &BTreeMap<NodeName, Client>) {
    let queries = observed.nodes.iter_mut().filter_map(|(name, node)| {
        node.spec.as_ref().and_then(own_binaries::of_spec)?;
        let agent = agents.get(name).filter(|_| node.status.is_some())?;
        Some(async move { node.own_binaries = running(agent).await })
    });
    join_all(queries).await;
}

/// Returns `None` if the node does not respond or is still booting.
async fn running(agent: &Client) -> Option<Running> {
    let text = timeout(STATUS_TIMEOUT, script(agent, &["status"], None)).await.ok()?.ok()?;
    Some(Running::parse(&text))
}

/// Makes the node run the binary `name` from its desired layer. Does nothing if it already does.
pub(crate) async fn replace(
    node: &DesiredNode,
    agent: &Client,
    (name, digest): (&str, &Digest),
    events: &Events,
) -> Result<(), ClusterError> {
    let failed = |reason: String| ClusterError::Program {
        node: agent.node().clone(),
        reason: format!("cannot replace {name}: {reason}"),
    };
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match running(agent).await {
            Some(running) if running.has(name, digest) => return Ok(()),
            Some(_) => break,
            None if Instant::now() > deadline => {
                return Err(failed("the node does not report its binaries".into()));
            }
            None => sleep(POLL_INTERVAL).await,
        }
    }
    events.node(agent.node(), "engine", format!("replacing {name}"));
    let must_serve = name == API_SERVER && is_serving(agent).await;
    let layer = node.machine.layers.last().cloned().unwrap_or_default();
    let (chunks, upload) = mpsc::channel(2);
    let read = blocking("read a binary", reader(layer, name.to_owned(), chunks));
    let (read, installed) = join(read, script(agent, &["install", name, digest.hex()], Some(upload))).await;
    // Either failure causes the other, so report both.
    if let Err(reason) = installed {
        let cause = read?.err().map(|e| format!(" ({})", stead_os::chain(&e))).unwrap_or_default();
        return Err(failed(format!("{reason}{cause}")));
    }
    if let Err(reason) = restart(agent, name, must_serve).await {
        let tail = log_tail(agent, name).await;
        let outcome = match revert(agent, name).await {
            Ok(()) => "the node has returned to the previous binary".to_owned(),
            Err(reason) => format!("the previous binary could not be restored ({reason})"),
        };
        let (node, reason) = (agent.node().clone(), format!("{reason}; {outcome}"));
        return Err(Unhealthy::Replacement { node, component: name.to_owned(), reason, tail }.into());
    }
    script(agent, &["commit", name, digest.hex()], None).await.map_err(failed)?;
    events.node(agent.node(), "online", format!("replaced {name}"));
    Ok(())
}

/// Returns a function that sends a binary from a layer to `chunks`.
fn reader(
    layer: PathBuf,
    name: String,
    chunks: mpsc::Sender<Vec<u8>>,
) -> impl FnOnce() -> stead_image::Result<()> {
    struct Sender(mpsc::Sender<Vec<u8>>);
    impl io::Write for Sender {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            let chunk = &data[..data.len().min(CHUNK_BYTES)];
            self.0.blocking_send(chunk.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
            Ok(chunk.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    // Dropping the buffer flushes it, and the node verifies the digest.
    move || copy_program(&layer, &name, &mut io::BufWriter::with_capacity(CHUNK_BYTES, Sender(chunks)))
}

async fn is_serving(agent: &Client) -> bool {
    agent
        .engine()
        .await
        .is_ok_and(|engine| matches!(engine.state, EngineState::Online | EngineState::Evacuated))
}

/// Returns the component's service and the node's uptime in milliseconds. The service is `None` if the node has not
/// started it, as for `kubectl`, or on a node that has yet to join.
async fn service(agent: &Client, name: &str) -> Result<(Option<ServiceStatus>, u64), String> {
    let status = agent.status().await.map_err(|e| format!("cannot be observed: {}", stead_os::chain(&e)))?;
    let is_started =
        |service: &ServiceStatus| !matches!(service.state, ServiceState::Waiting | ServiceState::Stopped);
    Ok((
        status.services.into_iter().find(|service| service.name == name && is_started(service)),
        status.uptime_ms,
    ))
}

/// Ends the component's process, if it has one, and returns the service as it was before.
async fn stop(agent: &Client, name: &str) -> Result<Option<ServiceStatus>, String> {
    let (before, _) = service(agent, name).await?;
    if let Some(pid) = before.as_ref().and_then(|service| service.pid) {
        script(agent, &["stop", &pid.to_string()], None).await?;
    }
    Ok(before)
}

/// Restarts a component and waits until it has stayed up. The error completes the sentence "the new NAME …".
async fn restart(agent: &Client, name: &str, must_serve: bool) -> Result<(), String> {
    let Some(before) = stop(agent, name).await? else { return Ok(()) };
    let (deadline, next_run) = (Instant::now() + READY_TIMEOUT, before.restarts.saturating_add(1));
    while Instant::now() < deadline {
        let (Some(now), uptime_ms) = service(agent, name).await? else { return Ok(()) };
        let has_ended = matches!(now.state, ServiceState::Backoff | ServiceState::Failed);
        if now.restarts > next_run || now.restarts == next_run && has_ended {
            return Err(format!("stopped ({})", now.last_exit.as_deref().unwrap_or("unknown reason")));
        }
        let is_stable = now.state == ServiceState::Ready && now.since_ms + STABLE_MS <= uptime_ms;
        if now.pid != before.pid && is_stable && (!must_serve || is_serving(agent).await) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(format!("was not ready after {} s", READY_TIMEOUT.as_secs()))
}

async fn revert(agent: &Client, name: &str) -> Result<(), String> {
    script(agent, &["revert", name], None).await?;
    stop(agent, name).await.map(drop)
}

async fn log_tail(agent: &Client, name: &str) -> String {
    let mut text = Vec::new();
    if let Ok(mut log) = agent.logs(Some(name), Some(LOG_LINES), false).await {
        while let Ok(Some(chunk)) = log.next_chunk().await {
            text.extend_from_slice(&chunk);
        }
    }
    let lines: Vec<_> = String::from_utf8_lossy(&text).lines().map(stead_core::text::one_line).collect();
    lines.join("\n")
}

/// Runs a command of the script with `stdin` as its input. Returns its output, or the reason why it failed.
async fn script(
    agent: &Client,
    words: &[&str],
    stdin: Option<mpsc::Receiver<Vec<u8>>>,
) -> Result<String, String> {
    let request = ExecRequest::new([SCRIPT_PATH].iter().chain(words).copied());
    let (mut input, mut output) =
        agent.exec(&request).await.map_err(|e| stead_os::chain(&e).to_string())?.split();
    let send = async {
        if let Some(mut chunks) = stdin {
            // If the command has exited, its output explains why.
            while let Some(chunk) = chunks.recv().await
                && input.stdin(chunk).await.is_ok()
            {}
        }
        let _ = input.close_stdin().await;
    };
    let listen = async {
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        loop {
            match output.next().await.map_err(|e| e.to_string())? {
                Some(Event::Stdout(bytes)) => stdout.extend_from_slice(&bytes),
                Some(Event::Stderr(bytes)) => stderr.extend_from_slice(&bytes),
                Some(Event::Exit(exit)) if exit.code == 0 => {
                    return Ok(String::from_utf8_lossy(&stdout).into_owned());
                }
                Some(Event::Exit(exit)) => {
                    let stderr = String::from_utf8_lossy(&stderr);
                    return Err(exit.error.unwrap_or_else(|| stead_core::text::one_line(stderr.trim())));
                }
                None => return Err("the command closed its connection without an exit status".to_owned()),
            }
        }
    };
    let finished = timeout(SCRIPT_TIMEOUT, join(send, listen)).await;
    finished.map_err(|_| format!("timed out after {} s", SCRIPT_TIMEOUT.as_secs()))?.1
}
