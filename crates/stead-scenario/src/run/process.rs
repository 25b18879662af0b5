//! A running command, on this host or on a node.

use rustix::process::{Pid, Signal, kill_process_group};
use std::{io, os::unix::process::ExitStatusExt, process::Stdio, time::Duration};
use stead_agent::{ClientError, Event, ExecSession};
use stead_cluster::ClusterError;
use stead_os::chain;
use stead_spec::agent::ExecExit;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::{Child, ChildStdin, Command},
    sync::mpsc,
};

/// How long the output of a command that has exited is still read. A background process may keep its pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Runs the script `$0`, and kills its process group when standard input closes, as it does if this process is killed.
const WATCHDOG: &str = r#"exec 3<&0 </dev/null
( (trap '' TERM HUP; read -r _ <&3; kill -KILL 0) >/dev/null 2>&1 & )
exec sh -c "$0" 3<&-"#;

/// Why a command did not start, or why its result is unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("cannot start the command: {0}")]
    Spawn(io::Error),
    #[error("{}", chain(.0))]
    Cluster(#[from] ClusterError),
    #[error("{}", chain(.0))]
    Agent(#[from] ClientError),
    #[error("{0}")]
    Wait(io::Error),
    #[error("it has exited")]
    Exited,
}

/// Sends a pipe's data as events, until the pipe or the channel closes.
async fn copy(pipe: Option<impl AsyncRead + Unpin>, sender: mpsc::Sender<Event>, wrap: fn(Vec<u8>) -> Event) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        let event = wrap(buffer[..length].to_vec());
        if sender.send(event).await.is_err() {
            return;
        }
    }
}

/// A process group, which is killed when this is dropped.
pub(crate) struct Group {
    leader: Option<Pid>,
    /// See [`WATCHDOG`].
    _watched: Option<ChildStdin>,
}

impl Group {
    fn signal(&self, signal: Signal) {
        if let Some(leader) = self.leader {
            // The group may have ended already.
            let _ = kill_process_group(leader, signal);
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// A running command. Dropping it kills the command.
pub(crate) enum Process {
    Here { child: Box<Child>, group: Group, output: mpsc::Receiver<Event>, is_stopping: bool },
    OnNode(Box<ExecSession>),
}

impl Process {
    /// Returns the command that runs a script on this host. Pass its child to [`Self::here`].
    pub fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", WATCHDOG, script]).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub fn here(mut child: Child) -> Self {
        let (sender, output) = mpsc::channel(16);
        tokio::spawn(copy(child.stdout.take(), sender.clone(), |data| Event::Stdout(data.into())));
        tokio::spawn(copy(child.stderr.take(), sender, |data| Event::Stderr(data.into())));
        let group = Group {
            leader: child.id().and_then(|id| Pid::from_raw(id as i32)),
            _watched: child.stdin.take(),
        };
        Self::Here { child: Box::new(child), group, output, is_stopping: false }
    }

    /// Returns more output, or the exit code. Cancel-safe.
    pub async fn next(&mut self) -> Result<Event, ProcessError> {
        match self {
            Self::OnNode(session) => {
                let event = session.output().next().await.map_err(ProcessError::Wait)?;
                event.ok_or(ProcessError::Exited)
            }
            Self::Here { child, output, is_stopping, .. } => {
                let drained = async {
                    // After SIGTERM, a program may outlive the shell that started it.
                    if child.wait().await.is_ok_and(|status| *is_stopping && status.signal().is_some()) {
                        std::future::pending::<()>().await;
                    }
                    tokio::time::sleep(DRAIN_TIMEOUT).await;
                };
                tokio::select! {
                    biased;
                    event = output.recv() => if let Some(event) = event { return Ok(event) },
                    () = drained => {}
                }
                let status = child.wait().await.map_err(ProcessError::Wait)?;
                // A signal is reported as a shell reports it.
                let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
                Ok(Event::Exit(ExecExit { code, error: None }))
            }
        }
    }

    /// Sends a signal to the command's process group.
    pub async fn signal(&mut self, signal: Signal) {
        match self {
            // A lost connection is reported by `next`.
            Self::OnNode(session) => drop(session.input().signal(signal.as_raw() as u8).await),
            Self::Here { group, .. } => group.signal(signal),
        }
    }

    pub async fn terminate(&mut self) {
        if let Self::Here { is_stopping, .. } = self {
            *is_stopping = true;
        }
        self.signal(Signal::TERM).await;
    }
}
