//! Decides whether a failed attempt at a move is repeated.

use super::{MoveError, Outcome, Timeouts};
use std::{
    fmt::Display,
    time::{Duration, Instant},
};
use stead_incus::Error;
use stead_os::chain;

/// Maximum number of attempts if a server becomes unavailable during a move.
const MAX_ATTEMPTS: u32 = 5;
/// Number of retries when the engine refuses a resumed move. The interrupted run's last request may reach the server
/// after this run has checked the instance, in which case the two runs' requests conflict.
const RESUMED_RETRIES: u32 = 2;

/// The reason why an attempt did not complete a move.
#[derive(Debug)]
pub(super) enum RetryReason {
    /// A server is unavailable or has lost its database. The state of the move must be checked again once it is back.
    Unavailable(String),
    /// The server reports the instance as busy but lists no operation. It is cleaning up after an earlier run.
    Busy(String),
    /// Another operation on the instance did not finish in time.
    Occupied(String),
    /// A retry helps only if the request conflicted with one from an earlier run.
    Failed(MoveError),
    /// The target cannot accept the instance, which is unchanged.
    Obstructed(String),
    /// The instance failed to start on its target and was moved back.
    Undone(String),
    /// The instance was running, is now stopped, and cannot be started.
    Stranded(String),
}

impl From<MoveError> for RetryReason {
    fn from(error: MoveError) -> Self {
        Self::Failed(error)
    }
}

impl From<Error> for RetryReason {
    fn from(error: Error) -> Self {
        match error {
            Error::Connect { .. }
            | Error::Http { .. }
            | Error::Timeout { .. }
            | Error::OutcomeUnknown { .. } => Self::Unavailable(chain(&error)),
            Error::Api { code, .. } if code >= 500 => Self::Unavailable(chain(&error)),
            offline if offline.is_offline() => Self::Unavailable(chain(&offline)),
            busy if busy.is_busy() => Self::Busy(chain(&busy)),
            other => MoveError::Engine(Box::new(other)).into(),
        }
    }
}

/// The action to take after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Retry after a pause.
    Retry,
    /// Retry when the servers are available again.
    WaitForServers(String),
    /// Give up with this outcome.
    End(Outcome),
}

/// The remaining retries of a move.
#[derive(Debug)]
pub(super) struct RetryBudget {
    outages: u32,
    refusals_left: u32,
    busy_since: Option<Instant>,
    busy_timeout: Duration,
}

impl RetryBudget {
    pub fn new(resumed: bool, timeouts: &Timeouts) -> Self {
        let refusals_left = if resumed { RESUMED_RETRIES } else { 0 };
        Self { outages: 0, refusals_left, busy_since: None, busy_timeout: timeouts.server }
    }

    pub fn next(&mut self, reason: RetryReason, now: Instant) -> Next {
        match reason {
            RetryReason::Busy(cause) => {
                let since = *self.busy_since.get_or_insert(now);
                match now.duration_since(since) > self.busy_timeout {
                    true => Next::End(Outcome::Unfinished(cause)),
                    false => Next::Retry,
                }
            }
            RetryReason::Unavailable(cause) => {
                self.outages += 1;
                match self.outages == MAX_ATTEMPTS {
                    true => Next::End(Outcome::Unfinished(format!(
                        "a server became unavailable {MAX_ATTEMPTS} times: {cause}"
                    ))),
                    false => Next::WaitForServers(cause),
                }
            }
            RetryReason::Failed(_) if self.refusals_left > 0 => {
                self.refusals_left -= 1;
                Next::Retry
            }
            RetryReason::Stranded(cause) => Next::End(Outcome::Stranded(cause)),
            other => Next::End(Outcome::Failed(other.into_message())),
        }
    }
}

impl RetryReason {
    pub(super) fn into_message(self) -> String {
        match self {
            Self::Unavailable(cause)
            | Self::Busy(cause)
            | Self::Occupied(cause)
            | Self::Obstructed(cause)
            | Self::Undone(cause)
            | Self::Stranded(cause) => cause,
            Self::Failed(cause) => cause.to_string(),
        }
    }

    /// Converts a refusal into `Stranded`. Use this for a request that should have started the instance.
    pub(super) fn stranded(self) -> Self {
        match self {
            Self::Failed(cause) => Self::Stranded(cause.to_string()),
            other => other,
        }
    }

    /// Like [`Self::stranded`], but prefixes the message with an earlier failure.
    pub(super) fn after(self, first: &impl Display) -> Self {
        match self.stranded() {
            Self::Stranded(cause) => Self::Stranded(format!("{first}; {cause}")),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_budget_runs_out() {
        let limits = Timeouts { server: Duration::from_secs(10), ..Timeouts::default() };
        let (now, cause) = (Instant::now(), || MoveError::Deleted.to_string());
        let mut new = RetryBudget::new(false, &limits);
        assert_eq!(new.next(MoveError::Deleted.into(), now), Next::End(Outcome::Failed(cause())));
        for _ in 1..MAX_ATTEMPTS {
            assert_eq!(new.next(RetryReason::Unavailable(cause()), now), Next::WaitForServers(cause()));
        }
        assert!(matches!(
            new.next(RetryReason::Unavailable(cause()), now),
            Next::End(Outcome::Unfinished(_))
        ));

        let mut resumed = RetryBudget::new(true, &limits);
        for _ in 0..RESUMED_RETRIES {
            assert_eq!(resumed.next(MoveError::Deleted.into(), now), Next::Retry);
        }
        assert_eq!(resumed.next(MoveError::Deleted.into(), now), Next::End(Outcome::Failed(cause())));

        let mut busy = RetryBudget::new(false, &limits);
        for s in [0, 5, 10] {
            assert_eq!(busy.next(RetryReason::Busy(cause()), now + Duration::from_secs(s)), Next::Retry);
        }
        let late = now + Duration::from_secs(11);
        assert_eq!(busy.next(RetryReason::Busy(cause()), late), Next::End(Outcome::Unfinished(cause())));
    }
}
