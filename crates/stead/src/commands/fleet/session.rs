//! Arguments, locking and Ctrl-C handling shared by the fleet commands that move instances.

use super::{
    PolicyFile, Target,
    audit::{Reason, operator},
    directory,
};
use crate::{
    cli::App,
    error::{Error, Result, ResultExt},
    member_shell::ShellArgument,
};
use clap::Args;
use jiff::{Timestamp, ZonedDateTime};
use std::{cell::Cell, path::PathBuf, time::Duration};
use stead_fleet::{
    lock,
    lock::Claim,
    plan::goal::Goal,
    rebalance::{Limits, OutsideWindow, Request},
    shell::Shell,
    volumes::VolumeError,
};
use stead_incus::Client;
use stead_placement::Policy;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

/// The cluster to work on and the options for moving its instances.
#[derive(Debug, Args)]
pub struct MoveArgs {
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    pub shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Maximum number of moves to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 1)]
    parallel: usize,
    /// Time allowed for an instance to shut down. An instance that takes longer is not moved.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    #[command(flatten)]
    outages: OutageArgs,
    #[command(flatten)]
    pub reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
}

/// The services that a command may interrupt.
#[derive(Debug, Args)]
pub struct OutageArgs {
    /// Stop this instance even if it is the last serving one of its spread group. May be repeated.
    #[arg(long, value_name = "INSTANCE", value_delimiter = ',')]
    pub allow_outage: Vec<String>,
}

/// A connection to a cluster, with everything needed to move its instances.
pub struct Session {
    pub client: Client,
    pub shell: Box<dyn Shell>,
    pub policy: Policy,
    limits: Limits,
    journals: PathBuf,
    take_over: bool,
}

impl MoveArgs {
    pub async fn connect(&self, app: &App) -> Result<Session> {
        let limits = Limits {
            parallel: parallel_moves(app, self.parallel),
            stop_timeout: Duration::from_secs(self.stop_timeout.into()),
            allowed_outages: self.outages.allow_outage.clone(),
            ..Limits::default()
        };
        Ok(Session {
            limits,
            ..Session::open(app, &self.target, &self.shell, &self.policy, self.take_over).await?
        })
    }
}

impl Session {
    /// Connects with the default limits for moves.
    pub async fn open(
        app: &App,
        target: &Target,
        shell: &ShellArgument,
        policy: &PolicyFile,
        take_over: bool,
    ) -> Result<Self> {
        let policy = policy.read(app)?;
        let client = target.quorate_client(app).await?;
        let shell = target.shell(app, shell, &client).await?;
        Ok(Self { client, shell, policy, limits: Limits::default(), journals: directory(app), take_over })
    }

    /// Fails unless the shell reaches a member, for a command that cannot work without it.
    pub async fn require_shell(&self) -> Result<()> {
        let members = self.client.members().await?;
        match members.first() {
            Some(first) if !members.iter().any(|m| self.shell.reaches(&m.server_name)) => {
                Err(VolumeError::NoShell(first.server_name.as_str().into()).into())
            }
            _ => Ok(()),
        }
    }

    /// Returns a request to balance the cluster. Evacuations and upgrades override its `goal` field.
    pub fn request(&self) -> Request<'_> {
        Request {
            client: &self.client,
            policy: &self.policy,
            goal: &Goal::Balance(stead_placement::Objective::Even),
            windows: &[],
            outside_window: OutsideWindow::Wait,
            limits: &self.limits,
            journals: &self.journals,
            shell: self.shell.as_ref(),
        }
    }

    /// Runs `action` under the cluster lock. See [`with_lock`].
    pub async fn with_lock<T>(
        &self,
        app: &App,
        operation: &str,
        action: impl AsyncFnOnce(watch::Receiver<bool>) -> Result<T>,
    ) -> Result<T> {
        with_lock(app, &self.client, operation, self.take_over, action).await
    }
}

/// Returns the number of concurrent moves for a value of `--parallel`.
pub fn parallel_moves(app: &App, requested: usize) -> usize {
    if requested == 0 {
        app.output.print_err("warning: --parallel 0 has no effect; moving one instance at a time");
    }
    requested.max(1)
}

const LOCK_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Runs `action` under the cluster lock. The first Ctrl-C asks `action` to stop. A second Ctrl-C aborts it, and the
/// next run resumes the unfinished work.
pub async fn with_lock<T>(
    app: &App,
    client: &Client,
    operation: &str,
    take_over: bool,
    action: impl AsyncFnOnce(watch::Receiver<bool>) -> Result<T>,
) -> Result<T> {
    let by = operator(app);
    let claim = Claim { directory: &directory(app), by: &by, operation, now: Timestamp::now(), take_over };
    let (stop, stopping) = watch::channel(false);
    let abort = async {
        match second_ctrl_c(app, stop).await {
            Ok(()) => Error::interrupted("interrupted; rerun the command to finish the work in progress"),
            Err(error) => error,
        }
    };
    let is_locked = Cell::new(false);
    let action = async {
        is_locked.set(true);
        action(stopping).await
    };
    let mut run = Box::pin(lock::with_lock(client, claim, action, abort));
    if let Ok(result) = tokio::time::timeout(LOCK_NOTICE_DELAY, &mut run).await {
        return result;
    }
    if !is_locked.get() {
        app.output.print_err(
            "waiting for the cluster lock; a replication, a backup or an unreachable member delays it",
        );
    }
    run.await
}

/// Runs `action`, which takes the lock itself where it needs it. Ctrl-C works as in [`with_lock`].
pub async fn with_ctrl_c<T>(
    app: &App,
    action: impl AsyncFnOnce(watch::Receiver<bool>) -> Result<T>,
) -> Result<T> {
    let (stop, stopping) = watch::channel(false);
    tokio::select! {
        biased;
        signalled = second_ctrl_c(app, stop) => {
            signalled.and(Err(Error::interrupted("interrupted; rerun the command to finish the work in progress")))
        }
        result = Box::pin(action(stopping)) => result,
    }
}

/// Returns the current time in this host's time zone.
pub fn clock() -> ZonedDateTime {
    ZonedDateTime::now()
}

/// Sets `stop` on the first Ctrl-C or SIGTERM, and returns when a second signal arrives.
async fn second_ctrl_c(app: &App, stop: watch::Sender<bool>) -> Result<()> {
    let listen = |kind| signal(kind).context("cannot install the Ctrl-C handler");
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut either = async || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    either().await;
    app.output.print_err(
        "stopping after the work in progress; press Ctrl-C again to abort and leave it to the next run",
    );
    stop.send_replace(true);
    either().await;
    Ok(())
}
