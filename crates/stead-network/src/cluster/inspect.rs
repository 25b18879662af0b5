//! Compares a running network with its spec by reading the kernel's state. Changes nothing.

use super::{HostNetworkSpec, NetworkError, host_routes, nat};
use crate::{
    firewall::{Blocker, Firewall},
    netlink, netns, nftables, session,
};
use std::{fmt, os::fd::AsFd};
use stead_netlink::Netlink;

/// A part of the network that another program has removed or changed. [`up`](super::up) restores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drift {
    /// A bridge is missing or down, or lacks an address.
    Bridge(String),
    /// An end of the veth pair is missing or down, or lacks an address or a route.
    Uplink(String),
    /// A table that Stead has created on the host is missing or has different rules.
    HostTable(String),
    /// The NAT table in the cluster's namespace is missing or has different rules.
    InnerTable,
    /// Forwarding is disabled on an interface of the host.
    Forwarding(String),
    /// The veth for the host routes, one of the routes or one of their rules is missing.
    HostRoutes(String),
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bridge(name) => write!(f, "bridge {name} was removed or changed"),
            Self::Uplink(name) => write!(f, "link {name} was removed or changed"),
            Self::HostTable(name) => write!(f, "nftables table {name} was removed or changed"),
            Self::InnerTable => write!(f, "the NAT rules in the cluster's namespace were removed or changed"),
            Self::HostRoutes(name) => write!(f, "the host routes on {name} were removed or changed"),
            Self::Forwarding(interface) => write!(f, "forwarding is disabled on {interface}"),
        }
    }
}

/// The result of [`inspect`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    /// Empty if the network's namespace does not exist.
    pub drift: Vec<Drift>,
    /// Other firewalls that drop the cluster's outgoing traffic. `up` does not change them.
    pub blockers: Vec<Blocker>,
}

/// Inspects the network, which need not exist yet. Blocks.
pub fn inspect(spec: &HostNetworkSpec) -> Result<Inspection, NetworkError> {
    let Inspection { mut drift, mut blockers } = Inspection::default();
    let ns = netns::open(&spec.netns()).ok();
    if let Some(ns) = ns.as_ref().map(AsFd::as_fd) {
        drift = netlink::with(Some(ns), async |links: Netlink| {
            let mut changed = Vec::new();
            for bridge in &spec.bridges {
                if !links.is_configured(&bridge.name, &bridge.addresses).await? {
                    changed.push(Drift::Bridge(bridge.name.clone()));
                }
            }
            Ok(changed)
        })?;
        if spec.has_nat() && !nat::has_inner_rules(spec, ns)? {
            drift.push(Drift::InnerTable);
        }
        if !spec.host_routes.is_empty() && !host_routes::is_intact(spec, ns)? {
            drift.push(Drift::HostRoutes(host_routes::link_name(spec)));
        }
    }
    // A rootless cluster has nothing on the host, and pasta's connections are not forwarded packets.
    if spec.has_nat() && !session::is_inside() {
        let (plan, ruleset) =
            (nat::Plan::stored(spec), nftables::Ruleset::read().map_err(nat::NatError::from)?);
        if let Some(ns) = &ns {
            if !plan.has_uplink(ns.as_fd())? {
                drift.push(Drift::Uplink(plan.link.clone()));
            }
            if !plan.has_host_rules(&ruleset) {
                drift.push(Drift::HostTable(plan.table.clone()));
            }
            if !nat::is_guarded(&ruleset)? {
                drift.push(Drift::HostTable(nat::GUARD_TABLE.to_owned()));
            }
            drift.extend(plan.not_forwarding()?.into_iter().map(Drift::Forwarding));
        }
        blockers = Firewall::observe_ipv4(ruleset)?.blockers_of(&plan.link, plan.inner_address());
    }
    Ok(Inspection { drift, blockers })
}
