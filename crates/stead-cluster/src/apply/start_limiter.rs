//! Limits how many nodes start concurrently. The plan decides their order.
//!
//! Starting an engine is CPU-bound, so the limit is one node per CPU. Starting more would delay all of them, including
//! the node that initialises the cluster. It would also gain nothing, because nodes join one at a time.
//!
//! Nodes without an engine mostly wait for the kernel, so their limit is higher. They still need a limit, because every
//! starting node is polled.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};
use stead_core::{EngineKind, NodeName};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Concurrent starts per CPU for nodes without an engine.
const ENGINELESS_PER_CPU: usize = 4;

/// A semaphore for node starts, with one permit held per starting node.
pub(crate) struct StartLimiter {
    limit: usize,
    state: Mutex<State>,
}

struct State {
    gate: Arc<Semaphore>,
    in_progress: BTreeMap<NodeName, OwnedSemaphorePermit>,
}

impl State {
    fn new(limit: usize) -> Self {
        Self { gate: Arc::new(Semaphore::new(limit)), in_progress: BTreeMap::new() }
    }
}

impl StartLimiter {
    pub(crate) fn new(engine: EngineKind, cpus: usize) -> Self {
        let limit = if engine.is_none() { cpus * ENGINELESS_PER_CPU } else { cpus };
        Self { limit, state: Mutex::new(State::new(limit)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the node may start. Permits are granted in request order.
    pub(crate) async fn begin(&self, node: &NodeName) {
        let gate = Arc::clone(&self.state().gate);
        if let Ok(permit) = gate.acquire_owned().await {
            self.state().in_progress.insert(node.clone(), permit);
        }
    }

    /// Releases the node's permit once it has started or has failed.
    pub(crate) fn end(&self, node: &NodeName) {
        self.state().in_progress.remove(node);
    }

    /// Lifts the limit. Used when a plan is abandoned and outstanding permits may never be released.
    pub(crate) fn open(&self) {
        self.state().gate.close();
    }

    /// Restores the limit for the next plan.
    pub(crate) fn reset(&self) {
        *self.state() = State::new(self.limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;
    use futures_util::{FutureExt as _, future::join};

    #[test]
    fn next_node_starts_when_a_slot_is_free() {
        let starts = StartLimiter::new(EngineKind::Incus, 1);
        let may = |node: &str| starts.begin(&name(node)).now_or_never().is_some();
        assert!(may("node1") && !may("node2"));
        starts.end(&name("node1"));
        assert!(may("node2") && !may("node3"));
        starts.reset();
        assert!(may("node3") && !may("node4"));
        let plain = StartLimiter::new(EngineKind::None, 1);
        let begun = (1..=10).take_while(|n| plain.begin(&name(&format!("node{n}"))).now_or_never().is_some());
        assert_eq!(begun.count(), ENGINELESS_PER_CPU);
    }

    #[tokio::test]
    async fn opened_limiter_lets_all_nodes_start() {
        let starts = StartLimiter::new(EngineKind::Incus, 1);
        starts.begin(&name("node1")).await;
        join(starts.begin(&name("node2")), async { starts.open() }).await;
        starts.begin(&name("node3")).await;
    }
}
