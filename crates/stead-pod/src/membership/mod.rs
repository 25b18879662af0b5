//! Manages the cluster membership of a pod's node. The node joins with a one-time token from a peer, its membership is
//! recorded, and it is removed from the cluster on scale-down.

mod upgrade;

use crate::file;
use crate::{
    discovery,
    error::PodError,
    health::NodeHealth,
    kubernetes::{Kubernetes, MemberState},
    log::Log,
    volume::History,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use stead_agent::{Client, ClientError};
use stead_core::NodeName;
use stead_os::poll::Poller;
use stead_spec::{
    agent::{
        EngineState, EventKind, JoinRequest, JoinTokenRequest, NodeStatus, RemoveMemberRequest,
        RestoreMemberRequest, TimelineEvent,
    },
    node::{AGENT_PORT, EngineRole},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for agent requests. It is generous, to allow for an overloaded host.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long pod 0 waits for its peers to report whether a cluster already exists.
const PEER_TIMEOUT: Duration = Duration::from_secs(600);

const LEAVE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a pod with an existing disk waits to read the membership ConfigMap.
const CONFIGMAP_TIMEOUT: Duration = Duration::from_secs(60);

/// The peers that have a tunnel to this pod, with their addresses.
pub type Peers = BTreeMap<NodeName, IpAddr>;

/// Decides whether the node bootstraps or joins the cluster, using the membership ConfigMap.
///
/// Only pod 0 ever bootstraps. Because pod 0 may have lost its disk, it does so only if none of the other recorded pods
/// can already belong to a cluster. Retries for as long as the API server is unavailable.
pub async fn role_from_configmap(
    replica: u32,
    history: History,
    own: &Client,
    kubernetes: &Kubernetes,
    peers: &watch::Receiver<Peers>,
    log: Log<'_>,
) -> EngineRole {
    let name = own.node();
    let was_member = match history {
        History::Member => true,
        History::None => false,
        History::Unknown => match timeout(CONFIGMAP_TIMEOUT, retry(|| kubernetes.member_records())).await {
            Ok(recorded) => recorded.is_member(name),
            // Joining is the safe choice. A node that is already a member ignores the role, and a pod that was about to
            // join must not bootstrap.
            Err(_) => return EngineRole::Join,
        },
    };
    if was_member {
        return if replica == 0 { EngineRole::Init } else { EngineRole::Join };
    }
    let mut last_message = None;
    loop {
        let query = async {
            // Without its disk, this pod is no longer a member.
            kubernetes.record(name, MemberState::None).await?;
            Ok::<_, PodError>(kubernetes.member_records().await?.others(name))
        };
        let message = match query.await {
            Ok(_) if replica != 0 => return EngineRole::Join,
            Ok(others) => {
                let (connected, mut states) = (peers.borrow().clone(), BTreeMap::new());
                for (peer, address) in &connected {
                    if let Ok(Ok(state)) = timeout(AGENT_TIMEOUT, peer_state(own, peer, *address)).await {
                        states.insert(peer.to_string(), state);
                    }
                }
                let others = match first_role(&others, &states) {
                    Ok(EngineRole::Join) => {
                        log("another pod is already a member; joining its cluster".to_owned());
                        return EngineRole::Join;
                    }
                    Ok(role) => return role,
                    Err(unknown) => unknown.join(" and "),
                };
                format!(
                    "this pod's disk is new; waiting for {others}, which may already have a cluster. If \
                     such a pod is permanently lost, delete its key from this StatefulSet's ConfigMap"
                )
            }
            Err(e) => stead_os::chain(&e),
        };
        if last_message.as_ref() != Some(&message) {
            log(message.clone());
            last_message = Some(message);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Decides the role of pod 0 when its disk is new. The inputs are the other pods in the membership ConfigMap, and the
/// engine states of the pods that responded.
///
/// Pods are recorded before they join, so a recorded pod may just be waiting for pod 0.
///
/// # Errors
/// If the role cannot be decided yet, returns the pods that may already belong to a cluster.
fn first_role<'n>(
    recorded: &'n [String],
    states: &BTreeMap<String, EngineState>,
) -> Result<EngineRole, Vec<&'n str>> {
    if states.values().copied().any(is_member) {
        return Ok(EngineRole::Join);
    }
    let unknown = recorded.iter().filter(|other| states.get(*other) != Some(&EngineState::Waiting));
    let unknown: Vec<&str> = unknown.map(String::as_str).collect();
    if unknown.is_empty() { Ok(EngineRole::Init) } else { Err(unknown) }
}

/// Retries a request until it succeeds.
async fn retry<T>(request: impl AsyncFn() -> Result<T, PodError>) -> T {
    loop {
        if let Ok(value) = request().await {
            return value;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether an engine in this state belongs to a cluster.
pub fn is_member(state: EngineState) -> bool {
    matches!(
        state,
        EngineState::Online | EngineState::Offline | EngineState::Evacuated | EngineState::Serving
    )
}

/// Decides whether the node bootstraps or joins the cluster, by querying its peers.
///
/// Only pod 0 ever bootstraps. Because pod 0 may have lost its disk, it does so only if no peer already belongs to a
/// cluster.
///
/// # Errors
/// Fails if some peers do not report their state in time.
pub async fn role_from_peers(
    replica: u32,
    history: History,
    client: &Client,
    (listed, peers): (&watch::Receiver<BTreeSet<SocketAddr>>, &watch::Receiver<Peers>),
    log: Log<'_>,
) -> Result<EngineRole, PodError> {
    if replica != 0 {
        return Ok(EngineRole::Join);
    }
    // Only a membership that is recorded on the disk counts. A disk that is merely formatted may belong to a pod that
    // was killed before it joined.
    if history == History::Member {
        return Ok(EngineRole::Init);
    }
    let poller = Poller::new(PEER_TIMEOUT, POLL_INTERVAL);
    let mut logged = false;
    loop {
        let others = peers.borrow().clone();
        let listed = listed.borrow().clone();
        let known = |address: &IpAddr| {
            discovery::is_local_address(*address) || others.values().any(|other| other == address)
        };
        let unconnected = listed.iter().map(SocketAddr::ip).filter(|address| !known(address));
        let mut unknown: Vec<String> = unconnected.map(|address| address.to_string()).collect();
        for (name, address) in &others {
            match peer_state(client, name, *address).await {
                Ok(EngineState::Waiting) => {}
                Ok(state) if is_member(state) => {
                    log(format!("{name} is already a member; joining its cluster"));
                    return Ok(EngineRole::Join);
                }
                _ => unknown.push(name.to_string()),
            }
        }
        if unknown.is_empty() {
            return Ok(EngineRole::Init);
        }
        if !std::mem::replace(&mut logged, true) {
            log(format!("waiting for {}, which may already have a cluster", unknown.join(" and ")));
        }
        if !poller.wait().await {
            // Joining is safe, because a node that is already a member ignores the role.
            if history == History::Unknown {
                return Ok(EngineRole::Join);
            }
            return Err(PodError::PeersUnresponsive(unknown));
        }
    }
}

async fn peer_state(client: &Client, name: &NodeName, address: IpAddr) -> Result<EngineState, ClientError> {
    let agent = client.for_node(name, SocketAddr::new(address, AGENT_PORT))?;
    agent.engine().await.map(|engine| engine.state)
}

/// This pod's cluster member and its connections.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    /// A client for this pod's agent.
    pub own: &'a Client,
    /// The engine's address on the LAN.
    pub engine: SocketAddr,
    /// The pod's disk is ephemeral, so this member replaces any earlier member with the same name.
    pub is_ephemeral: bool,
    pub peers: &'a watch::Receiver<Peers>,
    /// The Kubernetes API client, or `None` if the pod does not run in Kubernetes.
    pub kubernetes: Option<&'a Kubernetes>,
    pub log: Log<'a>,
}

/// Watches the engine, and joins the cluster as soon as the engine is ready to join. Never returns.
pub async fn maintain(member: Member<'_>, health: &watch::Sender<NodeHealth>) {
    health.send_modify(|health| health.is_restoring = member.kubernetes.is_some());
    // Run concurrently: a join takes minutes under emulation, and the health probes must stay up to date.
    tokio::join!(
        watch_engine(member, health),
        reconcile_membership(member, health),
        upgrade::watch(member, health)
    );
}

async fn watch_engine(Member { own, kubernetes, log, .. }: Member<'_>, health: &watch::Sender<NodeHealth>) {
    let (mut last, mut reported_until, mut warned) = (None, None, Vec::new());
    loop {
        // Use the node's cached status, to avoid querying the engine twice.
        if let Ok(Ok(NodeStatus { engine: Some(mut status), timeline, rescue, unmet, .. })) =
            timeout(AGENT_TIMEOUT, own.status()).await
        {
            // In rescue mode the engine never starts, and an operator has to intervene.
            if let Some(reason) = rescue {
                (status.state, status.detail) = (EngineState::Failed, Some(reason));
            }
            // Publish these as events only, because the node already logged them to its console.
            if let Some(kubernetes) = kubernetes {
                pressure_after(&timeline, &mut reported_until)
                    .for_each(|event| kubernetes.publish_event("MemoryPressure", event, true));
                unmet
                    .iter()
                    .filter(|warning| !warned.contains(*warning))
                    .for_each(|warning| kubernetes.publish_event("NodeWarning", warning, true));
                warned = unmet;
            }
            let state = status.state;
            if last != Some(state) {
                let detail = status.detail.as_ref().map_or(String::new(), |detail| format!(" ({detail})"));
                let text = format!("{} is {}{detail}", status.kind, describe_state(state));
                if let Some(kubernetes) = kubernetes {
                    let is_warning = matches!(state, EngineState::Offline | EngineState::Failed);
                    kubernetes.publish_event(&format!("Engine{state:?}"), &text, is_warning);
                }
                log(text);
                last = Some(state);
            }
            health.send_modify(|health| health.update(status, Instant::now()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the memory pressure events that happened after `reported_until`, and advances `reported_until` past them.
fn pressure_after<'t>(
    timeline: &'t [TimelineEvent],
    reported_until: &mut Option<u64>,
) -> impl Iterator<Item = &'t str> + use<'t> {
    let before = *reported_until;
    *reported_until = timeline.last().map(|event| event.at_ms).max(before);
    let new = timeline.iter().filter(move |event| before.is_none_or(|before| event.at_ms > before));
    new.filter(|event| event.kind == EventKind::Pressure).map(|event| event.event.as_str())
}

async fn reconcile_membership(member: Member<'_>, health: &watch::Sender<NodeHealth>) {
    let Member { own, peers, kubernetes, log, .. } = member;
    let (mut last_errors, mut recorded_state) = (BTreeMap::new(), None);
    // Failed steps are retried forever, so log an error only when it changes.
    let mut log_once = |about: &NodeName, reason: String| {
        if last_errors.insert(about.clone(), reason.clone()).as_ref() != Some(&reason) {
            log(reason);
        }
    };
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(state) = health.borrow().engine.as_ref().map(|engine| engine.state) else { continue };
        let is_waiting = state == EngineState::Waiting;
        // Record the pod before it joins. An unnecessary record only delays pod 0, but a missing record could make pod
        // 0 bootstrap a second cluster.
        let note = match state {
            EngineState::Waiting => Some(MemberState::Joining),
            state => is_member(state).then_some(MemberState::Member),
        };
        if let Some((kubernetes, note)) = kubernetes.zip(note)
            && recorded_state != Some(note)
        {
            match record_state(own, state, note, kubernetes).await {
                Ok(true) => {
                    recorded_state = Some(note);
                    health.send_modify(|health| health.is_restoring = false);
                }
                Ok(false) => {}
                Err(e) => log_once(own.node(), stead_os::chain(&e)),
            }
        }
        if is_waiting && (kubernetes.is_none() || recorded_state == Some(MemberState::Joining)) {
            let others = peers.borrow().clone();
            for (name, address) in &others {
                match join(member, name, *address).await {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(e) => log_once(name, format!("cannot join through {name}: {}", stead_os::chain(&e))),
                }
            }
        }
    }
}

/// Records this pod's state. If the member was evacuated, its instances are restored first. Returns `false` if this
/// cannot be done until the cluster has quorum.
async fn record_state(
    own: &Client,
    state: EngineState,
    note: MemberState,
    kubernetes: &Kubernetes,
) -> Result<bool, PodError> {
    let name = own.node();
    let recorded = kubernetes.member_records().await?;
    recorded.check(name)?;
    if recorded.is_evacuated(name) {
        if state == EngineState::Offline {
            return Ok(false);
        }
        // Restore the member even if it appears online, because a failed or interrupted restore can leave it marked as
        // online.
        let restore = RestoreMemberRequest { member: name.clone(), address: None };
        own.restore_member(&restore).await.map_err(|e| PodError::Restore(Box::new(e)))?;
    }
    kubernetes.record(name, note).await?;
    Ok(true)
}

/// Joins the cluster through `peer`. Returns `false` if the peer is not an online member.
async fn join(member: Member<'_>, peer: &NodeName, address: IpAddr) -> Result<bool, ClientError> {
    let Member { own, engine, is_ephemeral, log, .. } = member;
    let through = own.for_node(peer, SocketAddr::new(address, AGENT_PORT))?;
    if !matches!(through.engine().await?.state, EngineState::Online | EngineState::Evacuated) {
        return Ok(false);
    }
    log(format!("joining through {peer}"));
    // Only an ephemeral pod replaces an existing member of the same name. A lost persistent volume may become available
    // again, so the member that used it must be removed manually.
    let request = JoinTokenRequest {
        member: own.node().clone(),
        address: Some(engine),
        control_plane: false,
        replaces: is_ephemeral,
    };
    let token = through.join_token(&request).await?;
    own.join(&JoinRequest { token }).await?;
    Ok(true)
}

/// How a member leaves the cluster when its pod terminates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaveMode {
    /// The member's instances move to other members until the member returns.
    Evacuate,
    /// The member's instances move to other members, and the member is removed from the cluster.
    Remove,
}

/// Evacuates this pod's member, and also removes it if `mode` is [`LeaveMode::Remove`].
///
/// # Errors
/// Fails if no other member is online or an instance cannot be moved. Some instances may have moved by then.
pub async fn leave(own: &Client, engine: SocketAddr, peers: &Peers, mode: LeaveMode) -> Result<(), PodError> {
    let mut error = PodError::NoOnlineMember;
    for (peer, address) in peers {
        if !peer_state(own, peer, *address).await.is_ok_and(|state| state == EngineState::Online) {
            continue;
        }
        let through = own.for_node(peer, SocketAddr::new(*address, AGENT_PORT))?;
        let request = RemoveMemberRequest {
            member: own.node().clone(),
            address: Some(engine),
            force: false,
            if_unused: false,
            drain_only: mode == LeaveMode::Evacuate,
            shared_paths: Vec::new(),
        };
        match through.remove_member(&request).await {
            Ok(()) => return Ok(()),
            Err(e) => error = e.into(),
        }
    }
    Err(error)
}

/// Removes the member after a scale-down to `staying` replicas, retrying until `timeout`. Returns whether the member
/// was removed.
///
/// Pods leave one at a time, highest ordinal first, because each removal takes a voter out of the cluster's database.
/// `on_error` is called whenever the error changes.
pub async fn remove_after_scale_down(
    own: &Client,
    engine: SocketAddr,
    peers: &watch::Receiver<Peers>,
    (staying, timeout): (u32, Duration),
    on_error: impl Fn(&str),
) -> bool {
    let ordinal = |name: &NodeName| file::replica(name.as_str());
    let (started, mut last_error) = (Instant::now(), None);
    // Wait for the pods with higher ordinals for at most half of the timeout, so that one stuck pod does not block the
    // others.
    let is_next = || peers.borrow().keys().all(|peer| ordinal(peer) <= ordinal(own.node()));
    stead_os::poll::poll_until(timeout / 2, POLL_INTERVAL, || async { is_next().then_some(()) }).await;
    loop {
        let mut others = peers.borrow().clone();
        others.retain(|peer, _| ordinal(peer) < Some(staying));
        let Err(error) = leave(own, engine, &others, LeaveMode::Remove).await else { return true };
        let reason = stead_os::chain(&error);
        if last_error.replace(reason.clone()).as_ref() != Some(&reason) {
            on_error(&reason);
        }
        if started.elapsed() + LEAVE_RETRY_INTERVAL >= timeout {
            return false;
        }
        sleep(LEAVE_RETRY_INTERVAL).await;
    }
}

fn describe_state(state: EngineState) -> &'static str {
    match state {
        EngineState::Starting => "starting",
        EngineState::Waiting => "waiting to join through an existing member",
        EngineState::Forming => "forming or joining its cluster",
        EngineState::Serving => "serving",
        EngineState::Online => "online",
        EngineState::Offline => "offline (overloaded or without quorum)",
        EngineState::Evacuated => "evacuated",
        EngineState::Failed => "failing",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_zero_bootstraps_only_if_no_peer_can_have_a_cluster() {
        use EngineState::{Offline, Starting, Waiting};
        let recorded = ["a-1", "a-2"].map(str::to_owned);
        let role = |states: &[EngineState]| {
            first_role(&recorded, &recorded.iter().cloned().zip(states.to_vec()).collect())
        };
        assert_eq!(first_role(&[], &BTreeMap::new()), Ok(EngineRole::Init));
        // Pod 0 started last.
        assert_eq!(role(&[Waiting, Waiting]), Ok(EngineRole::Init));
        assert_eq!(role(&[Waiting]), Err(vec!["a-2"]));
        assert_eq!(role(&[Starting, Waiting]), Err(vec!["a-1"]));
        assert_eq!(role(&[Waiting, Offline]), Ok(EngineRole::Join));
    }

    #[test]
    fn memory_pressure_events_are_reported_once() {
        let event = |at_ms, kind, text: &str| TimelineEvent { at_ms, kind, event: text.into() };
        let mut timeline =
            vec![event(5, EventKind::Pressure, "reclaimed"), event(9, EventKind::Engine, "online")];
        let mut until = None;
        let mut reported = |timeline: &[TimelineEvent]| {
            pressure_after(timeline, &mut until).map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(reported(&timeline), ["reclaimed"]);
        assert!(reported(&timeline).is_empty());
        timeline.push(event(12, EventKind::Pressure, "stopped c1"));
        assert_eq!(reported(&timeline), ["stopped c1"]);
        assert!(reported(&[]).is_empty() && reported(&timeline).is_empty());
    }
}
