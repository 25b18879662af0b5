//! Starts and reaps all child processes.
//!
//! PID 1 inherits every orphan and must call `waitpid(-1)`, so no other code may wait for a child. Start processes with
//! [`Reaper::spawn`], which delivers the exit status through a channel.

use rustix::process::{Pid, WaitOptions, WaitStatus, wait, waitpid};
use std::{
    collections::HashMap,
    io,
    process::{Child, Command},
    sync::{Arc, Mutex, PoisonError},
};
use tokio::{signal::unix::SignalKind, sync::oneshot};

/// How a process exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// It exited with this code.
    Code(i32),
    /// It was killed by this signal.
    Signal(i32),
}

impl Exit {
    /// Returns the exit code as a shell reports it. For a process killed by a signal, that is 128 plus the signal
    /// number.
    pub fn shell_code(self) -> i32 {
        match self {
            Self::Code(c) => c,
            Self::Signal(s) => 128 + s,
        }
    }
    pub fn success(self) -> bool {
        self == Self::Code(0)
    }
}
impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(c) => write!(f, "exit {c}"),
            Self::Signal(s) => write!(f, "signal {s}"),
        }
    }
}

/// A running process. Never call `wait` on `child`; send signals through `pid`.
#[derive(Debug)]
pub struct Running {
    pub pid: Pid,
    /// Only use this to take the stdio pipes.
    pub child: Child,
    /// Resolves when the process has exited and been reaped.
    pub exit: oneshot::Receiver<Exit>,
}

type Table = Arc<Mutex<HashMap<Pid, oneshot::Sender<Exit>>>>;

/// Starts and reaps processes. Clones share one process table.
#[derive(Debug, Clone)]
pub struct Reaper {
    table: Table,
}

impl Reaper {
    /// Starts reaping on the current tokio runtime. PID 1 sets `orphans` to reap every child. Tests leave it unset, so
    /// that processes started by other code are not reaped.
    pub fn start(orphans: bool) -> io::Result<Self> {
        let table = Table::default();
        let mut signals = tokio::signal::unix::signal(SignalKind::child())?;
        let shared = Arc::clone(&table);
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let mut table = shared.lock().unwrap_or_else(PoisonError::into_inner);
                if orphans { reap_all(&mut table) } else { reap_known(&mut table) }
            }
        });
        Ok(Self { table })
    }

    /// Starts a process. The process table stays locked during the spawn, so that an immediate exit is not missed.
    pub fn spawn(&self, command: &mut Command) -> io::Result<Running> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let child = command.spawn()?;
        let pid = Pid::from_child(&child);
        let (sender, exit) = oneshot::channel();
        table.insert(pid, sender);
        Ok(Running { pid, child, exit })
    }
}

fn exit_of(status: WaitStatus) -> Option<Exit> {
    status.exit_status().map(Exit::Code).or_else(|| status.terminating_signal().map(Exit::Signal))
}

fn reap_all(table: &mut HashMap<Pid, oneshot::Sender<Exit>>) {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if let Some(exit) = exit_of(status)
            && let Some(sender) = table.remove(&pid)
        {
            let _ = sender.send(exit);
        }
    }
}

fn reap_known(table: &mut HashMap<Pid, oneshot::Sender<Exit>>) {
    let pids: Vec<Pid> = table.keys().copied().collect();
    for pid in pids {
        if let Ok(Some((_, status))) = waitpid(Some(pid), WaitOptions::NOHANG)
            && let Some(exit) = exit_of(status)
            && let Some(sender) = table.remove(&pid)
        {
            let _ = sender.send(exit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_childs_exit_is_reported() {
        let reaper = Reaper::start(false).unwrap();
        let mut running = Vec::new();
        for code in 0..20 {
            running.push((
                code,
                reaper.spawn(Command::new("sh").args(["-c", &format!("exit {code}")])).unwrap(),
            ));
        }
        for (code, r) in running {
            assert_eq!(r.exit.await.unwrap(), Exit::Code(code));
        }
        let r = reaper.spawn(Command::new("sh").args(["-c", "kill -9 $$"])).unwrap();
        assert_eq!(r.exit.await.unwrap(), Exit::Signal(9));
    }
}
