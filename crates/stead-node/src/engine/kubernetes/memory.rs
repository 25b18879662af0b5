//! What a node remembers of its membership, in a file beside the state of Kubernetes, so that both live and die together.

use crate::files;
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
};
use stead_model::format::{self, Format, Stored};

/// Name of the file in the engine's directory.
const FILE: &str = "stead.json";

/// How far the membership is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nothing has begun.
    #[default]
    Fresh,
    /// A new cluster or a join was begun, and nobody has used it yet.
    Forming,
    /// A member.
    Member,
    /// What was made from a backup takes the place of what there is.
    Restoring,
}

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Memory {
    /// How far.
    pub phase: Phase,
    /// The part that it has as a member.
    #[serde(default)]
    pub control_plane: bool,
    /// Where the API answered last.
    #[serde(default)]
    pub control_planes: Vec<SocketAddr>,
    /// Whether it is the only control plane.
    #[serde(default)]
    pub alone: bool,
    /// Whether its database is being replaced by a copy of the others'.
    #[serde(default)]
    pub replacing: bool,
}

impl Stored for Memory {
    const FORMAT: Format = Format::new("Kubernetes membership record");
}

/// The file.
#[derive(Debug, Clone)]
pub struct MemoryFile(PathBuf);

impl MemoryFile {
    /// The file in this directory.
    pub fn new(directory: &Path) -> Self {
        Self(directory.join(FILE))
    }

    /// What it says; [`Phase::Fresh`] when there is none.
    ///
    /// # Errors
    /// It cannot be read or is damaged: then nobody knows whether the state beside it is in use.
    pub fn read(&self) -> io::Result<Memory> {
        match fs::read(&self.0) {
            Ok(text) => Ok(format::decode(text)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Memory::default()),
            Err(e) => Err(e),
        }
    }

    /// Replaces it; it is on disk when this returns.
    ///
    /// # Errors
    /// Those of writing.
    pub fn write(&self, memory: &Memory) -> io::Result<()> {
        files::replace(&self.0, &serde_json::to_vec_pretty(&format::encode(memory)?)?)
    }
}
