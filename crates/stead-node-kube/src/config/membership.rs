//! Records the node's cluster membership in a file. The file is in the Kubernetes state directory, so the record and
//! the state are always kept or lost together.

use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
};
use stead_core::format::{self, Format, Stored};
use stead_init::sys::files;

const FILE: &str = "stead.json";

/// How far the node has progressed in forming or joining a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Bootstrap has not started.
    #[default]
    Fresh,
    /// Forming or joining has started but not finished. The node holds no user data.
    Forming,
    Member,
    /// A restore from backup is replacing the database and keys.
    Restoring,
}

/// The stored membership record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Membership {
    pub phase: Phase,
    /// Whether the node joined as a control plane.
    #[serde(default)]
    pub control_plane: bool,
    /// The last known API server addresses.
    #[serde(default)]
    pub control_planes: Vec<SocketAddr>,
    /// Whether this is the only control plane.
    #[serde(default)]
    #[serde(rename = "alone")]
    pub single_control_plane: bool,
    /// Whether this node's etcd data is being replaced with a copy from the other members.
    #[serde(default)]
    pub replacing: bool,
}

impl Stored for Membership {
    const FORMAT: Format = Format::new("Kubernetes membership record");
}

#[derive(Debug, Clone)]
pub struct MembershipFile(PathBuf);

impl MembershipFile {
    pub fn new(directory: &Path) -> Self {
        Self(directory.join(FILE))
    }

    /// Reads the record. If the file does not exist, the phase is [`Phase::Fresh`]. A damaged file is an error, because
    /// the Kubernetes state in the same directory may still be in use.
    pub fn read(&self) -> io::Result<Membership> {
        match fs::read(&self.0) {
            Ok(text) => Ok(format::decode(text)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Membership::default()),
            Err(e) => Err(e),
        }
    }

    /// Replaces the file atomically and syncs it to disk.
    pub fn write(&self, membership: &Membership) -> io::Result<()> {
        files::replace(&self.0, &serde_json::to_vec_pretty(&format::encode(membership)?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_testkit::released::assert_opens;

    #[test]
    fn records_of_earlier_releases_open() {
        assert_opens::<Membership>("membership.");
    }
}
