//! Changes the list of faults under its lock, and passes the network's part on to the network's supervisor.

use super::network;
use crate::{
    ClusterError, Layout, Record,
    blocking::blocking,
    error::RequestError,
    state::faults::{Entry, FaultList, now_us},
};
use stead_cluster_file::{ClusterSpec, Topology};
use stead_core::KeyError;
use stead_files::{Durability, Lock};
use stead_machine::supervise;
use stead_network::faults::{self, WiresState};

pub fn read(layout: &Layout) -> FaultList {
    FaultList::read(layout).unwrap_or_else(|| crate::migrate::fault_list(layout))
}

pub fn topology(spec: &ClusterSpec) -> Result<Topology, ClusterError> {
    Topology::from_spec(spec).map_err(|KeyError { key, reason }| RequestError::Key { key, reason }.into())
}

/// The list, while no other process can change it.
struct Locked {
    layout: Layout,
    list: FaultList,
    saved: FaultList,
    _lock: Lock,
}

impl Locked {
    fn open(layout: Layout) -> Result<Self, ClusterError> {
        let path = layout.faults().with_extension("lock");
        let _lock = Lock::wait(&path).map_err(ClusterError::file("lock", path))?;
        let list = read(&layout);
        Ok(Self { layout, saved: list.clone(), list, _lock })
    }

    fn save(&mut self) -> Result<(), ClusterError> {
        let path = self.layout.faults();
        if self.list != self.saved || !path.exists() {
            self.list.host_boot = supervise::host_boot();
            stead_files::write_json(&path, &self.list, Durability::Volatile)
                .map_err(ClusterError::file("write", path))?;
            self.saved = self.list.clone();
        }
        Ok(())
    }

    /// Applies the network's faults, and then forgets those that have ended.
    fn apply_to_network(&mut self) -> Result<WiresState, ClusterError> {
        let spec = Record::require(&self.layout)?.spec;
        let topology = topology(&spec)?;
        let now_us = now_us();
        network::forget_missing(&topology, &mut self.list);
        self.save()?;
        let mut state = WiresState::default();
        let is_confirmed = if spec.machine.remote.is_some() {
            network::is_confirmed(&self.list, &network::silenced(&topology, &self.list, now_us))
        } else {
            let schedule = network::schedule(&self.layout, &topology, &self.list, now_us);
            state = faults::replace(&self.layout.network(), schedule).map_err(|source| {
                ClusterError::Network { cluster: self.layout.cluster().clone(), source: Box::new(source) }
            })?;
            state.error.is_none()
        };
        // A fault stays listed until it has certainly been undone.
        if is_confirmed {
            self.list.entries.retain(|entry| !has_left_network(entry, now_us));
        }
        self.save().map(|()| state)
    }
}

fn has_left_network(entry: &Entry, now_us: u64) -> bool {
    let has_expired = entry.wanted(now_us).is_none() && entry.timing.next_change(now_us).is_none();
    entry.fault.is_in_network() && (entry.is_healed || has_expired)
}

/// Changes the list. If that changes anything, also applies the network's faults.
pub(crate) async fn update<T: Send + 'static>(
    layout: &Layout,
    change: impl FnOnce(&mut FaultList) -> T + Send + 'static,
) -> Result<T, ClusterError> {
    let layout = layout.clone();
    blocking("change the faults", move || {
        let mut locked = Locked::open(layout)?;
        let result = change(&mut locked.list);
        if locked.list != locked.saved
            || locked.list.entries.iter().any(|entry| has_left_network(entry, now_us()))
        {
            locked.apply_to_network()?;
        }
        Ok(result)
    })
    .await?
}

pub struct Edited<T> {
    /// What the change has returned.
    pub value: T,
    /// The faults of the links afterwards.
    pub wires: WiresState,
}

/// Changes the list, and applies the network's faults in any case.
pub async fn edit<T: Send + 'static>(
    layout: &Layout,
    change: impl FnOnce(&mut FaultList) -> T + Send + 'static,
) -> Result<Edited<T>, ClusterError> {
    let layout = layout.clone();
    blocking("change the faults", move || {
        let mut locked = Locked::open(layout)?;
        let value = change(&mut locked.list);
        let wires = locked.apply_to_network()?;
        Ok(Edited { value, wires })
    })
    .await?
}

/// Waits until the network has the faults that have started by now.
pub(crate) async fn confirm_network(layout: &Layout) -> Result<(), ClusterError> {
    let layout = layout.clone();
    blocking("confirm the faults", move || {
        let locked = Locked::open(layout)?;
        let layout = &locked.layout;
        if Record::require(layout)?.spec.machine.remote.is_some() {
            return Ok(());
        }
        faults::confirm(&layout.network())
            .map(drop)
            .map_err(|e| ClusterError::Network { cluster: layout.cluster().clone(), source: Box::new(e) })
    })
    .await?
}

/// Changes only the list, which works whatever the state of the network.
pub async fn record(
    layout: &Layout,
    change: impl FnOnce(&mut FaultList) + Send + 'static,
) -> Result<(), ClusterError> {
    let layout = layout.clone();
    blocking("change the faults", move || {
        let mut locked = Locked::open(layout)?;
        change(&mut locked.list);
        locked.save()
    })
    .await?
}

/// Lets the network's supervisor take over the faults that start or end later.
pub fn wake_supervisor(layout: &Layout) {
    faults::wake(&layout.network());
}
