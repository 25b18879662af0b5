//! The two error types that parsers and validators share. [`SpecError`](crate::SpecError) adds the file name and line
//! number to them.

use crate::{Failure, FailureKind};

/// A value from a file or a flag is invalid. The message quotes the value and describes the expected form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(pub String);

impl From<ParseError> for String {
    fn from(error: ParseError) -> Self {
        error.0
    }
}

impl Failure for ParseError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}

/// A key in a parsed file violates a validation rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct KeyError {
    /// The path of the key, such as `networks[1].ipv4`.
    pub key: String,
    pub reason: String,
}

impl KeyError {
    pub fn new(key: impl ToString, reason: impl ToString) -> Self {
        Self { key: key.to_string(), reason: reason.to_string() }
    }
}

impl Failure for KeyError {
    fn failure_kind(&self) -> FailureKind {
        FailureKind::BadInput
    }
}
