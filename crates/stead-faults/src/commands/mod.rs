//! `stead fault` and `stead heal`, and the forms of both in `stead net`. They change the list of faults, and return once
//! the cluster matches it. Only a node's start needs the cluster's lock.

mod heal;
mod inject;
mod link;
mod recovery;
mod triggers;

pub use heal::{Selection, end, heal};
pub use inject::{inject, inject_together};
pub use link::{LinkChange, change_link};
pub use recovery::await_engine;
pub use triggers::{Firing, backend_of, stop_waiting, take_crash_points};

use crate::power::{Scope, settle};
use stead_cluster::faults::{
    store,
    timeline::{self, Cause},
};
use stead_cluster::{
    Capability, Cluster, ClusterError, Events, Host, Record,
    access::remote,
    blocking::blocking,
    error::{FaultProblem, NotUp, RequestError},
    state::faults::Seen,
};
use stead_cluster_file::{Targets, Topology};
use stead_core::{ClusterName, KeyError};
use stead_network::faults::WiresState;
use stead_spec::faults::{Fault, Timing};

/// A cluster that can have faults, without its lock.
struct Subject {
    cluster: Cluster,
    record: Record,
    topology: Topology,
}

fn invalid(KeyError { reason, .. }: KeyError) -> ClusterError {
    FaultProblem::Invalid(reason).into()
}

fn check_network(error: Option<String>) -> Result<(), ClusterError> {
    match error {
        Some(reason) => Err(FaultProblem::Network(reason).into()),
        None => Ok(()),
    }
}

impl Subject {
    fn open(host: &Host, name: &ClusterName) -> Result<Self, ClusterError> {
        let cluster = Cluster::inspect(host, name)?;
        let record = cluster.record()?;
        if !cluster.site.controls(Capability::Network) {
            return Err(RequestError::MetalLinks(name.clone()).into());
        }
        record.select(host.selected.as_ref())?;
        Ok(Self { topology: store::topology(&record.spec)?, cluster, record })
    }

    fn targets(&self) -> Targets<'_> {
        let mut targets = timeline::targets(&self.cluster.layout, &self.record, &self.topology);
        targets.selected.clone_from(&self.cluster.host.selected);
        targets
    }

    /// Restarts the network's supervisor if it was killed or is outdated. Returns false if the cluster is down.
    async fn ensure_supervisor(&self, events: &Events) -> Result<bool, ClusterError> {
        let network = self.cluster.layout.last_network();
        if stead_network::observe(&network).is_some_and(|state| !state.is_outdated()) {
            return Ok(true);
        }
        // The lock keeps `down` from removing the network in the meantime.
        let cluster = self.cluster.lock(events).await?;
        if network.bridges.is_empty() || stead_network::netns::open(&network.netns()).is_err() {
            return Ok(false);
        }
        events.step("network (restarting its supervisor)");
        let exe = cluster.host.exe.clone();
        let started = blocking("start the network", move || stead_network::up(&exe, &network)).await?;
        started.map_err(|error| ClusterError::Network {
            cluster: cluster.name().clone(),
            source: Box::new(error),
        })?;
        Ok(true)
    }

    async fn require_up(&self, events: &Events) -> Result<(), ClusterError> {
        if !self.ensure_supervisor(events).await? {
            return Err(NotUp::Network(self.cluster.name().clone()).into());
        }
        Ok(())
    }

    /// Fails unless the fault's node can receive it now.
    fn check_node(&self, fault: &Fault, timing: Timing) -> Result<(), ClusterError> {
        let Some(node) = fault.node() else { return Ok(()) };
        let seen = Seen::read(&self.cluster.layout, node).ok_or_else(|| remote::never_started(node))?;
        let needs_to_run = timing.at_us == 0 && !fault.is_in_network() && !fault.is_outage();
        if needs_to_run && seen.pid.is_none() {
            return Err(remote::stopped(&self.cluster.layout, node));
        }
        Ok(())
    }
}

/// Restarts the cluster file's fault timeline. Fails if the file defines no faults.
pub async fn play(host: &Host, name: &ClusterName, events: &Events) -> Result<WiresState, ClusterError> {
    let subject = Subject::open(host, name)?;
    if subject.record.spec.faults.is_empty() {
        return Err(RequestError::NoFaults(name.clone()).into());
    }
    subject.require_up(events).await?;
    let wires = timeline::start(&subject.cluster, &subject.record, Cause::Request).await?;
    settle(&subject.cluster, None, Scope::All, events).await?;
    Ok(wires)
}
