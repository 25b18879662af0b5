//! Compares and updates the network of a running node, so that neither a new link elsewhere nor a lost route restarts it.

use super::{NetworkPlan, Step, drift, routing_sysctls};
use crate::handle::Handle;
use stead_netlink::{Netlink, NetlinkError};
use stead_spec::{
    agent::EventKind,
    node::{NetworkSpec, SharedRoute},
};

/// Describes the node's addresses and routes that the kernel does not have, and its interfaces that are down.
pub async fn missing(handle: &Handle) -> Result<Vec<String>, NetlinkError> {
    let kernel = drift::Observed::read(&Netlink::open()?).await?;
    let missing = drift::missing(&handle.spec().network, &handle.routes(), &kernel);
    Ok(missing.into_iter().map(|one| one.description).collect())
}

/// Repairs what is [`missing`], sets `routes`, and removes the topology's other routes. As at boot, a route that the
/// kernel rejects is a warning.
pub async fn replace(handle: &Handle, routes: Vec<SharedRoute>) -> Result<(), NetlinkError> {
    let netlink = Netlink::open()?;
    let spec = NetworkSpec { routes, ..handle.spec().network.clone() };
    let mut steps = routing_sysctls(&spec);
    steps.extend(
        drift::missing(&spec, &[], &drift::Observed::read(&netlink).await?).into_iter().map(|one| one.repair),
    );
    steps.extend(spec.routes.iter().cloned().map(Step::SharedRoute));
    for reason in super::apply::apply(&netlink, &NetworkPlan { steps, missing: Vec::new() }).await {
        handle.warn(format!("network: {reason}"));
    }
    for old in handle.routes().iter().filter(|old| spec.routes.iter().all(|new| new.to != old.to)) {
        netlink.remove_shared_route(old.to).await?;
    }
    handle.set_routes(spec.routes);
    handle.event(EventKind::Network, "routes changed");
    Ok(())
}
