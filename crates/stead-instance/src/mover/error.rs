//! Why a step of a move has failed. Each message continues a sentence about the instance.

use crate::{protection::Unprotected, temporary::ORIGINAL_PREFIX};
use stead_core::engine_names::MemberName;
use stead_core::{format::FormatError, instance::IDENTITY};
use stead_os::chain;

/// Fragments of the error that the engine reports when the target has no space for a copy. The preflight check can miss
/// a full target, because btrfs reserves some of its free space for metadata.
const TARGET_IS_FULL: [&str; 2] = ["Failed migration on target", "No space left on device"];

#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    /// The engine has rejected a request.
    #[error("{}", chain(.0.as_ref()))]
    Engine(Box<stead_incus::Error>),
    #[error("it is now on {at}, not on {from}")]
    Elsewhere { at: String, from: MemberName },
    #[error("it no longer exists")]
    Deleted,
    #[error("it was deleted, and another instance has taken its name")]
    Replaced,
    /// Nothing may be renamed, copied or deleted in this state.
    #[error(
        "another instance has taken its name, so it is still named {ORIGINAL_PREFIX}{0}; rename the other instance"
    )]
    NameTaken(String),
    #[error("cannot read {IDENTITY} of {name}: {cause}")]
    Record { name: String, cause: FormatError },
    /// The instance has changed during its copy, in a way that the copy would lose.
    #[error("{0}")]
    NotCopyable(String),
    /// The instance's custom volumes cannot follow it.
    #[error("{0}")]
    Volumes(String),
    /// The instance runs, but its check fails.
    #[error("{0}")]
    NotServing(String),
    #[error(transparent)]
    Unprotected(Unprotected),
    #[error("it has no safety copy: {0}")]
    NoSafetyCopy(String),
    #[error("the server reported a successful move, but the instance is on {0}")]
    NotMoved(String),
    #[error("it did not stop within {seconds} s and is still running: {cause}")]
    Stop { seconds: u64, cause: Box<Self> },
    #[error("it failed to start: {0}")]
    Start(Box<Self>),
    #[error("it stopped right after starting")]
    StoppedAtOnce,
    /// After an interrupted move, the instance's volume may be incomplete.
    #[error(
        "it was not started, because {other} may have a better copy: {reason}; `stead fleet repair` shows \
         how to put that copy back or discard it"
    )]
    Unconfirmed { other: MemberName, reason: String },
    #[error("it is running but cannot be frozen: {0}")]
    Freeze(Box<Self>),
    #[error("it cannot be moved back to {to}: {cause}")]
    MoveBack { to: String, cause: Box<Self> },
    #[error("it is named {name} on {member} and cannot be renamed back: {cause}")]
    RenameBack { name: String, member: String, cause: Box<Self> },
    #[error("on {at}, {there}; {back}")]
    StartsNowhere { at: String, there: Box<Self>, back: Box<Self> },
}

impl MoveError {
    pub fn is_target_full(&self) -> bool {
        matches!(self, Self::Engine(_)) && TARGET_IS_FULL.iter().all(|words| self.to_string().contains(words))
    }
}
