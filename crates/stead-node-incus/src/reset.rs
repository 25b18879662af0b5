//! Resets an engine that was interrupted while forming or joining a cluster.
//!
//! Such a server can restart with a local database that names a cluster, although that cluster has no record of the
//! server. No API call repairs this. The journal shows that the engine was never used, so its database can be deleted.
//! As a safeguard, nothing is changed if any storage pool contains files.

use super::{daemon, disk};
use rustix::{
    mount::{UnmountFlags, unmount},
    process::Signal,
};
use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};
use stead_init::sys::blocking::blocking;

/// The engine could not be reset.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// A pool may contain user data.
    #[error(
        "the partially initialised engine was left unchanged because a storage pool contains files ({0}): \
         move them elsewhere"
    )]
    InUse(PathBuf),
    #[error("cannot {action} {path}")]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the engine's socket is held by process {pid} ({name:?}), which is not an engine")]
    NotEngine {
        pid: i32,
        /// The process's executable name.
        name: String,
    },
    #[error("engine process {0} did not exit after SIGKILL")]
    Alive(i32),
}

/// Kills the daemon, discards its database and cluster certificate, and removes its empty pools. The supervisor then
/// restarts the daemon.
///
/// # Errors
/// Nothing has been changed if the error is [`ResetError::InUse`] or [`ResetError::NotEngine`].
pub async fn reset(socket: &Path, directory: &Path) -> Result<(), ResetError> {
    let (socket, owned) = (socket.to_owned(), directory.to_owned());
    let (stopped, discarded) = blocking(move || stop_and_discard(&socket, &owned)).await?;
    daemon::signal(&stopped, Signal::KILL);
    daemon::await_exit(&stopped).await.map_err(ResetError::Alive)?;
    discarded?;
    let pools = directory.join("storage-pools");
    blocking(move || {
        entries(&pools).iter().try_for_each(|pool| remove_pool(pool).map_err(failed("remove", pool)))
    })
    .await
}

/// Suspends the daemon and discards its database. Returns the suspended PIDs, which the caller must kill, and whether
/// the database could be discarded. Blocks on I/O.
fn stop_and_discard(
    socket: &Path,
    directory: &Path,
) -> Result<(BTreeSet<i32>, Result<(), ResetError>), ResetError> {
    for pool in entries(&directory.join("storage-pools")) {
        if !disk::only_directories(&pool).unwrap_or(false) {
            return Err(ResetError::InUse(pool));
        }
    }
    check_socket_owner(socket)?;
    // The daemon must not write while its files are removed. Use SIGSTOP, because the supervisor would restart a killed
    // daemon. Repeat if a new process has appeared, because it may have opened the old database.
    let mut stopped = BTreeSet::new();
    let discarded = loop {
        let daemons = daemon::running(directory);
        daemon::signal(&daemons, Signal::STOP);
        stopped.extend(daemons);
        let discarded = discard(directory);
        if discarded.is_err() || daemon::running(directory).is_subset(&stopped) {
            break discarded;
        }
    };
    Ok((stopped, discarded))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ResetError + use<> {
    let path = path.to_owned();
    move |source| ResetError::File { action, path, source }
}

/// Lists a directory, or returns nothing if it does not exist.
pub fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|e| e.path()).collect()
}

/// Fails if a process other than an engine listens on the engine's socket.
fn check_socket_owner(socket: &Path) -> Result<(), ResetError> {
    let Ok(pid) = daemon::listener(socket) else { return Ok(()) };
    let pid = pid.as_raw_nonzero().get();
    match daemon::executable(pid) {
        Some(name) if !daemon::is_engine(&name) => Err(ResetError::NotEngine { pid, name }),
        _ => Ok(()),
    }
}

/// Deletes the database and the cluster certificate. The daemon must be stopped.
///
/// The database is renamed before it is deleted. A crash therefore leaves either the complete old database, which is
/// then reset again, or no database.
pub fn discard(directory: &Path) -> Result<(), ResetError> {
    for name in ["cluster.crt", "cluster.key", "cluster.ca"] {
        let path = directory.join(name);
        stead_os::ignore_missing(fs::remove_file(&path)).map_err(failed("remove", &path))?;
    }
    let (database, aside) = (directory.join("database"), directory.join("database.half-formed"));
    stead_os::ignore_missing(fs::remove_dir_all(&aside)).map_err(failed("remove", &aside))?;
    stead_os::ignore_missing(fs::rename(&database, &aside)).map_err(failed("rename", &database))?;
    let _ = fs::remove_dir_all(&aside);
    Ok(())
}

/// Unmounts and removes a pool. Fails if it contains files or its disk is busy.
pub fn remove_pool(pool: &Path) -> io::Result<()> {
    loop {
        match unmount(pool, UnmountFlags::empty()) {
            // There may be another mount underneath.
            Ok(()) => {}
            // Not a mount point, as with the `dir` driver. Without privileges, the kernel does not say so.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::PERM) => break,
            Err(rustix::io::Errno::NOENT) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
    }
    remove_directories(pool)
}

/// Removes a tree of empty directories. Fails at the first file and never removes one.
fn remove_directories(tree: &Path) -> io::Result<()> {
    for entry in fs::read_dir(tree)? {
        remove_directories(&entry?.path())?;
    }
    fs::remove_dir(tree)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn discards_the_database_and_empty_pools() {
        let dir = tempfile::tempdir().unwrap();
        let at = |p: &str| dir.path().join(p);
        for d in ["database/global", "storage-pools/default/containers", "images"] {
            fs::create_dir_all(at(d)).unwrap();
        }
        for f in ["database/local.db", "cluster.crt", "cluster.key", "server.crt"] {
            fs::write(at(f), "x").unwrap();
        }
        reset(&at("unix.socket"), dir.path()).await.unwrap();
        for gone in
            ["database", "database.half-formed", "cluster.crt", "cluster.key", "storage-pools/default"]
        {
            assert!(!at(gone).exists(), "{gone} still exists");
        }
        assert!(at("server.crt").exists() && at("images").exists());
    }

    #[tokio::test]
    async fn files_in_a_pool_prevent_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("database")).unwrap();
        fs::create_dir_all(dir.path().join("storage-pools/default/containers/c1")).unwrap();
        fs::write(dir.path().join("storage-pools/default/containers/c1/rootfs"), "x").unwrap();
        let e = reset(&dir.path().join("unix.socket"), dir.path()).await.unwrap_err();
        assert!(matches!(e, ResetError::InUse(_)));
        assert!(dir.path().join("database").exists());
    }

    #[tokio::test]
    async fn only_kills_engine_processes() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("unix.socket");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let e = reset(&socket, dir.path()).await.unwrap_err();
        assert!(matches!(e, ResetError::NotEngine { .. }), "{e}");
    }
}
