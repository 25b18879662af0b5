//! Connects `stead-fleet` to a cluster, which may be a remote, a local engine or a cluster that Stead runs.
//!
//! [`Target`] connects to the API, [`ShellOptions`] selects shell access to the members, and [`Hosts`] reboots the
//! members during upgrades. The operations themselves are in `stead-fleet`.

mod hosts;
mod identity;
mod scratch;
mod shell;

pub use hosts::{Hosts, check_image};
pub use shell::{OfflineShell, ShellOptions};

use std::path::PathBuf;
use stead_cluster::{ClusterError, Host, access::client_env};
use stead_core::{ClusterName, EngineFacts, EngineKind, Failure, FailureKind, ImageName, RemoteName};
use stead_fleet::{
    health::{Health, InspectOptions, ProbeOptions, evaluate, inspect, probe},
    observe::Facts,
    remote::{RemoteError, Remotes},
    shell::{MEMBER, NoShell, Shell},
};
use stead_incus::{
    Client, Endpoint,
    quorum::{KnownMember, MemberList, Reachability},
};
use stead_placement::Policy;

/// Returns the fingerprint of the certificate of the cluster behind `client`.
pub async fn fingerprint_of(client: &Client) -> Result<String, FleetError> {
    Ok(match client.endpoint() {
        Endpoint::Https { fingerprint, .. } => fingerprint.clone(),
        Endpoint::Unix(_) => client.server_info().await?.environment.certificate_fingerprint.clone(),
    })
}

/// A failure to reach a cluster or its members.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    #[error("socket {} not found", .0.display())]
    SocketNotFound(PathBuf),
    #[error("no Incus or LXD socket found on this host")]
    NoLocalEngine,
    #[error("the cluster is not responding")]
    NotResponding,
    #[error("--shell {0:?} must contain the placeholder {MEMBER}")]
    NoPlaceholder(String),
    #[error("image {image} contains {found}, but the cluster runs {expected}")]
    WrongEngine { image: ImageName, found: EngineKind, expected: EngineKind },
    #[error("{0} has no persistent disk, so a reboot would remove it from the cluster")]
    NotPersistent(String),
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Engine(#[from] stead_incus::Error),
    #[error(transparent)]
    Agent(#[from] stead_agent::ClientError),
    #[error(transparent)]
    Store(#[from] stead_image::ImageError),
}

impl FleetError {
    fn inner(&self) -> Option<&dyn Failure> {
        match self {
            Self::Remote(e) => Some(e),
            Self::Cluster(e) => Some(e),
            Self::Engine(e) => Some(e),
            Self::Agent(e) => Some(e),
            Self::Store(e) => Some(e),
            Self::SocketNotFound(_)
            | Self::NoLocalEngine
            | Self::NotResponding
            | Self::NoPlaceholder(_)
            | Self::WrongEngine { .. }
            | Self::NotPersistent(_) => None,
        }
    }
}

impl Failure for FleetError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NotResponding => FailureKind::Failed,
            _ => self.inner().map_or(FailureKind::BadInput, |e| e.failure_kind()),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoLocalEngine => Some("select a cluster with --remote, --cluster or --socket".into()),
            Self::NotResponding => Some("run `stead fleet health` to find the cause".into()),
            Self::NotPersistent(_) => {
                Some("add a disk with the role `data` to the nodes in the cluster file".into())
            }
            _ => self.inner()?.hint(),
        }
    }
}

/// Selects a cluster.
#[derive(Debug, Clone)]
pub enum Selector {
    Remote(RemoteName),
    /// A cluster that Stead runs on this host.
    Cluster(ClusterName),
    /// An engine's unix socket. `given` is the path as the user typed it, for error messages.
    Socket {
        path: PathBuf,
        given: PathBuf,
    },
    /// The engine at this host's standard socket.
    Local,
}

/// Access to a cluster's API and to its members' shells.
pub struct Connection {
    pub client: Client,
    pub shell: Box<dyn Shell>,
}

impl Connection {
    async fn new(client: Client, shell: ShellOptions<'_>) -> Result<Self, FleetError> {
        Ok(Self { shell: shell.resolve(&client).await?, client })
    }
}

/// The result of all health checks.
pub struct FullHealth {
    pub health: Health,
    /// Missing if the checks have observed too little for a plan.
    pub observed: Option<Observed>,
}

/// What the health checks have gathered, and through which connection.
pub struct Observed {
    pub connection: Connection,
    pub facts: Facts,
}

/// A cluster as seen from this host. Every call connects again, so it keeps working while members restart.
#[derive(Debug, Clone)]
pub struct Target<'a> {
    pub host: &'a Host,
    pub selector: Selector,
}

impl Target<'_> {
    /// Connects with unrestricted access. Fails if the remote's certificate is restricted to projects.
    pub async fn client(&self) -> Result<Client, FleetError> {
        let client = self.any_client().await?;
        if let Selector::Remote(name) = &self.selector
            && let Some(projects) = self.remotes().get(name)?.restriction(&client).await?
        {
            return Err(RemoteError::Restricted { name: name.clone(), projects }.into());
        }
        Ok(client)
    }

    /// Connects with any access level.
    pub async fn any_client(&self) -> Result<Client, FleetError> {
        let socket = match &self.selector {
            Selector::Remote(name) => return Ok(Box::pin(self.remotes().connect(name)).await?),
            Selector::Cluster(name) => return Ok(client_env::engine_client(self.host, name).await?),
            Selector::Socket { path, .. } if path.exists() => path.clone(),
            Selector::Socket { given, .. } => return Err(FleetError::SocketNotFound(given.clone())),
            Selector::Local => {
                let mut sockets = EngineFacts::all().flat_map(|facts| facts.sockets).map(PathBuf::from);
                sockets.find(|path| path.exists()).ok_or(FleetError::NoLocalEngine)?
            }
        };
        Ok(Client::discover(Endpoint::Unix(socket)).await?)
    }

    /// Evaluates the quorum and the members. An unreachable cluster is reported in the returned value, not as an
    /// error.
    pub async fn health(&self, shell: ShellOptions<'_>) -> Result<Health, FleetError> {
        Ok(self.probe(shell).await?.0)
    }

    /// Adds the slower checks to the result of [`Self::health`], except that of the loss of members.
    pub async fn inspect(&self, health: Health, shell: ShellOptions<'_>) -> Health {
        self.inspect_through(None, health, shell, None).await.health
    }

    /// Makes all checks through one connection.
    pub async fn full_health(
        &self,
        shell: ShellOptions<'_>,
        policy: &Policy,
    ) -> Result<FullHealth, FleetError> {
        let (health, connection) = self.probe(shell).await?;
        Ok(self.inspect_through(connection, health, shell, Some(policy)).await)
    }

    async fn probe(&self, shell: ShellOptions<'_>) -> Result<(Health, Option<Connection>), FleetError> {
        let client = match self.any_client().await {
            Err(e) if e.is_bad_input() => return Err(e),
            client => client.ok(),
        };
        let (health, connection) = self.check_once(shell, client).await?;
        let quorum = health.quorum;
        if quorum.holds != Some(false) || quorum.answering < quorum.needed {
            return Ok((health, connection));
        }
        // A majority of the members responds, but the database does not. The cause may be a leader election or an
        // overloaded host, so check again.
        self.check_once(shell, self.any_client().await.ok()).await
    }

    async fn inspect_through(
        &self,
        connection: Option<Connection>,
        mut health: Health,
        shell: ShellOptions<'_>,
        policy: Option<&Policy>,
    ) -> FullHealth {
        if health.quorum.holds != Some(true) {
            return FullHealth { health, observed: None };
        }
        let connect = async {
            let connection = match connection {
                Some(connection) => connection,
                None => Connection::new(self.any_client().await?, shell).await?,
            };
            let is_restricted = match &self.selector {
                Selector::Remote(name) => {
                    self.remotes().get(name)?.restriction(&connection.client).await?.is_some()
                }
                _ => false,
            };
            Ok::<_, FleetError>((connection, is_restricted))
        };
        match Box::pin(connect).await {
            Ok((connection, is_restricted)) => {
                let Connection { client, shell } = &connection;
                let options = InspectOptions { client, shell: shell.as_ref(), is_restricted, policy };
                let (health, facts) = Box::pin(inspect(health, options)).await;
                FullHealth { health, observed: facts.map(|facts| Observed { connection, facts }) }
            }
            Err(e) => {
                health.add_failed_check(None, "storage and instances", &stead_os::chain(&e));
                FullHealth { health, observed: None }
            }
        }
    }

    async fn check_once(
        &self,
        shell: ShellOptions<'_>,
        client: Option<Client>,
    ) -> Result<(Health, Option<Connection>), FleetError> {
        let connection = match client {
            Some(client) => Some(Connection::new(client, shell).await?),
            None => None,
        };
        let client = connection.as_ref().map(|connection| &connection.client);
        let known = self.known_members(client).await?;
        let options = ProbeOptions {
            client,
            contact_members: &|known| Box::pin(self.contact_members(known)),
            cache_dir: &self.host.fleet(),
            shell: connection.as_ref().map_or(&NoShell, |connection| connection.shell.as_ref()),
        };
        let health = evaluate(&probe(options, known).await);
        Ok((health, connection))
    }

    /// Returns the cached list of members.
    async fn known_members(&self, client: Option<&Client>) -> Result<MemberList, FleetError> {
        let cached =
            |fingerprint: &str| MemberList::read(&self.host.fleet().join(format!("{fingerprint}.members")));
        if let Selector::Remote(name) = &self.selector {
            let remote = self.remotes().get(name)?;
            let known = cached(&remote.fingerprint);
            if !known.members.is_empty() {
                return Ok(known);
            }
            // No member list is cached yet, so use the remote's addresses.
            let member = |address: String| KnownMember { name: address.clone(), address, votes: false };
            let members = remote.addresses.into_iter().map(member).collect();
            return Ok(MemberList { fingerprint: remote.fingerprint, members });
        }
        let server = match client {
            Some(client) => client.server_info().await.ok(),
            None => None,
        };
        Ok(server.map(|s| cached(&s.environment.certificate_fingerprint)).unwrap_or_default())
    }

    /// Contacts each member directly. Members of a Stead cluster are contacted inside its network namespace.
    async fn contact_members(&self, known: MemberList) -> Vec<(KnownMember, Reachability)> {
        match &self.selector {
            Selector::Cluster(name) => {
                let current = Some(known.fingerprint).filter(|fingerprint| !fingerprint.is_empty());
                client_env::probe_members(self.host, name, current).await.unwrap_or_default()
            }
            Selector::Remote(name) => match self.remotes().get(name) {
                Ok(remote) if remote.may_probe(&known).await => known.ping_all().await,
                _ => Vec::new(),
            },
            Selector::Socket { .. } | Selector::Local => known.ping_all().await,
        }
    }

    fn cluster(&self) -> Option<&ClusterName> {
        match &self.selector {
            Selector::Cluster(name) => Some(name),
            _ => None,
        }
    }

    fn remotes(&self) -> Remotes {
        Remotes::of_fleet(&self.host.fleet())
    }
}
