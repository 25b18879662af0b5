//! Deletes instances and snapshots, and defines the [`Evidence`] that every deletion takes.
//!
//! [`crate::volumes`] deletes volumes on the members' disks, and gathers the evidence for that. Without evidence, data
//! is kept, and `health` reports it.

use std::fmt;
use stead_core::engine_names::MemberName;
use stead_incus::{
    Client, Error,
    requests::{disks::Disk, instances::InstanceSource},
};

/// Why deleting some data loses nothing that the user wants. That a directory or a record exists is not evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Evidence {
    /// The user named the data in the command.
    Named,
    /// There are no files to delete.
    Empty,
    /// Stead made this copy, the instance has never run from it, and the volume that it came from is still in place.
    Unused,
    /// The member received the whole volume, and synced it without a restart in between.
    Received { by: MemberName },
    /// A synced copy on the member has every file, with the same contents.
    Compared { with: MemberName },
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named => f.write_str("it was deleted on request, without a comparison"),
            Self::Empty => f.write_str("it has no files"),
            Self::Unused => f.write_str("it is an unused copy from a move"),
            Self::Received { by } => write!(f, "{by} has received and synced the volume"),
            Self::Compared { with } => write!(f, "a synced copy on {with} has all its files"),
        }
    }
}

/// Deletes a stopped instance with its snapshots.
pub async fn instance(client: &Client, project: &str, name: &str, evidence: Evidence) -> Result<(), Error> {
    tracing::debug!("deleting instance {project}/{name}: {evidence}");
    client.delete_instance(project, name).await
}

/// Replaces the root disk of a stopped instance with a new one from `source`.
pub async fn root_disk(
    client: &Client,
    project: &str,
    name: &str,
    source: &InstanceSource,
    evidence: Evidence,
) -> Result<(), Error> {
    tracing::debug!("replacing the root disk of {project}/{name}: {evidence}");
    client.rebuild_instance(project, name, source).await
}

/// Deletes a snapshot if it exists.
pub async fn snapshot(
    client: &Client,
    project: &str,
    name: &str,
    snapshot: &str,
    evidence: Evidence,
) -> Result<(), Error> {
    tracing::debug!("deleting snapshot {snapshot} of {project}/{name}: {evidence}");
    unless_missing(client.delete_snapshot(project, name, snapshot).await)
}

/// Deletes a stopped instance or an unused custom volume, if it exists.
pub async fn disk(client: &Client, disk: &Disk, evidence: &Evidence) -> Result<(), Error> {
    tracing::debug!("deleting {disk}: {evidence}");
    unless_missing(client.complete(&disk.delete()).await)
}

/// Deletes a snapshot of a disk, if it exists.
pub async fn disk_snapshot(
    client: &Client,
    disk: &Disk,
    snapshot: &str,
    evidence: &Evidence,
) -> Result<(), Error> {
    tracing::debug!("deleting snapshot {snapshot} of {disk}: {evidence}");
    unless_missing(client.complete(&disk.delete_snapshot(snapshot)).await)
}

fn unless_missing(deleted: Result<(), Error>) -> Result<(), Error> {
    deleted.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}
