//! Upgrades the hosts or the engine of a cluster.
//!
//! Both kinds of upgrade observe the cluster, compute a plan, check it, and then apply it while saving their progress,
//! so that an interrupted upgrade can be resumed. They reach the cluster and its hosts through [`World`].

pub mod engine;
pub mod host;

pub use host::{
    apply::{Event, Report, UpgradeError, upgrade},
    plan::{Plan, UpgradeOptions},
};

use crate::health::Health;
use futures_util::future::LocalBoxFuture;
use stead_incus::Client;
use stead_placement::snapshot::MemberName;

pub type Answer<'a, T> = LocalBoxFuture<'a, Result<T, String>>;

/// Access to a cluster and its hosts during an upgrade.
pub trait World {
    /// Connects to any member that currently responds.
    fn connect(&self) -> Answer<'_, Client>;
    /// Evaluates the cluster's current health.
    fn health(&self) -> Answer<'_, Health>;
    /// Returns a value that changes each time the member's host boots.
    fn boot_id<'a>(&'a self, member: &'a str) -> Answer<'a, String>;
    /// Starts a reboot of a member's host without waiting for it.
    fn reboot<'a>(&'a self, member: &'a str) -> Answer<'a, ()>;
    /// Boots a member from another image and waits until it is up.
    fn boot_image<'a>(&'a self, member: &'a str, image: &'a str) -> Answer<'a, ()>;
    /// Boots several members from another image in parallel and waits for their hosts. Their engines may still be
    /// waiting for other members.
    fn boot_image_on_all<'a>(&'a self, members: &'a [MemberName], image: &'a str) -> Answer<'a, ()>;
}
