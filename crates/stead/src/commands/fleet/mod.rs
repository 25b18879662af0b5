//! `stead fleet`: the list of subcommands and their shared arguments.

pub mod audit;
mod backup;
mod backup_instances;
mod channel;
mod evacuate;
mod failover;
mod forget;
mod frontend;
mod health;
mod inventory;
mod place;
mod plan;
pub mod provision;
mod rebalance;
mod recover;
mod remotes;
mod remove;
mod repair;
mod replicate;
mod repository;
mod restore;
mod restore_database;
mod restore_instances;
mod scriptlet;
mod session;
mod snapshot;
mod status;
mod sysctl;
mod trust;
mod upgrade;
mod upgrade_engine;

use crate::{
    catalogue::Entry,
    cli::{App, Exit, Run, subcommands},
    error::{Error, Result},
    member_shell::ShellArgument,
};
use clap::{Args, ValueHint};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
};
use stead_cluster::access::client_env;
use stead_core::{ClusterName, RemoteName};
use stead_fleet::{
    health::Health,
    liveness::Evidence,
    observe::{Facts, GatherOptions, gather},
    remote::Remotes,
    shell::Shell,
};
use stead_incus::Client;
use stead_operations::{
    fleet,
    fleet::{FullHealth, Hosts, Selector},
};
use stead_placement::{
    Policy,
    snapshot::{InstanceId, MemberName},
};

/// Operate any Incus or LXD cluster: health, placement, upgrades and backups.
#[derive(Debug, Args)]
pub struct Fleet {
    #[command(subcommand)]
    subcommand: Subcommand,
}

subcommands! {
    Trust(trust::Trust),
    Remotes(remotes::Remotes),
    Forget(forget::Forget),
    Status(Box<status::Status>),
    Health(health::Health),
    Plan(plan::Plan),
    Rebalance(rebalance::Rebalance),
    Evacuate(evacuate::Evacuate),
    Failover(failover::Failover),
    Restore(restore::Restore),
    Remove(remove::Remove),
    Upgrade(Box<upgrade::Upgrade>),
    UpgradeEngine(Box<upgrade_engine::UpgradeEngine>),
    Replicate(replicate::Replicate),
    BackupInstances(Box<backup_instances::BackupInstances>),
    RestoreInstances(Box<restore_instances::RestoreInstances>),
    Backup(backup::Backup),
    RestoreDatabase(restore_database::RestoreDatabase),
    Recover(recover::Recover),
    Sysctl(sysctl::Sysctl),
    Channel(channel::Channel),
    Repair(repair::Repair),
    Place(place::Place),
    Provision(Box<provision::Provision>),
    Inventory(inventory::Inventory),
    Scriptlet(scriptlet::Scriptlet),
    Frontend(frontend::Frontend),
    Snapshot(snapshot::Snapshot),
}

impl Run for Fleet {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;
    const SUBCOMMANDS: &'static [Entry] = Subcommand::ENTRIES;

    fn run(self, app: &App) -> Result<Exit> {
        audit::end(app, self.subcommand.run(app))
    }
}

/// Selects the cluster.
#[derive(Debug, Clone, Args, Serialize, Deserialize)]
#[group(multiple = false)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// A remote added with `stead fleet trust`.
    #[arg(long, value_name = "NAME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteName>,
    /// The name or cluster file of a cluster that Stead runs.
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// The unix socket of a cluster member [default: the socket of this host's Incus or LXD]
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath)]
    #[serde(skip_serializing_if = "Option::is_none")]
    socket: Option<PathBuf>,
}

/// Selects the placement policy.
#[derive(Debug, Args)]
pub struct PolicyFile {
    /// The placement policy (YAML); see `stead tool schema policy`.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    policy: Option<PathBuf>,
}

impl Target {
    /// Returns the name of the remote or cluster, the socket's path, or `host` for this host's own Incus or LXD.
    pub fn name(&self) -> String {
        let named =
            self.remote.as_ref().map(ToString::to_string).or(self.cluster.as_ref().map(ToString::to_string));
        named
            .or(self.socket.as_ref().map(|socket| socket.display().to_string()))
            .unwrap_or_else(|| "host".to_owned())
    }

    /// Returns the command-line flag that selects this cluster, with a leading space, for use in hints. Returns an
    /// empty string for this host's own Incus or LXD.
    pub fn flags(&self) -> String {
        let flag = |(flag, value): (&str, String)| format!(" --{flag} {}", stead_fleet::shell::quote(&value));
        self.selection().map(flag).unwrap_or_default()
    }

    /// Returns the flag that was given, and its value.
    fn selection(&self) -> Option<(&'static str, String)> {
        match (&self.remote, &self.cluster, &self.socket) {
            (Some(remote), ..) => Some(("remote", remote.to_string())),
            (_, Some(cluster), _) => Some(("cluster", cluster.to_string())),
            (.., socket) => Some(("socket", socket.as_ref()?.to_string_lossy().into_owned())),
        }
    }

    fn resolve<'a>(&self, app: &'a App) -> fleet::Target<'a> {
        let selector = match (&self.remote, &self.cluster, &self.socket) {
            (Some(remote), ..) => Selector::Remote(remote.clone()),
            (_, Some(cluster), _) => Selector::Cluster(cluster.clone()),
            (.., Some(socket)) => {
                Selector::Socket { path: app.context.absolute(socket), given: socket.clone() }
            }
            _ => Selector::Local,
        };
        fleet::Target { host: &app.host, selector }
    }

    /// Connects with unrestricted access. Fails if the remote's certificate is restricted to projects.
    pub async fn client(&self, app: &App) -> Result<Client> {
        let client = self.resolve(app).client().await?;
        self.warn_if_newer(app, &client).await;
        Ok(client)
    }

    /// Connects with any access level.
    pub async fn any_client(&self, app: &App) -> Result<Client> {
        let client = self.resolve(app).any_client().await?;
        self.warn_if_newer(app, &client).await;
        Ok(client)
    }

    /// Warns, once for each command, about an engine that is newer than any that Stead knows.
    async fn warn_if_newer(&self, app: &App, client: &Client) {
        static CHECKED: AtomicBool = AtomicBool::new(false);
        // Connecting to Stead's own cluster sends no request, and this one would hang without a quorum.
        if self.cluster.is_some() || CHECKED.swap(true, Ordering::Relaxed) {
            return;
        }
        let Ok(server) = client.server_info().await else { return };
        let (engine, version) = (client.dialect(), &server.environment.server_version);
        if engine.is_newer_than_known(version) {
            let [major, minor] = engine.newest_known();
            app.output.print_err(format!(
                "warning: {engine} {version} is newer than {major}.{minor}, the newest release that this version of \
                 Stead knows; check plans with --dry-run first"
            ));
        }
    }

    /// Like [`Target::client`], but fails early if the cluster has no quorum, because later requests would hang.
    async fn quorate_client(&self, app: &App) -> Result<Client> {
        let client = self.client(app).await?;
        self.with_quorum(app, client.members()).await?;
        Ok(client)
    }

    async fn shell(&self, app: &App, argument: &ShellArgument, client: &Client) -> Result<Box<dyn Shell>> {
        argument.resolve(app, self.cluster.as_ref(), client).await
    }

    /// Observes the cluster, and prints a notice for each member that is slow to respond.
    async fn facts(&self, app: &App, client: &Client) -> Result<Facts> {
        let (cache_dir, on_wait) = (directory(app), |message: String| app.output.print_err(message));
        let options = GatherOptions { cache_dir: Some(&cache_dir), on_wait: &on_wait };
        self.with_quorum(app, gather(client, options)).await
    }

    async fn health(&self, app: &App, shell: &ShellArgument) -> Result<Health> {
        Ok(self.resolve(app).health(shell.options(app, self.cluster.as_ref())).await?)
    }

    /// Like [`Self::health`], with the slower checks and what they have observed.
    async fn full_health(&self, app: &App, shell: &ShellArgument, policy: &Policy) -> Result<FullHealth> {
        let shell = shell.options(app, self.cluster.as_ref());
        Ok(Box::pin(self.resolve(app).full_health(shell, policy)).await?)
    }

    fn hosts<'a>(&'a self, app: &'a App, argument: &'a ShellArgument, shell: &'a dyn Shell) -> Hosts<'a> {
        Hosts {
            target: self.resolve(app),
            shell_options: argument.options(app, self.cluster.as_ref()),
            shell,
        }
    }

    /// Returns a label for the cluster, for use in file names. The cluster is not contacted.
    fn label(&self) -> String {
        match (&self.remote, &self.cluster, &self.socket) {
            (Some(remote), ..) => remote.to_string(),
            (_, Some(cluster), _) => format!("{cluster}.cluster"),
            (.., Some(socket)) => format!("{}.socket", socket.display()).replace('/', "_"),
            _ => "here.socket".to_owned(),
        }
    }

    /// Awaits a request. If the target is a cluster that `stead up` started and it has lost its quorum, fails instead
    /// of hanging.
    pub async fn with_quorum<T, E>(&self, app: &App, request: impl Future<Output = Result<T, E>>) -> Result<T>
    where
        Error: From<E>,
    {
        Ok(match &self.cluster {
            Some(cluster) => client_env::with_quorum(&app.host, cluster, request).await??,
            None => request.await?,
        })
    }
}

impl PolicyFile {
    pub fn read(&self, app: &App) -> Result<Policy> {
        Ok(match &self.policy {
            Some(file) => {
                let (name, text) = super::read_text(app, file)?;
                Policy::from_yaml(&name, &text)?
            }
            None => Policy::default(),
        })
    }
}

/// Returns the default directory for a new backup.
pub fn new_backup(app: &App, target: &Target) -> PathBuf {
    let now = Timestamp::now().strftime("%Y-%m-%dT%H-%M-%SZ").to_string();
    directory(app).join("backups").join(target.label()).join(now)
}

/// Returns the `fleet` subdirectory of the state directory.
pub fn directory(app: &App) -> PathBuf {
    app.host.fleet()
}

fn remotes(app: &App) -> Remotes {
    Remotes::of_fleet(&directory(app))
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Prints `value` as JSON if `json` is set, and `text` otherwise.
fn print_result(app: &App, json: bool, value: &impl Serialize, text: impl AsRef<str>) -> Result<()> {
    if json { app.output.json(value) } else { app.output.print(text) }
}

/// Reports what Stead found out about a host that is treated as off. `source` is the only reason to believe that it is.
fn print_evidence(app: &App, member: &MemberName, evidence: &Evidence, source: &str) {
    let verified = evidence.verified.iter().map(|text| format!("verified for {member}: {text}"));
    let not_checked = evidence.not_checked.iter().map(|text| format!("not checked for {member}: {text}"));
    verified.chain(not_checked).for_each(|line| app.output.print_err(line));
    app.output.print_err(format!(
        "not verified: that {member} is powered off rather than cut off from the network; this rests on {source}"
    ));
}

/// Converts instances and their reasons into the form that `--json` prints.
fn reasons_json(all: &[(InstanceId, String)]) -> serde_json::Value {
    all.iter().map(|(id, reason)| serde_json::json!({ "instance": id, "why": reason })).collect()
}
