//! Creates and removes a switch's files: the machine socket, the control socket, and the lock that shows that the
//! switch is running.

use crate::{
    control::{control_path, with_suffix},
    error::SwitchError,
};
use std::{
    fs, io,
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_files::Lock;
use stead_os::{PathContext, PathError, unix_listener};

/// The listen backlog. It is large enough for many machines that start at the same time.
const BACKLOG: i32 = 128;

/// The listening sockets. Their files are removed on drop.
#[derive(Debug)]
pub struct Sockets {
    pub machines: UnixListener,
    pub control: UnixListener,
    files: Files,
}

/// On drop, removes the socket files and then the lock.
#[derive(Debug)]
struct Files {
    sockets: [PathBuf; 2],
    lock_path: PathBuf,
    _lock: Lock,
}

impl Drop for Files {
    fn drop(&mut self) {
        for path in self.sockets.iter().chain([&self.lock_path]) {
            let _ = fs::remove_file(path);
        }
    }
}

impl Sockets {
    /// Creates the sockets with owner-only access, replacing any that a dead switch left behind.
    ///
    /// # Errors
    /// Fails if a switch is already running or the path is in use.
    pub fn create(socket: &Path) -> Result<Self, SwitchError> {
        let lock_path = with_suffix(socket, ".lock");
        let lock = loop {
            let lock = Lock::take(&lock_path, Duration::ZERO).at("create a socket at", socket);
            let Some(lock) = lock.map_err(SwitchError::Bind)? else {
                return Err(SwitchError::AlreadyRunning(socket.to_owned()));
            };
            if lock.is_at(&lock_path).at("read", &lock_path).map_err(SwitchError::Bind)? {
                break lock;
            }
        };
        let mut files = Files { sockets: [PathBuf::new(), PathBuf::new()], lock_path, _lock: lock };
        let mut listen_at = |index: usize, path: PathBuf| {
            remove_stale(&path)?;
            let listener = unix_listener::private(&path, BACKLOG).map_err(SwitchError::Bind)?;
            files.sockets[index] = path;
            Ok::<_, SwitchError>(listener)
        };
        // Create the machine socket last, because its presence signals that the switch is ready.
        let control = listen_at(0, control_path(socket))?;
        let machines = listen_at(1, socket.to_owned())?;
        Ok(Self { machines, control, files })
    }

    /// Returns the path of the machine socket.
    pub fn path(&self) -> &Path {
        &self.files.sockets[1]
    }
}

/// Removes a stale socket. Holding the lock proves that no other switch uses the path, but an unrelated process may
/// still be listening there.
fn remove_stale(path: &Path) -> Result<(), SwitchError> {
    match fs::symlink_metadata(path) {
        Ok(_) if unix_listener::is_stale(path) => {
            fs::remove_file(path).at("remove", path).map_err(SwitchError::Bind)
        }
        Ok(_) => Err(SwitchError::PathExists(path.to_owned())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(SwitchError::Bind(PathError::new("read", path)(e))),
    }
}
