//! The list of a cluster's faults. A fault is recorded before it is injected, and stays listed until it has been undone.
//!
//! Times are microseconds since the host booted.

use super::layout::Layout;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, time::Duration};
use stead_cluster_file::FaultRule;
use stead_core::{
    NodeName,
    format::{Format, Stored},
};
use stead_files::Lock;
use stead_machine::{MachinePhase, supervise};
use stead_spec::faults::{Fault, Timing};

/// Covers the moment in which the supervisor tests the [`precedence`] lock.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FaultList {
    /// The boot of the host to which the times refer.
    pub host_boot: Option<String>,
    /// [`crate::Host::state_dir`], for the supervisor that replaces a lost node.
    pub state_dir: Option<PathBuf>,
    next_id: u64,
    pub entries: Vec<Entry>,
    /// The cluster file's faults, if their timeline has been started and not healed.
    pub timeline: Vec<FaultRule>,
    /// The cluster file's faults when their timeline was last started.
    pub played: Vec<FaultRule>,
    /// On a remote, the neighbours that each node has been asked to lose its frames to.
    pub silenced: BTreeMap<NodeName, Silenced>,
    /// The nodes that may have the rules of a pod partition, by its name. They outlast its entry, which a boot can end.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub separated: BTreeMap<String, Vec<NodeName>>,
    /// The latest moments that triggered faults have waited for, by their IDs. They outlast their entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub firings: BTreeMap<u64, Firing>,
}

impl Stored for FaultList {
    const FORMAT: Format = Format::new("fault list");
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    pub id: u64,
    pub fault: Fault,
    pub timing: Timing,
    pub is_from_file: bool,
    pub is_healed: bool,
    /// The occurrence that was last injected into a node. Faults in the network have none.
    pub applied: Option<Applied>,
    /// The ID of the triggered fault that has added this one. Healing that also heals this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Firing {
    pub time_us: u64,
    /// The call and its file, or `a log line`.
    pub cause: String,
    /// False if the fault ended while it was holding the call, or before the host could react.
    pub has_reacted: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Applied {
    pub start_us: u64,
    /// The nodes that have the fault, and the boots that received it.
    pub boots: BTreeMap<NodeName, Boot>,
    pub stage: Stage,
    /// Why the last attempt to inject or undo the fault failed.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The fault may be in effect, wholly or in part.
    Injecting,
    InEffect,
    Undoing,
    /// The occurrence has ended early, or took only a moment.
    Over,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Silenced {
    pub neighbours: Vec<IpAddr>,
    /// When the node last confirmed them, or `None` if it has not.
    pub confirmed_us: Option<u64>,
}

/// Identifies one boot of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Boot {
    pub supervisor_pid: i32,
    pub number: u32,
}

/// A node's current or last boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub boot: Boot,
    /// The machine's process, if it is running.
    pub pid: Option<i32>,
}

impl Seen {
    /// Returns `None` if the node has never been started.
    pub fn read(layout: &Layout, node: &NodeName) -> Option<Self> {
        let dir = layout.node(node);
        let running = supervise::observe(&dir);
        let pid = running
            .as_ref()
            .filter(|state| state.phase == MachinePhase::Running)
            .and_then(|state| state.machine_pid);
        let state = running.or_else(|| supervise::last_state(&dir))?;
        Some(Self { boot: Boot { supervisor_pid: state.supervisor_pid, number: state.boots }, pid })
    }
}

pub fn now_us() -> u64 {
    stead_network::faults::since_boot().as_micros() as u64
}

impl FaultList {
    /// Returns `None` if there is no list, or if it is damaged. Only the indefinite faults of the network outlast a
    /// reboot of the host.
    pub fn read(layout: &Layout) -> Option<Self> {
        let mut list: Self = stead_files::read_json(&layout.faults()).ok()??;
        if list.host_boot != supervise::host_boot() {
            list.entries.retain(|entry| entry.fault.is_in_network() && entry.is_standing());
            list.entries.iter_mut().for_each(|entry| entry.timing = Timing::default());
            list.timeline.clear();
            list.firings.clear();
        }
        Some(list)
    }

    /// Adds a fault and returns its ID.
    pub fn add(&mut self, fault: Fault, timing: Timing, is_from_file: bool) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.entries.push(Entry {
            id,
            fault,
            timing,
            is_from_file,
            is_healed: false,
            applied: None,
            parent: None,
        });
        id
    }

    pub fn heal(&mut self, selected: impl Fn(&Entry) -> bool) {
        let ids: Vec<u64> =
            self.entries.iter().filter(|entry| selected(entry)).map(|entry| entry.id).collect();
        for entry in self.entries.iter_mut().filter(|entry| entry.is_part_of(&ids)) {
            entry.is_healed = true;
        }
    }

    /// Ends the current occurrence of these faults. Those that repeat continue with their next one.
    pub fn end_occurrences(&mut self, ids: &[u64], now_us: u64) {
        for entry in self.entries.iter_mut().filter(|entry| ids.contains(&entry.id)) {
            match entry.timing.last_start(now_us).zip(entry.timing.every_us) {
                Some((start, every)) => entry.timing.at_us = start.saturating_add(every),
                None => entry.is_healed = true,
            }
        }
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut Entry> {
        self.entries.iter_mut().find(|entry| entry.id == id)
    }
}

impl Entry {
    /// Returns whether this is one of these faults, or was triggered by one.
    pub fn is_part_of(&self, ids: &[u64]) -> bool {
        ids.contains(&self.id) || self.parent.is_some_and(|parent| ids.contains(&parent))
    }

    /// Returns whether a command has injected the fault until it is healed.
    pub fn is_standing(&self) -> bool {
        !self.is_from_file
            && !self.is_healed
            && self.timing.lasts_us.is_none()
            && self.timing.every_us.is_none()
    }

    /// Returns whether the fault takes only a moment, and leaves nothing to undo.
    pub fn is_momentary(&self) -> bool {
        self.fault.is_momentary(self.timing.lasts_us.is_some())
    }

    /// Returns the start of the occurrence that should be in effect.
    pub fn wanted(&self, now_us: u64) -> Option<u64> {
        self.timing.active_since(now_us).filter(|_| !self.is_healed)
    }

    /// Returns whether something else has ended the injected occurrence: a start after an outage, or the end of the
    /// boot that had a pause or a fault of a process. All other faults are injected again after a boot.
    pub fn has_ended(&self, seen: impl Fn(&NodeName) -> Option<Seen>) -> bool {
        let Some(applied) = &self.applied else { return false };
        let any = |has_ended: fn(Seen, Boot) -> bool| {
            applied.boots.iter().any(|(node, boot)| seen(node).is_none_or(|now| has_ended(now, *boot)))
        };
        match (&self.fault, applied.stage) {
            (_, Stage::Over) => true,
            // The new node has yet to join.
            (Fault::Lose { .. }, Stage::Undoing) => false,
            (fault, _) if fault.is_outage() => {
                any(|now, then| now.boot.supervisor_pid != then.supervisor_pid)
            }
            (fault, _) if matches!(fault, Fault::Pause { .. }) || fault.process().is_some() => {
                any(|now, then| now.boot != then || now.pid.is_none())
            }
            _ => false,
        }
    }
}

/// Returns the power cut or pause that keeps a node from responding.
pub fn stopping_fault(layout: &Layout, node: &NodeName) -> Option<Fault> {
    let stops = |entry: &Entry| {
        // A power cut is recorded before it happens.
        let is_off = || supervise::observe(&layout.node(node)).is_none();
        entry.fault.node() == Some(node)
            && (matches!(entry.fault, Fault::Pause { .. }) || entry.fault.is_outage() && is_off())
            && entry.applied.as_ref().is_some_and(|applied| applied.stage == Stage::InEffect)
            && !entry.has_ended(|node| Seen::read(layout, node))
    };
    FaultList::read(layout)?.entries.into_iter().find(stops).map(|entry| entry.fault)
}

/// The lock with which a command asks the network's supervisor to interrupt the replacement of a lost node, and so to
/// release the cluster's lock.
pub fn precedence(layout: &Layout) -> PathBuf {
    layout.faults().with_extension("precedence.lock")
}

/// Takes the [`precedence`] lock, unless the cluster has never had a fault or another command has the lock.
pub fn take_precedence(layout: &Layout) -> Option<Lock> {
    layout.faults().exists().then(|| Lock::take(&precedence(layout), PRECEDENCE_TIMEOUT).ok()?)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_lists_of_releases_open() {
        stead_testkit::released::assert_opens::<FaultList>("cluster-faults.");
    }
}
