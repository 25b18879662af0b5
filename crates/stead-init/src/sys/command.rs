//! Runs short-lived commands from the node's root filesystem asynchronously, with a timeout.
//!
//! Child processes are reaped by the `reaper` module, and long-running ones are supervised by `services`.

use crate::sys::{
    log::MAX_LINE_BYTES,
    reaper::{Exit, Reaper, Running},
};
use futures_util::FutureExt as _;
use rustix::process::{Signal, kill_process, kill_process_group};
use std::{
    collections::BTreeMap,
    future::pending,
    io,
    os::fd::OwnedFd,
    process::{Command, Stdio},
    time::Duration,
};
use stead_core::text::{excerpt, one_line};
use stead_os::{CommandError, Program, command::PATH};
use stead_spec::agent::CANNOT_START;
use tokio::{io::AsyncReadExt, net::unix::pipe::Receiver};

/// How long to wait for a killed process to exit. A process in uninterruptible sleep can take longer.
pub(crate) const KILL_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for the rest of a failed command's stderr.
const EOF_GRACE: Duration = Duration::from_secs(2);
/// The same for a check, which is repeated often.
const CHECK_EOF_GRACE: Duration = Duration::from_millis(50);
const MAX_QUOTED_BYTES: usize = 300;

/// Builds a command with the base environment that every process on the node gets.
pub fn base_command(argv: &[String], environment: &BTreeMap<String, String>) -> Command {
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
pub async fn wait_with_timeout(mut running: Running, timeout: Duration) -> Option<Exit> {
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
pub async fn run(program: &Program, timeout: Duration, reaper: &Reaper) -> Result<(), CommandError> {
    run_with_input(program, Stdio::null(), timeout, reaper).await
}

/// Like [`run`], with `input` as the command's stdin.
pub async fn run_with_input(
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
pub async fn output(program: &Program, timeout: Duration, reaper: &Reaper) -> Result<String, CommandError> {
    let (reader, writer) = io::pipe().map_err(|e| program.io_error("read the output of", e))?;
    let mut command = program.command()?;
    command.stdout(writer).stderr(Stdio::piped());
    let (result, printed) = tokio::join!(wait(program, command, timeout, reaper), read_limited(reader));
    result.map(|()| printed)
}

/// Runs a user's check. An error says how it ended, and quotes the last line of its output.
pub async fn check(mut command: Command, timeout: Duration, reaper: &Reaper) -> Result<(), String> {
    let mut start = || {
        let (reader, writer) = io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        io::Result::Ok((reaper.spawn(&mut command)?, reader))
    };
    let (running, reader) = start().map_err(|e| format!("{CANNOT_START}: {e}"))?;
    drop(command);
    let mut pipe = receiver(reader);
    let mut output = Vec::new();
    let exit = tokio::select! {
        exit = wait_with_timeout(running, timeout) => exit,
        never = read_tail(&mut pipe, &mut output).then(|()| pending()) => never,
    };
    let ending = match exit {
        Some(exit) if exit.success() => return Ok(()),
        Some(exit) => exit.to_string(),
        None => format!("no result after {} s", timeout.as_secs()),
    };
    let _ = tokio::time::timeout(CHECK_EOF_GRACE, read_tail(&mut pipe, &mut output)).await;
    Err(match String::from_utf8_lossy(&output).trim().lines().next_back() {
        Some(line) => format!("{ending}: {}", one_line(excerpt(line, MAX_QUOTED_BYTES))),
        None => ending,
    })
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
    let mut pipe = running.child.stderr.take().and_then(receiver);
    let mut stderr = Vec::new();
    // Read while waiting, because the command blocks once the pipe is full.
    let exit = tokio::select! {
        exit = wait_with_timeout(running, timeout) => exit,
        never = read_tail(&mut pipe, &mut stderr).then(|()| pending()) => never,
    };
    match exit {
        None => {
            let (command, output) = (program.line(), String::new());
            Err(CommandError::TimedOut { command, after: timeout, output })
        }
        Some(exit) if exit.success() => Ok(()),
        Some(exit) => {
            // A process that the command left running may keep the pipe open.
            let _ = tokio::time::timeout(EOF_GRACE, read_tail(&mut pipe, &mut stderr)).await;
            Err(program.failed(exit, &stderr, b""))
        }
    }
}

fn receiver(pipe: impl Into<OwnedFd>) -> Option<Receiver> {
    Receiver::from_owned_fd(pipe.into()).ok()
}

/// Reads a pipe until EOF and keeps the last 64 KiB in `tail`. No data is lost if the future is dropped.
async fn read_tail(pipe: &mut Option<Receiver>, tail: &mut Vec<u8>) {
    let Some(pipe) = pipe else { return };
    while let Ok(1..) = pipe.read_buf(tail).await {
        tail.drain(..tail.len().saturating_sub(MAX_LINE_BYTES));
    }
}

/// Reads a pipe until EOF or 64 KiB.
async fn read_limited(pipe: impl Into<OwnedFd>) -> String {
    let mut output = Vec::new();
    if let Some(pipe) = receiver(pipe) {
        let _ = pipe.take(MAX_LINE_BYTES as u64).read_to_end(&mut output).await;
    }
    String::from_utf8_lossy(&output).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_may_print_more_on_stderr_than_a_pipe_holds() {
        let (reaper, timeout) = (Reaper::start(false).unwrap(), Duration::from_secs(60));
        let noisy = |end: &str| Program::new("sh").args(["-c", &format!("seq 100000 >&2 && {end}")]);
        assert_eq!(
            output(&noisy("echo done"), timeout, &reaper).await.unwrap(),
            "done
"
        );
        let error = run(&noisy("exit 3"), timeout, &reaper).await.unwrap_err();
        let CommandError::Failed { status, output, .. } = error else { panic!("{error}") };
        assert_eq!((status.as_str(), output.lines().last().map(str::trim)), ("exit 3", Some("100000")));
    }
}
