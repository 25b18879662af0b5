//! Child processes that are killed when their supervisor exits, optionally started inside a network namespace.
//!
//! Each child has a dedicated thread that lives until the child exits, because the kernel ties the parent-death signal
//! to that thread.

use crate::{sys, sys::ChildSetup};
use rustix::{
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    process::{Child, Command, ExitStatus},
    thread,
};
use tokio::sync::oneshot;

/// A running child process.
#[derive(Debug)]
pub struct SupervisedChild {
    pub pid: i32,
    exit: oneshot::Receiver<io::Result<ExitStatus>>,
    pidfd: OwnedFd,
}

impl SupervisedChild {
    /// Starts `command`, inside `netns` if given. The child inherits the descriptors in `keep`.
    pub async fn start(command: Command, netns: Option<OwnedFd>, keep: Vec<OwnedFd>) -> io::Result<Self> {
        Self::start_with(command, netns, ChildSetup { keep, ..Default::default() }).await
    }

    /// Like [`Self::start`], but the child ignores termination signals, so that only its supervisor can stop it.
    ///
    /// During a host shutdown, or when a service manager stops a service, all processes are signalled at once. That
    /// would power off a VM without a clean shutdown.
    pub async fn start_shielded(
        command: Command,
        netns: Option<OwnedFd>,
        keep: Vec<OwnedFd>,
    ) -> io::Result<Self> {
        Self::start_with(command, netns, ChildSetup { block_termination: true, keep, ..Default::default() })
            .await
    }

    async fn start_with(mut command: Command, netns: Option<OwnedFd>, setup: ChildSetup) -> io::Result<Self> {
        // Use a new session so that terminal signals reach only the supervisor, which then stops the child gracefully.
        let setup = ChildSetup { die_with_parent: true, new_session: true, ..setup };
        sys::prepare(&mut command, setup)?;
        Self::spawn_on_thread(move || {
            if let Some(netns) = netns {
                move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
            }
            command.spawn()
        })
        .await
    }

    /// Calls `spawn` on the child's dedicated thread. The command must be configured to die with its parent.
    pub async fn spawn_on_thread<E: From<io::Error> + Send + 'static>(
        spawn: impl FnOnce() -> Result<Child, E> + Send + 'static,
    ) -> Result<Self, E> {
        let (started, is_started) = oneshot::channel();
        let (ended, exit) = oneshot::channel();
        thread::Builder::new().name("child".to_owned()).spawn(move || {
            match spawn().and_then(|child| Ok(watched(child)?)) {
                Ok((mut child, pidfd)) => {
                    let _ = started.send(Ok((child.id() as i32, pidfd)));
                    let _ = ended.send(child.wait());
                }
                Err(e) => drop(started.send(Err(e))),
            }
        })?;
        let (pid, pidfd) = is_started
            .await
            .map_err(|_| io::Error::other("the thread that spawns the process exited unexpectedly"))??;
        Ok(Self { pid, exit, pidfd })
    }

    /// Waits for the child to exit. Cancel-safe: it can be called again until it has returned.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        (&mut self.exit).await.unwrap_or_else(|_| {
            Err(io::Error::other("the thread that waits for the process exited unexpectedly"))
        })
    }

    /// Returns the exit status, or `None` if the child is still running. Do not call it again after it has returned a
    /// status.
    pub fn try_wait(&mut self) -> Option<io::Result<ExitStatus>> {
        self.exit.try_recv().ok()
    }

    /// Sends a signal. Does nothing if the child has exited.
    pub fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

fn watched(mut child: Child) -> io::Result<(Child, OwnedFd)> {
    let pidfd = Pid::from_raw(child.id() as i32)
        .ok_or(rustix::io::Errno::SRCH)
        .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
    match pidfd {
        Ok(pidfd) => Ok((child, pidfd)),
        Err(e) => {
            let _ = child.kill();
            let _ = child.wait();
            Err(e.into())
        }
    }
}
