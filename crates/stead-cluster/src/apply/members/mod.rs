//! Joins, restores and removes members of the engine's cluster through the nodes' agents, and waits for them to come
//! online.
//!
//! The plan chooses which member handles each request. If that member turns out to be unusable, the step returns
//! [`StepError::Stale`] and the cluster is replanned.

pub(crate) mod dropped;
pub(crate) mod moves;
pub(crate) mod records;
mod shared_paths;

use crate::{
    ClusterError, Events,
    apply::{
        execute::StepError,
        kubernetes,
        wait::{Watch, node_error},
    },
    plan::{
        Deletion, DeletionKind,
        desired::Desired,
        health,
        health::{is_online, serde_name, serves},
        observed::ObservedNode,
        state_disk,
    },
};
use futures_util::future::join_all;
use records::Records;
use std::{
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};
use stead_agent::{Client, ClientError};
use stead_core::{EngineKind, NodeName};
use stead_files::state;
use stead_machine::{NodeMachine, supervise};
use stead_os::poll::Poller;
use stead_spec::{
    NodeSpec,
    agent::{
        EngineState, JoinRequest, JoinTokenRequest, NodeStatus, RemoveMemberRequest, RestoreMemberRequest,
        Token,
    },
};

/// How many times a node tries to join before `up` fails.
const JOIN_ATTEMPTS: u32 = 3;
/// How many times to try restoring a member. An attempt can fail while the database leader is changing.
const RESTORE_ATTEMPTS: u32 = 3;
/// How long a member may be without a database leader. An election takes one to a few seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an agent on this host may take to respond.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long all members may take to come online after the last join. A leader change takes a second or two, and missing
/// the first heartbeat adds ten seconds.
const STEADY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a member is taken out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Move its workloads to other members for a restart, but keep it in the cluster.
    Drain,
    /// Move its workloads to other members, then remove it.
    Evacuate,
    /// Remove it without moving anything.
    Force,
}

/// Options for joining a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JoinOptions<'a> {
    pub(crate) engine: EngineKind,
    /// Whether the node's old membership is removed first.
    pub(crate) rejoin: bool,
    /// Whether the node is a Kubernetes worker.
    pub(crate) worker: bool,
    /// The deletions that the plan lists.
    pub(crate) deletes: &'a [Deletion],
    /// Whether an existing membership with the node's name may be removed.
    pub(crate) may_replace: bool,
}

/// A node and a client for its agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer<'a> {
    pub(crate) machine: &'a NodeMachine,
    pub(crate) agent: &'a Client,
}

impl<'a> Peer<'a> {
    fn name(&self) -> &'a NodeName {
        &self.machine.name
    }
}

/// Returns the reason why a member cannot handle requests: its machine has stopped, its agent does not respond, or its
/// engine stays offline.
async fn unusable_reason(peer: Peer<'_>) -> Option<String> {
    let began = Instant::now();
    loop {
        if !peer.machine.backend.is_bare_metal() && supervise::observe(&peer.machine.dir).is_none() {
            return Some("its machine has stopped".into());
        }
        let (reason, timeout) = match peer.agent.engine().await {
            Ok(e) if serves(e.state) => return None,
            Ok(e) if e.state == EngineState::Waiting => return Some("it is no longer a member".into()),
            Ok(e) => (format!("its engine is {}", serde_name(&e.state)), ELECTION_TIMEOUT),
            Err(e) => (crate::error::chain(&e), AGENT_TIMEOUT),
        };
        if began.elapsed() >= timeout {
            return Some(reason);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the address of a node's engine, according to its most recent spec.
pub(crate) fn engine_address(spec_dir: &Path) -> Option<SocketAddr> {
    let spec: Option<NodeSpec> = state::read_json(&spec_dir.join("node.json")).unwrap_or_default();
    spec?.engine.map(|engine| engine.address)
}

/// Classifies a step's error. If the member `through`, which handled the request, has become unusable, the plan is
/// stale. Otherwise the step has failed.
pub(crate) async fn classify_error(node: &NodeName, through: Peer<'_>, error: ClusterError) -> StepError {
    match unusable_reason(through).await {
        Some(reason) => {
            StepError::Stale(format!("cannot manage {node} through {}: {reason}", through.name()))
        }
        None => StepError::Failed(error),
    }
}

/// Returns whether the engine is either online or waiting for a join token.
pub(crate) fn has_settled(s: &NodeStatus) -> bool {
    health::engine_state(s).is_some_and(|e| is_online(e) || e == EngineState::Waiting)
}

/// Waits until a node's engine is online or waiting to join, and returns whether the node needs a join token. A
/// Kubernetes worker may still hold the state of a cluster that no longer exists. Joining with a token replaces that
/// state.
async fn needs_token(watch: &Watch<'_>, options: JoinOptions<'_>) -> Result<bool, ClusterError> {
    if options.worker {
        let rests = |s: &NodeStatus| has_settled(s) || health::engine_state(s) == Some(EngineState::Offline);
        return Ok(!health::engine_state(&watch.until("its engine", rests).await?).is_some_and(is_online));
    }
    Ok(settled_state(watch).await? == EngineState::Waiting)
}

/// Waits until a node's engine is online or waiting to join, then queries the engine's current state. The agent's
/// cached status is not used, because it may not reflect what an interrupted command did.
async fn settled_state(watch: &Watch<'_>) -> Result<EngineState, ClusterError> {
    loop {
        watch.until("its engine", has_settled).await?;
        if let Ok(engine) = watch.agent.engine().await
            && (is_online(engine.state) || engine.state == EngineState::Waiting)
        {
            return Ok(engine.state);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a member is online and all services on its node are running.
pub(crate) async fn await_healthy(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    let is_healthy = |s: &NodeStatus| health::engine_state(s).is_some_and(is_online) && health::is_running(s);
    watch.until("its engine to come online", is_healthy).await
}

/// Waits until a member is online. Other nodes can then join through it, even while its services are still starting.
pub(crate) async fn await_online(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    watch.until("its engine to come online", |s| health::engine_state(s).is_some_and(is_online)).await
}

/// Waits until an existing member is back online. Returns [`StepError::Stale`] if the node is no longer a member.
pub(crate) async fn await_member(watch: &Watch<'_>) -> Result<NodeStatus, StepError> {
    if settled_state(watch).await? == EngineState::Waiting {
        return Err(StepError::Stale(format!("{} is no longer a member", watch.machine.name)));
    }
    Ok(await_healthy(watch).await?)
}

/// Waits until the initialising node has created the cluster and can accept joins.
pub(crate) async fn initialise(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    watch.until("its engine to come online", |s| health::engine_state(s).is_some_and(serves)).await
}

/// Joins a node to the cluster, unless it is already a member.
///
/// # Errors
/// Returns [`StepError::Stale`] if `through` is unusable, and fails after three unsuccessful attempts.
pub(crate) async fn join(
    watch: &Watch<'_>,
    through: Peer<'_>,
    options: JoinOptions<'_>,
    events: &Events,
) -> Result<NodeStatus, StepError> {
    let name = &watch.machine.name;
    let node = Peer { machine: watch.machine, agent: watch.agent };
    // Each attempt may take longer than the last, so the waits after it get a deadline of their own.
    let no_events = Events::none();
    let new_watch = || Watch::new(watch.machine, watch.agent, &no_events);
    if needs_token(watch, options).await? {
        events.node(name, "joining", format!("through {}", through.name()));
        let mut options = options;
        for attempt in 1.. {
            let Err(error) = join_once(node, through, options, events).await else { break };
            if has_joined_late(&new_watch(), &error).await? {
                break;
            }
            if let Some(reason) = unusable_reason(through).await {
                return Err(StepError::Stale(format!(
                    "{name} cannot join through {}: {reason}",
                    through.name()
                )));
            }
            // Tokens are single-use. If a join is interrupted, for example by a daemon crash or a reboot, the node
            // cleans up and needs a new token.
            if attempt == JOIN_ATTEMPTS
                || !options.may_replace
                || matches!(error, ClusterError::WouldDelete { .. })
            {
                return Err(StepError::Failed(error));
            }
            if !needs_token(&new_watch(), options).await? {
                break;
            }
            events.warning(format!("{name}: {}; retrying", crate::error::chain(&error)));
            options.rejoin = true;
        }
    }
    Ok(await_online(&new_watch()).await?)
}

/// Waits for a join that continues on the node although its request has failed, and returns whether it has succeeded.
/// On a slow node, the join's timeouts grow beyond that of the request.
async fn has_joined_late(watch: &Watch<'_>, error: &ClusterError) -> Result<bool, ClusterError> {
    let is_joining = |state| matches!(state, EngineState::Forming | EngineState::Serving);
    let is_unanswered = matches!(error, ClusterError::Agent(e) if e.is_unreachable());
    if !is_unanswered || !watch.agent.engine().await.is_ok_and(|engine| is_joining(engine.state)) {
        return Ok(false);
    }
    let status = watch.until("its join to end", |s| !health::engine_state(s).is_some_and(is_joining)).await?;
    Ok(health::engine_state(&status).is_some_and(is_online))
}

/// Makes one join attempt with a new token.
///
/// The node's engine is not in a cluster, so any existing membership with the node's name is obsolete. That membership
/// is replaced if the plan says so, or if the member `through` refuses to issue a token. It is never replaced merely
/// because `through` is unreachable.
async fn join_once(
    node: Peer<'_>,
    through: Peer<'_>,
    options: JoinOptions<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let name = node.name();
    let JoinOptions { engine, rejoin, worker, .. } = options;
    let mut token_request = JoinTokenRequest {
        member: name.clone(),
        address: engine_address(&node.machine.spec_dir),
        control_plane: engine.has_control_planes() && !worker,
        replaces: false,
    };
    let issued =
        if rejoin { None } else { token_unless_refused(through.agent.join_token(&token_request).await)? };
    let token = match issued {
        Some(token) => token,
        None if !options.may_replace => {
            let reason = format!(
                "it has lost its {engine} state, but is still a member; check its data disk, or run `stead up {}` \
                 to replace the membership",
                node.machine.cluster
            );
            return Err(ClusterError::Program { node: name.clone(), reason });
        }
        None => {
            protect_records(node, through, options, events).await?;
            events.warning(format!("{name}: removing its old {engine} membership before it rejoins"));
            token_request.replaces = true;
            if engine.has_control_planes() {
                let request = RemoveMemberRequest {
                    member: name.clone(),
                    address: token_request.address,
                    force: true,
                    if_unused: false,
                    drain_only: false,
                    shared_paths: Vec::new(),
                };
                through.agent.remove_member(&request).await?;
            }
            through.agent.join_token(&token_request).await?
        }
    };
    node.agent.join(&JoinRequest { token }).await?;
    Ok(())
}

/// Protects the database records of a member's instances and volumes, which a forced removal would delete. If the node
/// can recover its storage pool, the records are moved to a placeholder member until the node has rejoined. Otherwise
/// this fails unless the plan lists them as deleted.
async fn protect_records(
    node: Peer<'_>,
    through: Peer<'_>,
    options: JoinOptions<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let Some(engine) = options.engine.facts().filter(|_| state_disk::has_pools(options.engine)) else {
        return Ok(());
    };
    let (name, address) = (node.name(), engine_address(&node.machine.spec_dir));
    let mut held = Records::read(through.agent, engine).await?.for_node(name, address);
    if records::will_recover(node.agent, engine).await? {
        if !held.is_empty() {
            events.node(name, "joining", format!("recovering {}", Deletion::list(&held)));
        }
        return records::park(through.agent, engine, name, address).await;
    }
    let all = options
        .deletes
        .iter()
        .any(|deletion| deletion.node == *name && deletion.kind == DeletionKind::AllInstances);
    held.retain(|deletion| !all && !options.deletes.contains(deletion));
    if held.is_empty() {
        return Ok(());
    }
    Err(ClusterError::WouldDelete {
        cluster: node.machine.cluster.clone(),
        node: name.clone(),
        through: through.name().clone(),
        client: engine.client_token.first().copied().unwrap_or_default(),
        what: Deletion::list(&held),
    })
}

/// Returns why removing a member would lose data, according to the member `through`. With `force`, the member is not
/// evacuated first.
pub(crate) async fn obstacle(
    node: &NodeName,
    seen: &ObservedNode,
    through: &Client,
    desired: &Desired,
    force: bool,
) -> Result<Option<String>, ClusterError> {
    let engine = desired.engine_of(node);
    let address = seen.spec.as_ref().and_then(|spec| Some(spec.engine.as_ref()?.address));
    if let Some(facts) = engine.facts().filter(|_| force && state_disk::has_pools(engine)) {
        let held = Records::read(through, facts).await?.for_node(node, address);
        let names = held.iter().map(|deletion| deletion.name.as_str()).collect::<Vec<_>>().join(", ");
        let cause = if seen.is_up() { "it cannot be evacuated" } else { "it is down" };
        let reason =
            format!("cannot remove {node}: {cause}, and its instances and volumes would be lost ({names})");
        return Ok((!held.is_empty()).then_some(reason));
    }
    let request = RemoveMemberRequest {
        member: node.clone(),
        address,
        force,
        if_unused: true,
        drain_only: false,
        shared_paths: shared_paths::of(seen.spec.as_ref(), desired),
    };
    match through.check_removal(&request).await {
        // An older agent checks a member only when it evacuates it.
        Err(e) if kubernetes::is_unsupported(&e) => Ok((force && seen.has_data_disk()).then(|| {
            format!("cannot remove {node}: the other members must be restarted before they can list the volumes of a node that is down")
        })),
        reasons => Ok(reasons?.into_iter().next()),
    }
}

/// Maps a refusal to issue a token to `None`.
fn token_unless_refused(answer: Result<Token, ClientError>) -> Result<Option<Token>, ClientError> {
    match answer {
        Ok(token) => Ok(Some(token)),
        Err(ClientError::Status { .. }) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Rolls back the interrupted removal of a member; see [`crate::plan::Action::Readmit`]. If the removal had already
/// completed, the wait step that follows in the plan detects that the node is no longer a member.
pub(crate) async fn readmit(watch: &Watch<'_>, through: Peer<'_>) -> Result<(), StepError> {
    let address = engine_address(&watch.machine.spec_dir);
    let request = RestoreMemberRequest { member: watch.machine.name.clone(), address };
    if through.name() == &watch.machine.name {
        if settled_state(watch).await? == EngineState::Waiting {
            // The member was already removed, so there is nothing to restore.
            return Ok(());
        }
        return Ok(watch.agent.restore_member(&request).await.map_err(ClusterError::from)?);
    }
    // The node's own agent may still be evacuating the node, and this request waits for the evacuation to finish. If
    // the agent is unreachable, no evacuation is running.
    let _ = watch.agent.restore_member(&request).await;
    for attempt in 1.. {
        let Err(e) = through.agent.restore_member(&request).await else { break };
        match classify_error(&watch.machine.name, through, e.into()).await {
            StepError::Failed(_) if attempt < RESTORE_ATTEMPTS => {}
            error => return Err(error),
        }
    }
    Ok(())
}

/// Makes a member move its workloads elsewhere and prepare its storage pools for removal. Does nothing if the member is
/// unreachable; the removal step handles that case.
///
/// # Errors
/// Fails without stopping anything if a workload cannot be moved, or if the engine rejects the request.
pub(crate) async fn vacate(node: &NodeName, spec_dir: &Path, agent: &Client) -> Result<(), ClusterError> {
    let request = RemoveMemberRequest {
        member: node.clone(),
        address: engine_address(spec_dir),
        force: false,
        if_unused: false,
        drain_only: true,
        shared_paths: Vec::new(),
    };
    match agent.remove_member(&request).await {
        Err(e) if !e.is_unreachable() => Err(e.into()),
        _ => Ok(()),
    }
}

/// Removes or drains a member. Returns [`StepError::Stale`] if `through` is unusable.
pub(crate) async fn remove(
    node: &NodeName,
    spec_dir: &Path,
    through: Peer<'_>,
    desired: &Desired,
    options: Removal,
) -> Result<(), StepError> {
    let spec: Option<NodeSpec> = state::read_json(&spec_dir.join("node.json")).unwrap_or_default();
    let request = RemoveMemberRequest {
        member: node.clone(),
        address: engine_address(spec_dir),
        force: options == Removal::Force,
        // Refuse a forced removal if the member still has instances, because a stopped member may still have its state.
        if_unused: true,
        drain_only: options == Removal::Drain,
        shared_paths: shared_paths::of(spec.as_ref(), desired),
    };
    match through.agent.remove_member(&request).await {
        Ok(()) => Ok(()),
        Err(e) => Err(classify_error(node, through, e.into()).await),
    }
}

/// Waits until all members report that they are online in the same round of queries. This keeps `up` from succeeding
/// during a leader election or on a stale status.
pub(crate) async fn await_steady(peers: &[Peer<'_>]) -> Result<(), ClusterError> {
    let poller = Poller::new(STEADY_TIMEOUT, POLL_INTERVAL);
    loop {
        let looks = join_all(peers.iter().map(|p| p.agent.engine())).await;
        let not_yet = looks.iter().zip(peers).find_map(|(look, peer)| {
            let reason = match look {
                Ok(e) if is_online(e.state) => return None,
                Ok(e) => format!(
                    "engine {}{}",
                    serde_name(&e.state),
                    e.detail.as_ref().map(|d| format!(": {d}")).unwrap_or_default()
                ),
                Err(e) => crate::error::chain(e),
            };
            Some((peer.machine, reason))
        });
        let Some((machine, reason)) = not_yet else { return Ok(()) };
        if !poller.wait().await {
            return Err(node_error(machine, format!("went offline again: {reason}")));
        }
    }
}
