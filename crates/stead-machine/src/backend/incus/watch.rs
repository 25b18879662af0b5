//! Monitors a running instance: polls its status, copies its console log and proxies connections to it.
//!
//! The machine does not count as exited while its member is offline or evacuated, because the engine restarts the
//! instance when the member returns.

use super::{
    objects::PROJECT,
    proxy::{Proxy, destination, tunnel},
    remote::RemoteClient,
};
use crate::{
    Absence,
    guest::{Exit, Guest},
    machine::Hosting,
};
use futures_util::future::LocalBoxFuture;
use std::{
    future::pending,
    io::{PipeWriter, Write},
    time::Duration,
};
use stead_incus::{Client, Error, requests::instances::StateAction};
use stead_os::{chain, note};
use stead_spec::node::AGENT_PORT;
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

/// The shortest and longest polling interval. Polling backs off while the status stays the same.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// If the remote does not respond for this long, the watcher reconnects, possibly to another member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an instance must stay stopped to count as powered off. Until then, it may just be rebooting or waiting for
/// its member to start it.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit for downloading the console log. It is larger than the log that the engine keeps.
const CONSOLE_BYTES: u64 = 1 << 20;
/// The limit on concurrent connections. Each one uses a process in the instance and four connections to the remote.
const MAX_CONNECTIONS: usize = 128;
/// Additional connections reserved for the agent's port.
const AGENT_CONNECTIONS: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DesiredState {
    Run,
    Stop,
    Kill,
}

/// A running instance, as seen by the supervisor.
pub(super) struct RemoteGuest {
    desired: watch::Sender<DesiredState>,
    absence: watch::Receiver<Option<Absence>>,
    task: JoinHandle<Exit>,
}

pub(super) fn start(hosting: Hosting, name: String, proxy: Proxy, console: PipeWriter) -> RemoteGuest {
    let (desired_tx, desired) = watch::channel(DesiredState::Run);
    let (absent, absence) = watch::channel(None);
    let task = tokio::spawn(async move {
        let (client, clients) = watch::channel(None);
        let mut killed = desired.clone();
        let mut watcher = Watcher {
            hosting: &hosting,
            name: &name,
            desired,
            client,
            absent,
            console,
            console_log: Vec::new(),
            member: None,
        };
        tokio::select! {
            exit = watcher.watch() => exit,
            why = serve(&proxy, &name, clients) => Exit::Crashed(why),
            // The backend's cleanup kills the instance.
            _ = killed.wait_for(|desired_tx| *desired_tx == DesiredState::Kill) => Exit::PowerOff,
        }
    });
    RemoteGuest { desired: desired_tx, absence, task }
}

impl Guest for RemoteGuest {
    /// Returns the supervisor's own PID, because the machine has no process on this host.
    fn pid(&self) -> i32 {
        rustix::process::getpid().as_raw_nonzero().get()
    }

    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async { (&mut self.task).await.unwrap_or_else(|e| Exit::Crashed(e.to_string())) })
    }

    fn request_shutdown(&self) {
        self.desired.send_replace(DesiredState::Stop);
    }

    fn kill(&self) {
        self.desired.send_replace(DesiredState::Kill);
    }

    fn absence(&self) -> watch::Receiver<Option<Absence>> {
        self.absence.clone()
    }
}

/// Proxies connections while the instance is reachable. Returns only on failure, with the reason.
async fn serve(proxy: &Proxy, name: &str, mut clients: watch::Receiver<Option<Client>>) -> String {
    loop {
        let current = clients.borrow_and_update().clone();
        let accepting = async {
            match current {
                Some(client) => accept(proxy.listen()?, &client, name).await,
                None => pending().await,
            }
        };
        tokio::select! {
            // Drop the open connections when the API client is replaced, because they would hang otherwise.
            _ = clients.changed() => {}
            Err(e) = accepting => return format!("cannot accept connections for the instance: {e}"),
        }
    }
}

async fn accept(listener: TcpListener, client: &Client, name: &str) -> std::io::Result<()> {
    let mut tunnels = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted.and_then(|(stream, _)| Ok((destination(&stream)?, stream))) {
                Ok((to, stream)) if tunnels.len() < MAX_CONNECTIONS + if to.port() == AGENT_PORT { AGENT_CONNECTIONS } else { 0 } => {
                    tunnels.spawn(tunnel(client.clone(), name.to_owned(), stream, to));
                }
                Ok(_) => {}
                Err(_) => sleep(POLL_INTERVALS.0).await,
            },
            Some(_) = tunnels.join_next() => {}
        }
    }
}

struct Watcher<'a> {
    hosting: &'a Hosting,
    name: &'a str,
    desired: watch::Receiver<DesiredState>,
    /// The API client that most recently reported the instance as running.
    client: watch::Sender<Option<Client>>,
    absent: watch::Sender<Option<Absence>>,
    console: PipeWriter,
    /// The console log as of the last poll.
    console_log: Vec<u8>,
    /// The cluster member that last hosted the instance.
    member: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum InstanceState {
    Running,
    Stopped,
    Deleted,
    /// The instance is unreachable but may come back without intervention.
    Unreachable(String),
}

impl Watcher<'_> {
    async fn watch(&mut self) -> Exit {
        let (mut client, mut stop_requested) = (None, false);
        let (mut last, mut since, mut pause) = (InstanceState::Running, Instant::now(), POLL_INTERVALS.0);
        loop {
            let seen = timeout(RESPONSE_TIMEOUT, self.poll(&mut client)).await;
            let seen = seen.unwrap_or_else(|_| Err("the remote is not responding".into()));
            let seen = seen.unwrap_or_else(|error| {
                client = None;
                InstanceState::Unreachable(chain(&*error))
            });
            let running_client = client.clone().filter(|_| seen == InstanceState::Running);
            if running_client.is_some() != self.client.borrow().is_some() {
                self.client.send_replace(running_client.clone());
            }
            if seen != last {
                let instance = format!("instance {} of remote {}", self.name, self.hosting.remote);
                let why = match &seen {
                    InstanceState::Unreachable(why) => format!("{instance} is unreachable: {why}"),
                    other => format!("{instance} is {}", format!("{other:?}").to_lowercase()),
                };
                note(&why);
                let absence = Absence { reason: why, is_off: seen == InstanceState::Stopped };
                self.absent.send_replace((seen != InstanceState::Running).then_some(absence));
                (last, since, pause) = (seen.clone(), Instant::now(), POLL_INTERVALS.0);
            }
            let stopping = *self.desired.borrow_and_update() == DesiredState::Stop;
            match (seen, running_client) {
                (InstanceState::Deleted, _) => return Exit::Crashed("the instance was deleted".to_owned()),
                (InstanceState::Stopped, _) if stopping || since.elapsed() > STOPPED_TIMEOUT => {
                    return Exit::PowerOff;
                }
                (_, Some(client)) if stopping && !stop_requested => {
                    stop_requested = true;
                    let name = self.name.to_owned();
                    // The supervisor enforces its own, shorter timeout.
                    let limit = STOPPED_TIMEOUT * 5;
                    tokio::spawn(async move {
                        client.set_instance_state(PROJECT, &name, StateAction::Stop, limit).await
                    });
                }
                _ => {}
            }
            pause = if stopping { POLL_INTERVALS.0 } else { (pause * 3 / 2).min(POLL_INTERVALS.1) };
            let _ = timeout(pause, self.desired.changed()).await;
        }
    }

    async fn poll(&mut self, kept: &mut Option<Client>) -> Result<InstanceState, Box<dyn std::error::Error>> {
        let client = match kept {
            Some(client) => client,
            None => kept.insert(RemoteClient::connect(self.hosting).await?.client),
        };
        let instance = match client.instance(PROJECT, self.name).await {
            Ok(found) => found.value,
            Err(e) if e.is_not_found() => return Ok(InstanceState::Deleted),
            // The engine's error does not name an offline member, so check the member directly.
            Err(e) => {
                return check_member(client, self.member.as_deref())
                    .await
                    .ok()
                    .flatten()
                    .ok_or_else(|| e.into());
            }
        };
        self.member = Some(instance.location.clone()).filter(|member| member != "none");
        if let Ok(log) = client.console_log(PROJECT, self.name, CONSOLE_BYTES).await {
            let _ = self.console.write_all(new_output(&self.console_log, &log));
            self.console_log = log.to_vec();
        }
        if instance.status == "Running" {
            return Ok(InstanceState::Running);
        }
        if let Some(seen) = check_member(client, self.member.as_deref()).await? {
            return Ok(seen);
        }
        let resumes =
            instance.config.get("volatile.last_state.power").is_some_and(|power| power == "RUNNING");
        Ok(match instance.status.as_str() {
            "Stopped" if resumes && *self.desired.borrow() == DesiredState::Run => {
                InstanceState::Unreachable("waiting for its member to restart it".to_owned())
            }
            "Stopped" => InstanceState::Stopped,
            other => InstanceState::Unreachable(format!("its status on {} is {other}", instance.location)),
        })
    }
}

/// Returns [`InstanceState::Unreachable`] if the member is offline or evacuated.
async fn check_member(client: &Client, member: Option<&str>) -> Result<Option<InstanceState>, Error> {
    let Some(member) = member else { return Ok(None) };
    let status = client.member(member).await?.value.status.to_lowercase();
    Ok((status != "online").then(|| InstanceState::Unreachable(format!("member {member} is {status}"))))
}

/// Returns the console output added since the last poll. The engine does not only append to its log: it also drops the
/// oldest bytes, and clears the log on reboot.
fn new_output<'a>(before: &[u8], now: &'a [u8]) -> &'a [u8] {
    if let Some(rest) = now.strip_prefix(before) {
        return rest;
    }
    let end = &before[before.len().saturating_sub(256)..];
    now.windows(end.len()).rposition(|part| part == end).map_or(now, |at| &now[at + end.len()..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_output_is_not_repeated() {
        assert_eq!(new_output(b"", b"one"), b"one");
        assert_eq!(new_output(b"one", b"one two"), b" two");
        assert_eq!(new_output(b"one two", b"fresh"), b"fresh");
        let long: Vec<u8> = (0..300).flat_map(|n: u32| n.to_string().into_bytes()).collect();
        assert_eq!(new_output(&long[..600], &long[100..]), &long[600..]);
    }
}
