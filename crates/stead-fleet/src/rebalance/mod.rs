//! Executes planned moves. Even after a crash of Stead or a server, every instance ends up on exactly one member, in
//! its original power state.
//!
//! [`rebalance`] runs the whole process: it finishes interrupted moves, waits for a maintenance window, plans and
//! executes. [`Executor`] executes one plan, and `stead-instance` performs a single move. This module does not choose
//! placements or print anything. The caller supplies the clock and receives progress as [`Event`]s.

mod executor;
pub mod journal;
mod journaled;
mod peers;
mod preflight;
mod rejection;
mod run;
pub mod window;

pub use crate::instance::temporary::temporary_instances;
pub use executor::{Executor, StartWindow};
pub use peers::Peers;
pub use run::{OutsideWindow, RebalanceError, Report, Request, rebalance};
pub(crate) use run::{check_records, wait_for_window};

pub use stead_instance::mover::{MoveMethod, Outcome, move_method};

use jiff::ZonedDateTime;
use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};
use stead_instance::mover;
use stead_placement::{plan::Move, snapshot::InstanceId};

/// Returns the current time in the time zone of the maintenance windows.
pub type Clock<'a> = &'a dyn Fn() -> ZonedDateTime;

/// Returns the current Unix time.
pub(crate) fn now_s(clock: Clock<'_>) -> u64 {
    clock().timestamp().as_second().try_into().unwrap_or(0)
}

/// Limits and timeouts for moves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of concurrent moves.
    pub parallel: usize,
    /// Limit on the average copy rate. It is enforced by delaying the start of moves; individual copies are not
    /// throttled.
    pub mib_per_s: Option<NonZeroU64>,
    /// Time allowed for an instance to shut down. The same time is allowed for any other operation on the instance to
    /// finish. If either takes longer, the instance is not moved.
    pub stop_timeout: Duration,
    /// Time to wait for an unavailable server.
    pub server_timeout: Duration,
    /// Time to wait for a moved instance to get an IPv4 address, if it had one before.
    pub address_timeout: Duration,
    /// The instances that may be stopped although they are the last serving ones of their groups.
    pub allowed_outages: Vec<String>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            parallel: 1,
            mib_per_s: None,
            stop_timeout: Duration::from_secs(60),
            server_timeout: Duration::from_secs(300),
            address_timeout: Duration::from_secs(30),
            allowed_outages: Vec::new(),
        }
    }
}

/// Progress of a rebalance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Started {
        planned: Move,
        /// Whether an earlier run started this move.
        resumed: bool,
    },
    Finished {
        planned: Move,
        outcome: Outcome,
    },
    /// A running container must be stopped before it is copied, which increases its downtime.
    StopsBeforeCopy {
        planned: mover::Move,
        reason: String,
    },
    /// An instance failed to start on its target and is being moved back.
    MovingBack {
        planned: mover::Move,
        reason: String,
    },
    /// A moved instance is running but did not get an IPv4 address in time.
    AddressTimeout {
        planned: mover::Move,
        after: Duration,
    },
    /// The result of trying to start an instance that had been left stopped.
    Restarted {
        instance: InstanceId,
        /// The reason why it is still stopped, or `None` if it is running.
        error: Option<String>,
    },
    /// An instance that cannot move is being stopped for its member's evacuation.
    Stopping {
        instance: InstanceId,
        reason: String,
    },
    /// The next move is delayed by the bandwidth limit.
    Throttled {
        planned: Move,
        wait: Duration,
    },
    /// A target rejected an instance, so the remaining moves are being replanned.
    Replanning,
    /// The server has a site's placement scriptlet, but does not run it for a move to a named member.
    ScriptletBypassed,
    /// The run is waiting for something that the message describes.
    Waiting(String),
    /// The run is waiting for an unavailable server. The message is the last error.
    ServerUnavailable(String),
    /// No maintenance window is open.
    OutsideWindows {
        /// Start of the next window.
        opens: ZonedDateTime,
        /// Whether the run waits for that window or exits.
        waits: bool,
    },
    /// The window closed with moves remaining, and the run does not wait for the next one.
    WindowClosed,
}

impl From<mover::Event> for Event {
    fn from(event: mover::Event) -> Self {
        match event {
            mover::Event::StopsBeforeCopy { planned, reason } => Self::StopsBeforeCopy { planned, reason },
            mover::Event::MovingBack { planned, reason } => Self::MovingBack { planned, reason },
            mover::Event::AddressTimeout { planned, after } => Self::AddressTimeout { planned, after },
            mover::Event::Waiting(message) => Self::Waiting(message),
            mover::Event::ServerUnavailable(message) => Self::ServerUnavailable(message),
        }
    }
}

/// The outcomes of a plan's moves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The outcome of each move, starting with resumed moves.
    pub moves: Vec<(Move, Outcome)>,
    /// Instances that should be running but are still stopped, each with the reason.
    pub pending_restarts: Vec<(InstanceId, String)>,
}

impl Summary {
    /// Returns whether every move succeeded and no restart is pending.
    pub fn is_success(&self) -> bool {
        let done = |o: &Outcome| matches!(o, Outcome::Moved { .. } | Outcome::AlreadyThere);
        self.pending_restarts.is_empty() && self.moves.iter().all(|(_, o)| done(o))
    }

    /// Drops failures that a later move of the same instance has superseded.
    fn forget_retried(&mut self) {
        let mut last = BTreeMap::new();
        for (n, (planned, _)) in self.moves.iter().enumerate() {
            last.insert(planned.instance.clone(), n);
        }
        let mut n = 0;
        self.moves.retain(|(planned, outcome)| {
            n += 1;
            !matches!(outcome, Outcome::Failed(_) | Outcome::Stranded(_)) || last[&planned.instance] == n - 1
        });
    }

    /// Counts the moves whose outcome matches `predicate`.
    pub fn count(&self, predicate: impl Fn(&Outcome) -> bool) -> usize {
        self.moves.iter().filter(|(_, o)| predicate(o)).count()
    }
}
