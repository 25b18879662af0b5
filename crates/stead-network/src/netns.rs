//! Creates, removes and enters named network namespaces. It uses the same conventions as `ip netns`.
//!
//! Only individual threads enter a namespace, never the whole process. Other modules manage what is inside a namespace.

pub use rustix::net::AddressFamily;

use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    mount::{MountPropagationFlags, UnmountFlags},
    net::{SocketFlags, SocketType, socket_with},
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space},
};
use std::{
    fs, io,
    net::TcpStream,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
};
use stead_os::route::Routes;
use stead_supervisor::{files::Lock, sys};

/// The directory in which `ip netns` keeps named namespaces.
const DIR: &str = "/run/netns";
/// The directory of the lock that guards `DIR`.
const LOCK_DIR: &str = "/run/stead";
/// The `f_type` of the namespace filesystem (linux/magic.h).
const NSFS_MAGIC: i64 = 0x6e73_6673;

/// Returns the path on which a named namespace is mounted.
pub fn path(netns: &str) -> PathBuf {
    Path::new(DIR).join(netns)
}

/// Opens a named namespace. Fails with `NotFound` if it does not exist.
pub fn open(netns: &str) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open(path(netns), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    if rustix::fs::fstatfs(&fd)?.f_type as i64 != NSFS_MAGIC {
        return Err(Errno::NOENT.into());
    }
    Ok(fd)
}

fn inode(process: &str) -> Option<u64> {
    Some(fs::metadata(format!("/proc/{process}/ns/net")).ok()?.ino())
}

/// Returns the inode number of the calling thread's namespace.
pub(crate) fn own_inode() -> Option<u64> {
    inode("thread-self")
}

/// Returns whether the calling thread is in the namespace of PID 1, or `None` if it may not inspect that process. Some
/// sandboxes deny this even to root.
pub(crate) fn is_host() -> Option<bool> {
    Some(own_inode()? == inode("1")?)
}

/// Creates a named namespace. Returns `false` if it already exists.
pub fn create(netns: &str) -> io::Result<bool> {
    fs::create_dir_all(DIR)?;
    let _lock = lock()?;
    if open(netns).is_ok() {
        return Ok(false);
    }
    share()?;
    let file = path(netns);
    fs::File::options().append(true).create(true).open(&file)?;
    on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        Ok(rustix::mount::mount_bind("/proc/thread-self/ns/net", &file)?)
    })?;
    Ok(true)
}

/// Removes a namespace's name. The kernel destroys the namespace when its last user exits. Idempotent.
pub fn remove(netns: &str) -> io::Result<()> {
    if !Path::new(DIR).exists() {
        return Ok(());
    }
    let _lock = lock()?;
    let file = path(netns);
    while open(netns).is_ok() {
        rustix::mount::unmount(&file, UnmountFlags::DETACH)?;
    }
    stead_os::ignore_missing(fs::remove_file(&file))?;
    // Undo `share` once the last name is gone. The unmount fails if other names remain.
    if fs::read_dir(DIR)?.next().is_none() {
        let _ = rustix::mount::unmount(DIR, UnmountFlags::NOFOLLOW);
    }
    Ok(())
}

/// Takes the lock that serialises adding and removing names. The lock file is outside `DIR`, because an open file
/// inside `DIR` would keep the mount busy.
fn lock() -> io::Result<Lock> {
    fs::create_dir_all(LOCK_DIR)?;
    Lock::wait(&Path::new(LOCK_DIR).join("netns.lock"))
}

/// Makes the directory a shared mount, as `ip netns add` does. Otherwise the next `ip netns add` would mount over it
/// and hide Stead's namespaces.
fn share() -> io::Result<()> {
    let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    match rustix::mount::mount_change(DIR, shared) {
        Err(Errno::INVAL) => {
            rustix::mount::mount_bind_recursive(DIR, DIR)?;
            Ok(rustix::mount::mount_change(DIR, shared)?)
        }
        other => Ok(other?),
    }
}

/// Creates unconnected, non-blocking TCP sockets in a named namespace, and opens the namespace's routing table. The
/// sockets stay in that namespace and can be used from any thread.
pub fn sockets(netns: &str, family: AddressFamily, count: usize) -> io::Result<(Vec<TcpStream>, Routes)> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    inside(open(netns)?.as_fd(), || {
        let sockets = (0..count).map(|_| Ok(socket_with(family, SocketType::STREAM, flags, None)?.into()));
        Ok((sockets.collect::<io::Result<_>>()?, Routes::open()?))
    })
}

/// Permanently moves the calling thread, but not its process, into a named namespace.
pub fn enter_thread(netns: &str) -> io::Result<()> {
    enter(open(netns)?.as_fd())
}

/// Moves the calling thread, but not its process, into an open network namespace.
pub fn enter(netns: BorrowedFd<'_>) -> io::Result<()> {
    Ok(move_into_link_name_space(netns, Some(LinkNameSpaceType::Network))?)
}

/// Runs `work` on a dedicated thread inside the namespace.
pub fn inside<T: Send>(netns: BorrowedFd<'_>, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    on_thread(|| {
        enter(netns)?;
        work()
    })
}

/// Runs `work` on a short-lived thread, so that namespace changes affect no other code.
pub fn on_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, work)?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
