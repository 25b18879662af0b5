//! The volumes that several nodes of one cluster share, and that are deleted with it.
//!
//! ```text
//! <cluster>/shared/<name>/data/   the files that the services see
//! <cluster>/shared.tar            all volumes of a cluster that comes from a copy, until a node starts
//! ```

use super::volumes::COPY_TIMEOUT;
use crate::ClusterError;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};
use stead_files::state;
use stead_os::Program;

const DIRECTORY: &str = "shared";
/// Snapshots and saved clusters have this file, which keeps the owners and modes of the services' files.
pub const ARCHIVE: &str = "shared.tar";

/// Returns where the directory is that a node has at `on_node`.
pub(crate) fn directory(cluster_dir: &Path, on_node: &str) -> PathBuf {
    cluster_dir.join(DIRECTORY).join(Path::new(on_node).file_name().unwrap_or_default())
}

fn tar(action: &str, archive: &Path, directory: &Path) -> Program {
    let options = ["--numeric-owner", "--preserve-permissions", "--xattrs", "--xattrs-include=*", "--sparse"];
    let program = Program::new("tar").package("tar").arg(action).args(options).timeout(COPY_TIMEOUT);
    program.arg("--file").arg(archive).arg("--directory").arg(directory)
}

/// Writes [`ARCHIVE`] to the directory `to`, unless the stopped cluster has no shared volumes. Blocks.
pub fn pack(cluster_dir: &Path, to: &Path) -> Result<(), ClusterError> {
    let (volumes, archive) = (cluster_dir.join(DIRECTORY), to.join(ARCHIVE));
    let packed = match volumes.exists() {
        true => tar("--create", &archive, &volumes).arg(".").run().map(drop).map_err(io::Error::other),
        false if cluster_dir.join(ARCHIVE).exists() => {
            stead_files::copy_sparse(&cluster_dir.join(ARCHIVE), &archive)
        }
        false => Ok(()),
    };
    packed.map_err(ClusterError::file("copy", volumes))
}

/// Gives a cluster that comes from a copy its volumes. Blocks.
pub(crate) fn unpack(cluster_dir: &Path) -> Result<(), ClusterError> {
    let (volumes, archive) = (cluster_dir.join(DIRECTORY), cluster_dir.join(ARCHIVE));
    if !archive.exists() {
        return Ok(());
    }
    if !volumes.exists() {
        let unfinished = volumes.with_extension("new");
        if unfinished.exists() {
            state::remove_tree(&unfinished)?;
        }
        state::private_dir(&unfinished)?;
        let extract = || -> io::Result<()> {
            tar("--extract", &archive, &unfinished).run().map_err(io::Error::other)?;
            rustix::fs::syncfs(File::open(&unfinished)?)?;
            fs::rename(&unfinished, &volumes)?;
            stead_files::sync_dir(cluster_dir)
        };
        extract().map_err(ClusterError::file("unpack", &archive))?;
    }
    fs::remove_file(&archive).map_err(ClusterError::file("remove", archive))
}
