//! Replaces the topology's routes while the node runs, so that a new link elsewhere does not restart it.

use super::{
    NetworkPlan, Step,
    netlink::{Netlink, NetworkError},
    routing_sysctls,
};
use crate::handle::Handle;
use stead_model::{
    agent::EventKind,
    node::{NetworkSpec, SharedRoute},
};

/// Sets `routes`, and removes the topology's other routes. As at boot, a route that the kernel rejects is a warning.
pub async fn replace(handle: &Handle, routes: Vec<SharedRoute>) -> Result<(), NetworkError> {
    let netlink = Netlink::open()?;
    let spec = NetworkSpec { routes, ..handle.spec().network.clone() };
    let mut steps = routing_sysctls(&spec);
    steps.extend(spec.routes.iter().cloned().map(Step::SharedRoute));
    for reason in netlink.apply(&NetworkPlan { steps, missing: Vec::new() }, &[]).await {
        handle.warn(format!("network: {reason}"));
    }
    for old in handle.routes().iter().filter(|old| spec.routes.iter().all(|new| new.to != old.to)) {
        netlink.remove_shared_route(old.to).await?;
    }
    handle.set_routes(spec.routes);
    handle.event(EventKind::Network, "routes changed");
    Ok(())
}
