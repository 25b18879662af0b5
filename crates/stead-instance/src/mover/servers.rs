//! Distinguishes an outage of the source or the target from a refusal, and waits for its end.

use super::{Event, Move, MoveError, Mover, Outcome, RETRY_INTERVAL, RetryReason, ends};
use stead_incus::{Error, types::Member};
use stead_os::{chain, poll::Poller};

pub(super) fn classify(error: Error) -> RetryReason {
    match error {
        // The engines return 500 for many requests that they will never accept.
        Error::Api { code: 500, .. } if error.is_permanent() && !error.is_not_ready() => {
            MoveError::Engine(Box::new(error)).into()
        }
        other => other.into(),
    }
}

impl Mover<'_> {
    /// Runs a request and classifies its error. If the source or target daemon restarted during the request, a refusal
    /// counts as an outage. This is because a restarted daemon reports its lost operations with many different errors.
    pub(super) async fn run_request<T>(
        &self,
        ends: &[&str; 2],
        what: impl Future<Output = Result<T, Error>>,
    ) -> Result<(), RetryReason> {
        let before = self.daemon_pids(ends).await?;
        match what.await.map_err(classify) {
            Err(RetryReason::Failed(cause)) if self.daemon_pids(ends).await? != before => {
                Err(RetryReason::Unavailable(cause.to_string()))
            }
            done => done.map(drop),
        }
    }

    /// Returns the PIDs of the source and target daemons, which change on a restart. A member that responds but is
    /// listed as offline counts as unavailable, because the cluster refuses moves until its next heartbeat.
    pub(super) async fn daemon_pids(&self, ends: &[&str; 2]) -> Result<[i64; 2], RetryReason> {
        let pid = async |member: &str| match self.client.member_server(member).await {
            Ok(server) => Ok(server.environment.server_pid),
            // The request is forwarded by another member, so any error means that the queried member is unavailable.
            Err(e) => Err(RetryReason::Unavailable(chain(&e))),
        };
        // A move asks this before most of its requests, also while the instance is stopped.
        let pids = async { Ok(tokio::join!(pid(ends[0]), pid(ends[1]))) };
        let (_, (target, source)) = tokio::try_join!(Box::pin(self.online(ends)), Box::pin(pids))?;
        Ok([target?, source?])
    }

    /// Returns the cluster's members, or fails if the source or the target is offline.
    pub(super) async fn online(&self, ends: &[&str; 2]) -> Result<Vec<Member>, RetryReason> {
        let members = self.client.members().await?;
        let is_end = |m: &&Member| ends.contains(&m.server_name.as_str());
        match members.iter().filter(is_end).find(|m| m.status == "Offline") {
            Some(m) => Err(RetryReason::Unavailable(format!("{} is offline: {}", m.server_name, m.message))),
            None => Ok(members),
        }
    }

    /// Waits until both members of a move respond and the instance can be queried. Returns the move's outcome on a
    /// timeout.
    pub(super) async fn wait_for_server(&self, planned: &Move, mut cause: String) -> Option<Outcome> {
        (self.emit)(Event::ServerUnavailable(cause.clone()));
        let timeout = self.timeouts.server;
        let poller = Poller::new(timeout, RETRY_INTERVAL);
        while poller.wait().await {
            let available = async {
                self.daemon_pids(&ends(planned)).await?;
                self.status(&planned.instance).await
            };
            let Err(RetryReason::Unavailable(latest)) = available.await else { return None };
            cause = latest;
        }
        Some(Outcome::Unfinished(format!("no response for {} s: {cause}", timeout.as_secs())))
    }
}
