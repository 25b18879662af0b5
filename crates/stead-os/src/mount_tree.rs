//! Assembles bind mounts into a detached mount tree, which a child process can attach in its own mount namespace.
//!
//! The tree is built in a short-lived process with a private mount namespace, and is freed with its last descriptor or
//! attachment. It never appears in the caller's namespace, so nothing that the caller deletes can lead into a source.
//! Requires Linux 5.12.
#![allow(unsafe_code)]

use crate::user_namespace::RootMapping;
use rustix::{
    fs::{CWD, Mode, OFlags, mkdir, open},
    io::{Errno, retry_on_intr},
    mount::{
        MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_change, move_mount,
        open_tree,
    },
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
    },
    process::{Pid, WaitOptions, waitpid},
    thread::{UnshareFlags, unshare_unsafe},
};
use std::{
    ffi::{CStr, CString},
    io,
    io::{IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

/// `MOUNT_ATTR_RDONLY` from linux/mount.h.
const READ_ONLY: u64 = 1;
/// The step numbers that the child reports, in addition to the index of an entry.
const PREPARE: i32 = -1;
const LOCK: i32 = -2;
const BECOME_ROOT: i32 = -3;

/// A mount tree could not be assembled.
#[derive(Debug, thiserror::Error)]
pub enum MountTreeError {
    #[error("cannot mount {}", .0.display())]
    Source(PathBuf, #[source] io::Error),
    #[error("cannot create the user namespace that locks read-only mounts")]
    Lock(#[source] io::Error),
    #[error("cannot create a user namespace for the mounts; run `stead doctor vms` for details")]
    UserNamespace(#[source] io::Error),
    #[error("mounts require Linux 5.12 or later")]
    OldKernel,
    #[error("cannot assemble the mounts")]
    Prepare(#[from] io::Error),
}

/// A directory or file to mount, with everything that is mounted below it.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    pub source: &'a Path,
    pub read_only: bool,
}

/// A detached mount tree, and the directory on which it is attached.
#[derive(Debug)]
pub struct MountTree {
    tree: OwnedFd,
    at: CString,
}

/// An entry with everything that the child needs, because the child must not allocate.
struct Bind {
    source: CString,
    target: CString,
    is_dir: bool,
    read_only: bool,
}

impl MountTree {
    /// Builds a read-only directory in which entry N is mounted under the name `N`. `at` is an empty directory.
    ///
    /// With `lock`, the kernel refuses to make a read-only entry writable again, even for root.
    pub fn build(at: &Path, entries: &[Entry<'_>], lock: bool) -> Result<Self, MountTreeError> {
        let c_path = |path: &Path| CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from);
        let mut binds = Vec::new();
        for (index, Entry { source, read_only }) in entries.iter().copied().enumerate() {
            let metadata = source.metadata().map_err(|e| MountTreeError::Source(source.to_owned(), e))?;
            let (source, target) = (c_path(source)?, c_path(&at.join(index.to_string()))?);
            binds.push(Bind { source, target, is_dir: metadata.is_dir(), read_only });
        }
        let at = c_path(at)?;
        let mapping = RootMapping::unless_root();
        match in_child(|| assemble(&at, &binds, lock, mapping.as_ref()))? {
            Ok(tree) => Ok(Self { tree, at }),
            Err((_, Errno::NOSYS)) => Err(MountTreeError::OldKernel),
            Err((BECOME_ROOT, e)) => Err(MountTreeError::UserNamespace(e.into())),
            Err((LOCK, e)) => Err(MountTreeError::Lock(e.into())),
            Err((step, e)) => Err(match usize::try_from(step).ok().and_then(|index| entries.get(index)) {
                Some(entry) => MountTreeError::Source(entry.source.to_owned(), e.into()),
                None => MountTreeError::Prepare(e.into()),
            }),
        }
    }

    /// Attaches the tree in the calling process's mount namespace, which must be private. Async-signal-safe.
    pub fn attach(&self) -> Result<(), Errno> {
        attach(self.tree.as_fd(), &self.at)
    }
}

/// The tree, or the step that failed.
type Outcome = Result<OwnedFd, (i32, Errno)>;

/// Runs in the child, and only makes system calls.
fn assemble(at: &CStr, binds: &[Bind], lock: bool, mapping: Option<&RootMapping>) -> Outcome {
    // SAFETY: `unshare` is unsafe only with `UnshareFlags::FILES`.
    let unshare = |flags| unsafe { unshare_unsafe(flags) };
    let enter = || mapping.map_or(Ok(()), RootMapping::enter).and_then(|()| unshare(UnshareFlags::NEWNS));
    enter().map_err(|e| (if mapping.is_some() { BECOME_ROOT } else { PREPARE }, e))?;
    let prepare = || {
        mount_change(c"/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        mount(c"stead", at, c"tmpfs", MountFlags::empty(), c"mode=0755")?;
        // Keep the tree out of the copy of a source that contains `at`.
        mount_change(at, MountPropagationFlags::UNBINDABLE)
    };
    prepare().map_err(|e| (PREPARE, e))?;
    for (step, bind) in (0..).zip(binds) {
        add(bind).map_err(|e| (step, e))?;
    }
    let seal = || {
        mount_change(at, MountPropagationFlags::PRIVATE)?;
        // The path may be inaccessible from a new user namespace, but the working directory stays valid.
        rustix::process::chdir(at)?;
        set_read_only(CWD, 0)
    };
    seal().map_err(|e| (PREPARE, e))?;
    if lock {
        // Mounts that are copied into a less privileged namespace have their flags locked (mount_namespaces(7)), and
        // further copies inherit the lock.
        unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWNS).map_err(|e| (LOCK, e))?;
    }
    copy_tree(c".").map_err(|e| (PREPARE, e))
}

fn add(bind: &Bind) -> Result<(), Errno> {
    let tree = copy_tree(&bind.source)?;
    if bind.read_only {
        set_read_only(tree.as_fd(), OpenTreeFlags::AT_RECURSIVE.bits())?;
    }
    match bind.is_dir {
        true => mkdir(&*bind.target, Mode::RWXU)?,
        false => drop(open(&*bind.target, OFlags::CREATE | OFlags::WRONLY, Mode::RUSR)?),
    }
    attach(tree.as_fd(), &bind.target)
}

fn copy_tree(path: &CStr) -> Result<OwnedFd, Errno> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    open_tree(CWD, path, flags)
}

fn attach(tree: BorrowedFd<'_>, at: &CStr) -> Result<(), Errno> {
    move_mount(tree, c"", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
}

/// Calls mount_setattr(2), which rustix does not wrap.
fn set_read_only(tree: BorrowedFd<'_>, flags: u32) -> Result<(), Errno> {
    // `struct mount_attr`: attr_set, attr_clr, propagation and userns_fd.
    let attr = [READ_ONLY, 0, 0, 0];
    let (fd, flags) = (tree.as_raw_fd(), flags | OpenTreeFlags::AT_EMPTY_PATH.bits());
    // SAFETY: the kernel reads the path up to its terminator, and `attr` up to the given size.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, attr.as_ptr(), size_of_val(&attr))
    };
    match result {
        0 => Ok(()),
        _ => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)),
    }
}

/// Runs `work` in a forked child, because only a single-threaded process can create a user namespace. `work` must be
/// async-signal-safe.
fn in_child(work: impl FnOnce() -> Outcome) -> io::Result<Outcome> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    // SAFETY: the child only makes system calls and then exits, so it uses no lock that another thread might hold.
    let child = match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        pid => Pid::from_raw(pid),
    };
    let Some(child) = child else {
        let outcome = work();
        let (step, number) = outcome.as_ref().err().map_or((0, 0), |(step, e)| (*step, e.raw_os_error()));
        let (step, number) = (step.to_ne_bytes(), number.to_ne_bytes());
        let tree = outcome.as_ref().ok().map(AsFd::as_fd);
        let mut control = SendAncillaryBuffer::new(&mut space);
        if tree.is_some() {
            control.push(SendAncillaryMessage::ScmRights(tree.as_slice()));
        }
        let _ = sendmsg(
            &theirs,
            &[IoSlice::new(&step), IoSlice::new(&number)],
            &mut control,
            SendFlags::NOSIGNAL,
        );
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(0) }
    };
    retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()))?;
    let (mut step, mut number, mut control) = ([0; 4], [0; 4], RecvAncillaryBuffer::new(&mut space));
    let mut parts = [IoSliceMut::new(&mut step), IoSliceMut::new(&mut number)];
    recvmsg(&ours, &mut parts, &mut control, RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC)?;
    let tree = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok(match (tree, i32::from_ne_bytes(number)) {
        (Some(tree), _) => Ok(tree),
        // The kernel drops the descriptor if this process has too many open files.
        (None, 0) => Err((PREPARE, Errno::MFILE)),
        (None, number) => Err((i32::from_ne_bytes(step), Errno::from_raw_os_error(number))),
    })
}
