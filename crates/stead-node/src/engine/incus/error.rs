//! Errors of the Incus and LXD engine.

use super::{act, plan, preseed, reset};
use std::{path::PathBuf, time::Duration};
use stead_incus::Error;

/// An action on the engine failed.
#[derive(Debug, thiserror::Error)]
pub enum IncusError {
    /// A request to the engine failed.
    #[error("cannot {action}")]
    Engine {
        /// What was tried.
        action: &'static str,
        /// Why.
        #[source]
        source: Error,
    },
    /// A step of bootstrap failed.
    #[error("cannot {action}")]
    Step {
        /// What was tried.
        action: &'static str,
        /// Why.
        #[source]
        source: act::ActError,
    },
    /// The preseed is unusable.
    #[error("cannot use the preseed")]
    Preseed(#[from] preseed::PreseedError),
    /// There is no plan from the present state.
    #[error("cannot form or join a cluster")]
    Plan(#[from] plan::PlanError),
    /// The half-formed engine cannot be reset.
    #[error("cannot reset the half-formed engine")]
    Reset(#[from] reset::ResetError),
    /// The journal cannot be written.
    #[error("cannot write the journal in {directory}")]
    Journal {
        /// The engine's directory.
        directory: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// The storage disk is missing.
    #[error("storage disk {0:?} is not attached")]
    NoDisk(String),
    /// The pool on the storage disk cannot be put back into use. Its data is unchanged.
    #[error("cannot recover the pool on storage disk {device}")]
    Recovery {
        /// The storage disk.
        device: PathBuf,
        /// The failed operation's error.
        #[source]
        source: std::io::Error,
    },
    /// The token is malformed.
    #[error("cannot read the join token")]
    Token(#[from] stead_incus::token::TokenError),
    /// The token is for another node.
    #[error("the join token is for {wanted:?}, but this node is {node:?}")]
    OtherName {
        /// The token's member.
        wanted: String,
        /// This node.
        node: String,
    },
    /// The member exists and is alive.
    #[error("{member:?} is already a member and {sign}")]
    AlreadyMember {
        /// Its name.
        member: String,
        /// The evidence.
        sign: String,
    },
    /// Its name belongs to a member that does not answer but is not empty.
    #[error(
        "{member:?} is a member that does not answer and still has {holds}: start it; removing it by force would delete the records of its instances"
    )]
    StaleMember {
        /// Its name.
        member: String,
        /// Its contents.
        holds: String,
    },
    /// Volumes would go with the member.
    #[error(
        "{member} has custom volumes, which would be lost with it ({volumes}): move them to another member or delete them \
         first"
    )]
    HoldsVolumes {
        /// The member.
        member: String,
        /// They, with their pools.
        volumes: String,
    },
    /// Instances depend on the member.
    #[error(
        "{member} cannot be removed ({reasons}): remove these causes, or name devices that every member has in \
         user.stead.portable-devices"
    )]
    Tied {
        /// The member.
        member: String,
        /// Each instance with its reason.
        reasons: String,
    },
    /// Stopping them would delete them.
    #[error(
        "{member} runs ephemeral instances, which a move would delete ({instances}): stop them, or make them lasting \
         (`ephemeral: false` in `config edit`)"
    )]
    Ephemeral {
        /// The member.
        member: String,
        /// They.
        instances: String,
    },
    /// It does not run, and would take its instances with it.
    #[error(
        "{member} does not run, and its instances would be lost with it ({instances}): start it with the number of nodes of \
         before, so that they can be moved, or delete them or the member in the engine"
    )]
    Down {
        /// The member.
        member: String,
        /// They.
        instances: String,
    },
    /// They do not start on other members.
    #[error(
        "{instances} cannot run on another member than {member}{}: give it what other members have, too, or delete it",
        if *.back { ", and is back there" } else { ", and does not start there either" }
    )]
    Returned {
        /// They.
        instances: String,
        /// Where they come from.
        member: String,
        /// Whether they run there again.
        back: bool,
        /// Why the move failed.
        #[source]
        source: Error,
    },
    /// Its project excludes every other member.
    #[error(
        "instance {instance} has no place but {member}: project {project} is restricted to cluster groups without another \
         member that is online"
    )]
    NoPlace {
        /// The instance.
        instance: String,
        /// Its project.
        project: String,
        /// The member that leaves.
        member: String,
    },
    /// A time limit passed.
    #[error("{what} did not happen within {} s", after.as_secs())]
    Patience {
        /// What was waited for.
        what: &'static str,
        /// The time limit.
        after: Duration,
    },
    /// The daemon died meanwhile and has not recovered.
    #[error("cannot {action}: the engine was killed meanwhile and now {what}")]
    Interrupted {
        /// The interrupted action.
        action: &'static str,
        /// What the engine does now.
        what: &'static str,
    },
}

impl IncusError {
    /// Whether the same try comes to the same end until something is changed: what is asked for cannot be.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Preseed(_) | Self::NoDisk(_) | Self::Plan(_) => true,
            Self::Step { source: act::ActError::Engine(e), .. } => e.is_refusal(),
            _ => false,
        }
    }
}
