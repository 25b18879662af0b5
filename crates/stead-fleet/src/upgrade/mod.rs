//! Upgrades the hosts or the engine of a cluster.
//!
//! Both kinds of upgrade observe the cluster, compute a plan, check it, and then apply it while saving their progress,
//! so that an interrupted upgrade can be resumed. They reach the cluster and its hosts through [`World`].

pub mod engine;
pub mod host;
pub(crate) mod progress;

use crate::{
    daemon::DetectError,
    health::Health,
    shell::{CommandOutput, ShellError},
};
use futures_util::future::LocalBoxFuture;
use std::{fs::File, time::Duration};
use stead_incus::Client;
use stead_os::{chain, poll::Poller};
use stead_placement::snapshot::MemberName;

/// Time for four rounds of heartbeats at the engines' default interval.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(40);
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESUME_HINT: &str = "rerun the command to resume";
const OPTIONS_DIFFER_HINT: &str =
    "rerun with the original options to finish it, or pass --restart to start over";

/// A failure to reach the cluster or a host during an upgrade. The message includes all causes.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    Shell(#[from] ShellError),
    #[error("{}", chain(.0.as_ref()))]
    Request(Box<stead_incus::Error>),
    #[error("only Stead nodes can boot a Stead image")]
    NotANode,
    /// An error of the [`World`] implementation.
    #[error("{}", chain(.0.as_ref()))]
    World(Box<dyn std::error::Error + Send + Sync>),
    #[error("there are no members")]
    NoMembers,
    #[error("{member}: {reason}")]
    Daemon { member: MemberName, reason: DetectError },
    #[error("{member}: {reason}")]
    Command { member: MemberName, reason: ShellError },
    #[error("{member}: the database query failed: {stderr}")]
    Query { member: MemberName, stderr: String },
    #[error("{0}: the database query timed out")]
    QueryTimeout(MemberName),
}

impl From<stead_incus::Error> for AccessError {
    fn from(error: stead_incus::Error) -> Self {
        Self::Request(Box::new(error))
    }
}

pub type WorldFuture<'a, T> = LocalBoxFuture<'a, Result<T, AccessError>>;

/// Access to a cluster and its hosts during an upgrade.
pub trait World {
    /// Connects to any member that currently responds.
    fn connect(&self) -> WorldFuture<'_, Client>;
    /// Evaluates the quorum and the members.
    fn health(&self) -> WorldFuture<'_, Health>;
    /// Adds the slower checks to the result of [`Self::health`].
    fn inspect(&self, health: Health) -> WorldFuture<'_, Health>;
    /// Returns a value that changes each time the member's host boots.
    fn boot_id<'a>(&'a self, member: &'a str) -> WorldFuture<'a, String>;
    /// Starts a reboot of a member's host without waiting for it.
    fn reboot<'a>(&'a self, member: &'a str) -> WorldFuture<'a, ()>;
    /// Boots a member from another image and waits until it is up.
    fn boot_image<'a>(&'a self, member: &'a str, image: &'a str) -> WorldFuture<'a, ()>;
    /// Runs a command on a temporary machine that boots an image and is not a member. `input` is its standard input.
    fn run_in_image<'a>(
        &'a self,
        image: &'a str,
        argv: &'a [String],
        input: File,
    ) -> WorldFuture<'a, CommandOutput>;
    /// Boots several members from another image in parallel and waits for their hosts. Their engines may still be
    /// waiting for other members.
    fn boot_image_on_all<'a>(&'a self, members: &'a [MemberName], image: &'a str) -> WorldFuture<'a, ()>;
}

/// Evaluates the quorum and the members once no responding member is listed as offline, or after [`HEARTBEAT_TIMEOUT`].
///
/// A restart or a change of leader delays a round of heartbeats. A healthy member can then be listed as offline for a
/// few seconds, even after it was already back online. `report` receives each member that causes a wait.
async fn health_after_heartbeats(world: &dyn World, report: impl Fn(String)) -> Result<Health, AccessError> {
    let mut wait = Wait::new(HEARTBEAT_TIMEOUT, HEARTBEAT_POLL_INTERVAL);
    loop {
        let health = world.health().await?;
        let Some(late) = health.members.iter().find(|m| m.lacks_heartbeat()) else {
            return Ok(health);
        };
        if !wait.because(&late.name, &report).await {
            return Ok(health);
        }
    }
}

/// A polling timer that reports the reason for waiting whenever that reason changes.
#[derive(Debug)]
pub struct Wait {
    poller: Poller,
    last_reason: String,
}

impl Wait {
    pub fn new(timeout: Duration, interval: Duration) -> Self {
        Self { poller: Poller::new(timeout, interval), last_reason: String::new() }
    }

    /// Reports `reason` if it is new, and sleeps until the next check is due. Returns `false` after the timeout.
    pub async fn because(&mut self, reason: &str, report: impl FnOnce(String)) -> bool {
        if self.last_reason != reason {
            reason.clone_into(&mut self.last_reason);
            report(reason.to_owned());
        }
        self.poller.wait().await
    }
}
