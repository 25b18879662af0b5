//! Collects a cluster's members, instances and resources from its API.
//!
//! The results keep the engine's own types. [`crate::observe::snapshot`] converts them for the planner.

use crate::{
    contract::{Kernels, needs::Needs},
    ground::Ground,
    power::is_evacuated,
    shell::NoShell,
    usage::Usage,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::{
    path::Path,
    time::{Duration, Instant, SystemTime},
};
use stead_incus::{
    Client, Error, Feature,
    quorum::{Known, KnownMember, NoQuorum, by_majority},
    types::{Instance, Member, MemberState, Resources, Server},
};
use stead_model::{Failure, FailureKind};
use tokio::time::sleep;

/// Number of members to query in parallel. Requests are forwarded to each member over a small pool of connections.
const AT_ONCE: usize = 8;

/// Delay before the user is notified that a request is slow.
const SILENCE: Duration = Duration::from_millis(1500);

/// Interval for checking whether an unresponsive member has been marked offline, which happens after 20 s without a
/// heartbeat.
const LOOK: Duration = Duration::from_secs(1);

/// Time to wait for a member that the cluster lists as online.
const PATIENCE: Duration = Duration::from_secs(60);

/// Time to wait for an evacuated member, which is never listed as offline and may be powered off.
const REBOOT: Duration = Duration::from_secs(10);

/// A member with the resources and state that it reports.
#[derive(Debug, Clone)]
pub struct MemberFacts {
    pub member: Member,
    /// `None` if the member did not respond.
    pub resources: Option<Resources>,
    /// `None` if the member did not respond or the server does not support the request.
    pub state: Option<MemberState>,
}

impl MemberFacts {
    pub fn answers(&self) -> bool {
        self.resources.is_some()
    }
}

/// The observed state of a cluster.
#[derive(Debug, Clone)]
pub struct Facts {
    /// SHA-256 fingerprint of the cluster certificate, which identifies the cluster.
    pub fingerprint: String,
    /// Whether the member that handled the request can run virtual machines.
    pub virtual_machines: bool,
    /// Whether the engine supports refresh migration of running containers.
    pub refresh_migration: bool,
    pub members: Vec<MemberFacts>,
    /// The pools, volumes and networks that instances depend on.
    pub ground: Ground,
    /// The members' kernel limits, from the records stored in the cluster.
    pub kernels: Kernels,
    /// The instances of all projects, including their state.
    pub instances: Vec<Instance>,
    /// Time at which the instances were listed.
    pub listed_at: SystemTime,
    /// Measured CPU usage of the instances, where available.
    pub usage: Usage,
}

impl Facts {
    pub fn all_members(&self) -> Vec<&Member> {
        self.members.iter().map(|m| &m.member).collect()
    }
    /// Returns the kernel requirements of all instances that have any.
    pub fn needs(&self) -> Vec<Needs> {
        self.instances.iter().map(|i| Needs::of(&i.expanded_config)).filter(|n| !n.is_empty()).collect()
    }
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().map(|m| &m.member).find(|m| m.server_name == name)
    }
}

/// Options for [`gather`].
#[derive(Clone, Copy)]
pub struct Asking<'a> {
    /// Directory for caching the member list, which is needed to name members when the cluster has no quorum.
    pub memory: Option<&'a Path>,
    /// Receives progress messages while a member or the database is slow to respond.
    pub tell: &'a dyn Fn(String),
}

impl std::fmt::Debug for Asking<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatherOptions").field("cache_dir", &self.memory).finish_non_exhaustive()
    }
}

impl Asking<'_> {
    /// No cache and no progress messages.
    pub const QUIETLY: Self = Self { memory: None, tell: &|_| {} };
}

#[derive(Debug, thiserror::Error)]
pub enum FactsError {
    #[error("the server at {0} is not clustered, so there is nowhere to move instances to")]
    NotClustered(String),
    #[error("the server at {0} does not trust this client")]
    Untrusted(String),
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error("cannot get the cluster's {what}")]
    Ask {
        what: &'static str,
        #[source]
        source: Box<Error>,
    },
}

/// A server that is not clustered counts as bad input, because the user chose it.
impl Failure for FactsError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NotClustered(_) => FailureKind::BadInput,
            Self::Untrusted(_) | Self::NoQuorum(_) => FailureKind::Failed,
            Self::Ask { source, .. } => source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotClustered(_) => None,
            Self::NoQuorum(source) => source.hint(),
            Self::Untrusted(_) => {
                Some("create a token on a cluster member and pass it to `stead fleet trust NAME`".into())
            }
            Self::Ask { source, .. } if source.is_unready() => Some(
                "the API is available only while a majority of the database members is up; list them on a \
                 member with `incus admin cluster list-database` or `lxd cluster list-database`"
                    .into(),
            ),
            Self::Ask { source, .. } => source.hint(),
        }
    }
}

fn asked(what: &'static str) -> impl Fn(Error) -> FactsError {
    move |e| FactsError::Ask { what, source: Box::new(e) }
}

/// Collects everything that a snapshot needs. An unresponsive member counts as offline and is not an error as long as
/// the cluster has a quorum.
pub async fn gather(client: &Client, asking: Asking<'_>) -> Result<Facts, FactsError> {
    let server = client.server_info().await.map_err(asked("server information"))?;
    if server.auth != "trusted" {
        return Err(FactsError::Untrusted(client.endpoint().to_string()));
    }
    if !server.environment.server_clustered {
        return Err(FactsError::NotClustered(client.endpoint().to_string()));
    }
    let fingerprint = server.environment.certificate_fingerprint.clone();
    let memory = asking.memory.map(|directory| directory.join(format!("{fingerprint}.members")));
    let known = memory.as_deref().map(Known::read).unwrap_or_default();
    let until = Instant::now() + PATIENCE;
    loop {
        let members = by_majority(
            async || crate::remote::probe_members(client, &known).await,
            listed(client, &known, asking),
        )
        .await??;
        let known = Known {
            fingerprint: fingerprint.clone(),
            members: members.iter().map(KnownMember::of).collect(),
        };
        if let Some(memory) = &memory {
            // Best effort: the cache is only used to name members in later errors.
            let _ = known.write(memory);
        }
        // The cluster may lose its quorum after listing the members.
        let facts = by_majority(
            async || crate::remote::probe_members(client, &known).await,
            of_members(client, &server, members, asking),
        )
        .await??;
        if facts.members.iter().filter(|m| m.answers()).count() * 2 > facts.members.len() {
            return Ok(facts);
        }
        // After losing its quorum, a cluster keeps responding for a few seconds and lists its members as offline.
        let found = crate::remote::probe_members(client, &known).await;
        if found.is_lost() {
            return Err(NoQuorum::from(found).into());
        }
        // A new leader lists members as offline until it has received their heartbeats.
        if Instant::now() > until {
            return Ok(facts);
        }
        (asking.tell)("waiting for the members' heartbeats".to_owned());
        sleep(LOOK).await;
    }
}

/// Collects the members' resources, the instances and everything the instances depend on.
async fn of_members(
    client: &Client,
    server: &Server,
    members: Vec<Member>,
    asking: Asking<'_>,
) -> Result<Facts, FactsError> {
    let has_state = client.has(Feature::MemberState).await.map_err(asked("API extensions"))?;
    let members: Vec<MemberFacts> = stream::iter(members)
        .map(|member| of_member(client, member, has_state, asking))
        .buffered(AT_ONCE)
        .try_collect()
        .await?;
    let instances = client.instances();
    tokio::pin!(instances);
    let instances = tokio::select! {
        listed = &mut instances => listed,
        () = sleep(SILENCE) => {
            for silent in members.iter().filter(|m| !m.answers()) {
                (asking.tell)(format!("waiting for the instance list of {}, which is not responding", silent.member.server_name));
            }
            instances.await
        }
    };
    let instances = instances.map_err(asked("instances"))?;
    let listed_at = SystemTime::now();
    let answering: Vec<&str> =
        members.iter().filter(|m| m.answers()).map(|m| m.member.server_name.as_str()).collect();
    let ground = Ground::gather(client, &answering, &instances.iter().collect::<Vec<_>>()).await;
    let mut facts = Facts {
        fingerprint: server.environment.certificate_fingerprint.clone(),
        virtual_machines: server.environment.driver.contains("qemu"),
        refresh_migration: client.has(Feature::RefreshMigration).await.map_err(asked("API extensions"))?,
        ground: ground.map_err(asked("pools, volumes and networks"))?,
        kernels: Kernels::default(),
        members,
        instances,
        listed_at,
        usage: Usage::default(),
    };
    let kernels = Kernels::of(client, &facts.all_members(), &NoShell, &facts.needs()).await;
    facts.kernels = kernels;
    Ok(facts)
}

/// Lists the members. This is the first request that needs the database.
async fn listed(client: &Client, known: &Known, asking: Asking<'_>) -> Result<Vec<Member>, FactsError> {
    let members = client.members();
    tokio::pin!(members);
    let listed = tokio::select! {
        listed = &mut members => listed,
        () = sleep(SILENCE) => {
            let names = known.names();
            let of = if names.is_empty() { String::new() } else { format!(" of {}", names.join(", ")) };
            (asking.tell)(format!("waiting for the cluster's database: a majority{of} must be online"));
            members.await
        }
    };
    listed.map_err(asked("members"))
}

/// Queries a member's resources and state, giving up if the member is or goes offline.
async fn of_member(
    client: &Client,
    member: Member,
    has_state: bool,
    asking: Asking<'_>,
) -> Result<MemberFacts, FactsError> {
    let name = member.server_name.clone();
    if member.status == "Offline" {
        return Ok(MemberFacts { member, resources: None, state: None });
    }
    let answered = async {
        loop {
            match report(client, &name, has_state).await {
                // The member that forwards the request cannot reach the target. Retry until heartbeats show whether it
                // is offline.
                Err(e) if e.is_silence() || e.code().is_some_and(|code| code >= 500) => sleep(LOOK).await,
                done => return done,
            }
        }
    };
    let gone = async {
        sleep(SILENCE).await;
        (asking.tell)(format!("waiting for {name}, which is not responding"));
        let deadline = Instant::now() + if is_evacuated(&member) { REBOOT } else { PATIENCE };
        while Instant::now() < deadline && !is_offline(client, &name).await {
            sleep(LOOK).await;
        }
    };
    tokio::select! {
        reported = answered => {
            let (resources, state) = reported.map_err(asked("member resources"))?;
            Ok(MemberFacts { member, resources: Some(resources), state })
        }
        () = gone => Ok(MemberFacts { member, resources: None, state: None }),
    }
}

async fn report(
    client: &Client,
    name: &str,
    has_state: bool,
) -> Result<(Resources, Option<MemberState>), Error> {
    let resources = client.resources(Some(name)).await?;
    let state = match has_state {
        true => Some(client.member_state(name).await?),
        false => None,
    };
    Ok((resources, state))
}

async fn is_offline(client: &Client, name: &str) -> bool {
    client.member(name).await.is_ok_and(|m| m.value.status == "Offline")
}
