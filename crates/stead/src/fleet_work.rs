//! Arguments, locking and Ctrl-C handling shared by the fleet commands that move instances.

use crate::{
    cli::App,
    error::{Doing, Error, Result},
    member_shell::ShellArgument,
    verbs::fleet::{PolicyFile, Target, directory, event_text},
};
use clap::Args;
use jiff::{Timestamp, Zoned};
use std::{path::PathBuf, time::Duration};
use stead_fleet::{
    aim::Aim,
    lock::{Claim, Lock},
    rebalance::{Event, Limits, Outside, Request},
    shell::Shell,
};
use stead_incus::Client;
use stead_placement::Policy;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};

/// The cluster to work on and the options for moving its instances.
#[derive(Debug, Args)]
pub struct Moving {
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    pub shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Maximum number of moves to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 1)]
    at_once: usize,
    /// Time allowed for an instance to shut down. An instance that takes longer is not moved.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
}

/// A connection to a cluster, with everything needed to move its instances.
pub struct Work {
    pub client: Client,
    pub shell: Box<dyn Shell>,
    policy: Policy,
    limits: Limits,
    journals: PathBuf,
    take_over: bool,
}

impl Moving {
    pub async fn work(&self, app: &App) -> Result<Work> {
        let policy = self.policy.read(app)?;
        let client = self.target.client(app).await?;
        // Fail early if the cluster has no quorum, because later requests would hang.
        self.target.answer(app, client.members()).await?;
        let limits = Limits {
            at_once: self.at_once,
            stop_timeout: Duration::from_secs(self.stop_timeout.into()),
            ..Limits::default()
        };
        let shell = self.shell.of(app, self.target.cluster.as_ref(), &client).await?;
        Ok(Work { client, shell, policy, limits, journals: directory(app), take_over: self.take_over })
    }
}

impl Work {
    /// Returns a rebalance request. Evacuations and upgrades replace its goal.
    pub fn request(&self) -> Request<'_> {
        Request {
            client: &self.client,
            policy: &self.policy,
            aim: &Aim::Balance,
            windows: &[],
            outside: Outside::Wait,
            limits: &self.limits,
            journals: &self.journals,
            shell: self.shell.as_ref(),
        }
    }

    /// Runs `action` under the cluster lock. See [`with_lock`].
    pub async fn alone<T>(
        &self,
        app: &App,
        doing: &str,
        what: impl AsyncFnOnce(watch::Receiver<bool>) -> Result<T>,
    ) -> Result<T> {
        alone(app, &self.client, doing, self.take_over, what).await
    }
}

/// Runs `action` under the cluster lock. The first Ctrl-C asks it to stop, and the second aborts it for the next run to
/// resume.
pub async fn alone<T>(
    app: &App,
    client: &Client,
    doing: &str,
    take_over: bool,
    what: impl AsyncFnOnce(watch::Receiver<bool>) -> Result<T>,
) -> Result<T> {
    let by = operator(app);
    let claim = Claim { directory: &directory(app), by: &by, doing, now: Timestamp::now(), take_over };
    let lock = Lock::take(client, claim).await?;
    let (stop, stopping) = watch::channel(false);
    let listen = |kind| signal(kind).context("cannot install the Ctrl-C handler");
    let interrupts = [listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?];
    let done = tokio::select! {
        done = what(stopping) => done,
        () = second_ctrl_c(app, interrupts, stop) => {
            return Err(Error::interrupted("interrupted; rerun the command to finish the work in progress"));
        }
    };
    match lock.give_back(client).await {
        Err(e) if done.is_ok() => Err(e.into()),
        _ => done,
    }
}

/// Returns the current operator as `user@host`.
pub fn operator(app: &App) -> String {
    let user = app.context.sudo_user.as_deref().unwrap_or(if app.context.is_root { "root" } else { "user" });
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Returns an event sink that prints progress.
pub fn tell(app: &App) -> impl Fn(Event) {
    |event| app.output.note(event_text(event))
}

/// Returns the current time in this host's time zone.
pub fn clock() -> Zoned {
    Zoned::now()
}

/// Sets `stop` on the first Ctrl-C or SIGTERM, and returns on the second.
async fn second_ctrl_c(app: &App, [mut interrupt, mut terminate]: [Signal; 2], stop: watch::Sender<bool>) {
    let mut either = async || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    either().await;
    app.output.note("stopping after the work in progress; press Ctrl-C again to abort and leave it to the next run");
    stop.send_replace(true);
    either().await;
}
