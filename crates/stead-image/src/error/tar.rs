//! Errors from tar archives.

use std::io;

/// An error from reading or validating a tar archive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TarError {
    /// An entry violates the policy.
    #[error("entry {entry:?} {reason}")]
    Rejected {
        /// The entry's name as stored in the archive.
        entry: String,
        /// A phrase that follows the name, such as "is a device node".
        reason: String,
    },
    /// The archive exceeds a size limit.
    #[error("the archive has more than {limit} {unit}")]
    TooLarge {
        /// The unit of the limit, such as `entries` or `bytes`.
        unit: &'static str,
        limit: u64,
    },
    /// The archive is not a well-formed tar.
    #[error("{detail}")]
    Malformed { detail: String },
    /// Reading or decompressing the archive failed.
    #[error("cannot read the archive")]
    Read(#[source] io::Error),
    /// The consumer of the entries failed.
    #[error("cannot write the archive's entries")]
    Write(#[source] io::Error),
}

impl TarError {
    /// Classifies a failure to copy an entry to a file. An error without an errno comes from a malformed archive.
    pub(crate) fn of_copy(error: io::Error) -> Self {
        if error.raw_os_error().is_some() { Self::Write(error) } else { Self::Read(error) }
    }
}
