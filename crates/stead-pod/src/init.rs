//! A minimal init for the pod: forwards signals to the child and reaps zombies, as PID 1 must.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use std::{io, process::Command};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

const FORWARDED_SIGNALS: [(SignalKind, Signal); 4] = [
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::quit(), Signal::QUIT),
];

pub fn is_pid1() -> bool {
    std::process::id() == 1
}

/// Returns a command that runs this executable again with the same arguments.
///
/// # Errors
/// Fails if /proc is not mounted.
pub fn reexec_command() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1));
    Ok(command)
}

/// Runs `command` and returns its exit code, or 128 plus the signal number if it was killed.
pub async fn run_child(command: &mut Command) -> io::Result<i32> {
    // Install the handlers before spawning, so that no signal is missed.
    let mut sigchld = signal(SignalKind::child())?;
    let (sender, mut signals) = mpsc::channel(FORWARDED_SIGNALS.len());
    for (kind, number) in FORWARDED_SIGNALS {
        let (mut stream, sender) = (signal(kind)?, sender.clone());
        tokio::spawn(
            async move { while stream.recv().await.is_some() && sender.send(number).await.is_ok() {} },
        );
    }
    let child = Pid::from_child(&command.spawn()?);
    loop {
        while let Some((pid, status)) = wait(WaitOptions::NOHANG).ok().flatten() {
            if pid == child && !status.stopped() {
                return Ok(status
                    .exit_status()
                    .unwrap_or_else(|| 128 + status.terminating_signal().unwrap_or(0)));
            }
        }
        tokio::select! {
            _ = sigchld.recv() => {}
            Some(received) = signals.recv() => drop(kill_process(child, received)),
        }
    }
}
