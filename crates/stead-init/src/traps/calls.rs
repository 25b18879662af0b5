//! Finds out which file a system call of another thread is about.

use seccompy::SeccompNotif;
use std::{
    ffi::{CStr, OsStr},
    fmt, fs,
    fs::File,
    ops::Range,
    os::unix::{ffi::OsStrExt, fs::FileExt},
    path::{Path, PathBuf},
};
use stead_spec::faults::{Call, Watch};

const MAX_PATH_BYTES: usize = 4096;
/// The last one has the evidence of a check, which a fault must not erase.
const IGNORED_DIRECTORIES: [&str; 5] =
    ["/dev", "/proc", "/sys", crate::container::STATE, Watch::ASSERTIONS_DIRECTORY];

/// Where a call has the name of a file. The numbers are indexes of its arguments.
#[derive(Debug, Clone, Copy)]
enum Name {
    Descriptor(usize),
    Path(usize),
    /// The descriptor of a directory, which the path follows.
    At(usize),
}

/// The number of each intercepted call, its class and its file.
const CALLS: &[(libc::c_long, Call, Name)] = &[
    (libc::SYS_write, Call::Write, Name::Descriptor(0)),
    (libc::SYS_writev, Call::Write, Name::Descriptor(0)),
    (libc::SYS_pwrite64, Call::Write, Name::Descriptor(0)),
    (libc::SYS_pwritev, Call::Write, Name::Descriptor(0)),
    (libc::SYS_pwritev2, Call::Write, Name::Descriptor(0)),
    (libc::SYS_copy_file_range, Call::Write, Name::Descriptor(2)),
    (libc::SYS_splice, Call::Write, Name::Descriptor(2)),
    (SENDFILE, Call::Write, Name::Descriptor(0)),
    (libc::SYS_fsync, Call::Sync, Name::Descriptor(0)),
    (libc::SYS_fdatasync, Call::Sync, Name::Descriptor(0)),
    (SYNC_FILE_RANGE, Call::Sync, Name::Descriptor(0)),
    (libc::SYS_truncate, Call::Resize, Name::Path(0)),
    (libc::SYS_ftruncate, Call::Resize, Name::Descriptor(0)),
    (libc::SYS_fallocate, Call::Resize, Name::Descriptor(0)),
    (libc::SYS_renameat2, Call::Rename, Name::At(2)),
    (libc::SYS_unlinkat, Call::Delete, Name::At(0)),
    (RENAMEAT, Call::Rename, Name::At(2)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, Call::Rename, Name::Path(1)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, Call::Delete, Name::Path(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rmdir, Call::Delete, Name::Path(0)),
];
/// The `libc` crate lacks these numbers for arm64.
const RENAMEAT: libc::c_long = if cfg!(target_arch = "aarch64") { 38 } else { 264 };
const SENDFILE: libc::c_long = if cfg!(target_arch = "aarch64") { 71 } else { 40 };
const SYNC_FILE_RANGE: libc::c_long = if cfg!(target_arch = "aarch64") { 84 } else { 277 };

/// A call on a file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileCall {
    pub call: Call,
    /// Absolute, and without links in its directories.
    pub path: PathBuf,
    /// The old name, for a rename.
    pub source: Option<PathBuf>,
    /// The bytes that a sync covers. Any other call has all bytes.
    pub bytes: Range<u64>,
    pub thread: u32,
}

pub(super) fn numbers() -> Vec<u32> {
    CALLS.iter().map(|(number, ..)| *number as u32).collect()
}

impl FileCall {
    /// Returns `None` for sockets, pipes, devices, deleted and missing files, and if the thread has exited.
    pub(super) fn of(notification: &SeccompNotif) -> Option<Self> {
        let (_, call, name) =
            CALLS.iter().find(|(number, ..)| *number == libc::c_long::from(notification.data.nr))?;
        let path = name.resolve(notification)?;
        let below = |top: &&str| path.as_os_str().as_bytes().strip_prefix(top.as_bytes());
        let is_ignored =
            IGNORED_DIRECTORIES.iter().filter_map(below).any(|rest| matches!(rest, [] | [b'/', ..]));
        if !path.is_absolute() || is_ignored || path.as_os_str().as_bytes().ends_with(b" (deleted)") {
            return None;
        }
        if *call == Call::Delete && path.symlink_metadata().is_err() {
            return None;
        }
        let source = match (call, name) {
            (Call::Rename, Name::At(_)) => Name::At(0).resolve(notification),
            (Call::Rename, _) => Name::Path(0).resolve(notification),
            _ => None,
        };
        let bytes = match (libc::c_long::from(notification.data.nr), notification.data.args) {
            (SYNC_FILE_RANGE, [_, offset, 0, ..]) => offset..u64::MAX,
            (SYNC_FILE_RANGE, [_, offset, length, ..]) => offset..offset.saturating_add(length),
            _ => 0..u64::MAX,
        };
        Some(Self { call: *call, path, source, bytes, thread: notification.pid })
    }
}

impl Name {
    fn resolve(self, SeccompNotif { pid: thread, data, .. }: &SeccompNotif) -> Option<PathBuf> {
        let open_file = |descriptor: i32| match descriptor {
            libc::AT_FDCWD => fs::read_link(format!("/proc/{thread}/cwd")).ok(),
            _ => fs::read_link(format!("/proc/{thread}/fd/{descriptor}")).ok(),
        };
        let (directory, address) = match self {
            Self::Descriptor(index) => return open_file(data.args[index] as i32),
            Self::Path(index) => (libc::AT_FDCWD, data.args[index]),
            Self::At(index) => (data.args[index] as i32, data.args[index + 1]),
        };
        let mut buffer = [0; MAX_PATH_BYTES];
        let length = File::open(format!("/proc/{thread}/mem")).ok()?.read_at(&mut buffer, address).ok()?;
        let path =
            Path::new(OsStr::from_bytes(CStr::from_bytes_until_nul(&buffer[..length]).ok()?.to_bytes()));
        let path = if path.is_absolute() { path.to_owned() } else { open_file(directory)?.join(path) };
        // The kernel names an open file without links, and both names of a file must be equal.
        Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
    }
}

impl fmt::Display for FileCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.call, self.path.display())
    }
}
