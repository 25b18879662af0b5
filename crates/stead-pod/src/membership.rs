//! How a pod's node becomes a member, and stays known as one: by one-time tokens of members that answer.

use crate::{
    error::PodError,
    health::View,
    kubernetes::{Kubernetes, Note},
    peers, versions,
    volume::Past,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use stead_agent::{Client, ClientError};
use stead_model::{
    NodeName,
    agent::{
        EngineState, EventKind, JoinRequest, JoinTokenRequest, NodeStatus, RemoveMemberRequest,
        RestoreMemberRequest, TimelineEvent,
    },
    node::{AGENT_PORT, EngineRole},
    pod,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// Pause between two looks at the engine.
const LOOK: Duration = Duration::from_secs(1);
/// An agent answers at once, unless its host is overloaded.
const ANSWER: Duration = Duration::from_secs(10);
/// How long the first pod waits for the agents of others before it gives up asking whether there is a cluster.
const OTHERS: Duration = Duration::from_secs(600);

/// Pause before a member that could not leave tries again.
const LEAVE_AGAIN: Duration = Duration::from_secs(10);
/// How long a pod with an old disk waits for what Kubernetes has noted of it.
const NOTES: Duration = Duration::from_secs(60);

/// Peers by name, with their addresses, as the LAN's tunnels found them.
pub type Peers = BTreeMap<NodeName, IpAddr>;

/// Says what a pod does.
pub type Say<'a> = &'a (dyn Fn(String) + Send + Sync);

/// The part of the node in forming the cluster, from what members have noted in Kubernetes. Only the first pod ever begins one, and
/// not while another is noted: its disk may be lost. Waits for as long as Kubernetes does not answer.
pub async fn role_as_noted(
    replica: u32,
    past: Past,
    own: &Client,
    kubernetes: &Kubernetes,
    peers: &watch::Receiver<Peers>,
    say: Say<'_>,
) -> EngineRole {
    let name = own.node();
    let was_member = match past {
        Past::Member => true,
        Past::None => false,
        Past::Unknown => match timeout(NOTES, answer(|| kubernetes.noted())).await {
            Ok(noted) => noted.is_member(name),
            // A member ignores its role, and one that was about to join must not begin a cluster.
            Err(_) => return EngineRole::Join,
        },
    };
    if was_member {
        return if replica == 0 { EngineRole::Init } else { EngineRole::Join };
    }
    let mut told = None;
    loop {
        let asked = async {
            // Whatever this pod was, it is no member without its disk.
            kubernetes.note(name, Note::None).await?;
            Ok::<_, PodError>(kubernetes.noted().await?.others(name))
        };
        let wait = match asked.await {
            Ok(_) if replica != 0 => return EngineRole::Join,
            Ok(others) => {
                let (connected, mut states) = (peers.borrow().clone(), BTreeMap::new());
                for (peer, address) in &connected {
                    if let Ok(Ok(state)) = timeout(ANSWER, look(own, peer, *address)).await {
                        states.insert(peer.to_string(), state);
                    }
                }
                let others = match first_role(&others, &states) {
                    Ok(EngineRole::Join) => {
                        say("another pod is a member already: this pod joins".to_owned());
                        return EngineRole::Join;
                    }
                    Ok(role) => return role,
                    Err(unknown) => unknown.join(" and "),
                };
                format!(
                    "this pod's disk is new, and {others} may have a cluster: it is waited for. If that is lost, delete its key in the ConfigMap of this StatefulSet"
                )
            }
            Err(e) => stead_os::chain(&e),
        };
        if told.as_ref() != Some(&wait) {
            say(wait.clone());
            told = Some(wait);
        }
        sleep(LOOK).await;
    }
}

/// The part of a first pod with a new disk, from the others that are noted and the states of those that answer. The error has those
/// that may have a cluster. Pods are noted before they join, so one that is noted may only be waiting for this one. Pure.
fn first_role<'n>(
    noted: &'n [String],
    states: &BTreeMap<String, EngineState>,
) -> Result<EngineRole, Vec<&'n str>> {
    if states.values().copied().any(is_member) {
        return Ok(EngineRole::Join);
    }
    let unknown = noted.iter().filter(|other| states.get(*other) != Some(&EngineState::Waiting));
    let unknown: Vec<&str> = unknown.map(String::as_str).collect();
    if unknown.is_empty() { Ok(EngineRole::Init) } else { Err(unknown) }
}

/// The answer to a question that is asked until there is one.
async fn answer<T>(ask: impl AsyncFn() -> Result<T, PodError>) -> T {
    loop {
        if let Ok(answer) = ask().await {
            return answer;
        }
        sleep(LOOK).await;
    }
}

/// Whether a node with such an engine is a member of a cluster.
pub fn is_member(state: EngineState) -> bool {
    matches!(
        state,
        EngineState::Online | EngineState::Offline | EngineState::Evacuated | EngineState::Serving
    )
}

/// The part of the node in forming the cluster. Only the first pod ever begins one, and not when another has one: its disk may be lost.
///
/// # Errors
/// Others are there, and none says whether it is a member.
pub async fn role(
    replica: u32,
    past: Past,
    client: &Client,
    (listed, peers): (&watch::Receiver<BTreeSet<SocketAddr>>, &watch::Receiver<Peers>),
    say: Say<'_>,
) -> Result<EngineRole, String> {
    if replica != 0 {
        return Ok(EngineRole::Join);
    }
    // A disk with a filesystem may be that of a pod that was killed before it joined.
    if past == Past::Member {
        return Ok(EngineRole::Init);
    }
    let deadline = Instant::now() + OTHERS;
    let mut told = false;
    loop {
        let others = peers.borrow().clone();
        let listed = listed.borrow().clone();
        let known =
            |address: &IpAddr| peers::is_own(*address) || others.values().any(|other| other == address);
        let strangers = listed.iter().map(SocketAddr::ip).filter(|address| !known(address));
        let mut unknown: Vec<String> = strangers.map(|address| address.to_string()).collect();
        for (name, address) in &others {
            match look(client, name, *address).await {
                Ok(EngineState::Waiting) => {}
                Ok(state) if is_member(state) => {
                    say(format!("{name} is a member already: this pod joins"));
                    return Ok(EngineRole::Join);
                }
                _ => unknown.push(name.to_string()),
            }
        }
        if unknown.is_empty() {
            return Ok(EngineRole::Init);
        }
        if Instant::now() > deadline {
            // A member ignores its role.
            if past == Past::Unknown {
                return Ok(EngineRole::Join);
            }
            return Err(format!("{} may have a cluster, and cannot be asked", unknown.join(" and ")));
        }
        if !std::mem::replace(&mut told, true) {
            say(format!("waits for {}, which may have a cluster already", unknown.join(" and ")));
        }
        sleep(LOOK).await;
    }
}

async fn look(client: &Client, name: &NodeName, address: IpAddr) -> Result<EngineState, ClientError> {
    let agent = client.beside(name, SocketAddr::new(address, AGENT_PORT))?;
    agent.engine().await.map(|engine| engine.state)
}

/// A pod's member, and what is known about its surroundings.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    /// Its agent.
    pub own: &'a Client,
    /// Its engine's address on the LAN.
    pub engine: SocketAddr,
    /// Its pod file says that its disk does not last: whatever it had is gone with the last pod of its name.
    pub is_ephemeral: bool,
    /// The others.
    pub peers: &'a watch::Receiver<Peers>,
    /// Where members are noted.
    pub kubernetes: Option<&'a Kubernetes>,
    /// Tells people.
    pub say: Say<'a>,
}

/// Watches the engine, and has it join when it waits for that. Never ends.
pub async fn keep(member: Member<'_>, view: &watch::Sender<View>) {
    view.send_modify(|view| view.is_returning = member.kubernetes.is_some());
    // A join takes minutes where the processor is emulated, and the pod's health is asked for meanwhile.
    tokio::join!(watch_engine(member, view), take_part(member, view), versions::watch(member, view));
}

async fn watch_engine(Member { own, kubernetes, say, .. }: Member<'_>, view: &watch::Sender<View>) {
    let (mut last, mut told_until, mut warned) = (None, None, Vec::new());
    loop {
        // What the node saw last: its engine is not asked twice.
        if let Ok(Ok(NodeStatus { engine: Some(mut status), timeline, rescue, unmet, .. })) =
            timeout(ANSWER, own.status()).await
        {
            // Then the engine does not start, and somebody has to do something.
            if let Some(why) = rescue {
                (status.state, status.detail) = (EngineState::Failed, Some(why));
            }
            // The console has it already.
            if let Some(kubernetes) = kubernetes {
                pressure_after(&timeline, &mut told_until)
                    .for_each(|event| kubernetes.tell("MemoryPressure", event, true));
                unmet
                    .iter()
                    .filter(|warning| !warned.contains(*warning))
                    .for_each(|warning| kubernetes.tell("NodeWarning", warning, true));
                warned = unmet;
            }
            let state = status.state;
            if last != Some(state) {
                let detail = status.detail.as_ref().map_or(String::new(), |detail| format!(" ({detail})"));
                let text = format!("{} is {}{detail}", status.kind, word(state));
                if let Some(kubernetes) = kubernetes {
                    let is_trouble = matches!(state, EngineState::Offline | EngineState::Failed);
                    kubernetes.tell(&format!("Engine{state:?}"), &text, is_trouble);
                }
                say(text);
                last = Some(state);
            }
            view.send_modify(|view| view.take(status, Instant::now()));
        }
        sleep(LOOK).await;
    }
}

/// What the node did against a lack of memory since the last look.
fn pressure_after<'t>(
    timeline: &'t [TimelineEvent],
    told_until: &mut Option<u64>,
) -> impl Iterator<Item = &'t str> + use<'t> {
    let before = *told_until;
    *told_until = timeline.last().map(|event| event.at_ms).max(before);
    let new = timeline.iter().filter(move |event| before.is_none_or(|before| event.at_ms > before));
    new.filter(|event| event.kind == EventKind::Pressure).map(|event| event.event.as_str())
}

async fn take_part(member: Member<'_>, view: &watch::Sender<View>) {
    let Member { own, peers, kubernetes, say, .. } = member;
    let (mut troubles, mut noted_as) = (BTreeMap::new(), None);
    // It is tried again and again.
    let mut complain = |about: &NodeName, why: String| {
        if troubles.insert(about.clone(), why.clone()).as_ref() != Some(&why) {
            say(why);
        }
    };
    loop {
        sleep(LOOK).await;
        let Some(state) = view.borrow().engine.as_ref().map(|engine| engine.state) else { continue };
        let is_waiting = state == EngineState::Waiting;
        // Also before it joins: who is noted in vain costs the first pod a wait, who is not noted could cost the cluster.
        let note = match state {
            EngineState::Waiting => Some(Note::Joins),
            state => is_member(state).then_some(Note::Member),
        };
        if let Some((kubernetes, note)) = kubernetes.zip(note)
            && noted_as != Some(note)
        {
            match noted(own, state, note, kubernetes).await {
                Ok(true) => {
                    noted_as = Some(note);
                    view.send_modify(|view| view.is_returning = false);
                }
                Ok(false) => {}
                Err(why) => complain(own.node(), why),
            }
        }
        if is_waiting && (kubernetes.is_none() || noted_as == Some(Note::Joins)) {
            let others = peers.borrow().clone();
            for (name, address) in &others {
                match join(member, name, *address).await {
                    Ok(true) => break,
                    Ok(false) => {}
                    Err(e) => complain(name, format!("cannot join through {name}: {}", stead_os::chain(&e))),
                }
            }
        }
    }
}

/// Notes what this pod is. One that was evacuated for a while gets its instances back.
async fn noted(
    own: &Client,
    state: EngineState,
    note: Note,
    kubernetes: &Kubernetes,
) -> Result<bool, String> {
    let name = own.node();
    let noted = kubernetes.noted().await.map_err(|e| stead_os::chain(&e))?;
    noted.check(name).map_err(|e| e.to_string())?;
    if noted.is_evacuated(name) {
        if state == EngineState::Offline {
            return Ok(false);
        }
        // Also of one that seems to be online: a restoration that failed leaves it so for a moment, and one that was killed may have.
        let restore = RestoreMemberRequest { member: name.clone(), address: None };
        let through = own.restore_member(&restore).await;
        through.map_err(|e| format!("cannot take instances back: {}", stead_os::chain(&e)))?;
    }
    kubernetes.note(name, note).await.map_err(|e| stead_os::chain(&e))?;
    Ok(true)
}

/// Joins through a peer; `false` when that is no member itself.
async fn join(member: Member<'_>, peer: &NodeName, address: IpAddr) -> Result<bool, ClientError> {
    let Member { own, engine, is_ephemeral, say, .. } = member;
    let through = own.beside(peer, SocketAddr::new(address, AGENT_PORT))?;
    if !matches!(through.engine().await?.state, EngineState::Online | EngineState::Evacuated) {
        return Ok(false);
    }
    say(format!("joins through {peer}"));
    // Who had a volume may get it back: the cluster's member of this name then has to be removed by hand.
    let asked = JoinTokenRequest {
        member: own.node().clone(),
        address: Some(engine),
        control_plane: false,
        replaces: is_ephemeral,
    };
    let token = through.join_token(&asked).await?;
    own.join(&JoinRequest { token }).await?;
    Ok(true)
}

/// How a pod's end is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leave {
    /// Its instances move to others until it is back.
    ForAWhile,
    /// Its instances move to others, and it is no member any more.
    ForGood,
}

/// Has the instances of this pod's member go to others, and for good the member as well.
///
/// # Errors
/// No other member answers, or something cannot move. Then all is as it was, or partly moved.
pub async fn leave(own: &Client, engine: SocketAddr, peers: &Peers, how: Leave) -> Result<(), String> {
    let mut why = "there is no other member".to_owned();
    for (peer, address) in peers {
        if !look(own, peer, *address).await.is_ok_and(|state| state == EngineState::Online) {
            continue;
        }
        let through = own.beside(peer, SocketAddr::new(*address, AGENT_PORT)).map_err(|e| e.to_string())?;
        let request = RemoveMemberRequest {
            member: own.node().clone(),
            address: Some(engine),
            force: false,
            if_unused: false,
            stays: how == Leave::ForAWhile,
        };
        match through.remove_member(&request).await {
            Ok(()) => return Ok(()),
            Err(e) => why = stead_os::chain(&e),
        }
    }
    Err(why)
}

/// Has the member leave a set of which `staying` pods stay, within `patience`; returns whether it has left. Pods that are scaled away
/// together leave one after the other, the last one first: each takes a vote from the cluster's database. `failed` gets each new reason
/// why it cannot.
pub async fn leave_for_good(
    own: &Client,
    engine: SocketAddr,
    peers: &watch::Receiver<Peers>,
    (staying, patience): (u32, Duration),
    failed: impl Fn(&str),
) -> bool {
    let number = |name: &NodeName| pod::replica(name.as_str());
    let (begun, mut told) = (Instant::now(), None);
    // One that cannot leave keeps the others back for half of their time only.
    while peers.borrow().keys().any(|peer| number(peer) > number(own.node()))
        && begun.elapsed() < patience / 2
    {
        sleep(LOOK).await;
    }
    loop {
        let mut others = peers.borrow().clone();
        others.retain(|peer, _| number(peer) < Some(staying));
        let Err(why) = leave(own, engine, &others, Leave::ForGood).await else { return true };
        if told.replace(why.clone()).as_ref() != Some(&why) {
            failed(&why);
        }
        if begun.elapsed() + LEAVE_AGAIN >= patience {
            return false;
        }
        sleep(LEAVE_AGAIN).await;
    }
}

fn word(state: EngineState) -> &'static str {
    match state {
        EngineState::Starting => "starting",
        EngineState::Waiting => "waiting for a member to join through",
        EngineState::Forming => "forming or joining its cluster",
        EngineState::Serving => "serving",
        EngineState::Online => "online",
        EngineState::Offline => "a member that is too busy to answer, or has no quorum",
        EngineState::Evacuated => "evacuated",
        EngineState::Failed => "failing",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_pod_begins_a_cluster_only_when_no_other_can_have_one() {
        use EngineState::{Offline, Starting, Waiting};
        let noted = ["a-1", "a-2"].map(str::to_owned);
        let role = |states: &[EngineState]| {
            first_role(&noted, &noted.iter().cloned().zip(states.to_vec()).collect())
        };
        assert_eq!(first_role(&[], &BTreeMap::new()), Ok(EngineRole::Init));
        // It has started last.
        assert_eq!(role(&[Waiting, Waiting]), Ok(EngineRole::Init));
        assert_eq!(role(&[Waiting]), Err(vec!["a-2"]));
        assert_eq!(role(&[Starting, Waiting]), Err(vec!["a-1"]));
        assert_eq!(role(&[Waiting, Offline]), Ok(EngineRole::Join));
    }

    #[test]
    fn steps_against_a_lack_of_memory_are_told_once() {
        let event = |at_ms, kind, text: &str| TimelineEvent { at_ms, kind, event: text.into() };
        let mut timeline =
            vec![event(5, EventKind::Pressure, "reclaimed"), event(9, EventKind::Engine, "online")];
        let mut until = None;
        let mut told = |timeline: &[TimelineEvent]| {
            pressure_after(timeline, &mut until).map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(told(&timeline), ["reclaimed"]);
        assert!(told(&timeline).is_empty());
        timeline.push(event(12, EventKind::Pressure, "stopped c1"));
        assert_eq!(told(&timeline), ["stopped c1"]);
        assert!(told(&[]).is_empty() && told(&timeline).is_empty());
    }
}
