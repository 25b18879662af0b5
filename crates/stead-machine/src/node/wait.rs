//! Waits for a node to become healthy. If the node has failed permanently, the wait ends early with an error that
//! includes the node's logs.

use super::health::{Diagnosis, diagnose};
use crate::{MachinePhase, MachineState, supervise};
use std::{
    path::Path,
    time::{Duration, Instant},
};
use stead_agent::{Client, ClientError};
use stead_core::NodeName;
use stead_files::state;
use stead_os::poll::backoff;
use stead_spec::agent::{CANNOT_START, NodeStatus};

/// Poll interval for a starting node. It is kept short because a node starts in about a second.
const POLL_INTERVAL: Duration = Duration::from_millis(15);
/// Poll interval while the agent is not listening yet.
const POLL_UNREACHABLE: Duration = Duration::from_millis(10);
/// How long the first poll waits for the supervisor to create the machine.
const PLUG_TIMEOUT: Duration = Duration::from_secs(2);
/// Poll interval for a machine without a supervisor, which takes minutes to boot.
const POLL_UNSUPERVISED: Duration = Duration::from_millis(500);
/// How long an engine must keep rejecting its configuration for the same reason before the failure counts as permanent.
/// A single rejection is not enough, because the cause may just have been fixed and the node retries every second.
const REFUSED_FOR: Duration = Duration::from_secs(4);
/// How long a service must stay in a crash loop. It may be waiting for a peer, or its cause may just have been fixed.
const CRASHING_FOR: Duration = Duration::from_secs(8);
/// Containers commonly exit and restart until their peers are up.
const CONTAINER_CRASHING_FOR: Duration = Duration::from_secs(30);
/// How long a machine on a remote may be unavailable before Stead stops assuming that it is rebooting.
const ABSENT_FOR: Duration = Duration::from_secs(30);
/// Number of console and service log lines shown for a failed node.
const TAIL_LINES: usize = 15;

/// A node did not reach its desired state.
#[derive(Debug, thiserror::Error)]
#[error("node {node}: {reason}{}", if .tail.is_empty() { String::new() } else { format!("\n{}", .tail) })]
pub struct NotReady {
    pub node: NodeName,
    pub reason: String,
    /// The last lines of the node's console and logs.
    pub tail: String,
}

/// An error from [`WaitTarget::until`].
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error(transparent)]
    Agent(#[from] ClientError),
}

/// Identifies the machine that runs the node to wait for.
#[derive(Debug, Clone, Copy)]
pub struct WaitTarget<'a> {
    pub name: &'a NodeName,
    /// The machine's state directory.
    pub dir: &'a Path,
    /// Whether the machine has a supervisor. Without one, only the deadline ends the wait for a silent agent.
    pub is_supervised: bool,
    /// Whether the node runs a container, which gets more time to leave a crash loop.
    pub is_container: bool,
}

impl WaitTarget<'_> {
    /// Polls the agent until `is_ready` returns true. `what` describes the condition in error messages.
    /// `on_agent` is called with the first response.
    ///
    /// # Errors
    /// Returns [`WaitError::NotReady`] if the machine exits, the node enters rescue mode, its engine or a service fails
    /// permanently, a service keeps failing, a disk is damaged, or the deadline passes.
    /// Returns [`WaitError::Agent`] on a protocol version mismatch.
    pub async fn until(
        self,
        agent: &Client,
        on_agent: impl Fn(&NodeStatus),
        deadline: Instant,
        what: &str,
        is_ready: impl Fn(&NodeStatus) -> bool,
    ) -> Result<NodeStatus, WaitError> {
        let began = Instant::now();
        let mut last = None;
        let mut agent_seen = false;
        let mut refusals = Refusals::default();
        let mut crashing_since = None;
        // Until the machine has its links, the bridge would flood each attempt to connect to all other nodes.
        let is_unplugged = |state: MachineState| state.phase == MachinePhase::Starting && state.boots == 0;
        while began.elapsed() < PLUG_TIMEOUT && supervise::observe(self.dir).is_some_and(is_unplugged) {
            tokio::time::sleep(POLL_UNREACHABLE).await;
        }
        let mut present = Instant::now();
        loop {
            let pause = match agent.status().await {
                Ok(s) => {
                    if !agent_seen {
                        agent_seen = true;
                        on_agent(&s);
                    }
                    if is_ready(&s) {
                        return Ok(s);
                    }
                    let diagnosis = diagnose(&s);
                    let is_crashing = matches!(diagnosis, Diagnosis::CrashLoop { .. });
                    crashing_since = is_crashing.then(|| crashing_since.unwrap_or_else(Instant::now));
                    match diagnosis {
                        Diagnosis::Damaged(reason) => return Err(self.error_without_logs(reason)),
                        Diagnosis::CrashLoop { service, reason, is_down } => {
                            let reason = format!("service {service} keeps failing: {reason}");
                            let limit = if self.is_container { CONTAINER_CRASHING_FOR } else { CRASHING_FOR };
                            if is_down && crashing_since.is_some_and(|since| since.elapsed() > limit) {
                                // A program that never ran has no output.
                                if reason.contains(CANNOT_START) {
                                    return Err(self.error_without_logs(reason));
                                }
                                let log = agent_log(agent, &service).await;
                                let tail = format!("--- last lines of {service}.log\n{log}\n");
                                return Err(NotReady { node: self.name.clone(), reason, tail }.into());
                            }
                            last = Some(reason);
                        }
                        Diagnosis::Rescue(reason) => {
                            return self.fail(format!("is in rescue mode: {reason}"), None, &[]);
                        }
                        Diagnosis::Refused(reason) if refusals.is_final(&reason, Instant::now()) => {
                            return self.fail(format!("cannot configure its engine: {reason}"), None, &[]);
                        }
                        Diagnosis::Refused(reason) => last = Some(reason),
                        Diagnosis::Failed { service, reason } => {
                            let log = agent_log(agent, &service).await;
                            let reason = format!("service {service} failed permanently: {reason}");
                            return self.fail(reason, None, &[(format!("{service}.log"), log)]);
                        }
                        Diagnosis::Pending(reason) => last = Some(reason),
                    }
                    backoff(POLL_INTERVAL, began.elapsed()).min(POLL_UNSUPERVISED)
                }
                Err(e) if e.is_version_mismatch() => return Err(e.into()),
                Err(e) => {
                    if agent_seen {
                        last = Some(stead_os::chain(&e));
                    }
                    POLL_UNREACHABLE
                }
            };
            let state = supervise::observe(self.dir);
            match state.as_ref().and_then(|state| state.absence.as_ref()) {
                Some(absence) if present.elapsed() > ABSENT_FOR => {
                    return Err(self.error_without_logs(absence.reason.clone()));
                }
                Some(_) => {}
                None => present = Instant::now(),
            }
            let ended = state.clone().or_else(|| supervise::last_state(self.dir));
            if let Some(MachineState { phase: MachinePhase::Failed, boots: 0, error: Some(reason), .. }) =
                ended
            {
                return Err(self.error_without_logs(format!("its machine failed to start: {reason}")));
            }
            let gone = match state {
                None => self.is_supervised.then(|| "its machine exited".to_owned()),
                Some(s) => s.error.filter(|_| s.phase == MachinePhase::Failed),
            };
            if let Some(reason) = gone {
                return self.fail(format!("{reason} while waiting for {what}"), last.as_ref(), &[]);
            }
            if Instant::now() > deadline {
                let last = last.unwrap_or_else(|| "its agent never responded".to_owned());
                return self.fail(format!("timed out waiting for {what}"), Some(&last), &[]);
            }
            tokio::time::sleep(if self.is_supervised { pause } else { POLL_UNSUPERVISED }).await;
        }
    }

    /// Builds an error without log excerpts, for failures that the logs do not explain.
    fn error_without_logs(self, reason: String) -> WaitError {
        NotReady { node: self.name.clone(), reason, tail: String::new() }.into()
    }

    fn fail<T>(
        self,
        reason: String,
        last: Option<&String>,
        logs: &[(String, String)],
    ) -> Result<T, WaitError> {
        Err(self.not_ready(reason, last, logs).into())
    }

    /// Builds the error for a node that did not reach its desired state, including the last lines of its logs.
    pub fn not_ready(self, reason: String, last: Option<&String>, logs: &[(String, String)]) -> NotReady {
        let mut tail = String::new();
        let files = ["supervisor.log", "console.log"]
            .map(|f| (f.to_owned(), state::tail_lines(&self.dir.join(f), TAIL_LINES)));
        for (file, text) in files.iter().chain(logs) {
            if !text.is_empty() {
                tail.push_str(&format!("--- last lines of {file}\n{text}\n"));
            }
        }
        let reason = match last {
            Some(l) if !l.is_empty() => format!("{reason}; last status: {l}"),
            _ => reason,
        };
        NotReady { node: self.name.clone(), reason, tail }
    }
}

/// The engine's most recent configuration error, and when it was first seen.
#[derive(Debug, Default)]
struct Refusals(Option<(String, Instant)>);

impl Refusals {
    /// Returns whether this error has persisted long enough to count as permanent.
    fn is_final(&mut self, reason: &str, now: Instant) -> bool {
        match &self.0 {
            Some((last, since)) if last == reason => now.duration_since(*since) > REFUSED_FOR,
            _ => {
                self.0 = Some((reason.to_owned(), now));
                false
            }
        }
    }
}

/// Returns the last lines of a service's log, or an empty string if they are unavailable.
async fn agent_log(agent: &Client, service: &str) -> String {
    let mut text = Vec::new();
    if let Ok(mut chunks) = agent.logs(Some(service), Some(TAIL_LINES as u64), false).await {
        while let Ok(Some(chunk)) = chunks.next_chunk().await {
            text.extend_from_slice(&chunk);
        }
    }
    String::from_utf8_lossy(&text).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_reason_restarts_the_timer() {
        let (now, s) = (Instant::now(), Duration::from_secs);
        let mut refusals = Refusals::default();
        assert!(!refusals.is_final("no such driver", now));
        assert!(!refusals.is_final("no such driver", now + s(3)));
        // The first cause was fixed, and a different one appeared.
        assert!(!refusals.is_final("no such key", now + s(60)));
        assert!(!refusals.is_final("no such key", now + s(63)));
        assert!(refusals.is_final("no such key", now + s(65)));
    }
}
