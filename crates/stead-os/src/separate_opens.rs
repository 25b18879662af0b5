//! Gives each process that opens a path a file of its own, so that one that truncates the file erases nothing.
//!
//! The path names an empty file with a lease (see fcntl(2)). An `open` then waits until this module has given that file
//! another name and put a new one in its place. For `NAME.log`, the results are these files in the same directory:
//!
//! - `NAME.RANDOM.log` for a process that has truncated its file, or still has it open;
//! - `NAME.appended.log` for what all other processes have appended;
//! - `NAME.RANDOM-shared.log` if several processes have got one file. See [`may_have_lost_data`].

use crate::{hex, random};
use libc::{F_GETLEASE, F_SETLEASE, F_UNLCK, F_WRLCK, SIGURG, c_int};
use std::{
    fs::{self, File, Permissions},
    io::{self, Read, Write},
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, Weak, mpsc},
    thread,
    time::{Duration, Instant},
};

/// The `libc` crate lacks these.
const F_SETSIG: c_int = 10;
const F_SETOWN_EX: c_int = 15;
const F_OWNER_TID: c_int = 0;

/// The start of a file that has not been truncated since it was opened.
const INTACT: &str = "\n";
const SHARED_SUFFIX: &str = "-shared.log";
const MERGE_INTERVAL: Duration = Duration::from_millis(100);
/// A merged file is emptied at once, but stays this long for a reader that has listed it.
const REMOVAL_DELAY: Duration = Duration::from_secs(30);

/// Returns whether processes may have overwritten each other's data in one of the resulting files.
pub fn may_have_lost_data(name: &str, text: &str) -> bool {
    name.ends_with(SHARED_SUFFIX) && !text.starts_with(INTACT)
}

/// Protects paths until it is dropped.
#[derive(Debug)]
pub struct SeparateOpens(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// The thread that gets the leases' signal.
    thread: c_int,
    leased: Vec<(PathBuf, File)>,
    opened: Vec<Opened>,
    merged: Vec<Opened>,
}

#[derive(Debug)]
struct Opened {
    /// The protected path.
    origin: PathBuf,
    path: PathBuf,
    since: Instant,
}

impl SeparateOpens {
    pub fn start() -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new().name("leases".to_owned()).spawn(move || {
            let signals = block_signal();
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            let state = State { thread, leased: Vec::new(), opened: Vec::new(), merged: Vec::new() };
            let state = Arc::new(Mutex::new(state));
            let weak = Arc::downgrade(&state);
            let _ = sender.send(state);
            serve(&weak, &signals);
        })?;
        receiver.recv().map(Self).map_err(io::Error::other)
    }

    /// Creates `path`, which any user can write. If its filesystem has no leases, leaves a file that
    /// [may have lost data](may_have_lost_data).
    pub fn protect(&self, path: &Path) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.leased.iter().any(|(leased, _)| leased == path) {
            return;
        }
        // The file may have data from a time without protection, such as an earlier boot.
        if path.metadata().is_ok_and(|file| file.len() > 0)
            && let Ok(id) = random::<4>()
        {
            let _ = fs::rename(path, path.with_extension(format!("{}.log", hex(&id))));
        }
        state.protect(path);
    }
}

fn serve(state: &Weak<Mutex<State>>, signals: &libc::sigset_t) {
    while let Some(state) = state.upgrade() {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_opened = |(_, file): &mut (PathBuf, File)| fcntl(file, F_GETLEASE, 0).ok() != Some(F_WRLCK);
        for (path, file) in Vec::from_iter(state.leased.extract_if(.., is_opened)) {
            if state.hand_over(&path, &file).is_err() {
                report_loss(&path);
            }
            let _ = fcntl(&file, F_SETLEASE, F_UNLCK);
        }
        state.merge_closed();
        drop(state);
        wait_for_signal(signals);
    }
}

impl State {
    fn protect(&mut self, path: &Path) {
        if self.replace(path).is_err() {
            report_loss(path);
        }
    }

    fn replace(&mut self, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&new)?;
        file.set_permissions(Permissions::from_mode(0o666))?;
        lease(&file, self.thread)?;
        fs::rename(new, path)?;
        self.leased.push((path.to_owned(), file));
        Ok(())
    }

    fn hand_over(&mut self, origin: &Path, mut file: &File) -> io::Result<()> {
        let id = hex(&random::<4>()?);
        let mut path = origin.with_extension(format!("{id}.log"));
        fs::hard_link(origin, &path)?;
        self.protect(origin);
        file.write_all(INTACT.as_bytes())?;
        if count_waiting(&fs::read_to_string("/proc/locks")?, file.metadata()?.ino()) > 1 {
            let shared = origin.with_extension(format!("{id}{SHARED_SUFFIX}"));
            fs::rename(&path, &shared)?;
            path = shared;
        }
        self.opened.push(Opened { origin: origin.to_owned(), path, since: Instant::now() });
        Ok(())
    }

    /// A script opens the path for each line, which would otherwise leave a file for each.
    fn merge_closed(&mut self) {
        let is_due = |opened: &mut Opened| opened.since.elapsed() >= MERGE_INTERVAL;
        for mut opened in Vec::from_iter(self.opened.extract_if(.., is_due)) {
            opened.since = Instant::now();
            match merge(&opened, self.thread) {
                Ok(true) => self.merged.push(opened),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.opened.push(opened),
                Ok(false) | Err(_) => {}
            }
        }
        for merged in self.merged.extract_if(.., |merged| merged.since.elapsed() >= REMOVAL_DELAY) {
            if merged.path.metadata().is_ok_and(|file| file.len() == 0) {
                let _ = fs::remove_file(merged.path);
            }
        }
    }
}

/// Returns false if the file stays as it is. Fails with `WouldBlock` if a process has it open.
fn merge(opened: &Opened, thread: c_int) -> io::Result<bool> {
    let mut file = File::options().read(true).write(true).open(&opened.path)?;
    let mut first = [0];
    if file.read(&mut first)? == 0 || first != INTACT.as_bytes() {
        return Ok(false);
    }
    lease(&file, thread)?;
    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    // The next process's data must start on a line of its own.
    if text.last().is_some_and(|last| *last != b'\n') {
        return Ok(false);
    }
    File::options()
        .append(true)
        .create(true)
        .open(opened.origin.with_extension("appended.log"))?
        .write_all(&text)?;
    file.set_len(0)?;
    Ok(true)
}

fn report_loss(path: &Path) {
    let _ = fs::write(path.with_extension(format!("unprotected{SHARED_SUFFIX}")), " \n");
}

/// Counts the calls that wait for the lease on an inode. In proc_locks(5), they have the lease's number and an arrow.
fn count_waiting(locks: &str, inode: u64) -> usize {
    let inode = format!(":{inode} ");
    let lease = locks.lines().find(|line| line.contains(" LEASE ") && line.contains(&inode));
    let number = |line| str::split_once(line, ':').map(|(number, _)| number);
    locks.lines().filter(|line| number(line) == lease.and_then(number) && line.contains("->")).count()
}

/// The signal is set first, because the default one would end this process.
#[allow(unsafe_code)]
fn lease(file: &File, thread: c_int) -> io::Result<()> {
    fcntl(file, F_SETSIG, SIGURG)?;
    let owner = [F_OWNER_TID, thread];
    // SAFETY: `owner` has the layout of `struct f_owner_ex`, which the call only reads.
    if unsafe { libc::fcntl(file.as_raw_fd(), F_SETOWN_EX, owner.as_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    fcntl(file, F_SETLEASE, F_WRLCK).map(drop)
}

#[allow(unsafe_code)]
fn fcntl(file: &File, command: c_int, value: c_int) -> io::Result<c_int> {
    // SAFETY: the commands of this module take an integer, and change only the file's lease and signal.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, value) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[allow(unsafe_code)]
fn block_signal() -> libc::sigset_t {
    // SAFETY: a zeroed set is valid, and the calls change only it and this thread's mask.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigaddset(&raw mut set, SIGURG);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut());
        set
    }
}

#[allow(unsafe_code)]
fn wait_for_signal(set: &libc::sigset_t) {
    let timeout = libc::timespec { tv_sec: 0, tv_nsec: MERGE_INTERVAL.subsec_nanos().into() };
    // SAFETY: the call only reads the set and the timeout.
    unsafe { libc::sigtimedwait(set, std::ptr::null_mut(), &raw const timeout) };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(directory: &Path) -> Vec<(String, String)> {
        let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
        let filled = entries.filter(|entry| entry.metadata().is_ok_and(|file| file.len() > 0));
        filled
            .map(|it| (it.file_name().into_string().unwrap(), fs::read_to_string(it.path()).unwrap()))
            .collect()
    }

    #[test]
    fn a_truncation_erases_nothing_and_appended_lines_are_merged() {
        let directory = tempfile::tempdir().unwrap();
        let (path, opens) = (directory.path().join("a.log"), SeparateOpens::start().unwrap());
        opens.protect(&path);
        let mut first = File::create(&path).unwrap();
        first.write_all(b"first\n").unwrap();
        fs::write(&path, "second\n").unwrap();
        first.write_all(b"third\n").unwrap();
        for _ in 0..20 {
            File::options().append(true).open(&path).unwrap().write_all(b"line\n").unwrap();
        }
        let expected = ["first\nthird\n".to_owned(), "line\n".repeat(20), "second\n".to_owned()];
        let began = Instant::now();
        loop {
            thread::sleep(MERGE_INTERVAL * 3);
            let mut texts = Vec::from_iter(files(directory.path()).into_iter().map(|(_, text)| text));
            texts.sort();
            if texts == expected {
                break;
            }
            assert!(began.elapsed() < REMOVAL_DELAY, "{texts:?}");
        }
    }

    #[test]
    fn processes_that_get_one_file_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let (path, opens) = (directory.path().join("a.log"), SeparateOpens::start().unwrap());
        opens.protect(&path);
        let inode = path.metadata().unwrap().ino();
        thread::scope(|scope| {
            let _busy = opens.0.lock().unwrap();
            for text in ["one\n", "two\n"] {
                let path = &path;
                scope.spawn(move || fs::write(path, text).unwrap());
            }
            let began = Instant::now();
            while count_waiting(&fs::read_to_string("/proc/locks").unwrap(), inode) < 2 {
                assert!(began.elapsed() < REMOVAL_DELAY);
                thread::sleep(MERGE_INTERVAL);
            }
        });
        assert!(files(directory.path()).iter().any(|(name, text)| may_have_lost_data(name, text)));
    }
}
