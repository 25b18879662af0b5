//! The inputs for resolving a machine.

use super::member::Member;
use crate::source::Program;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use stead_core::{Digest, NodeName};
use stead_spec::{MachineFile, node::AgentSpec};

/// The inputs for resolving a machine.
#[derive(Debug, Clone, Copy)]
pub struct MachineParams<'a> {
    pub file: &'a MachineFile,
    /// The directory that relative paths in `file` are resolved against.
    pub base: &'a Path,
    pub name: &'a NodeName,
    /// The machine's state directory. Resolving does not create or modify it.
    pub dir: &'a Path,
    /// The image to boot, or `None` if the machine boots a plain kernel.
    pub image: Option<&'a Digest>,
    /// What runs on the serial console. This applies only to machines that boot an image.
    pub console: Console<'a>,
    /// `None` disables the agent.
    pub agent: Option<&'a AgentEndpoint>,
    pub member: Option<&'a Member>,
    /// Disk serials by path. Disks that are not listed get a serial from their position in the file.
    pub serials: Option<&'a BTreeMap<PathBuf, String>>,
}

/// The process that runs on an image's serial console.
#[derive(Debug, Clone, Copy)]
pub enum Console<'a> {
    /// A shell, with the terminal size if it is known.
    Shell(Option<TerminalSize>),
    /// The machine's main program.
    Program(&'a Program),
    /// Nothing runs on the console. It shows only kernel and init messages.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// The loopback port that is forwarded to a machine's agent, and the agent's TLS configuration.
#[derive(Debug)]
pub struct AgentEndpoint {
    pub(crate) port: u16,
    pub(crate) agent: AgentSpec,
}
