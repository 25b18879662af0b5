//! Applies a network plan through netlink.

use super::{NetworkPlan, Step, plan};
use crate::{
    hardware,
    sys::{reaper::Reaper, sysctl},
};
use stead_core::MacAddress;
use stead_netlink::{Netlink, NetlinkError};
use stead_os::chain;
use stead_spec::node::NetworkSpec;

/// Changes MAC addresses, given pairs of current and new address. The interfaces must be down.
pub async fn change_macs(netlink: &Netlink, macs: &[(MacAddress, MacAddress)]) -> Result<(), NetlinkError> {
    if macs.is_empty() {
        return Ok(());
    }
    for link in netlink.links().await? {
        if let Some((_, own)) = macs.iter().find(|(now, _)| link.mac == Some(*now)) {
            netlink.set_mac(&link, *own).await?;
        }
    }
    Ok(())
}

/// Loads drivers from the root filesystem if the spec has an interface that does not exist. A VM's initrd has only
/// those for virtio.
pub async fn load_missing_drivers(netlink: &Netlink, spec: &NetworkSpec, reaper: &Reaper) {
    if netlink.links().await.is_ok_and(|links| !plan(spec, &links).missing.is_empty()) {
        hardware::load_drivers(reaper).await;
    }
}

/// Plans and applies a network spec. Continues after failures and returns them all.
pub async fn set_up(netlink: &Netlink, spec: &NetworkSpec) -> Vec<String> {
    match netlink.links().await {
        Ok(links) => apply(netlink, &plan(spec, &links)).await,
        Err(e) => vec![chain(&e)],
    }
}

/// Applies every step of a plan and returns the errors.
pub async fn apply(netlink: &Netlink, plan: &NetworkPlan) -> Vec<String> {
    let mut errors =
        Vec::from_iter(plan.missing.iter().map(|name| format!("interface {name} does not exist")));
    for step in &plan.steps {
        errors.extend(perform(netlink, step).await.err().map(|e| chain(&e)));
    }
    errors
}

async fn perform(netlink: &Netlink, step: &Step) -> Result<(), NetlinkError> {
    match step {
        Step::Up(name) => netlink.up(name).await,
        Step::Rename { index, name } => netlink.rename(*index, name).await,
        Step::Bridge { name, mac } => netlink.add_bridge(name, *mac).await,
        Step::Bond { name, bond } => netlink.add_bond(name, bond).await,
        Step::Vlan { name, vlan } => netlink.add_vlan(name, vlan).await,
        Step::Port { name, bridge } => {
            netlink.set_controller(netlink.index(name).await?, netlink.index(bridge).await?).await
        }
        Step::Mtu { name, mtu } => netlink.set_mtu(name, *mtu).await,
        Step::Sysctl { key, value } => {
            // Ignore errors: the IPv6 sysctls do not exist on a kernel without IPv6.
            let _ = std::fs::write(sysctl::path(key), value);
            Ok(())
        }
        Step::Address { name, address } => netlink.add_address_to(name, *address).await,
        Step::Route { name, route } => netlink.add_route(netlink.index(name).await?, route).await,
        Step::SharedRoute(route) => netlink.add_shared_route(route).await,
    }
}
