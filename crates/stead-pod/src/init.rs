//! A minimal init for the pod: forwards signals to the child and reaps zombies, as PID 1 must.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use std::{io, process::Command};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

const PASSED_ON: [(SignalKind, Signal); 4] = [
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::quit(), Signal::QUIT),
];

pub fn is_first() -> bool {
    std::process::id() == 1
}

/// Returns a command that runs this executable again with the same arguments.
///
/// # Errors
/// Fails if /proc is not mounted.
pub fn again() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1));
    Ok(command)
}

/// Runs `command` and returns its exit code, or 128 plus the signal number if it was killed.
pub async fn watch_over(command: &mut Command) -> io::Result<i32> {
    // Install the handlers before spawning, so that no signal is missed.
    let mut deaths = signal(SignalKind::child())?;
    let (sender, mut wishes) = mpsc::channel(PASSED_ON.len());
    for (kind, number) in PASSED_ON {
        let (mut heard, sender) = (signal(kind)?, sender.clone());
        tokio::spawn(
            async move { while heard.recv().await.is_some() && sender.send(number).await.is_ok() {} },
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
            _ = deaths.recv() => {}
            Some(wish) = wishes.recv() => drop(kill_process(child, wish)),
        }
    }
}
