//! The errors that end `stead test` without a verdict.

use std::{io, path::PathBuf};
use stead_core::{Failure, FailureKind};

#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot use {} for the results", path.display())]
    Unusable { path: PathBuf, source: io::Error },
    #[error("{} has files that `stead test` did not write", .0.display())]
    ForeignDirectory(PathBuf),
    #[error("another `stead test` is writing to {}", .0.display())]
    Busy(PathBuf),
    #[error("cannot start a runtime: {0}")]
    Runtime(String),
    #[error("interrupted")]
    Interrupted,
}

impl Failure for ScenarioError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Write { .. } | Self::Runtime(_) => FailureKind::Failed,
            Self::Unusable { .. } | Self::ForeignDirectory(_) | Self::Busy(_) => FailureKind::BadInput,
            Self::Interrupted => FailureKind::Interrupted,
        }
    }

    fn hint(&self) -> Option<String> {
        self.is_bad_input().then(|| "choose another directory with --output".to_owned())
    }
}
