//! Writes a service's output to a rotating log file, with a timestamp on each line.

use rustix::{fs::OFlags, io::Errno};
use std::{
    fs,
    fs::{File, OpenOptions},
    future::pending,
    io,
    io::{PipeWriter, Write},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::{Instant, SystemTime, UNIX_EPOCH},
};
use tokio::{io::Interest, runtime};

/// Size at which a log is rotated. One previous log is kept, so a service uses at most twice this much.
pub const ROTATE_BYTES: u64 = 4 << 20;
/// Longer lines are split, so that output without newlines cannot exhaust memory.
pub const MAX_LINE_BYTES: usize = 64 << 10;

/// The default capacity of a pipe, so that one read empties it.
const PIPE_BYTES: usize = 64 << 10;

/// The thread that copies all pipes. It is not the agent's, which must answer while services flood their logs.
static COPIER: LazyLock<io::Result<runtime::Handle>> = LazyLock::new(|| {
    let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name("logs".to_owned()).spawn(move || runtime.block_on(pending::<()>()))?;
    Ok(handle)
});

/// A log file. Clones write to the same file.
#[derive(Debug, Clone)]
pub struct Log(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    file: Option<File>,
    size: u64,
    started: Instant,
    /// The pipe of the latest process.
    source: Weak<Mutex<Source>>,
}

type Observer = Box<dyn Fn(&[u8]) + Send>;

/// A pipe that is being copied to a log.
struct Source {
    pipe: OwnedFd,
    lines: Lines,
    log: Log,
    observe: Observer,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Log {
    /// Appends to `path`, creating it on the first write. Timestamps are relative to `started`.
    pub fn new(path: PathBuf, started: Instant) -> Self {
        Self(Arc::new(Mutex::new(Inner { path, file: None, size: 0, started, source: Weak::new() })))
    }

    /// Writes one line and adds the newline, after the output that waits in the pipe. Write errors are ignored.
    pub fn line(&self, line: &[u8]) {
        self.catch_up();
        self.lines(line.len(), |add| add(line), |_| ());
    }

    /// Writes the output that waits in the pipe, so that the log is complete when a process's exit is reported.
    pub fn catch_up(&self) {
        let source = lock(&self.0).source.upgrade();
        if let Some(source) = source {
            let _ = lock(&source).copy_chunk();
        }
    }

    /// Writes the lines that `produce` adds with one timestamp and one call, and then passes each to `observe`. They have about
    /// `bytes` bytes.
    fn lines(&self, bytes: usize, produce: impl FnOnce(&mut dyn FnMut(&[u8])), observe: impl Fn(&[u8])) {
        let mut inner = lock(&self.0);
        let stamp = stamp(SystemTime::now(), inner.started.elapsed().as_millis());
        let (mut text, mut places) = (Vec::with_capacity(bytes + bytes / 2), Vec::new());
        produce(&mut |line| {
            text.extend_from_slice(stamp.as_bytes());
            places.push(text.len()..text.len() + line.len());
            text.extend_from_slice(line);
            text.push(b'\n');
        });
        if !text.is_empty() {
            let _ = inner.write(&text);
        }
        drop(inner);
        places.into_iter().for_each(|place| observe(&text[place]));
    }

    /// Returns a pipe that is copied into the log until all its writers are closed. `observe` sees each line afterwards.
    pub fn pipe(&self, observe: impl Fn(&[u8]) + Send + 'static) -> io::Result<PipeWriter> {
        let copier = COPIER.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let (reader, writer) = io::pipe()?;
        let pipe = OwnedFd::from(reader);
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        let readiness = {
            let _entered = copier.enter();
            super::async_fd::register(pipe.try_clone()?, Interest::READABLE)?
        };
        let source = Source { pipe, lines: Lines::default(), log: self.clone(), observe: Box::new(observe) };
        let source = Arc::new(Mutex::new(source));
        lock(&self.0).source = Arc::downgrade(&source);
        copier.spawn(async move {
            while let Ok(mut ready) = readiness.readable().await {
                let copied = lock(&source).copy_chunk();
                match copied {
                    Err(Errno::AGAIN) => ready.clear_ready(),
                    Ok(0) | Err(_) => return,
                    // Other services get their turns during a flood.
                    Ok(_) => tokio::task::yield_now().await,
                }
            }
        });
        Ok(writer)
    }
}

impl Source {
    /// Returns the number of bytes, which is 0 at the end.
    fn copy_chunk(&mut self) -> Result<usize, Errno> {
        let mut buffer = [MaybeUninit::uninit(); PIPE_BYTES];
        let (chunk, _) = rustix::io::read(&self.pipe, &mut buffer)?;
        let split = |add: &mut dyn FnMut(&[u8])| match chunk.is_empty() {
            true => std::mem::take(&mut self.lines).finish(add),
            false => self.lines.push(chunk, add),
        };
        self.log.lines(chunk.len(), split, &self.observe);
        Ok(chunk.len())
    }
}

impl Inner {
    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        if self.size + text.len() as u64 > ROTATE_BYTES && self.file.is_some() {
            self.file = None;
            fs::rename(&self.path, rotated(&self.path))?;
        }
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = OpenOptions::new().append(true).create(true).mode(0o640).open(&self.path)?;
                self.size = file.metadata()?.len();
                self.file.insert(file)
            }
        };
        file.write_all(text)?;
        self.size += text.len() as u64;
        Ok(())
    }
}

/// Returns the path of the previous log, `<service>.log.1`.
fn rotated(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".1");
    name.into()
}

/// Formats a prefix like `2026-11-21T07:16:31.123Z +4567 `: the wall-clock time and the monotonic milliseconds since
/// init started.
fn stamp(now: SystemTime, since_start_ms: u128) -> String {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let seconds = since.as_secs();
    let (year, month, day) = date_of(seconds / 86_400);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    let ms = since.subsec_millis();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z +{since_start_ms} ")
}

/// Converts days since 1970-01-01 to year, month and day, using Howard Hinnant's `civil_from_days`.
fn date_of(days: u64) -> (u64, u64, u64) {
    let z = days + 719_468;
    let era = z / 146_097;
    let day_of_era = z % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let m = (5 * day_of_year + 2) / 153;
    let month = if m < 10 { m + 3 } else { m - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day_of_year - (153 * m + 2) / 5 + 1)
}

/// Splits a byte stream into lines of bounded length.
#[derive(Debug, Default)]
struct Lines {
    partial: Vec<u8>,
}

impl Lines {
    fn push(&mut self, mut bytes: &[u8], mut line: impl FnMut(&[u8])) {
        while !bytes.is_empty() {
            let capacity = MAX_LINE_BYTES - self.partial.len();
            let window = &bytes[..bytes.len().min(capacity)];
            match memchr::memchr(b'\n', window) {
                Some(end) if self.partial.is_empty() => {
                    line(&bytes[..end]);
                    bytes = &bytes[end + 1..];
                }
                Some(end) => {
                    self.partial.extend_from_slice(&bytes[..end]);
                    line(&self.partial);
                    self.partial.clear();
                    bytes = &bytes[end + 1..];
                }
                None => {
                    self.partial.extend_from_slice(window);
                    bytes = &bytes[window.len()..];
                    if self.partial.len() == MAX_LINE_BYTES {
                        line(&self.partial);
                        self.partial.clear();
                    }
                }
            }
        }
        // Long lines are rare, so release their memory.
        if self.partial.is_empty() && self.partial.capacity() > 4096 {
            self.partial = Vec::new();
        }
    }

    fn finish(self, mut line: impl FnMut(&[u8])) {
        if !self.partial.is_empty() {
            line(&self.partial);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    #[test]
    fn stamps_are_dates() {
        let at = |s| stamp(UNIX_EPOCH + Duration::from_secs(s), 5);
        assert_eq!(at(0), "1970-01-01T00:00:00.000Z +5 ");
        assert_eq!(at(951_827_696), "2000-02-29T12:34:56.000Z +5 ");
        assert_eq!(at(1_795_246_591), "2026-11-21T07:36:31.000Z +5 ");
    }

    #[test]
    fn rotates_and_keeps_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let log = Log::new(path.clone(), Instant::now());
        let line = vec![b'x'; 60_000];
        for _ in 0..200 {
            log.line(&line);
        }
        let (now, before) = (fs::metadata(&path).unwrap().len(), fs::metadata(rotated(&path)).unwrap().len());
        assert!(now <= ROTATE_BYTES && before <= ROTATE_BYTES && before > ROTATE_BYTES / 2, "{now} {before}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_line_of_the_node_follows_the_output_that_came_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let log = Log::new(path.clone(), Instant::now());
        let mut pipe = log.pipe(|_| ()).unwrap();
        for _ in 0..200 {
            pipe.write_all(b"output\n").unwrap();
            log.line(b"exit");
        }
        let text = fs::read_to_string(path).unwrap();
        let words = Vec::from_iter(text.lines().map(|line| line.rsplit(' ').next().unwrap()));
        assert_eq!(words, ["output", "exit"].repeat(200));
    }

    proptest! {
        #[test]
        fn no_byte_is_lost(chunks in proptest::collection::vec(proptest::collection::vec(prop_oneof![Just(b'\n'), Just(b'a')], 0..50), 0..20)) {
            let mut lines = Lines::default();
            let mut out = Vec::new();
            for chunk in &chunks {
                lines.push(chunk, |l| { out.extend_from_slice(l); out.push(b'\n'); });
            }
            lines.finish(|l| out.extend_from_slice(l));
            prop_assert_eq!(out, chunks.concat());
        }
        #[test]
        fn long_lines_are_split(length in (MAX_LINE_BYTES - 2)..(3 * MAX_LINE_BYTES)) {
            let mut lines = Lines::default();
            let mut seen = Vec::new();
            lines.push(&vec![b'a'; length], |l| seen.push(l.len()));
            lines.finish(|l| seen.push(l.len()));
            prop_assert_eq!(seen.iter().sum::<usize>(), length);
            prop_assert!(seen.iter().all(|l| *l <= MAX_LINE_BYTES));
        }
    }
}
