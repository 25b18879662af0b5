//! Describes a cluster's faults for `status` and for the commands that change them.

use serde::Serialize;
use stead_cluster::faults::{store, triggers::firing_of};
use stead_cluster::{
    Layout,
    state::faults::{Entry, FaultList, Seen, Stage, now_us},
};
use stead_network::faults::WiresState;
use stead_spec::faults::Fault;

/// A fault that is in effect or is scheduled.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ListedFault {
    #[serde(skip)]
    pub(crate) id: u64,
    #[serde(flatten)]
    pub fault: Fault,
    /// [`Fault::target`].
    pub target: String,
    /// [`Fault::effect`].
    pub effect: String,
    pub state: FaultState,
    /// The time until a scheduled fault starts, or until an active one ends by itself.
    pub changes_in_s: Option<f64>,
    pub error: Option<String>,
    /// The call or log line at which a fault with `when` has taken effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub triggered_by: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FaultState {
    /// The fault starts later, or waits for its node to boot.
    Scheduled,
    Active,
    /// The fault has ended, but has not been undone yet.
    Healing,
    /// The fault could not be injected, or only in part.
    Failed,
    /// The fault took only a moment. Only the command that injected it reports this.
    Done,
}

impl ListedFault {
    pub(crate) fn new(id: u64, fault: Fault, state: FaultState) -> Self {
        Self {
            id,
            target: fault.target(),
            effect: fault.effect(),
            fault,
            state,
            changes_in_s: None,
            error: None,
            triggered_by: None,
        }
    }
}

/// Returns the faults of a cluster on this host. Contacts nothing.
pub fn list(layout: &Layout) -> Vec<ListedFault> {
    let list = store::read(layout);
    if list.entries.is_empty() {
        return Vec::new();
    }
    let wires = stead_network::faults::state(&layout.network());
    let now_us = now_us();
    list.entries.iter().filter_map(|entry| describe(layout, &list, &wires, entry, now_us)).collect()
}

/// The facts that decide an entry's [`FaultState`].
struct Progress {
    /// The start of the occurrence that should be in effect.
    wanted_us: Option<u64>,
    next_change_us: Option<u64>,
    /// Whether something else has ended the injected occurrence.
    has_ended: bool,
    has_error: bool,
}

/// Returns `None` for a fault of which nothing remains.
fn describe(
    layout: &Layout,
    list: &FaultList,
    wires: &WiresState,
    entry: &Entry,
    now_us: u64,
) -> Option<ListedFault> {
    let error = match &entry.applied {
        Some(applied) => applied.error.clone(),
        None => network_error(&entry.fault, wires),
    };
    let progress = Progress {
        wanted_us: entry.wanted(now_us),
        next_change_us: entry.timing.next_change(now_us).filter(|_| !entry.is_healed),
        has_ended: entry.has_ended(|node| Seen::read(layout, node)),
        has_error: error.is_some(),
    };
    let state = state_of(entry, &progress)?;
    let is_timed = match state {
        FaultState::Active => true,
        // Otherwise it waits for its node, and not for a time.
        FaultState::Scheduled => progress.wanted_us.is_none() || progress.has_ended,
        FaultState::Healing | FaultState::Failed | FaultState::Done => false,
    };
    let changes_in_ms = progress.next_change_us.filter(|_| is_timed).map(|next_us| (next_us - now_us) / 1000);
    Some(ListedFault {
        changes_in_s: changes_in_ms.map(|ms| ms as f64 / 1e3),
        error,
        triggered_by: firing_of(list, entry).map(|firing| firing.cause.clone()),
        ..ListedFault::new(entry.id, entry.fault.clone(), state)
    })
}

fn state_of(entry: &Entry, progress: &Progress) -> Option<FaultState> {
    let Progress { wanted_us, next_change_us, has_ended, has_error } = *progress;
    let recurs = entry.timing.every_us.is_some() && next_change_us.is_some();
    match &entry.applied {
        Some(_) if has_ended && has_error && !entry.is_healed => Some(FaultState::Failed),
        Some(_) if has_ended => recurs.then_some(FaultState::Scheduled),
        Some(applied) if applied.stage == Stage::Undoing || wanted_us != Some(applied.start_us) => {
            Some(FaultState::Healing)
        }
        None if entry.is_healed => entry.fault.is_in_network().then_some(FaultState::Healing),
        None if wanted_us.is_none() => next_change_us.map(|_| FaultState::Scheduled),
        None if !entry.fault.is_in_network() => Some(FaultState::Scheduled),
        _ if has_error => Some(FaultState::Failed),
        _ => Some(FaultState::Active),
    }
}

/// Returns the fault that cuts the link over which this host normally reaches a node.
pub fn cutting_off(layout: &Layout, node: &str) -> Option<Fault> {
    let active = list(layout).into_iter().filter(|listed| listed.state == FaultState::Active);
    active.map(|listed| listed.fault).find(|fault| cuts_off(layout, fault, node))
}

fn cuts_off(layout: &Layout, fault: &Fault, name: &str) -> bool {
    let Fault::Link { node, network, faults } = fault else { return false };
    let is_dead = faults.no_carrier || faults.from.down || faults.to.down;
    node.as_str() == name
        && is_dead
        && (layout.last_network().bridges.iter())
            .find(|bridge| bridge.hosts.iter().any(|host| host.name == *node))
            .is_some_and(|first| first.name == *network)
}

fn network_error(fault: &Fault, state: &WiresState) -> Option<String> {
    let Fault::Link { node, network, .. } = fault else {
        return state.error.clone().filter(|_| fault.is_in_network());
    };
    let mut on_network = state.wires.iter().filter(|link| link.wire.bridge == *network);
    let of_node = on_network.find(|link| link.wire.name.split(':').next() == Some(node.as_str()))?;
    of_node.error.clone()
}
