//! The moments in a service's life that a fault can wait for.

use super::FilePattern;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A class of system calls on a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Call {
    /// `write` and its variants.
    Write,
    /// `fsync`, `fdatasync` or `sync_file_range`, also of a directory.
    Sync,
    /// `truncate`, `ftruncate` or `fallocate`.
    Resize,
    /// `rename` and its variants. The file is the new name.
    Rename,
    /// `unlink`, `unlinkat` or `rmdir`.
    Delete,
}

/// The service's previous call on the same file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Previous {
    /// It has made none since it started, or since it deleted the file.
    Nothing,
    Write,
    Sync,
    Resize,
    Rename,
}

/// An error that a call returns instead of running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum CallError {
    /// An I/O error.
    Eio,
    /// No space is left on the device.
    Enospc,
}

/// What a trigger counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Sign {
    Call {
        call: Call,
        file: Option<FilePattern>,
        after: Option<Previous>,
    },
    /// A line of the service's output that matches this regular expression.
    Log(String),
}

/// The `nth` occurrence of a sign, counted from the start of the fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Moment {
    pub sign: Sign,
    pub nth: u32,
    /// How long the call is held before the reaction.
    pub hold_us: u64,
}

/// One kind of call on one kind of file, at which a service can crash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CrashPoint {
    pub service: String,
    pub file: FilePattern,
    pub call: Call,
    pub after: Previous,
}

/// What a node observes of its services, so that faults and checks can use it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The services whose system calls a fault can wait for, or `*` for all. Each of their writes, even to a socket,
    /// becomes slower.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<String>,
    /// Whether services write the assertions of Antithesis's SDKs to `/var/log/assertions`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub assertions: bool,
    /// Whether a node with a persistent root keeps its logs in memory, where disk faults do not harm them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub logs: bool,
}

impl Watch {
    /// The entry of [`Self::calls`] that stands for every service.
    pub const ALL: &str = "*";
    /// Each process needs a file of its own here, because the SDKs for Go and Rust truncate theirs.
    pub const ASSERTIONS_DIRECTORY: &str = "/var/log/assertions";
    /// The variable from which the SDKs take their file.
    pub const ASSERTIONS_VARIABLE: &str = "ANTITHESIS_SDK_LOCAL_OUTPUT";
    /// The start of a node's warning that a service runs without being watched.
    pub const FAILURE: &str = "cannot watch the calls of service";

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn has_calls_of(&self, service: &str) -> bool {
        self.calls.iter().any(|name| name == service || name == Self::ALL)
    }
}

impl From<Call> for Previous {
    fn from(call: Call) -> Self {
        match call {
            Call::Write => Self::Write,
            Call::Sync => Self::Sync,
            Call::Resize => Self::Resize,
            Call::Rename => Self::Rename,
            Call::Delete => Self::Nothing,
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Previous {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Formats as `write 3 of *.wal after sync`, or `log line "elected"`.
impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = if self.nth > 1 { format!(" {}", self.nth) } else { String::new() };
        match &self.sign {
            Sign::Log(pattern) => write!(f, "log line{number} {pattern:?}"),
            Sign::Call { call, file, after } => {
                write!(f, "{call}{number}")?;
                file.iter().try_for_each(|file| write!(f, " of {file}"))?;
                after.iter().try_for_each(|after| write!(f, " after {after}"))
            }
        }
    }
}
