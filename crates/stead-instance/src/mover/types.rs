//! What a caller gives the mover, and what it gets back.

use crate::power::Power;
use serde::{Deserialize, Serialize};
use std::{convert::Infallible, time::Duration};
use stead_core::engine_names::{InstanceId, MemberName};
use stead_incus::{
    Error,
    types::{Instance, Member},
};

/// One move of one instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub instance: InstanceId,
    pub from: MemberName,
    pub to: MemberName,
    /// Whether a placement scriptlet must see this as a move, and not as a new instance.
    pub scriptlet_checks_it: bool,
}

impl Move {
    pub fn new(instance: InstanceId, from: &str, to: &str) -> Self {
        Self { instance, from: from.into(), to: to.into(), scriptlet_checks_it: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Time allowed for an instance to shut down, and for any other operation on it to finish.
    pub stop: Duration,
    /// Whether an instance that does not shut down in time is killed, as in the engines' evacuation. Its
    /// `boot.host_shutdown_timeout` then replaces `stop`. Otherwise it is not moved.
    pub kills: bool,
    /// Time to wait for an unavailable server.
    pub server: Duration,
    /// Time to wait for a moved instance to get an IPv4 address, if it had one before.
    pub address: Duration,
}

impl Default for Timeouts {
    /// For a member that must be emptied, and a caller that does not measure downtime.
    fn default() -> Self {
        Self {
            stop: Duration::from_secs(30),
            kills: true,
            server: Duration::from_secs(60),
            address: Duration::ZERO,
        }
    }
}

/// What a journal must store before a move changes anything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Begun {
    /// The instance's power state before the move.
    pub power: Power,
    /// The instance's `volatile.uuid`, which LXD uses in its temporary name during a move.
    pub uuid: Option<String>,
}

/// The caller's part in one move. An error aborts the move, because it means that the caller cannot keep its journal.
pub trait Caller {
    type Error;

    /// Returns why the instance must not be stopped for this move. The inner error is retried.
    fn obstacle(
        &self,
        instance: &Instance,
        members: &[Member],
    ) -> impl Future<Output = Result<Result<Option<String>, Error>, Self::Error>>;

    fn begin(&self, begun: &Begun) -> Result<(), Self::Error>;

    /// Returns an obstacle if the engine's error `cause` shows one. The move is then not retried.
    fn obstacle_in(&self, cause: &str) -> impl Future<Output = Result<Option<String>, Self::Error>>;
}

/// A caller that has checked its plan and keeps no journal. [`super::Mover::abandoned`] finds its interrupted moves.
pub(super) struct NoJournal;

impl Caller for NoJournal {
    type Error = Infallible;

    async fn obstacle(
        &self,
        _: &Instance,
        _: &[Member],
    ) -> Result<Result<Option<String>, Error>, Infallible> {
        Ok(Ok(None))
    }
    fn begin(&self, _: &Begun) -> Result<(), Infallible> {
        Ok(())
    }
    async fn obstacle_in(&self, _: &str) -> Result<Option<String>, Infallible> {
        Ok(None)
    }
}

/// Progress of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A running container must be stopped before it is copied, which increases its downtime.
    StopsBeforeCopy { planned: Move, reason: String },
    /// An instance failed to start on its target and is being moved back.
    MovingBack { planned: Move, reason: String },
    /// A moved instance is running but did not get an IPv4 address in time.
    AddressTimeout { planned: Move, after: Duration },
    /// The move is waiting for something that the message describes.
    Waiting(String),
    /// The move is waiting for an unavailable server. The message is the last error.
    ServerUnavailable(String),
}

/// The outcome of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Moved {
        /// Time from the start of the shutdown until the instance was running again. If the instance had an IPv4
        /// address, this includes the time until it had an address again.
        downtime: Duration,
    },
    /// The instance was already on its target.
    AlreadyThere,
    /// The move failed. The instance is on its source, in its original power state.
    Failed(String),
    /// The instance was running before the move, but now fails to start on both the target and the source. The next run
    /// tries to start it again.
    Stranded(String),
    /// A server became unavailable during the move, so the instance's state is unknown. The next run resumes the move.
    Unfinished(String),
    /// The move never started, because the run was interrupted, the window closed, or a prerequisite move failed.
    Skipped,
}

/// An instance that a move left stopped and that must be started again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingRestart {
    pub instance: InstanceId,
    /// The member on which the instance was running.
    pub home: MemberName,
    /// The power state to restore.
    pub power: Power,
    /// The instance's `volatile.uuid`. On LXD, the instance may still have a temporary name that contains this UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// The reason why the instance could not be started.
    #[serde(rename = "why")]
    pub reason: String,
    /// The instance was still running when its shutdown timed out, and may stop later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shutting_down: bool,
    /// Unix time.
    pub at_s: u64,
}

/// The end of a move.
#[derive(Debug)]
pub struct Ended {
    pub outcome: Outcome,
    /// Set if the instance should run, and is stopped or may still stop.
    pub restart: Option<PendingRestart>,
}
