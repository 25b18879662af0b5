//! Monitors a running instance: polls its status, copies its console log and proxies connections to it.
//!
//! The machine does not count as exited while its member is offline or evacuated, because the engine restarts the
//! instance when the member returns.

use super::{
    objects::PROJECT,
    site::Site,
    stand_in::{StandIn, carry, destination},
};
use crate::{
    Absence,
    guest::{Exit, Guest},
    spec::Hosting,
};
use futures_util::future::LocalBoxFuture;
use std::{
    future::pending,
    io::{PipeWriter, Write},
    time::Duration,
};
use stead_incus::{Client, Error, requests::instances::StateAction};
use stead_model::node::AGENT_PORT;
use stead_os::{chain, note};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

/// The shortest and longest polling interval. Polling backs off while the status stays the same.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// After this long without a response, the watcher reconnects, possibly to another member.
const SILENCE: Duration = Duration::from_secs(15);
/// An instance that stays stopped this long is not rebooting or waiting for its member to start it.
const STOPPED_FOR_GOOD: Duration = Duration::from_secs(60);
/// The console log size limit, which exceeds what the engine keeps.
const CONSOLE_BYTES: u64 = 1 << 20;
/// The limit on concurrent connections. Each one uses a process in the instance and four connections to the remote.
const CONNECTIONS: usize = 128;
/// Additional connections reserved for the agent's port.
const FOR_AGENT: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Run,
    End,
    Kill,
}

/// A running instance, as seen by the supervisor.
pub(super) struct Watched {
    wish: watch::Sender<Wish>,
    absence: watch::Receiver<Option<Absence>>,
    task: JoinHandle<Exit>,
}

pub(super) fn start(hosting: Hosting, name: String, stand_in: StandIn, console: PipeWriter) -> Watched {
    let (wish, wishes) = watch::channel(Wish::Run);
    let (absent, absence) = watch::channel(None);
    let task = tokio::spawn(async move {
        let (way, ways) = watch::channel(None);
        let mut killed = wishes.clone();
        let mut watcher = Watcher {
            hosting: &hosting,
            name: &name,
            wishes,
            way,
            absent,
            console,
            said: Vec::new(),
            member: None,
        };
        tokio::select! {
            exit = watcher.watch() => exit,
            why = serve(&stand_in, &name, ways) => Exit::Crashed(why),
            // The backend's cleanup kills the instance.
            _ = killed.wait_for(|wish| *wish == Wish::Kill) => Exit::PowerOff,
        }
    });
    Watched { wish, absence, task }
}

impl Guest for Watched {
    /// Returns the supervisor's own PID, because the machine has no process on this host.
    fn pid(&self) -> i32 {
        rustix::process::getpid().as_raw_nonzero().get()
    }

    fn exit(&mut self) -> LocalBoxFuture<'_, Exit> {
        Box::pin(async { (&mut self.task).await.unwrap_or_else(|e| Exit::Crashed(e.to_string())) })
    }

    fn ask_to_end(&self) {
        self.wish.send_replace(Wish::End);
    }

    fn kill(&self) {
        self.wish.send_replace(Wish::Kill);
    }

    fn absence(&self) -> watch::Receiver<Option<Absence>> {
        self.absence.clone()
    }
}

/// Proxies connections while the instance is reachable. Returns only on failure, with the reason.
async fn serve(stand_in: &StandIn, name: &str, mut ways: watch::Receiver<Option<Client>>) -> String {
    loop {
        let way = ways.borrow_and_update().clone();
        let carried = async {
            match way {
                Some(client) => accept(stand_in.listen()?, &client, name).await,
                None => pending().await,
            }
        };
        tokio::select! {
            // Drop the connections when the client changes, because they would hang.
            _ = ways.changed() => {}
            Err(e) = carried => return format!("cannot accept connections for the instance: {e}"),
        }
    }
}

async fn accept(listener: TcpListener, client: &Client, name: &str) -> std::io::Result<()> {
    let mut carried = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted.and_then(|(here, _)| Ok((destination(&here)?, here))) {
                Ok((to, here)) if carried.len() < CONNECTIONS + if to.port() == AGENT_PORT { FOR_AGENT } else { 0 } => {
                    carried.spawn(carry(client.clone(), name.to_owned(), here, to));
                }
                Ok(_) => {}
                Err(_) => sleep(PAUSES.0).await,
            },
            Some(_) = carried.join_next() => {}
        }
    }
}

struct Watcher<'a> {
    hosting: &'a Hosting,
    name: &'a str,
    wishes: watch::Receiver<Wish>,
    /// The client through which the instance was last seen running.
    way: watch::Sender<Option<Client>>,
    absent: watch::Sender<Option<Absence>>,
    console: PipeWriter,
    /// The console log as of the last poll.
    said: Vec<u8>,
    /// The cluster member that last hosted the instance.
    member: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Seen {
    Running,
    Stopped,
    Deleted,
    /// The instance is unreachable but may come back without intervention.
    Away(String),
}

impl Watcher<'_> {
    async fn watch(&mut self) -> Exit {
        let (mut client, mut asked) = (None, false);
        let (mut last, mut since, mut pause) = (Seen::Running, Instant::now(), PAUSES.0);
        loop {
            let seen = timeout(SILENCE, self.look(&mut client)).await;
            let seen = seen.unwrap_or_else(|_| Err("the remote is not responding".to_owned()));
            let seen = seen.unwrap_or_else(|why| {
                client = None;
                Seen::Away(why)
            });
            let way = client.clone().filter(|_| seen == Seen::Running);
            if way.is_some() != self.way.borrow().is_some() {
                self.way.send_replace(way.clone());
            }
            if seen != last {
                let instance = format!("instance {} of remote {}", self.name, self.hosting.remote);
                let why = match &seen {
                    Seen::Away(why) => format!("{instance} is unreachable: {why}"),
                    other => format!("{instance} is {}", format!("{other:?}").to_lowercase()),
                };
                note(&why);
                let absence = Absence { why, is_off: seen == Seen::Stopped };
                self.absent.send_replace((seen != Seen::Running).then_some(absence));
                (last, since, pause) = (seen.clone(), Instant::now(), PAUSES.0);
            }
            let ends = *self.wishes.borrow_and_update() == Wish::End;
            match (seen, way) {
                (Seen::Deleted, _) => return Exit::Crashed("the instance was deleted".to_owned()),
                (Seen::Stopped, _) if ends || since.elapsed() > STOPPED_FOR_GOOD => return Exit::PowerOff,
                (_, Some(client)) if ends && !asked => {
                    asked = true;
                    let name = self.name.to_owned();
                    // The supervisor enforces its own, shorter timeout.
                    let limit = STOPPED_FOR_GOOD * 5;
                    tokio::spawn(async move {
                        client.set_instance_state(PROJECT, &name, StateAction::Stop, limit).await
                    });
                }
                _ => {}
            }
            pause = if ends { PAUSES.0 } else { (pause * 3 / 2).min(PAUSES.1) };
            let _ = timeout(pause, self.wishes.changed()).await;
        }
    }

    async fn look(&mut self, kept: &mut Option<Client>) -> Result<Seen, String> {
        let client = match kept {
            Some(client) => client,
            None => kept.insert(Site::connect(self.hosting).await.map_err(|e| chain(&e))?.client),
        };
        let failed = |e: Error| chain(&e);
        let instance = match client.instance(PROJECT, self.name).await {
            Ok(found) => found.value,
            Err(e) if e.is_not_found() => return Ok(Seen::Deleted),
            // The engine's error does not name an offline member, so check the member directly.
            Err(e) => {
                return away(client, self.member.as_deref()).await.ok().flatten().ok_or_else(|| failed(e));
            }
        };
        self.member = Some(instance.location.clone()).filter(|member| member != "none");
        if let Ok(said) = client.console_log(PROJECT, self.name, CONSOLE_BYTES).await {
            let _ = self.console.write_all(news(&self.said, &said));
            self.said = said.to_vec();
        }
        if instance.status == "Running" {
            return Ok(Seen::Running);
        }
        if let Some(seen) = away(client, self.member.as_deref()).await.map_err(failed)? {
            return Ok(seen);
        }
        let resumes =
            instance.config.get("volatile.last_state.power").is_some_and(|power| power == "RUNNING");
        Ok(match instance.status.as_str() {
            "Stopped" if resumes && *self.wishes.borrow() == Wish::Run => {
                Seen::Away("waiting for its member to restart it".to_owned())
            }
            "Stopped" => Seen::Stopped,
            other => Seen::Away(format!("its status on {} is {other}", instance.location)),
        })
    }
}

/// Returns [`InstanceState::Unreachable`] if the member is offline or evacuated.
async fn away(client: &Client, member: Option<&str>) -> Result<Option<Seen>, Error> {
    let Some(member) = member else { return Ok(None) };
    let status = client.member(member).await?.value.status.to_lowercase();
    Ok((status != "online").then(|| Seen::Away(format!("member {member} is {status}"))))
}

/// Returns the console output added since the last poll. The engine's log drops its oldest bytes and is cleared on
/// reboot.
fn news<'a>(before: &[u8], now: &'a [u8]) -> &'a [u8] {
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
    fn a_console_is_not_repeated() {
        assert_eq!(news(b"", b"one"), b"one");
        assert_eq!(news(b"one", b"one two"), b" two");
        assert_eq!(news(b"one two", b"fresh"), b"fresh");
        let long: Vec<u8> = (0..300).flat_map(|n: u32| n.to_string().into_bytes()).collect();
        assert_eq!(news(&long[..600], &long[100..]), &long[600..]);
    }
}
