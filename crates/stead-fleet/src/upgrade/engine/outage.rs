//! Measures how long a cluster's API is unavailable, from the last response before an outage to the first one after it.

use super::World;
use jiff::Timestamp;
use std::{cell::RefCell, convert::Infallible, time::Duration};
use stead_incus::Client;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one poll. If a response takes longer, even because the host is merely busy, the API counts as
/// unavailable until the next successful request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The outage time accumulated so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tally {
    answered_at: Timestamp,
    is_silent: bool,
    silent_ms: u64,
}

impl Tally {
    fn next(self, responded: bool, now: Timestamp) -> Self {
        if !responded {
            return Self { is_silent: true, ..self };
        }
        let since = now.duration_since(self.answered_at).as_millis().try_into().unwrap_or(0);
        let silent_ms = self.silent_ms + if self.is_silent { since } else { 0 };
        Self { answered_at: now, is_silent: false, silent_ms }
    }
}

/// Polls a cluster and adds up the time in which it does not respond.
#[derive(Debug)]
pub struct OutageMonitor(RefCell<Tally>);

impl Default for OutageMonitor {
    /// Assumes that the cluster is available now.
    fn default() -> Self {
        Self(RefCell::new(Tally { answered_at: Timestamp::now(), is_silent: false, silent_ms: 0 }))
    }
}

impl OutageMonitor {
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
            client = self.poll(world, client).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for an ongoing outage to end and returns the total outage in milliseconds.
    pub async fn finish(&self, world: &dyn World) -> u64 {
        while self.0.borrow().is_silent {
            self.poll(world, None).await;
        }
        self.0.borrow().silent_ms
    }

    /// Sends one request that needs the database. Returns the client for reuse if the request succeeded.
    async fn poll(&self, world: &dyn World, client: Option<Client>) -> Option<Client> {
        let request = timeout(REQUEST_TIMEOUT, async {
            let client = match client {
                Some(client) => client,
                None => world.connect().await.ok()?,
            };
            client.members().await.ok().map(|_| client)
        });
        let client = request.await.ok().flatten();
        let tally = self.0.borrow().next(client.is_some(), Timestamp::now());
        self.0.replace(tally);
        client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_all_outages() {
        let at = |ms| Timestamp::from_millisecond(ms).unwrap();
        let mut tally = Tally { answered_at: at(0), is_silent: false, silent_ms: 0 };
        for (ms, responded) in
            [(100, true), (300, false), (500, false), (800, true), (900, true), (950, false), (990, true)]
        {
            tally = tally.next(responded, at(ms));
        }
        assert_eq!(tally.silent_ms, 700 + 90);
    }
}
