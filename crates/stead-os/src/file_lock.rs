//! Detects byte-range locks held by other processes.

#![allow(unsafe_code)] // rustix does not wrap F_OFD_GETLK

use std::{fs::File, io, os::fd::AsRawFd};

/// Returns whether another open file description holds a read or write lock on this byte. Does not take a lock.
///
/// # Errors
/// Fails if the filesystem does not support locks.
pub fn is_locked(file: &File, byte: i64) -> io::Result<bool> {
    // SAFETY: `flock` contains only integers, so all zeros is a valid value.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::F_WRLCK as _;
    lock.l_whence = libc::SEEK_SET as _;
    lock.l_start = byte;
    lock.l_len = 1;
    // SAFETY: the descriptor is open, and `lock` outlives the call that writes to it.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_GETLK, &raw mut lock) } {
        0 => Ok(i32::from(lock.l_type) != libc::F_UNLCK),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[stead_testkit::stead_test(files, programs("python3"))]
    fn only_locks_of_other_processes_are_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(!is_locked(file.as_file(), 100).unwrap());
        let script = "import fcntl,sys; f=open(sys.argv[1],'r+'); fcntl.lockf(f,fcntl.LOCK_EX,1,100); print(1,flush=True); sys.stdin.read()";
        let mut other = Command::new("python3");
        other.args(["-c", script]).arg(file.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut other = other.spawn().unwrap();
        io::Read::read_exact(other.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert_eq!([99, 100, 101].map(|byte| is_locked(file.as_file(), byte).unwrap()), [false, true, false]);
        drop(other.stdin.take());
        other.wait().unwrap();
    }
}
