//! Runs the random sequences of `make soak` on the simulator.
//!
//! The planner, the checker and the executor are real. A snapshot is a copy of the simulator, and a store is a volume that
//! cannot move. The simulator has no pauses, partitions or fleet, so sequences leave out their commands.

use super::{REBOOT, data, simulator::Simulator};
use crate::{ClusterError, Events, error::chain, fixtures::name, plan::Power};
use std::collections::BTreeMap;
use stead_core::EngineKind;
use stead_testkit::{
    random::Random,
    sequences::{Command, Disturbance, Effort, NODES, Outcome, Records, StoreId, System, explore},
};

#[derive(Clone)]
struct Cluster {
    simulator: Simulator,
    /// The number of nodes in the record.
    size: u32,
    /// Whether the last `up` or `scale` has finished.
    is_formed: bool,
    stores: BTreeMap<StoreId, Store>,
}

#[derive(Clone)]
struct Store {
    node: String,
    /// The engine state with which the volume exists.
    state: u32,
    records: Records,
}

struct Simulated {
    engine: EngineKind,
    cluster: Cluster,
    snapshot: Option<Cluster>,
    last_store: StoreId,
}

impl Cluster {
    fn new(engine: EngineKind) -> Self {
        Self { simulator: Simulator::new(engine), size: NODES, is_formed: false, stores: BTreeMap::new() }
    }

    fn up(&mut self, size: u32) -> Result<(), ClusterError> {
        self.simulator.file(&data(size), 1);
        let result = self.simulator.converge(&Events::none()).map(drop);
        if !result.as_ref().is_err_and(is_refusal) {
            let exists = |n: &u32| self.simulator.nodes().contains(&name(&format!("node{n}")));
            self.size = (size..=NODES + 1).rfind(exists).unwrap_or(size);
            self.is_formed = result.is_ok();
        }
        result
    }

    fn switch(&mut self, node: u32, power: Power) -> Outcome {
        let node = format!("node{node}");
        let observed = self.simulator.observed();
        let Some(seen) = observed.nodes.get(&name(&node)) else { return Outcome::Refused };
        if !power.ends_off() && !observed.network_runs || power == REBOOT && seen.running.is_none() {
            return Outcome::Refused;
        }
        outcome(self.simulator.try_switch(&[&node], power))
    }

    fn shut_down(&mut self) -> Result<(), ClusterError> {
        let nodes = self.simulator.nodes();
        self.simulator.try_switch(&Vec::from_iter(nodes.iter().map(|node| node.as_str())), Power::Off)?;
        self.simulator.reboot();
        Ok(())
    }

    fn running(&mut self) -> impl Iterator<Item = (&StoreId, &mut Store)> {
        self.stores
            .iter_mut()
            .filter(|(_, store)| self.simulator.running_state(&store.node) == Some(store.state))
    }
}

fn is_refusal(error: &ClusterError) -> bool {
    match error {
        ClusterError::Several(all) => all.iter().all(is_refusal),
        error => matches!(error, ClusterError::HoldsData { .. } | ClusterError::Request(_)),
    }
}

fn outcome(result: Result<(), ClusterError>) -> Outcome {
    match result {
        Ok(()) => Outcome::Done,
        Err(e) if is_refusal(&e) => Outcome::Refused,
        Err(e @ ClusterError::InvalidPlan { .. }) => panic!("{}", chain(&e)),
        Err(_) => Outcome::Unfinished,
    }
}

impl System for Simulated {
    fn supports(&self, command: Command) -> bool {
        !command.is_fleet() && !matches!(command, Command::Pause(_) | Command::Partition(_) | Command::Heal)
    }

    fn clear(&mut self) {
        self.cluster = Cluster::new(self.engine);
        self.snapshot = None;
    }

    fn run(&mut self, command: Command, disturbance: Option<Disturbance>) -> Outcome {
        let cluster = &mut self.cluster;
        if let (Command::RestoreSnapshot, Some(saved)) = (command, &self.snapshot) {
            cluster.clone_from(saved);
        }
        cluster.simulator.disturb(disturbance);
        let outcome = match command {
            Command::Up => outcome(cluster.up(cluster.size)),
            Command::RestoreSnapshot if self.snapshot.is_some() => outcome(cluster.up(cluster.size)),
            Command::DeleteSnapshot if self.snapshot.take().is_some() => Outcome::Done,
            _ if cluster.simulator.nodes().is_empty() => Outcome::Refused,
            Command::Scale(size) => outcome(cluster.up(size)),
            Command::Stop(node) => cluster.switch(node, Power::Off),
            Command::Start(node) => cluster.switch(node, Power::On),
            Command::Reset(node) => cluster.switch(node, Power::Reset),
            Command::Reboot(node) => cluster.switch(node, REBOOT),
            Command::PowerCut(node) => cluster.switch(node, Power::Kill),
            Command::Shutdown => outcome(cluster.shut_down()),
            Command::Down => {
                *cluster = Cluster::new(self.engine);
                Outcome::Done
            }
            Command::CreateSnapshot if cluster.is_formed && self.snapshot.is_none() => {
                outcome(cluster.shut_down().and_then(|()| {
                    self.snapshot = Some(cluster.clone());
                    cluster.up(cluster.size)
                }))
            }
            _ => Outcome::Refused,
        };
        cluster.simulator.disturb(None);
        outcome
    }

    fn recover(&mut self) -> Result<(), String> {
        let cluster = &mut self.cluster;
        // The hint of an error is to run `up` again.
        cluster.up(cluster.size).or_else(|_| cluster.up(cluster.size)).map_err(|e| chain(&e))?;
        if cluster.simulator.is_healthy() { Ok(()) } else { Err(cluster.simulator.state()) }
    }

    fn populate(&mut self) -> Vec<StoreId> {
        let Cluster { simulator, stores, .. } = &mut self.cluster;
        let mut added = Vec::new();
        // The other nodes can be removed.
        for node in ["node1", "node2"] {
            let is_taken = stores.values().any(|store| store.node == node);
            if let Some(state) = simulator.running_state(node).filter(|_| !is_taken) {
                simulator.add_volume(node);
                self.last_store += 1;
                stores
                    .insert(self.last_store, Store { node: node.to_owned(), state, records: Records::new() });
                added.push(self.last_store);
            }
        }
        added
    }

    fn read(&mut self, _: &[StoreId]) -> Vec<(StoreId, Records)> {
        self.cluster.running().map(|(id, store)| (*id, store.records.clone())).collect()
    }

    fn write(&mut self, record: u64) -> Vec<StoreId> {
        let write = |(id, store): (&StoreId, &mut Store)| {
            store.records.insert(record);
            *id
        };
        self.cluster.running().map(write).collect()
    }

    fn deleted_by_scale(&self, _: u32) -> Vec<StoreId> {
        Vec::new()
    }

    fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    fn stored_state(&self) -> BTreeMap<String, String> {
        let Cluster { size, simulator, .. } = &self.cluster;
        BTreeMap::from([("size".to_owned(), size.to_string()), ("nodes".to_owned(), simulator.state())])
    }
}

fn run(engine: EngineKind, seed: u64) {
    let mut system = Simulated { engine, cluster: Cluster::new(engine), snapshot: None, last_store: 0 };
    explore(
        &mut system,
        &[],
        &mut Random::seeded(seed),
        Effort { sequences: 1000, steps: 12, shrink_runs: 200 },
    );
}

#[test]
fn no_sequence_harms_incus() {
    run(EngineKind::Incus, 1);
}

#[test]
fn no_sequence_harms_kubernetes() {
    run(EngineKind::Kubernetes, 2);
}
