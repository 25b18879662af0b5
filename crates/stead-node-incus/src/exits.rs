//! Records the exits of containers in the node's log.
//!
//! The engine does not report how a container has ended. liblxc does, to the named pipe of `lxc-monitord`, which the
//! engine does not use. See `struct lxc_msg` in liblxc's src/lxc/monitor.h.

use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::{
    collections::HashMap,
    ffi::CStr,
    fs, io,
    os::unix::{fs::FileExt, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::ExitStatus,
};
use stead_core::{EngineKind, text};
use stead_init::handle::Handle;
use stead_spec::{
    agent::exits::{ExitLine, RECORDING},
    faults::Process,
};
use tokio::{io::AsyncReadExt, net::unix::pipe};

/// A message has a type, a name of 256 bytes, and a value.
const MESSAGE_BYTES: usize = 4 + 256 + 4;
/// `lxc_msg_exit_code`, whose value is a status of wait(2).
const EXIT_CODE: i32 = 2;
const LAST_LINES: usize = 5;
const MAX_CONSOLE_BYTES: u64 = 16 << 10;
const MAX_LINE_BYTES: usize = 500;

/// Runs until the node halts. `directory` is the engine's state directory.
pub(super) async fn record(handle: Handle, engine: EngineKind, directory: PathBuf) {
    if let Err(e) = read_messages(&handle, engine, &directory).await {
        handle.warn(format!("cannot record the exits of instances: {e}"));
    }
}

async fn read_messages(handle: &Handle, engine: EngineKind, directory: &Path) -> io::Result<()> {
    let parent = PathBuf::from(format!("/run/lxc/{}/containers", directory.display()));
    let path = parent.join("monitor-fifo");
    fs::create_dir_all(parent)?;
    mknodat(CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o600), 0)?;
    // With a writer of its own, the pipe does not end when liblxc closes it.
    let mut messages = pipe::OpenOptions::new().read_write(true).open_receiver(&path)?;
    handle.log(RECORDING);
    let mut console_lengths: HashMap<String, u64> = HashMap::new();
    let mut message = [0; MESSAGE_BYTES];
    loop {
        messages.read_exact(&mut message).await?;
        let Some((name, status)) = parse(&message) else { continue };
        // The engine names a container `PROJECT_INSTANCE`, and an instance's name has no underscore.
        let process = Process::Instance(match name.rsplit_once('_') {
            Some((project, instance)) => format!("{project}/{instance}"),
            None => name.to_owned(),
        });
        let console = PathBuf::from(format!("/var/log/{engine}/{name}/console.log"));
        for text in last_lines(&console, console_lengths.entry(name.to_owned()).or_default()) {
            handle.log(&ExitLine::Printed { process: process.clone(), text }.to_string());
        }
        handle.log(&ExitLine::Exited { process, ago_ms: 0, status: describe(status) }.to_string());
    }
}

/// Returns the container's name and status if the message reports an exit.
fn parse(message: &[u8; MESSAGE_BYTES]) -> Option<(&str, ExitStatus)> {
    let (kind, rest) = message.split_first_chunk()?;
    let (name, value) = rest.split_last_chunk()?;
    let name = CStr::from_bytes_until_nul(name).ok()?.to_str().ok()?;
    (i32::from_ne_bytes(*kind) == EXIT_CODE).then(|| (name, ExitStatus::from_raw(i32::from_ne_bytes(*value))))
}

fn describe(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        // The kernel reports reboot(2) in a PID namespace with these signals.
        (Some(1), _) => "a reboot".to_owned(),
        (Some(2), _) => "a shutdown".to_owned(),
        (Some(signal), _) => format!("signal {signal}"),
        (None, code) => format!("exit {}", code.unwrap_or_default()),
    }
}

/// Returns the last lines that were added since the file had `known_length`, and updates that.
fn last_lines(console: &Path, known_length: &mut u64) -> Vec<String> {
    let Ok(file) = fs::File::open(console) else { return Vec::new() };
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    // A shorter file has been replaced.
    let new_bytes = length.checked_sub(*known_length).unwrap_or(length);
    *known_length = length;
    let mut tail = vec![0; new_bytes.min(MAX_CONSOLE_BYTES) as usize];
    let offset = length - tail.len() as u64;
    let count = file.read_at(&mut tail, offset).unwrap_or(0);
    let tail = String::from_utf8_lossy(&tail[..count]);
    let lines = Vec::from_iter(tail.lines().map(str::trim_end).filter(|line| !line.is_empty()));
    let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
    last.iter().map(|line| text::one_line(text::excerpt(line, MAX_LINE_BYTES))).collect()
}
