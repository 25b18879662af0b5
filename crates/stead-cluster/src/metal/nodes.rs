//! Observes and powers off the nodes of a bare-metal cluster. Their agents are the only source of information.

use crate::{
    ClusterError, Events, Layout, Record,
    access::bare_metal::{agent, route_warning, spec},
    apply::{observe, observe::Agents},
    plan::observed::{Observed, ObservedNode},
};
use futures_util::future::join_all;
use std::time::Duration;
use stead_agent::Client;
use stead_model::{agent::StopRequest, engine::LONGEST_STOP_SECONDS};
use stead_os::poll::Poller;

/// How long a node may take to power off, in addition to the time for stopping its services.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an agent may be silent before its node counts as powered off.
const SILENCE: Duration = Duration::from_secs(5);

/// Queries the agents of all nodes in the record. A node without a status may be off or unreachable.
pub(crate) async fn observe(layout: &Layout, record: &Record) -> Result<(Observed, Agents), ClusterError> {
    let (mut observed, mut agents) = (Observed::default(), Agents::new());
    for name in record.spec.node_names().into_iter().chain(record.remaining(layout)) {
        agents.extend(agent(layout, &name)?.map(|agent| (name.clone(), agent)));
        observed
            .nodes
            .insert(name.clone(), ObservedNode { spec: spec(layout, &name)?, ..ObservedNode::default() });
    }
    observe::query_agents(&mut observed.nodes, &agents).await;
    Ok((observed, agents))
}

/// Stops the workloads of all nodes that respond, powers the nodes off, and waits until their agents are gone.
pub(crate) async fn power_off(layout: &Layout, events: &Events) -> Result<(), ClusterError> {
    let (observed, mut agents) = observe(layout, &Record::require(layout)?).await?;
    if let Some(reason) = route_warning(observed.nodes.values().filter_map(|node| node.spec.as_ref())) {
        return Err(ClusterError::file("reach", format!("cluster {}", layout.cluster()))(
            std::io::Error::other(reason),
        ));
    }
    for (name, _) in observed.nodes.iter().filter(|(_, node)| node.status.is_none()) {
        events.warning(format!("{name} does not respond; check that it is powered off"));
        agents.remove(name);
    }
    // A member may need the other members to stop its workloads. If this fails, its engine stops them at shutdown.
    join_all(agents.values().map(Client::stop_workloads)).await;
    let stops = agents.iter().map(|(name, agent)| async move {
        events.node(name, "stopping", "");
        agent.shutdown(&StopRequest { deadline_s: LONGEST_STOP_SECONDS }).await?;
        let poller =
            Poller::new(Duration::from_secs(LONGEST_STOP_SECONDS.into()) + POWER_OFF_TIMEOUT, POLL_INTERVAL);
        while let Ok(Ok(_)) = tokio::time::timeout(SILENCE, agent.status()).await {
            if !poller.wait().await {
                return Err(ClusterError::Program {
                    node: name.clone(),
                    reason: "it did not power off".to_owned(),
                });
            }
        }
        events.node(name, "stopped", "");
        Ok(())
    });
    ClusterError::all(join_all(stops).await.into_iter().filter_map(Result::err).collect())
}
