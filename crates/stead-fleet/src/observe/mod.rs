//! Reads a cluster's state and converts it into a snapshot for the planner. This module changes nothing in the cluster.
//!
//! [`gather`] collects the members, instances and resources in the engine's own types. [`snapshot`] converts them.

pub mod links;
pub(crate) mod networks;
pub(crate) mod offline;
pub(crate) mod resources;
pub mod size;
pub mod snapshot;
pub mod storage;
pub mod usage;

use crate::{
    instance::power::is_evacuated,
    shell::NoShell,
    sysctl::{Kernels, requirements::Requirements},
};
use futures_util::{StreamExt, TryStreamExt, stream};
use resources::ClusterResources;
use std::{
    path::Path,
    time::{Duration, SystemTime},
};
use stead_core::{Failure, FailureKind};
use stead_incus::{
    Client, Error, Feature,
    quorum::{KnownMember, MemberList, NoQuorum, with_quorum_check},
    types::{Instance, Member, MemberState, Resources, Server},
};
use stead_os::poll::Poller;
use tokio::time::sleep;
use usage::Usage;

/// Number of members to query in parallel. Requests are forwarded to each member over a small pool of connections.
const CONCURRENCY: usize = 8;

/// Delay before the user is notified that a request is slow.
const SLOW_NOTICE_DELAY: Duration = Duration::from_millis(1500);

/// Interval for checking whether an unresponsive member has been marked offline. The cluster marks a member offline
/// after 20 s without a heartbeat.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time to wait for a member that the cluster lists as online.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);

/// Time to wait for an evacuated member. The cluster never lists such a member as offline, even if it is powered off.
const EVACUATED_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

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
    pub fn is_responding(&self) -> bool {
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
    /// Whether a VM keeps running during a live migration.
    pub live_migration: bool,
    /// Whether the engine supports refresh migration of running containers.
    pub refresh_migration: bool,
    pub members: Vec<MemberFacts>,
    /// The pools, volumes and networks that instances depend on.
    pub resources: ClusterResources,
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
    pub fn kernel_requirements(&self) -> Vec<Requirements> {
        self.instances
            .iter()
            .map(|i| Requirements::parse(&i.expanded_config))
            .filter(|n| !n.is_empty())
            .collect()
    }
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().map(|m| &m.member).find(|m| m.server_name == name)
    }
    pub(crate) fn responding(&self) -> Vec<&str> {
        self.members.iter().filter(|m| m.is_responding()).map(|m| m.member.server_name.as_str()).collect()
    }
    /// Collects the resources and kernel limits that the instances' settings refer to.
    pub(crate) async fn gather_dependencies(&mut self, client: &Client) -> Result<(), FactsError> {
        let instances: Vec<&Instance> = self.instances.iter().collect();
        let resources = ClusterResources::gather(client, &self.responding(), &instances).await;
        self.resources = resources.map_err(request_failed("pools, volumes and networks"))?;
        self.kernels =
            Kernels::query(client, &self.all_members(), &NoShell, &self.kernel_requirements()).await;
        Ok(())
    }
}

/// Options for [`gather`].
#[derive(Clone, Copy)]
pub struct GatherOptions<'a> {
    /// Directory for caching the member list, which is needed to name members when the cluster has no quorum.
    pub cache_dir: Option<&'a Path>,
    /// Receives progress messages while a member or the database is slow to respond.
    pub on_wait: &'a dyn Fn(String),
}

impl std::fmt::Debug for GatherOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatherOptions").field("cache_dir", &self.cache_dir).finish_non_exhaustive()
    }
}

impl GatherOptions<'_> {
    /// No cache and no progress messages.
    pub const QUIET: Self = Self { cache_dir: None, on_wait: &|_| {} };
}

#[derive(Debug, thiserror::Error)]
pub enum FactsError {
    #[error("the server at {0} is not clustered, so there is nowhere to move instances to")]
    NotClustered(String),
    #[error("the server at {0} does not trust this client")]
    Untrusted(String),
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error("cannot get the cluster's {resource}")]
    Request {
        resource: &'static str,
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
            Self::Request { source, .. } => source.failure_kind(),
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotClustered(_) => None,
            Self::NoQuorum(source) => source.hint(),
            Self::Untrusted(_) => Some(
                "run `stead fleet forget NAME`, create a token on a cluster member, and pass it to \
                 `stead fleet trust NAME`"
                    .into(),
            ),
            Self::Request { source, .. } if source.is_not_ready() => Some(
                "the API is available only while a majority of the database members is up; list them on a \
                 member with `incus admin cluster list-database` or `lxd cluster list-database`"
                    .into(),
            ),
            Self::Request { source, .. } => source.hint(),
        }
    }
}

fn request_failed(resource: &'static str) -> impl Fn(Error) -> FactsError {
    move |e| FactsError::Request { resource, source: Box::new(e) }
}

/// Collects everything that a snapshot needs. An unresponsive member counts as offline. It does not cause an error as
/// long as the cluster has a quorum.
pub async fn gather(client: &Client, options: GatherOptions<'_>) -> Result<Facts, FactsError> {
    let server = client.server_info().await.map_err(request_failed("server information"))?;
    if server.auth != "trusted" {
        return Err(FactsError::Untrusted(client.endpoint().to_string()));
    }
    if !server.environment.server_clustered {
        return Err(FactsError::NotClustered(client.endpoint().to_string()));
    }
    let fingerprint = server.environment.certificate_fingerprint.clone();
    let cache = options.cache_dir.map(|directory| directory.join(format!("{fingerprint}.members")));
    let known = cache.as_deref().map(MemberList::read).unwrap_or_default();
    let poller = Poller::new(MEMBER_TIMEOUT, POLL_INTERVAL);
    let mut has_waited = false;
    loop {
        let members = with_quorum_check(
            async || crate::remote::probe_members(client, &known).await,
            list_members(client, &known, options),
        )
        .await??;
        let known = MemberList {
            fingerprint: fingerprint.clone(),
            members: members.iter().map(KnownMember::from_member).collect(),
        };
        if let Some(cache) = &cache {
            // Best effort: the cache is only used to name members in later errors.
            let _ = known.write(cache);
        }
        // The cluster may lose its quorum after listing the members.
        let facts = with_quorum_check(
            async || crate::remote::probe_members(client, &known).await,
            gather_details(client, &server, members, options),
        )
        .await??;
        if facts.members.iter().filter(|m| m.is_responding()).count() * 2 > facts.members.len() {
            return Ok(facts);
        }
        // After losing its quorum, a cluster keeps responding for a few seconds and lists its members as offline.
        let found = crate::remote::probe_members(client, &known).await;
        if found.is_lost() {
            return Err(NoQuorum::from(found).into());
        }
        // A new leader lists members as offline until it has received their heartbeats.
        if !std::mem::replace(&mut has_waited, true) {
            (options.on_wait)(format!(
                "waiting up to {} s for the members' heartbeats",
                MEMBER_TIMEOUT.as_secs()
            ));
        }
        if !poller.wait().await {
            return Ok(facts);
        }
    }
}

/// Collects the members' resources, the instances and everything the instances depend on.
async fn gather_details(
    client: &Client,
    server: &Server,
    members: Vec<Member>,
    options: GatherOptions<'_>,
) -> Result<Facts, FactsError> {
    let has_state = client.has(Feature::MemberState).await.map_err(request_failed("API extensions"))?;
    let members: Vec<MemberFacts> = stream::iter(members)
        .map(|member| gather_member(client, member, has_state, options))
        .buffered(CONCURRENCY)
        .try_collect()
        .await?;
    let instances = client.instances();
    tokio::pin!(instances);
    let instances = tokio::select! {
        listed = &mut instances => listed,
        () = sleep(SLOW_NOTICE_DELAY) => {
            for silent in members.iter().filter(|m| !m.is_responding()) {
                (options.on_wait)(format!("waiting for the instance list of {}, which is not responding", silent.member.server_name));
            }
            instances.await
        }
    };
    let instances = instances.map_err(request_failed("instances"))?;
    let listed_at = SystemTime::now();
    let mut facts = Facts {
        fingerprint: server.environment.certificate_fingerprint.clone(),
        virtual_machines: server.environment.driver.contains("qemu"),
        live_migration: !server.suspends_to_migrate(),
        refresh_migration: client
            .has(Feature::RefreshMigration)
            .await
            .map_err(request_failed("API extensions"))?,
        resources: ClusterResources::default(),
        kernels: Kernels::default(),
        members,
        instances,
        listed_at,
        usage: Usage::default(),
    };
    facts.gather_dependencies(client).await?;
    Ok(facts)
}

/// Lists the members. This is the first request that needs the database.
async fn list_members(
    client: &Client,
    known: &MemberList,
    options: GatherOptions<'_>,
) -> Result<Vec<Member>, FactsError> {
    let members = client.members();
    tokio::pin!(members);
    let listed = tokio::select! {
        listed = &mut members => listed,
        () = sleep(SLOW_NOTICE_DELAY) => {
            let names = known.names();
            let of = if names.is_empty() { String::new() } else { format!(" of {}", names.join(", ")) };
            (options.on_wait)(format!("waiting for the cluster's database: a majority{of} must be online"));
            members.await
        }
    };
    listed.map_err(request_failed("members"))
}

/// Queries a member's resources and state, giving up if the member is or goes offline.
async fn gather_member(
    client: &Client,
    member: Member,
    has_state: bool,
    options: GatherOptions<'_>,
) -> Result<MemberFacts, FactsError> {
    let name = member.server_name.clone();
    if member.status == "Offline" {
        return Ok(MemberFacts { member, resources: None, state: None });
    }
    let answered = async {
        loop {
            match report(client, &name, has_state).await {
                // The member that forwards the request cannot reach the target member. Retry until heartbeats show
                // whether the target is offline.
                Err(e) if e.is_unreachable() || e.code().is_some_and(|code| code >= 500) => {
                    sleep(POLL_INTERVAL).await
                }
                done => return done,
            }
        }
    };
    let gone = async {
        sleep(SLOW_NOTICE_DELAY).await;
        (options.on_wait)(format!("waiting for {name}, which is not responding"));
        let timeout = if is_evacuated(&member) { EVACUATED_MEMBER_TIMEOUT } else { MEMBER_TIMEOUT };
        let poller = Poller::new(timeout, POLL_INTERVAL);
        while !is_offline(client, &name).await && poller.wait().await {}
    };
    tokio::select! {
        reported = answered => {
            let (resources, state) = reported.map_err(request_failed("member resources"))?;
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
