//! Members of the engine's cluster, through the agents: joining, restoring, removing, waiting until they are online.
//!
//! Owns how each of these works with given members. Does not choose the members: the plan does. A member that turns out
//! to be unusable is a [`Setback::Moved`], and the plan is made again.

pub(crate) mod records;

use crate::{
    ClusterError, Events,
    execute::Setback,
    files,
    health::{self, is_online, serves, word},
    machines::state_disk,
    plan::{Deletion, DeletionKind},
    wait::{Watch, failed},
};
use futures_util::future::join_all;
use records::Records;
use std::{
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};
use stead_agent::{Client, ClientError};
use stead_machine::{MachineSpec, supervise};
use stead_model::{
    EngineKind, NodeName, NodeSpec,
    agent::{
        EngineState, EventKind, JoinRequest, JoinTokenRequest, NodeStatus, RemoveMemberRequest,
        RestoreMemberRequest, Token,
    },
};

/// How often a node tries to join before `up` gives up.
const JOIN_TRIES: u32 = 3;
/// How often a member is asked to restore another: the database's leader may just be changing.
const RESTORE_TRIES: u32 = 3;
/// How long a member may be without a leader of the database: an election takes one to a few seconds.
const ELECTION_PATIENCE: Duration = Duration::from_secs(15);
/// How long an agent on this host may take to answer.
const ANSWER_PATIENCE: Duration = Duration::from_secs(5);
/// How long after the last join all members may take to be online. A change of the database's leader, caused by joins
/// and removals, takes a second or two; a missed first heartbeat takes ten.
const STEADY_PATIENCE: Duration = Duration::from_secs(60);
/// Pause between two looks at an engine.
const POLL: Duration = Duration::from_millis(50);

/// How a member leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Its work is moved to others while it is restarted; it stays a member.
    Drain,
    /// Its work is moved to others, then it is removed.
    Evacuate,
    /// It is removed as it is.
    Force,
}

/// How a node joins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Joining<'a> {
    pub(crate) engine: EngineKind,
    /// Its old membership is removed first.
    pub(crate) anew: bool,
    /// It only works in the cluster.
    pub(crate) worker: bool,
    /// What the plan lists as deleted.
    pub(crate) deletes: &'a [Deletion],
}

/// A node and a client of its agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer<'a> {
    pub(crate) machine: &'a MachineSpec,
    pub(crate) agent: &'a Client,
}

impl<'a> Peer<'a> {
    fn name(&self) -> &'a NodeName {
        &self.machine.name
    }
}

/// Why a member cannot be gone through, if so: its machine has ended, its agent does not answer, or its engine is not
/// online and does not become so.
async fn useless(peer: Peer<'_>) -> Option<String> {
    let began = Instant::now();
    loop {
        if supervise::observe(&peer.machine.dir).is_none() {
            return Some("its machine ended".into());
        }
        let (why, patience) = match peer.agent.engine().await {
            Ok(e) if serves(e.state) => return None,
            Ok(e) if e.state == EngineState::Waiting => return Some("it is no longer a member".into()),
            Ok(e) => (format!("its engine is {}", word(&e.state)), ELECTION_PATIENCE),
            Err(e) => (crate::error::chain(&e), ANSWER_PATIENCE),
        };
        if began.elapsed() >= patience {
            return Some(why);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Where the engine of a node answers, by the spec it was last given.
pub(crate) fn engine_address(spec_dir: &Path) -> Option<SocketAddr> {
    let spec: Option<NodeSpec> = files::read_json(&spec_dir.join("node.json")).unwrap_or_default();
    spec?.engine.map(|engine| engine.address)
}

/// Turns an error into a setback: either the member gone through is unusable, or the action itself failed.
async fn setback(node: &NodeName, through: Peer<'_>, error: ClusterError) -> Setback {
    match useless(through).await {
        Some(why) => Setback::Moved(format!("{node} cannot go through {}: {why}", through.name())),
        None => Setback::Failed(error),
    }
}

/// Whether the engine has settled, according to this status.
fn at_rest(s: &NodeStatus) -> bool {
    health::engine(s).is_some_and(|e| is_online(e) || e == EngineState::Waiting)
}

/// Waits until the engine of a node takes a token. A worker may have the state of a cluster that no longer exists: the token
/// then replaces it.
async fn takes_token(watch: &Watch<'_>, how: Joining<'_>) -> Result<bool, ClusterError> {
    if how.worker {
        let rests = |s: &NodeStatus| at_rest(s) || health::engine(s) == Some(EngineState::Offline);
        return Ok(!health::engine(&watch.until("its engine", rests).await?).is_some_and(is_online));
    }
    Ok(rest(watch).await? == EngineState::Waiting)
}

/// Waits until the engine of a node has settled, and returns its present state: the agent's last observation may be
/// older than the effect of an interrupted command.
async fn rest(watch: &Watch<'_>) -> Result<EngineState, ClusterError> {
    loop {
        watch.until("its engine", at_rest).await?;
        if let Ok(engine) = watch.agent.engine().await
            && (is_online(engine.state) || engine.state == EngineState::Waiting)
        {
            return Ok(engine.state);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until a member is online and all services of its node run.
///
/// # Errors
/// They do not.
pub(crate) async fn well(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    let well = |s: &NodeStatus| health::engine(s).is_some_and(is_online) && health::is_running(s);
    watch.until("its engine to be online", well).await
}

/// Waits until a member is online. Others can then join through it, even while its node still starts services.
async fn online(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    watch.until("its engine to be online", |s| health::engine(s).is_some_and(is_online)).await
}

/// Waits until a node that should be a member without joining is online.
///
/// # Errors
/// [`Setback::Moved`] when it is no longer a member; otherwise it does not come online.
pub(crate) async fn await_member(watch: &Watch<'_>) -> Result<NodeStatus, Setback> {
    if rest(watch).await? == EngineState::Waiting {
        return Err(Setback::Moved(format!("{} is no longer a member", watch.machine.name)));
    }
    Ok(well(watch).await?)
}

/// Waits until a node that initialises the cluster is its first member, through which others can join.
///
/// # Errors
/// It does not become one.
pub(crate) async fn initialise(watch: &Watch<'_>) -> Result<NodeStatus, ClusterError> {
    watch.until("its engine to be online", |s| health::engine(s).is_some_and(serves)).await
}

/// Makes a node join. Does nothing if it is already a member.
///
/// # Errors
/// [`Setback::Moved`] when the member it goes through is unusable; otherwise three attempts to join failed.
pub(crate) async fn join(
    watch: &Watch<'_>,
    through: Peer<'_>,
    how: Joining<'_>,
    events: &Events,
) -> Result<NodeStatus, Setback> {
    let name = &watch.machine.name;
    let node = Peer { machine: watch.machine, agent: watch.agent };
    if takes_token(watch, how).await? {
        events.node(name, "joining", format!("through {}", through.name()));
        let mut how = how;
        for attempt in 1.. {
            let Err(error) = join_once(node, through, how, events).await else { break };
            if let Some(why) = useless(through).await {
                return Err(Setback::Moved(format!("{name} cannot join through {}: {why}", through.name())));
            }
            // A token works once: an interrupted join (the daemon died, the machine was rebooted) needs another, once
            // the node has cleaned up.
            if attempt == JOIN_TRIES || matches!(error, ClusterError::WouldDelete { .. }) {
                return Err(Setback::Failed(error));
            }
            if !takes_token(watch, how).await? {
                break;
            }
            events.warning(format!("{name}: {}; trying again", crate::error::chain(&error)));
            how.anew = true;
        }
    }
    Ok(online(watch).await?)
}

/// Joins with a new token. This node's engine is in no cluster, so an old membership of its name is obsolete: it is replaced
/// when the plan says so, or when the member asked refuses a token otherwise. Never because that member cannot be reached.
async fn join_once(
    node: Peer<'_>,
    through: Peer<'_>,
    how: Joining<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let name = node.name();
    let Joining { engine, anew, worker, .. } = how;
    let mut asked = JoinTokenRequest {
        member: name.clone(),
        address: engine_address(&node.machine.spec_dir),
        control_plane: engine.has_control_planes() && !worker,
        replaces: false,
    };
    let given = if anew { None } else { given(through.agent.join_token(&asked).await)? };
    let token = match given {
        Some(token) => token,
        None => {
            protect_records(node, through, how, events).await?;
            events.warning(format!("{name}: its old membership of {engine} is removed before it joins"));
            asked.replaces = true;
            if engine.has_control_planes() {
                let request = RemoveMemberRequest {
                    member: name.clone(),
                    address: asked.address,
                    force: true,
                    if_unused: false,
                    stays: false,
                };
                through.agent.remove_member(&request).await?;
            }
            through.agent.join_token(&asked).await?
        }
    };
    node.agent.join(&JoinRequest { token }).await?;
    Ok(())
}

/// Runs before an old membership is removed by force, which deletes the records of its instances and volumes. They are
/// set aside if the node can recover its pool. Otherwise the plan must list them as deleted.
async fn protect_records(
    node: Peer<'_>,
    through: Peer<'_>,
    how: Joining<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let Some(engine) = how.engine.facts().filter(|_| state_disk::has_pools(how.engine)) else {
        return Ok(());
    };
    let (name, address) = (node.name(), engine_address(&node.machine.spec_dir));
    let mut held = Records::read(through.agent, engine).await?.of(name, address);
    if records::will_recover(node.agent, engine).await? {
        if !held.is_empty() {
            events.node(name, "joining", format!("recovering {}", Deletion::list(&held)));
        }
        return records::park(through.agent, engine, name, address).await;
    }
    let all = how.deletes.iter().any(|one| one.node == *name && one.kind == DeletionKind::AllInstances);
    held.retain(|one| !all && !how.deletes.contains(one));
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

/// Refuses the removal of a member that is down and still has instances or custom volumes.
///
/// # Errors
/// [`Setback::Moved`] when the member it goes through is unusable; [`ClusterError::DownWithData`].
pub(crate) async fn require_empty(
    node: &NodeName,
    spec_dir: &Path,
    through: Peer<'_>,
    engine: EngineKind,
) -> Result<(), Setback> {
    let Some(engine) = engine.facts().filter(|_| state_disk::has_pools(engine)) else { return Ok(()) };
    let held = match Records::read(through.agent, engine).await {
        Ok(records) => records.of(node, engine_address(spec_dir)),
        Err(e) => return Err(setback(node, through, e).await),
    };
    if held.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = held.iter().map(|one| one.name.as_str()).collect();
    Err(ClusterError::DownWithData { node: node.clone(), names: names.join(", ") }.into())
}

/// The token, or `None` if the member refuses one.
fn given(answer: Result<Token, ClientError>) -> Result<Option<Token>, ClientError> {
    match answer {
        Ok(token) => Ok(Some(token)),
        Err(ClientError::Status { .. }) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Undoes the interrupted removal of a member; see [`crate::plan::Action::Readmit`]. If the member turns out to be
/// removed, the step that waits for it notices.
///
/// # Errors
/// [`Setback::Moved`] when the node it goes through is unusable; otherwise it refuses.
pub(crate) async fn readmit(watch: &Watch<'_>, through: Peer<'_>) -> Result<(), Setback> {
    let address = engine_address(&watch.machine.spec_dir);
    let request = RestoreMemberRequest { member: watch.machine.name.clone(), address };
    if through.name() == &watch.machine.name {
        if rest(watch).await? == EngineState::Waiting {
            // It was removed, so there is nothing to restore.
            return Ok(());
        }
        return Ok(watch.agent.restore_member(&request).await.map_err(ClusterError::from)?);
    }
    // Its own agent may still be moving its work away, and waits for the end of that. If it does not answer, there is none.
    let _ = watch.agent.restore_member(&request).await;
    for attempt in 1.. {
        let Err(e) = through.agent.restore_member(&request).await else { break };
        match setback(&watch.machine.name, through, e.into()).await {
            Setback::Failed(_) if attempt < RESTORE_TRIES => {}
            setback => return Err(setback),
        }
    }
    Ok(())
}

/// Has a member move its work to others and make its pools ready to go with it. One that does not answer is left to those that
/// remove it.
///
/// # Errors
/// It has what cannot be moved, and nothing was stopped; or the engine refuses.
pub(crate) async fn empty(node: &NodeName, spec_dir: &Path, agent: &Client) -> Result<(), ClusterError> {
    let request = RemoveMemberRequest {
        member: node.clone(),
        address: engine_address(spec_dir),
        force: false,
        if_unused: false,
        stays: true,
    };
    match agent.remove_member(&request).await {
        Err(e) if !e.is_unreachable() => Err(e.into()),
        _ => Ok(()),
    }
}

/// Removes a member, or only drains it.
///
/// # Errors
/// [`Setback::Moved`] when the member it goes through is unusable; otherwise the engine refuses.
pub(crate) async fn remove(
    node: &NodeName,
    spec_dir: &Path,
    through: Peer<'_>,
    how: Removal,
) -> Result<(), Setback> {
    let request = RemoveMemberRequest {
        member: node.clone(),
        address: engine_address(spec_dir),
        force: how == Removal::Force,
        // It does not run, but may have kept its state.
        if_unused: true,
        stays: how == Removal::Drain,
    };
    match through.agent.remove_member(&request).await {
        Ok(()) => Ok(()),
        Err(e) => Err(setback(node, through, e.into()).await),
    }
}

/// Waits until members of Incus or LXD forward requests to those that have just rebooted. A member that failed to reach
/// another refuses such requests until its next heartbeat, although both are online. Gives up silently.
pub(crate) async fn forwarding(peers: &[Peer<'_>], statuses: &[NodeStatus], engine: EngineKind) {
    /// Limits the number of requests in a large cluster.
    const MEMBERS: usize = 5;
    /// Heartbeats come every ten seconds.
    const HEARTBEATS: Duration = Duration::from_secs(30);
    let facts = engine.facts().filter(|_| state_disk::has_pools(engine));
    let Some(client) = facts.and_then(|facts| facts.client_token.first()) else { return };
    // A node that has initialised or joined since its boot has engine events, and the engine has connected it.
    let has_rebooted = |status: &&NodeStatus| {
        Duration::from_millis(status.uptime_ms) < HEARTBEATS * 2
            && !status.timeline.iter().any(|event| event.kind == EventKind::Engine)
    };
    let pairs = statuses.iter().filter(has_rebooted).take(MEMBERS).flat_map(|to| {
        peers.iter().take(MEMBERS).filter(move |from| *from.name() != to.name).map(move |from| (from, to))
    });
    let waits = pairs.map(|(from, to)| async move {
        let path = format!("/1.0?target={}", to.name);
        let is_early = |e: ClusterError| {
            ["isn't ready yet", "Missing event connection"].iter().any(|text| e.to_string().contains(text))
        };
        while crate::remote::run(from.agent, &[client, "query", &path], "").await.is_err_and(is_early) {
            tokio::time::sleep(POLL * 10).await;
        }
    });
    let _ = tokio::time::timeout(HEARTBEATS, join_all(waits)).await;
}

/// Waits until all members report at once that they are online, each asked for its present state: `up` does not succeed
/// while the database's leader changes, or with a status from before a removal.
///
/// # Errors
/// A member is not online.
pub(crate) async fn steady(peers: &[Peer<'_>]) -> Result<(), ClusterError> {
    let deadline = Instant::now() + STEADY_PATIENCE;
    loop {
        let looks = join_all(peers.iter().map(|p| p.agent.engine())).await;
        let not_yet = looks.iter().zip(peers).find_map(|(look, peer)| {
            let why = match look {
                Ok(e) if is_online(e.state) => return None,
                Ok(e) => format!(
                    "engine {}{}",
                    word(&e.state),
                    e.detail.as_ref().map(|d| format!(": {d}")).unwrap_or_default()
                ),
                Err(e) => crate::error::chain(e),
            };
            Some((peer.machine, why))
        });
        let Some((machine, why)) = not_yet else { return Ok(()) };
        if Instant::now() > deadline {
            return Err(failed(machine.into(), format!("was online and is no longer: {why}"), None, &[]));
        }
        tokio::time::sleep(POLL).await;
    }
}
