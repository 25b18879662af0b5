//! Runs short-lived commands from the node's root filesystem asynchronously, with a timeout.
//!
//! Child processes are reaped by the `reaper` module, and long-running ones are supervised by `services`.

use crate::sys::{
    log::MAX_LINE_BYTES,
    reaper::{Exit, Reaper, Running},
};
use rustix::process::{Signal, kill_process, kill_process_group};
use std::{
    collections::BTreeMap,
    io,
    os::fd::OwnedFd,
    process::{Command, Stdio},
    time::Duration,
};
use stead_os::{CommandError, Program, command::PATH};
use tokio::io::AsyncReadExt;

/// How long to wait for a killed process to exit. A process in uninterruptible sleep can take longer.
pub(crate) const KILL_GRACE: Duration = Duration::from_secs(2);

/// Builds a command with the base environment that every process on the node gets.
pub(crate) fn base_command(argv: &[String], environment: &BTreeMap<String, String>) -> Command {
    let (program, arguments) = argv.split_first().map_or(("", &[][..]), |(p, a)| (p.as_str(), a));
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .envs([("PATH", PATH), ("HOME", "/root"), ("LANG", "C.UTF-8")])
        .envs(environment)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
}

/// Waits for a process. On timeout, kills its process group and returns `None`.
pub(crate) async fn wait_with_timeout(mut running: Running, timeout: Duration) -> Option<Exit> {
    match tokio::time::timeout(timeout, &mut running.exit).await {
        Ok(exit) => exit.ok(),
        Err(_) => {
            let _ = kill_process_group(running.pid, Signal::KILL);
            let _ = kill_process(running.pid, Signal::KILL);
            let _ = tokio::time::timeout(KILL_GRACE, &mut running.exit).await;
            None
        }
    }
}

/// Runs a command to completion. Use this instead of [`Program::run`], which waits for the child itself and would race
/// with the reaper.
///
/// # Errors
/// Fails if the command cannot start, exits with an error or times out.
pub(crate) async fn run(program: &Program, timeout: Duration, reaper: &Reaper) -> Result<(), CommandError> {
    run_with_input(program, Stdio::null(), timeout, reaper).await
}

/// Like [`run`], with `input` as the command's stdin.
pub(crate) async fn run_with_input(
    program: &Program,
    input: impl Into<Stdio>,
    timeout: Duration,
    reaper: &Reaper,
) -> Result<(), CommandError> {
    let mut command = program.command()?;
    command.stdin(input).stdout(Stdio::null()).stderr(Stdio::piped());
    wait(program, command, timeout, reaper).await
}

/// Like [`run`], but returns the command's stdout, truncated to about 64 KiB.
pub(crate) async fn output(
    program: &Program,
    timeout: Duration,
    reaper: &Reaper,
) -> Result<String, CommandError> {
    let (reader, writer) = io::pipe().map_err(|e| program.io_error("read the output of", e))?;
    let mut command = program.command()?;
    command.stdout(writer).stderr(Stdio::piped());
    let (result, printed) = tokio::join!(wait(program, command, timeout, reaper), read_limited(reader));
    result.map(|()| printed)
}

async fn wait(
    program: &Program,
    mut command: Command,
    timeout: Duration,
    reaper: &Reaper,
) -> Result<(), CommandError> {
    let mut running = reaper.spawn(&mut command).map_err(|e| program.io_error("start", e))?;
    // `command` holds the write end of the pipe, which would prevent EOF.
    drop(command);
    let output = running.child.stderr.take().map(read_limited);
    match wait_with_timeout(running, timeout).await {
        None => {
            let (command, output) = (program.line(), String::new());
            Err(CommandError::TimedOut { command, after: timeout, output })
        }
        Some(exit) if exit.success() => Ok(()),
        Some(exit) => {
            let output = match output {
                Some(text) => text.await,
                None => String::new(),
            };
            Err(program.failed(exit, output.as_bytes(), b""))
        }
    }
}

/// Reads a pipe until EOF or about 64 KiB.
async fn read_limited(pipe: impl Into<OwnedFd>) -> String {
    let mut output = Vec::new();
    if let Ok(mut pipe) = tokio::net::unix::pipe::Receiver::from_owned_fd(pipe.into()) {
        let mut buffer = [0u8; 4096];
        while let Ok(n @ 1..) = pipe.read(&mut buffer).await {
            output.extend_from_slice(&buffer[..n]);
            if output.len() > MAX_LINE_BYTES {
                break;
            }
        }
    }
    String::from_utf8_lossy(&output).into_owned()
}
