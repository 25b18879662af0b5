//! Errors of the Incus and LXD engines.

use super::{apply, plan, preseed, reset};
use std::{path::PathBuf, time::Duration};
use stead_incus::Error;

/// An operation on an Incus or LXD engine failed.
#[derive(Debug, thiserror::Error)]
pub enum IncusError {
    /// A request to the engine failed.
    #[error("cannot {action}")]
    Engine {
        action: &'static str,
        #[source]
        source: Error,
    },
    /// A bootstrap step failed.
    #[error("cannot {action}")]
    Step {
        action: &'static str,
        #[source]
        source: apply::ApplyError,
    },
    #[error("cannot replace the cluster's certificate")]
    Certificate(#[source] stead_agent::pki::PkiError),
    #[error("invalid preseed")]
    Preseed(#[from] preseed::PreseedError),
    /// The current state cannot be turned into the desired one.
    #[error("cannot form or join a cluster")]
    Plan(#[from] plan::PlanError),
    #[error("cannot reset the partially initialised engine")]
    Reset(#[from] reset::ResetError),
    #[error("cannot write the journal in {directory}")]
    Journal {
        directory: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("storage disk {0:?} is not attached")]
    NoDisk(String),
    /// The pool on the storage disk cannot be put back into use. Its data is unchanged.
    #[error("cannot recover the pool on storage disk {device}")]
    Recovery {
        device: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot read the join token")]
    Token(#[from] stead_incus::token::TokenError),
    #[error("the join token is for {token_name:?}, but this node is {node:?}")]
    OtherName {
        /// The member name in the token.
        token_name: String,
        node: String,
    },
    /// A live member already has this name or address.
    #[error("{member:?} is already a member and {sign}")]
    AlreadyMember {
        member: String,
        /// Evidence that the member is alive.
        sign: String,
    },
    /// An unresponsive member with this name still has instances.
    #[error(
        "member {member:?} is not responding and still has {holds}: start it, because removing it by force \
         would delete the records of its instances"
    )]
    StaleMember {
        member: String,
        /// A description of one of the member's instances.
        holds: String,
    },
    #[error(transparent)]
    Drain(#[from] stead_instance::drain::DrainError),
    /// The member is down, so its instances cannot be moved.
    #[error(
        "{member} is not running, and removing it would lose its instances ({instances}): scale back to \
         the previous number of nodes so that they can be moved, or delete them or the member in the engine"
    )]
    Down { member: String, instances: String },
    #[error(
        "{member} is the database's only voter, and the other member cannot be prepared to succeed it: \
         rerun the command when both members are online"
    )]
    NoSuccessor { member: String },
    #[error("timed out waiting for {what} after {} s", after.as_secs())]
    Timeout { what: &'static str, after: Duration },
    /// The daemon was killed during the operation and has not recovered.
    #[error("cannot {action}: the daemon was killed and now {what}")]
    Interrupted {
        action: &'static str,
        /// How the daemon has been failing since it was killed.
        what: &'static str,
    },
}

impl IncusError {
    /// Returns whether retrying is pointless until the configuration or the disks change.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Preseed(_) | Self::NoDisk(_) | Self::Plan(_) => true,
            Self::Step { source: apply::ApplyError::Engine(e), .. } => e.is_permanent(),
            _ => false,
        }
    }
}
