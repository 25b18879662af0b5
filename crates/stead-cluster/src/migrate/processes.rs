//! Handles the processes that an earlier release has started, and that are still running.

use crate::{ClusterError, Events, Host, Layout, blocking::blocking};
use stead_agent::Client;
use stead_files::state;

/// Returns the network if its running supervisor is from an older release.
pub(crate) fn outdated_network(layout: &Layout) -> Option<stead_network::HostNetworkSpec> {
    // If the network's spec is damaged or differs from the desired one, the plan recreates the network.
    let spec = state::read_json(&layout.network().join("network.json")).unwrap_or_default();
    spec.filter(|spec| stead_network::observe(spec).is_some_and(|state| state.is_outdated()))
}

/// Replaces a running network supervisor from an older release. Nodes stay connected.
pub(crate) async fn replace_network_supervisor(
    host: &Host,
    layout: &Layout,
    events: &Events,
) -> Result<(), ClusterError> {
    let Some(spec) = outdated_network(layout) else { return Ok(()) };
    events.step("network (replacing the supervisor from an older Stead release)");
    let exe = host.exe.clone();
    if let Err(e) = blocking("replace the network supervisor", move || stead_network::up(&exe, &spec)).await?
    {
        // This is only a warning. The plan restarts the network, and the new cluster file may have fixed the cause of
        // the error.
        events.warning(format!("network: {}", crate::error::chain(&e)));
    }
    Ok(())
}

/// Warns if a node of a Kubernetes cluster that should enforce NetworkPolicies by default does not. Up to 0.4.0, agents ignored
/// them by default, and did not report their certificate either.
pub(crate) async fn warn_of_ignored_policies(agent: &Client, events: &Events) {
    if agent.status().await.is_ok_and(|status| status.certificate.is_none()) {
        events.warning(format!(
            "{} ignores NetworkPolicies, because it still runs the stead-node of an earlier release; to restart all nodes \
             one at a time, rebuild their image and run `stead up`",
            agent.node()
        ));
    }
}
