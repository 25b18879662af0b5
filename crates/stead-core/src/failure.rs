//! Classifies errors for the command line and attaches hints to them.
//!
//! Every error type that can reach the command line implements [`Failure`] next to its definition. An error that wraps
//! another error delegates to the inner error. Printing errors is left to the command.

use serde::Serialize;
use std::{error::Error, io};

/// The class of a failure, which determines the exit code. `--json` output shows it in kebab-case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The input is invalid, such as a missing file, a bad name or an unknown node. Retrying cannot help.
    BadInput,
    /// The input is valid, but the operation failed.
    Failed,
    /// A bug in Stead.
    Internal,
    /// The user interrupted the command.
    Interrupted,
}

impl FailureKind {
    /// Returns the exit code: 2 for bad input, 130 (128 + SIGINT) for an interruption, and 1 otherwise.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::BadInput => 2,
            Self::Failed | Self::Internal => 1,
            Self::Interrupted => 130,
        }
    }
}

/// An error that can classify itself and suggest a fix.
///
/// A wrapper error should delegate both methods to its source.
pub trait Failure: Error {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::Failed
    }

    /// Returns a suggested fix. It starts in lowercase and does not repeat the error message.
    fn hint(&self) -> Option<String> {
        None
    }

    fn is_bad_input(&self) -> bool {
        self.failure_kind() == FailureKind::BadInput
    }
}

/// An I/O error is not bad input by default. Only the caller knows whether the user supplied the path.
impl Failure for io::Error {}

/// Stead produced the JSON that these errors refer to, so they do not count as bad input.
impl Failure for serde_json::Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bad_input_exits_with_2() {
        use FailureKind::{BadInput, Failed, Internal, Interrupted};
        assert_eq!([BadInput, Failed, Internal, Interrupted].map(FailureKind::exit_code), [2, 1, 1, 130]);
    }
}
