//! Waits for a cluster node to become healthy, reporting progress and errors in terms of its cluster.

use crate::{ClusterError, Events};
use std::time::Instant;
use stead_agent::client::Client;
use stead_machine::{
    NodeMachine, backend,
    node::{
        health::uptime,
        wait::{NotReady, WaitError, WaitTarget},
    },
};
use stead_spec::agent::NodeStatus;

/// Waits for one cluster node, with a deadline.
pub(crate) struct Watch<'a> {
    pub(crate) machine: &'a NodeMachine,
    pub(crate) agent: &'a Client,
    /// Receives an event when the agent first responds. Pass [`Events::none`] if that event has already been reported.
    pub(crate) events: &'a Events,
    /// See [`WaitTarget::is_container`].
    pub(crate) is_container: bool,
    deadline: Instant,
}

impl<'a> Watch<'a> {
    /// Creates a watch whose deadline is the backend's boot timeout from now.
    pub(crate) fn new(machine: &'a NodeMachine, agent: &'a Client, events: &'a Events) -> Self {
        let timeouts = backend::startup_timeouts(machine.backend, machine.accelerator);
        Self { machine, agent, events, is_container: false, deadline: Instant::now() + timeouts.running }
    }

    /// See [`WaitTarget::until`].
    pub(crate) async fn until(
        &self,
        what: &str,
        is_ready: impl Fn(&NodeStatus) -> bool,
    ) -> Result<NodeStatus, ClusterError> {
        let on_agent = |status: &_| self.events.node(&self.machine.name, "agent", uptime(status));
        let target = WaitTarget { is_container: self.is_container, ..target(self.machine) };
        let result = target.until(self.agent, on_agent, self.deadline, what, is_ready).await;
        result.map_err(|error| match error {
            WaitError::NotReady(error) => in_cluster(self.machine, error),
            WaitError::Agent(error) => error.into(),
        })
    }
}

/// Builds the error for a node that did not reach its desired state, including the last lines of its logs.
pub(crate) fn node_error(machine: &NodeMachine, reason: String) -> ClusterError {
    in_cluster(machine, target(machine).not_ready(reason, None, &[]))
}

fn target(machine: &NodeMachine) -> WaitTarget<'_> {
    WaitTarget {
        name: &machine.name,
        dir: &machine.dir,
        is_supervised: !machine.backend.is_bare_metal(),
        is_container: false,
    }
}

fn in_cluster(machine: &NodeMachine, NotReady { node, reason, tail }: NotReady) -> ClusterError {
    // The hint that goes with a log excerpt names commands that only work on supervised machines.
    let (reason, tail) = match machine.backend.is_bare_metal() && !tail.is_empty() {
        true => (format!("{reason}\n{tail}"), String::new()),
        false => (reason, tail),
    };
    ClusterError::Node { cluster: machine.cluster.clone(), node, reason, tail }
}
