//! Finds the process that holds a supervised directory's lock, and rotates its logs.
//!
//! Atomic writes and locking are implemented in `stead-files`.

use std::{
    collections::HashMap,
    fs,
    fs::File,
    future::ready,
    io,
    io::{Read, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::format::Stored;
pub use stead_files::{Durability, Lock, private_dir, write, write_json};
use stead_os::poll::poll_until;

/// How long a supervisor tries to take its lock. Retrying is needed because a process that merely tests the lock holds
/// it for a few microseconds.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// How often `/proc/locks` is read at most, on a host whose locks keep changing.
const MAX_READINGS: usize = 4;

/// Returns whether a supervisor holds `<dir>/lock`. An unreadable lock counts as held, so that a machine that may be
/// running is never started twice or treated as stopped.
pub fn is_supervised(dir: &Path) -> bool {
    Lock::is_held(&dir.join("lock")).unwrap_or(true)
}

/// Waits for an exclusive lock without blocking the thread, trying at each `interval`. Cancel-safe.
pub async fn wait_for_lock(path: &Path, interval: Duration) -> io::Result<Lock> {
    let attempt = || ready(Lock::take(path, Duration::ZERO).transpose());
    poll_until(Duration::MAX, interval, attempt).await.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
}

/// Returns the PID that holds `<dir>/lock`. It asks the kernel, because a PID stored in a file could have been reused
/// by another process.
pub fn supervisor(dir: &Path) -> Option<i32> {
    Holders::now().of(dir)
}

/// The PIDs that hold exclusive flocks, keyed by the inode of the locked file.
pub(crate) struct Holders(HashMap<u64, Vec<i32>>);

impl Holders {
    /// Reads the current lock holders. `/proc/locks` covers the entire host, so read it once when checking many
    /// directories.
    pub fn now() -> Self {
        Self::from_readings(|| {
            // A large buffer makes each `read` return a whole page.
            let mut text = String::with_capacity(1 << 16);
            let _ = File::open("/proc/locks").and_then(|mut file| file.read_to_string(&mut text));
            text
        })
    }

    /// The kernel continues each `read` of `/proc/locks` at a position in its list. It therefore skips a lock if an
    /// earlier one is released in between. This reads until two readings agree, and combines all of them.
    fn from_readings(mut read: impl FnMut() -> String) -> Self {
        let mut readings = vec![read(), read()];
        while readings.len() < MAX_READINGS && readings[readings.len() - 2] != readings[readings.len() - 1] {
            readings.push(read());
        }
        Self::parse(&readings.join("\n"))
    }

    /// Returns the PID that holds `<dir>/lock`.
    pub fn of(&self, dir: &Path) -> Option<i32> {
        let inode = dir.join("lock").metadata().ok()?.ino();
        match self.0.get(&inode)?.as_slice() {
            [only] => Some(*only),
            // Different filesystems can share an inode number, so use the state file to disambiguate.
            several => {
                // Every version of the state file has the `supervisor_pid` key.
                let state: serde_json::Value =
                    serde_json::from_slice(&fs::read(dir.join("state.json")).ok()?).ok()?;
                let recorded = state.get("supervisor_pid")?.as_i64()? as i32;
                several.iter().copied().find(|pid| *pid == recorded)
            }
        }
    }

    /// Returns whether `pid` holds a lock, but not the file that is now at `<dir>/lock`.
    pub fn has_lost_lock(&self, pid: i32, dir: &Path) -> bool {
        let current = dir.join("lock").metadata().ok().and_then(|lock| self.0.get(&lock.ino()));
        self.0.values().any(|pids| pids.contains(&pid)) && !current.is_some_and(|pids| pids.contains(&pid))
    }

    /// Parses the contents of `/proc/locks`.
    fn parse(locks: &str) -> Self {
        let mut holders: HashMap<u64, Vec<i32>> = HashMap::new();
        for line in locks.lines() {
            // Holders look like `1: FLOCK ADVISORY WRITE pid major:minor:inode 0 EOF`, and waiters like `1: -> FLOCK
            // …`.
            let mut words = line.split_ascii_whitespace().skip(1);
            if words.next() != Some("FLOCK") || words.nth(1) != Some("WRITE") {
                continue;
            }
            let pid = words.next().and_then(|pid| pid.parse().ok());
            let inode = words.next().and_then(|file| file.rsplit(':').next()?.parse().ok());
            if let (Some(pid), Some(inode)) = (pid, inode) {
                let pids = holders.entry(inode).or_default();
                if !pids.contains(&pid) {
                    pids.push(pid);
                }
            }
        }
        Self(holders)
    }
}

/// Reads a JSON file. Returns `None` if it is missing or corrupt.
pub fn read_json<T: Stored>(path: &Path) -> Option<T> {
    stead_files::read_json(path).ok().flatten()
}

/// Returns at most the last `max` bytes of a log, for use in an error message.
pub fn tail(path: &Path, max: u64) -> String {
    stead_files::tail(path, max).trim().to_owned()
}

/// A size-limited log. When full, the file is renamed to `<name>.1` and a new one is started.
#[derive(Debug)]
pub(crate) struct RotatingLog {
    path: PathBuf,
    file: File,
    written: u64,
    max: u64,
}

impl RotatingLog {
    /// Opens the log for appending.
    pub fn open(path: PathBuf, max: u64) -> io::Result<Self> {
        let file = File::options().append(true).create(true).mode(0o600).open(&path)?;
        let written = file.metadata()?.len();
        Ok(Self { path, file, written, max })
    }

    pub(crate) fn rotate_if_full(&mut self) -> io::Result<()> {
        if self.written < self.max {
            return Ok(());
        }
        let mut old = self.path.clone().into_os_string();
        old.push(".1");
        fs::rename(&self.path, old)?;
        *self = Self::open(std::mem::take(&mut self.path), self.max)?;
        Ok(())
    }
}

impl Write for RotatingLog {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.rotate_if_full()?;
        let n = self.file.write(buf)?;
        self.written += n as u64;
        Ok(n)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Spawns a thread that copies `from` into a rotating log until end of file. If the disk is full, output is dropped so
/// that the machine does not block.
pub fn log_from(mut from: impl Read + Send + 'static, path: PathBuf, max: u64) -> io::Result<()> {
    let mut log = RotatingLog::open(path, max)?;
    std::thread::Builder::new().name("log".to_owned()).spawn(move || {
        let mut buffer = [0; 8192];
        loop {
            match from.read(&mut buffer) {
                Ok(0) => return,
                Ok(n) => drop(log.write_all(&buffer[..n])),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisor_is_identified_by_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_supervised(dir.path()) && supervisor(dir.path()).is_none());
        let held = Lock::take(&dir.path().join("lock"), Duration::ZERO).unwrap().unwrap();
        assert!(is_supervised(dir.path()));
        assert_eq!(supervisor(dir.path()), Some(std::process::id() as i32));
        drop(held);
        assert!(!is_supervised(dir.path()));
        let unreadable = dir.path().join("unreadable");
        fs::create_dir(&unreadable).unwrap();
        std::os::unix::fs::symlink("lock", unreadable.join("lock")).unwrap();
        assert!(is_supervised(&unreadable) && supervisor(&unreadable).is_none());
    }

    #[test]
    fn a_holder_that_one_reading_skips_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let inode = File::create(dir.path().join("lock")).unwrap().metadata().unwrap().ino();
        let line = format!("1: FLOCK ADVISORY WRITE 7 08:02:{inode} 0 EOF\n");
        for skipped in 0..2 {
            let mut readings = (0..).map(|n| if n == skipped { String::new() } else { line.clone() });
            assert_eq!(Holders::from_readings(|| readings.next().unwrap()).of(dir.path()), Some(7));
        }
    }

    #[test]
    fn lock_is_lost_only_if_its_file_was_deleted_or_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (lock, me) = (dir.path().join("lock"), std::process::id() as i32);
        let _held = Lock::take(&lock, Duration::ZERO).unwrap().unwrap();
        let holders = Holders::parse(&format!(
            "1: FLOCK ADVISORY WRITE {me} 08:02:{} 0 EOF",
            lock.metadata().unwrap().ino()
        ));
        assert!(!holders.has_lost_lock(me, dir.path()));
        // A supervisor that is starting or exiting holds no lock.
        assert!(!holders.has_lost_lock(me + 1, dir.path()));
        fs::remove_file(&lock).unwrap();
        assert!(holders.has_lost_lock(me, dir.path()));
        File::create(&lock).unwrap();
        assert!(holders.has_lost_lock(me, dir.path()));
    }

    #[test]
    fn holders_are_read_from_the_kernels_list() {
        let text = "1: FLOCK  ADVISORY  WRITE 100 08:02:55 0 EOF\n1: -> FLOCK  ADVISORY  WRITE 200 08:02:55 0 EOF\n\
            2: POSIX  ADVISORY  WRITE 300 08:02:55 0 EOF\n3: FLOCK  ADVISORY  READ 400 08:02:55 0 EOF\n";
        assert_eq!(Holders::parse(text).0, HashMap::from([(55, vec![100])]));
    }

    #[test]
    fn log_stays_within_its_bound() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("console.log");
        let mut log = RotatingLog::open(path.clone(), 100).unwrap();
        for i in 0..100 {
            writeln!(log, "line {i:05}").unwrap();
        }
        let now = fs::read_to_string(&path).unwrap();
        assert!(now.ends_with("line 00099\n") && now.len() <= 111, "{now}");
        assert!(dir.path().join("console.log.1").metadata().unwrap().len() <= 111);
        assert_eq!(tail(&path, 6), "00099");
    }
}
