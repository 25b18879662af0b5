//! Parses a script's positional arguments.
//!
//! The order follows `one_vmm_exec.rb` in OpenNebula 5.8 to 7.x, which appends `<vmid> <host>` to each action's
//! arguments.

use super::Script;
use crate::ids::{IdError, InstanceName, VmId, path};
use std::{path::PathBuf, str::FromStr};

/// A script was invoked with an unknown name or invalid arguments.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("unknown script {0:?}")]
    Script(String),
    #[error("{script} expects {} arguments ({}, vm id, host), but got {found}", .expected.len() + 2, .expected.join(", "))]
    Count {
        script: &'static str,
        /// The names of the arguments before `<vmid> <host>`.
        expected: &'static [&'static str],
        found: usize,
    },
    #[error(transparent)]
    Argument(#[from] IdError),
}

/// A script's arguments, whose count has been validated. Scripts parse only the arguments they need, since values such
/// as the bridge, model and index are also in the document.
#[derive(Debug, Clone, Copy)]
pub struct Words<'w> {
    words: &'w [&'w str],
    own: usize,
}

impl<'w> Words<'w> {
    pub(super) fn of(script: &Script, words: &'w [&'w str]) -> Result<Self, CallError> {
        let own = script.arguments.len();
        if words.len() == own + 2 {
            Ok(Self { words, own })
        } else {
            Err(CallError::Count { script: script.name, expected: script.arguments, found: words.len() })
        }
    }
    /// Parses the VM ID, which follows the script's own arguments.
    pub(super) fn vm(&self) -> Result<VmId, CallError> {
        self.read(self.own)
    }
    /// Returns the argument at index `at` without parsing it.
    pub(super) fn text(&self, at: usize) -> &'w str {
        self.words[at]
    }
    /// Parses the argument at index `at` as an ID or name.
    pub(super) fn read<T: FromStr<Err = IdError>>(&self, at: usize) -> Result<T, CallError> {
        Ok(self.words[at].parse()?)
    }
    /// Parses the argument at index `at` as an instance name.
    pub(super) fn instance(&self, at: usize) -> Result<InstanceName, CallError> {
        self.read(at)
    }
    /// Parses the argument at index `at` as an absolute path.
    pub(super) fn path(&self, at: usize, what: &'static str) -> Result<PathBuf, CallError> {
        Ok(path(what, self.words[at])?)
    }
}
