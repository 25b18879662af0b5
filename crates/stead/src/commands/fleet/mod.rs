//! `stead fleet`: the list of subcommands and their shared arguments.

mod backup;
mod channel;
mod evacuate;
mod forget;
mod frontend;
mod health;
mod place;
mod plan;
mod rebalance;
mod recover;
mod remotes;
mod repair;
mod restore;
mod scriptlet;
mod snapshot;
mod status;
mod sysctl;
mod trust;
mod upgrade;
mod upgrade_engine;

use crate::{
    cli::{App, Exit, Run, verb_list},
    error::{Error, Result},
};
use clap::{Args, ValueHint};
use futures_util::future::LocalBoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use stead_cluster::access::client_env;
use stead_fleet::remote::{RemoteError, Remotes};
use stead_incus::{
    Client, Endpoint,
    quorum::{Contact, Known, KnownMember},
};
use stead_model::{ClusterName, EngineFacts, RemoteName};
use stead_placement::{Policy, plan::Move};

/// Operate any Incus or LXD cluster: health, rebalancing, placement, upgrades, kernel parameters and images.
#[derive(Debug, Args)]
pub struct Fleet {
    #[command(subcommand)]
    verb: Verb,
}

verb_list! {
    Trust(trust::Trust),
    Remotes(remotes::Remotes),
    Forget(forget::Forget),
    Status(Box<status::Status>),
    Health(health::Health),
    Plan(plan::Plan),
    Rebalance(rebalance::Rebalance),
    Evacuate(evacuate::Evacuate),
    Restore(restore::Restore),
    Upgrade(Box<upgrade::Upgrade>),
    UpgradeEngine(Box<upgrade_engine::UpgradeEngine>),
    Backup(backup::Backup),
    Recover(recover::Recover),
    Sysctl(sysctl::Sysctl),
    Channel(channel::Channel),
    Repair(repair::Repair),
    Place(place::Place),
    Scriptlet(scriptlet::Scriptlet),
    Frontend(frontend::Frontend),
    Snapshot(snapshot::Snapshot),
}

impl Run for Fleet {
    fn run(self, app: &App) -> Result<Exit> {
        self.verb.run(app)
    }
}

pub use health::current_health as health_now;
pub use place::LaunchArgs;
pub use rebalance::text as event_text;

/// Selects the cluster.
#[derive(Debug, Clone, Args, Serialize, Deserialize)]
#[group(multiple = false)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// A remote added with `stead fleet trust`.
    #[arg(long, value_name = "NAME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteName>,
    /// A cluster that `stead up` started on this host.
    #[arg(long, value_name = "NAME")]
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
    /// The placement policy (YAML); see docs/placement.md.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    policy: Option<PathBuf>,
}

impl Target {
    /// Returns the flag that selects this cluster, with a leading space, for use in hints. Empty for the local engine.
    pub fn flags(&self) -> String {
        match (&self.remote, &self.cluster, &self.socket) {
            (Some(remote), ..) => format!(" --remote {remote}"),
            (_, Some(cluster), _) => format!(" --cluster {cluster}"),
            (.., Some(socket)) => {
                format!(" --socket {}", stead_fleet::shell::quote(&socket.to_string_lossy()))
            }
            _ => String::new(),
        }
    }

    /// Connects with unrestricted access. Fails if the remote's certificate is restricted to projects.
    pub async fn client(&self, app: &App) -> Result<Client> {
        let client = self.any_client(app).await?;
        if let Some(name) = &self.remote
            && let Some(projects) = remotes(app).get(name)?.restriction(&client).await?
        {
            return Err(RemoteError::Restricted { name: name.clone(), projects }.into());
        }
        Ok(client)
    }

    /// Connects with any access level.
    pub async fn any_client(&self, app: &App) -> Result<Client> {
        if let Some(name) = &self.remote {
            return Ok(remotes(app).get(name)?.connect().await?);
        }
        if let Some(cluster) = &self.cluster {
            return Ok(client_env::engine_client(&app.host, cluster).await?);
        }
        let socket = match &self.socket {
            Some(socket) => {
                let path = app.context.absolute(socket);
                if !path.exists() {
                    return Err(Error::bad_input(format!("socket {} not found", socket.display())));
                }
                path
            }
            None => EngineFacts::all()
                .flat_map(|f| f.sockets)
                .map(PathBuf::from)
                .find(|p| p.exists())
                .ok_or_else(|| {
                    Error::bad_input_hint(
                        "no Incus or LXD socket found on this host",
                        "select a cluster with --remote, --cluster or --socket",
                    )
                })?,
        };
        Ok(Client::discover(Endpoint::Unix(socket)).await?)
    }

    /// Returns a name for this cluster's files that does not require contacting the cluster.
    fn label(&self) -> String {
        match (&self.remote, &self.cluster, &self.socket) {
            (Some(remote), ..) => remote.to_string(),
            (_, Some(cluster), _) => format!("{cluster}.cluster"),
            (.., Some(socket)) => format!("{}.socket", socket.display()).replace('/', "_"),
            _ => "here.socket".to_owned(),
        }
    }

    /// Returns the cached list of members.
    async fn known_members(&self, app: &App, client: Option<&Client>) -> Result<Known> {
        let cached = |fingerprint: &str| Known::read(&directory(app).join(format!("{fingerprint}.members")));
        if let Some(name) = &self.remote {
            let remote = remotes(app).get(name)?;
            let known = cached(&remote.fingerprint);
            if !known.members.is_empty() {
                return Ok(known);
            }
            // No member list is cached yet, so use the remote's addresses.
            let member = |address: String| KnownMember { name: address.clone(), address, votes: false };
            let members = remote.addresses.into_iter().map(member).collect();
            return Ok(Known { fingerprint: remote.fingerprint, members });
        }
        let server = match client {
            Some(client) => client.server_info().await.ok(),
            None => None,
        };
        Ok(server.map(|s| cached(&s.environment.certificate_fingerprint)).unwrap_or_default())
    }

    /// Contacts each member directly. Members of a local cluster are in its network namespace, so `stead-cluster`
    /// contacts them.
    fn contact_members<'a>(
        &'a self,
        app: &'a App,
        known: Known,
    ) -> LocalBoxFuture<'a, Vec<(KnownMember, Contact)>> {
        Box::pin(async move {
            match &self.cluster {
                Some(cluster) => client_env::probe_members(&app.host, cluster).await.unwrap_or_default(),
                None => match self.remote.as_ref().map(|name| remotes(app).get(name)) {
                    None => known.greet().await,
                    Some(Ok(remote)) if remote.may_probe(&known).await => known.greet().await,
                    Some(_) => Vec::new(),
                },
            }
        })
    }

    /// Awaits a request, but fails early if a local cluster has lost its quorum.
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

/// Formats the amount of data that a move copies.
pub fn copies(m: &Move) -> String {
    match (m.size_mib, m.at_least_mib) {
        (Some(mib), _) => format!("{mib} MiB"),
        (None, 0) => "unknown".to_owned(),
        (None, mib) => format!("at least {mib} MiB"),
    }
}

/// Formats parts per million as a ratio, such as `1.25`.
pub fn ratio(ppm: u64) -> String {
    format!("{:.2}", ppm as f64 / 1e6)
}
