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
    UnknownScript(String),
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

/// A script's arguments, after their number has been checked. Scripts parse only the arguments they need, because
/// values such as the bridge, model and index are also in the VM document.
#[derive(Debug, Clone, Copy)]
pub struct ScriptArgs<'w> {
    values: &'w [&'w str],
    vm_id_index: usize,
}

impl<'w> ScriptArgs<'w> {
    pub(super) fn new(script: &Script, words: &'w [&'w str]) -> Result<Self, CallError> {
        let own = script.arguments.len();
        if words.len() == own + 2 {
            Ok(Self { values: words, vm_id_index: own })
        } else {
            Err(CallError::Count { script: script.name, expected: script.arguments, found: words.len() })
        }
    }
    /// Parses the VM ID, which follows the script's own arguments.
    pub(super) fn vm(&self) -> Result<VmId, CallError> {
        self.parse(self.vm_id_index)
    }
    /// Returns the argument at index `at` without parsing it.
    pub(super) fn text(&self, at: usize) -> &'w str {
        self.values[at]
    }
    /// Parses the argument at index `at` as an ID or name.
    pub(super) fn parse<T: FromStr<Err = IdError>>(&self, at: usize) -> Result<T, CallError> {
        Ok(self.values[at].parse()?)
    }
    /// Parses the argument at index `at` as an instance name.
    pub(super) fn instance(&self, at: usize) -> Result<InstanceName, CallError> {
        self.parse(at)
    }
    /// Parses the argument at index `at` as an absolute path.
    pub(super) fn path(&self, at: usize, what: &'static str) -> Result<PathBuf, CallError> {
        Ok(path(what, self.values[at])?)
    }
}
