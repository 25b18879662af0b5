//! Starts the faults of nodes that have a common start, as close together as possible.

use super::{
    controller::{Controller, Failure},
    gate::Gate,
    perform::{self, Performed, needs_agent, perform},
    plan::Step,
    store,
};
use crate::{
    ClusterError, Layout,
    state::faults::{Entry, stopping_fault},
};
use futures_util::future::join_all;
use stead_spec::faults::Fault;
use tokio::task::{spawn_blocking, yield_now};

/// Steps, sorted by how they take effect.
#[derive(Default)]
struct Batch<'a> {
    /// Requests to agents, which can be sent over connections that are already open.
    requests: Vec<&'a Step>,
    /// Settings of backends.
    settings: Vec<&'a Step>,
    /// Pauses that one system call puts into effect. The rest of the step can follow later.
    braked: Vec<&'a Step>,
}

impl Controller {
    /// Prepares the faults that start at `start_us`, waits until then, and starts them. It only stops the nodes that
    /// lose their power, so the caller must perform the due steps afterwards. That also retries the faults that have
    /// failed, except those whose failures are returned.
    pub async fn start_together(&self, start_us: u64) -> Result<Vec<Failure>, ClusterError> {
        let mut starting = store::read(&self.layout).entries;
        starting.retain(|entry| entry.wanted(start_us) == Some(start_us));
        let mut at_once = Vec::new();
        let mut in_turn = Vec::new();
        for entry in &starting {
            // A node that is stopped now may be resumed at the same time, which must come first.
            let is_stopped =
                entry.fault.node().is_some_and(|node| stopping_fault(&self.layout, node).is_some());
            if starting.iter().any(|other| other.id != entry.id && conflict(entry, other)) {
                in_turn.push(entry.id);
            } else if !is_stopped {
                at_once.push(entry.id);
            }
        }

        let steps =
            self.begin_at(start_us, move |step| step.injects() && at_once.contains(&step.entry.id)).await?;
        let mut failures = self.perform_at(start_us, &steps).await?;
        store::confirm_network(&self.layout).await?;
        failures.extend(self.perform_due(move |step| in_turn.contains(&step.entry.id)).await?);

        // Only a momentary fault is never retried.
        let momentary: Vec<u64> =
            starting.iter().filter(|entry| entry.is_momentary()).map(|entry| entry.id).collect();
        failures.retain(|failure| failure.ids.iter().any(|id| momentary.contains(id)));
        Ok(failures)
    }

    /// Performs and records the steps. An outage is only begun, by its brake.
    async fn perform_at(&self, start_us: u64, steps: &[Step]) -> Result<Vec<Failure>, ClusterError> {
        let layout = &self.layout;
        let brakes = join_all(steps.iter().map(|step| perform::brake(layout, step))).await;
        let mut batch = Batch::default();
        for (step, brake) in steps.iter().zip(&brakes) {
            match brake {
                _ if step.entry.fault.is_outage() => {}
                Some(_) => batch.braked.push(step),
                None if needs_agent(&step.entry) => batch.requests.push(step),
                None => batch.settings.push(step),
            }
        }

        let gate = Gate::new(start_us);
        let requests =
            Vec::from_iter(batch.requests.iter().map(|step| perform(layout, step, Some(gate.clone()))));
        let stop_and_set = async {
            gate.pass().await;
            // Each brake can block for a millisecond, which must not delay the requests.
            let stopped = spawn_blocking(move || brakes.into_iter().flatten().for_each(|apply| apply()));
            // The settings block this thread, so let the requests go out first.
            yield_now().await;
            let (results, _) = tokio::join!(perform_all(layout, &batch.settings), stopped);
            results
        };
        let (mut results, of_settings) = tokio::join!(join_all(requests), stop_and_set);
        results.extend(of_settings);
        // These are already in effect, so their slow part comes last.
        results.extend(perform_all(layout, &batch.braked).await);
        self.record(&[batch.requests, batch.settings, batch.braked].concat(), results).await
    }
}

async fn perform_all(layout: &Layout, steps: &[&Step]) -> Vec<Performed> {
    join_all(steps.iter().map(|step| perform(layout, step, None))).await
}

/// Returns whether `entry` cannot be started in the same instant as `other`, because one would keep the other from its node.
fn conflict(entry: &Entry, other: &Entry) -> bool {
    let fault = &entry.fault;
    let other = &other.fault;
    let shares_node = match (fault.node(), other.node()) {
        (Some(node), Some(other_node)) => node == other_node,
        // A pod or instance is searched on all nodes.
        _ => true,
    };
    let cuts_request = needs_agent(entry) && other.link().is_some();
    let are_of_nodes = !fault.is_in_network() && !other.is_in_network();
    let halts_node = are_of_nodes && (halts(fault) || halts(other));
    shares_node && (cuts_request || halts_node)
}

fn halts(fault: &Fault) -> bool {
    fault.is_outage() || matches!(fault, Fault::Pause { .. })
}
