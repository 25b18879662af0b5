//! Other firewalls on the host: finds those that drop the outgoing traffic of clusters, and opens them on request.
//!
//! Netfilter forwards a packet only if every table accepts it, so no rule in Stead's own table can override a drop in
//! another. [`Firewall::blockers`] finds such tables by evaluating their rules. [`Firewall::allow`] and
//! [`Firewall::revoke`] plan changes to them, which only `stead net firewall` applies.
//!
//! DHCP and DNS need no rules, because they are served inside the cluster's namespace.

mod change;
mod iptables;
mod managers;
mod nft;
#[cfg(test)]
mod tests;
mod verdict;

pub use change::{Change, ChangeSet};

use crate::{netlink, netns, nftables::Ruleset};
use managers::Services;
use serde::Serialize;
use std::{fmt, fs, net::Ipv4Addr};
use stead_core::Failure;
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{CommandError, PathError};
use verdict::Packet;

/// The name prefix of the clusters' uplinks on the host.
pub(crate) const LINK_PREFIX: &str = "stead-";

/// A failure to read or change the host's firewall.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Link(#[from] NetlinkError),
    #[error(transparent)]
    Path(#[from] PathError),
}

impl Failure for FirewallError {}

/// The program through which a firewall is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Manager {
    Docker,
    Ufw,
    Firewalld,
    /// iptables rules that belong to none of the above.
    Iptables,
    /// nftables rules that belong to none of the above.
    Nftables,
}

impl fmt::Display for Manager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Docker => "Docker",
            Self::Ufw => "ufw",
            Self::Firewalld => "firewalld",
            Self::Iptables => "iptables",
            Self::Nftables => "nftables",
        })
    }
}

/// A base chain that drops the outgoing traffic of clusters, or the replies to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocker {
    pub manager: Manager,
    chain: ChainId,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ChainId {
    /// The `FORWARD` chain of the table that this program manages.
    Iptables(String),
    /// Family, table and chain.
    Nft([String; 3]),
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, ", self.manager)?;
        match &self.chain {
            ChainId::Iptables(program) => write!(f, "chain FORWARD of {program}"),
            ChainId::Nft([family, table, chain]) => write!(f, "chain {chain} of table {family} {table}"),
        }
    }
}

/// A snapshot of the host's packet filters.
#[derive(Debug, Default)]
pub struct Firewall {
    ruleset: Ruleset,
    iptables: Vec<iptables::Table>,
    /// The interfaces of the IPv4 default routes.
    egress: Vec<String>,
    services: Services,
}

impl Firewall {
    /// Reads everything that [`Self::allow`] and [`Self::revoke`] depend on. Requires root. Blocks.
    pub fn observe() -> Result<Self, FirewallError> {
        let mut firewall = Self::observe_ipv4(Ruleset::read()?)?;
        firewall.read_iptables("ip6")?;
        // The host's services and their files do not affect any other network namespace.
        if netns::is_host().unwrap_or(true) {
            firewall.services = Services::observe()?;
        }
        Ok(firewall)
    }

    /// Reads only what is needed to find blockers.
    pub(crate) fn observe_ipv4(ruleset: Ruleset) -> Result<Self, FirewallError> {
        let routes = netlink::with(None, async |links: Netlink| links.egress_interfaces().await)?;
        let egress = routes.into_iter().filter(|(_, v6)| !v6).map(|(name, _)| name).collect();
        let mut firewall = Self { ruleset, egress, ..Self::default() };
        firewall.read_iptables("ip")?;
        Ok(firewall)
    }

    /// Reads the `filter` tables of the family `ip` or `ip6`, but only those that exist: listing a legacy table would
    /// load its kernel module.
    fn read_iptables(&mut self, family: &str) -> Result<(), CommandError> {
        if self
            .ruleset
            .chains
            .iter()
            .any(|c| c.family == family && c.table == "filter" && c.name == "FORWARD")
        {
            self.iptables.extend(iptables::Table::read(format!("{family}tables-nft"))?);
        }
        let legacy = fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
        if legacy.is_ok_and(|names| names.lines().any(|name| name == "filter")) {
            self.iptables.extend(iptables::Table::read(format!("{family}tables-legacy"))?);
        }
        Ok(())
    }

    /// Returns the chains that would block a new cluster.
    pub fn blockers(&self) -> Vec<Blocker> {
        self.blockers_of(&format!("{LINK_PREFIX}00000000"), Ipv4Addr::new(100, 64, 0, 2))
    }

    /// Returns the chains that certainly block an HTTPS connection from this uplink through every egress interface.
    pub(crate) fn blockers_of(&self, uplink: &str, address: Ipv4Addr) -> Vec<Blocker> {
        // An offline host is judged by the rules that apply to any interface.
        let offline = [String::new()];
        let egress = if self.egress.is_empty() { &offline[..] } else { &self.egress };
        let blocks = |drops: &dyn Fn(&Packet<'_>) -> bool| {
            egress.iter().all(|egress| Packet::exchange(uplink, address, egress).iter().any(drops))
        };
        let mut blockers = Vec::new();
        for table in self.iptables.iter().filter(|table| !table.is_ipv6()) {
            if blocks(&|packet| {
                verdict::drops(&table.evaluate(packet), "FORWARD", table.forward_policy_drops())
            }) {
                let chain = ChainId::Iptables(table.program.clone());
                blockers.push(Blocker { manager: managers::of_iptables(table), chain });
            }
        }
        let has_iptables_nft = self.iptables.iter().any(|table| table.program == "iptables-nft");
        for base in &self.ruleset.chains {
            let id = [&base.family, &base.table, &base.name].map(String::clone);
            let applies = base.hook.as_deref() == Some("forward")
                && matches!(base.family.as_str(), "ip" | "inet")
                && !(has_iptables_nft && id == ["ip", "filter", "FORWARD"]);
            let policy_drops = base.policy.as_deref() == Some("drop");
            let drops = |packet: &Packet<'_>| {
                verdict::drops(&nft::evaluate(&self.ruleset, base, packet), &base.name, policy_drops)
            };
            if applies && blocks(&drops) {
                let manager = if base.table == "firewalld" { Manager::Firewalld } else { Manager::Nftables };
                blockers.push(Blocker { manager, chain: ChainId::Nft(id) });
            }
        }
        blockers
    }

    /// Plans the changes that let every cluster open connections through the host. Empty if none is needed.
    pub fn allow(&self) -> Vec<ChangeSet> {
        managers::allow(self, &self.blockers())
    }

    /// Plans the removal of everything that [`Self::allow`] has added.
    pub fn revoke(&self) -> Vec<ChangeSet> {
        managers::revoke(self)
    }
}
