//! Copies the output of passt or pasta to `uplink.log`.
//!
//! They write to a pipe, because their AppArmor profiles revoke an inherited descriptor of a file in the state directory.

use std::{
    fs,
    io::{self, PipeWriter, Read},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_supervisor::files;
use tokio::sync::oneshot;

const MAX_LOG_BYTES: u64 = 1 << 20;
const TAIL_BYTES: u64 = 1000;
/// How long [`Output::tail`] waits for the end of the output of a program that may still be running.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The output of one process.
pub(crate) struct Output {
    path: PathBuf,
    drained: oneshot::Receiver<()>,
}

/// The read end of the pipe. It is dropped once everything has been copied, which closes the channel.
struct Reader {
    pipe: io::PipeReader,
    _drained: oneshot::Sender<()>,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.pipe.read(buffer)
    }
}

impl Output {
    /// Starts a new log in `dir`, and returns the pipe for the process to write to.
    pub(crate) fn capture(dir: &Path) -> io::Result<(Self, PipeWriter)> {
        let path = dir.join("uplink.log");
        stead_os::ignore_missing(fs::remove_file(&path))?;
        let (pipe, writer) = io::pipe()?;
        let (sender, drained) = oneshot::channel();
        files::log_from(Reader { pipe, _drained: sender }, path.clone(), MAX_LOG_BYTES)?;
        Ok((Self { path, drained }, writer))
    }

    /// Returns the end of the output of a process that has failed.
    pub(crate) async fn tail(self) -> String {
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.drained).await;
        files::tail(&self.path, TAIL_BYTES)
    }
}
