//! Measures how long a cluster's API is unavailable, from the last response before an outage to the first one after it.

use super::World;
use jiff::Timestamp;
use std::{cell::RefCell, convert::Infallible, time::Duration};
use stead_incus::Client;
use tokio::time::{sleep, timeout};

const PAUSE: Duration = Duration::from_millis(100);
/// A slower response, even from a host that is merely busy, counts as an outage until the next successful request.
const ANSWER: Duration = Duration::from_secs(5);

/// The outage time accumulated so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    answered_at: Timestamp,
    is_silent: bool,
    silent_ms: u64,
}

impl Seen {
    fn next(self, answers: bool, now: Timestamp) -> Self {
        if !answers {
            return Self { is_silent: true, ..self };
        }
        let since = now.duration_since(self.answered_at).as_millis().try_into().unwrap_or(0);
        let silent_ms = self.silent_ms + if self.is_silent { since } else { 0 };
        Self { answered_at: now, is_silent: false, silent_ms }
    }
}

/// Polls a cluster and adds up the time in which it does not respond.
#[derive(Debug)]
pub struct Outage(RefCell<Seen>);

impl Default for Outage {
    /// Assumes that the cluster is available now.
    fn default() -> Self {
        Self(RefCell::new(Seen { answered_at: Timestamp::now(), is_silent: false, silent_ms: 0 }))
    }
}

impl Outage {
    /// Polls the cluster while `work` runs.
    pub async fn during<T>(&self, world: &dyn World, work: impl Future<Output = T>) -> T {
        tokio::select! {
            done = work => done,
            never = self.watch(world) => match never {},
        }
    }

    async fn watch(&self, world: &dyn World) -> Infallible {
        let mut client = None;
        loop {
            client = self.ask(world, client).await;
            sleep(PAUSE).await;
        }
    }

    /// Waits for an ongoing outage to end and returns the total outage in milliseconds.
    pub async fn ended(&self, world: &dyn World) -> u64 {
        while self.0.borrow().is_silent {
            self.ask(world, None).await;
        }
        self.0.borrow().silent_ms
    }

    /// Sends one request that needs the database. Returns the client for reuse if the request succeeded.
    async fn ask(&self, world: &dyn World, client: Option<Client>) -> Option<Client> {
        let asked = timeout(ANSWER, async {
            let client = match client {
                Some(client) => client,
                None => world.connect().await.ok()?,
            };
            client.members().await.ok().map(|_| client)
        });
        let client = asked.await.ok().flatten();
        let seen = self.0.borrow().next(client.is_some(), Timestamp::now());
        self.0.replace(seen);
        client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_silence_counts_and_all_of_it() {
        let at = |ms| Timestamp::from_millisecond(ms).unwrap();
        let mut seen = Seen { answered_at: at(0), is_silent: false, silent_ms: 0 };
        for (ms, answers) in
            [(100, true), (300, false), (500, false), (800, true), (900, true), (950, false), (990, true)]
        {
            seen = seen.next(answers, at(ms));
        }
        assert_eq!(seen.silent_ms, 700 + 90);
    }
}
