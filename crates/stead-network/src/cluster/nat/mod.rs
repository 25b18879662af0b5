//! Provides egress from a cluster's namespace through a veth to the host, with masquerading at both ends.
//!
//! Inside the namespace, outgoing traffic is masqueraded to the address of the veth, called the uplink. On the host,
//! that address is masqueraded again. Clusters with identical prefixes can therefore all have egress at once. Only
//! three things change on the host: the veth `stead-<hash>` is added, the nftables table `stead_<cluster>` is added,
//! and forwarding is enabled on the interfaces that need it, for the clusters' traffic only. [`remove`] undoes all three.
//!
//! IPv6 egress works only if the host already forwards IPv6 or its kernel supports per-interface forwarding (Linux
//! 6.17). Enabling forwarding globally would make the host ignore its router's advertisements.

mod changes;
mod forwarding;
mod guard;

pub(super) use changes::HostChanges;
pub(super) use forwarding::{EgressInterfaces, is_guarded, update_guard};
pub(super) use guard::TABLE as GUARD_TABLE;

use super::HostNetworkSpec;
use crate::{
    firewall::LINK_PREFIX,
    netlink, netns,
    nftables::{self, Ruleset},
    session,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    fs, io,
    net::{Ipv4Addr, Ipv6Addr},
    ops::Range,
    os::fd::{AsFd, BorrowedFd},
    path::{Path, PathBuf},
};
use stead_core::{
    ClusterName,
    format::{Format, Stored},
};
use stead_netlink::{Netlink, NetlinkError, VethPeer};
use stead_os::{CommandError, PathContext, PathError};
use stead_supervisor::{TeardownError, files, files::Durability, teardown::Failures};

/// The name of the uplink inside the namespace.
pub(super) const UPLINK: &str = "uplink";
/// The range from which uplink subnets are allocated: the shared address space of RFC 6598, which private networks do
/// not use.
const UPLINKS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);
/// The range for a host that uses [`UPLINKS`] itself, because Tailscale then drops packets from any address in it. This
/// is the half of RFC 2544's range that proxies with fake DNS answers usually leave free.
const OTHER_UPLINKS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 0, 0), 16);
/// The prefix length of an IPv4 uplink subnet.
const UPLINK_PREFIX_V4: u8 = 30;
/// The length of the prefix that all IPv6 uplink subnets share.
const UPLINK_PREFIX_V6: u8 = 48;
/// The number of candidate subnets to try. On most hosts the first or second is free.
const MAX_TRIES: u32 = 64;
/// The standard Ethernet MTU. Larger packets may not work beyond the host.
const MTU: u16 = 1500;

/// A failure to set up or remove NAT.
#[derive(Debug, thiserror::Error)]
pub enum NatError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error(transparent)]
    Link(#[from] NetlinkError),
    /// `nft` is missing or rejected the rules.
    #[error(transparent)]
    Nft(#[from] CommandError),
    #[error("cannot enter the cluster's network namespace to run nft")]
    Enter(#[source] io::Error),
    #[error("cannot enable forwarding on interface {0:?}, because nftables cannot match its name")]
    InterfaceName(String),
    /// Every candidate subnet is in use.
    #[error("no free subnet in {1} for the uplink of cluster {0}")]
    NoFreeSubnet(ClusterName, Ipv4Net),
}

/// The names and subnets chosen for a cluster's uplink. Stored as `<dir>/nat.json` so that `down` can remove them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) link: String,
    pub(super) table: String,
    v4: Ipv4Net,
    v6: Ipv6Net,
}

impl Stored for Plan {
    const FORMAT: Format = Format::new("NAT plan");
}

/// Returns the `n`th candidate plan in `range`, derived only from the cluster's name.
fn candidate(cluster: &ClusterName, range: Ipv4Net, n: u32) -> Plan {
    let digest = Sha256::digest(format!("{cluster}/{n}"));
    let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    let subnet_bits = UPLINK_PREFIX_V4 - range.prefix_len();
    let v4 = u32::from(range.network()) + (hash >> (32 - subnet_bits)) * 4;
    // fd53:7465:6164 is a unique local prefix that spells "Stead".
    let v6 = Ipv6Addr::from(0xfd53_7465_6164_0000_0000_0000_0000_0000 | u128::from(hash) << 32);
    Plan {
        link: link_name(cluster),
        table: format!("stead_{cluster}"),
        v4: Ipv4Net::new_assert(v4.into(), UPLINK_PREFIX_V4),
        v6: Ipv6Net::new_assert(v6, 126),
    }
}

fn link_name(cluster: &ClusterName) -> String {
    let digest = Sha256::digest(cluster.as_str());
    format!("{LINK_PREFIX}{:02x}{:02x}{:02x}{:02x}", digest[0], digest[1], digest[2], digest[3])
}

impl Plan {
    /// Returns the cluster's stored plan, or the first candidate if there is none.
    pub(super) fn stored(spec: &HostNetworkSpec) -> Self {
        files::read_json(&plan_file(spec)).unwrap_or_else(|| candidate(&spec.cluster, UPLINKS, 0))
    }

    /// Returns the source address of the cluster's packets as they enter the host.
    pub(super) fn inner_address(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.v4.network()) + 2)
    }

    /// Returns whether both ends of the uplink are up and have their addresses and routes.
    pub(super) fn has_uplink(&self, ns: BorrowedFd<'_>) -> Result<bool, NetlinkError> {
        let families = families(&self.link);
        let (host, inner): (Vec<IpNet>, Vec<IpNet>) = families.iter().map(|&v6| self.ends(v6)).unzip();
        let on_host = netlink::with(None, async |links: Netlink| {
            Ok(links.is_configured(&self.link, &host).await?
                && links.destinations().await?.contains(&self.v4.into()))
        })?;
        let inside = netlink::with(Some(ns), async |links: Netlink| {
            let defaults = links.route_interfaces(0).await?;
            Ok(links.is_configured(UPLINK, &inner).await?
                && families.iter().all(|&v6| defaults.contains(&(UPLINK.to_owned(), v6))))
        })?;
        Ok(on_host && inside)
    }

    /// Returns whether the host's table has the rules of [`Self::host_rules`] and no others. Earlier releases did not
    /// clamp the segment size, so that rule is optional.
    pub(super) fn has_host_rules(&self, ruleset: &Ruleset) -> bool {
        let clamps =
            |rule: &nftables::Rule| rule.expr.iter().any(|statement| statement.get("mangle").is_some());
        let rules: Vec<_> = ruleset.rules_in("inet", &self.table).filter(|rule| !clamps(rule)).collect();
        rules.len() == 2 && rules.iter().all(|rule| masquerades(rule))
    }

    /// Returns the host's interfaces that must forward packets but do not.
    pub(super) fn not_forwarding(&self) -> Result<Vec<String>, NetlinkError> {
        Ok(forwarding::disabled(&self.link, &forwarding::egress_interfaces()?))
    }

    /// Returns the addresses of the host's end and the cluster's end of the uplink.
    pub(super) fn ends(&self, family_v6: bool) -> (IpNet, IpNet) {
        let at = |n: u32| -> IpNet {
            if family_v6 {
                IpNet::new_assert(Ipv6Addr::from(u128::from(self.v6.network()) + u128::from(n)).into(), 126)
            } else {
                IpNet::new_assert(Ipv4Addr::from(u32::from(self.v4.network()) + n).into(), 30)
            }
        };
        (at(1), at(2))
    }

    /// Returns the host's nftables rules. They replace the table in a single transaction.
    ///
    /// The TCP segment size is clamped to the route's MTU, because path MTU discovery fails on many VPNs and clouds.
    fn host_rules(&self) -> String {
        let Self { link, table, v4, v6 } = self;
        format!(
            "table inet {table} {{}}\ndelete table inet {table}\ntable inet {table} {{\n\
             \tchain postrouting {{\n\
             \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
             \t\tip saddr {v4} oifname != \"{link}\" masquerade\n\
             \t\tip6 saddr {v6} oifname != \"{link}\" masquerade\n\
             \t}}\n\
             \tchain forward {{\n\
             \t\ttype filter hook forward priority mangle; policy accept;\n\
             \t\tiifname \"{link}\" tcp flags syn tcp option maxseg size set rt mtu\n\
             \t}}\n}}\n"
        )
    }

    /// Deletes the host's table, if it exists. This writes no file, so that it works on a full disk.
    fn delete_host_rules(&self) -> Result<(), NatError> {
        let commands = format!("add table inet {0}; delete table inet {0}", self.table);
        Ok(nftables::program().arg(commands).run().map(drop)?)
    }
}

/// Returns the nftables rules for the namespace, which allow egress only from bridges with NAT enabled.
fn inner_rules(spec: &HostNetworkSpec) -> String {
    let kept: String = spec
        .bridges
        .iter()
        .filter(|b| !b.nat)
        .map(|b| format!("\t\tiifname \"{}\" oifname \"{UPLINK}\" reject\n", b.name))
        .collect();
    format!(
        "table inet nat {{}}\ndelete table inet nat\ntable inet nat {{\n\
         \tchain postrouting {{\n\
         \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
         \t\toifname \"{UPLINK}\" masquerade\n\
         \t}}\n\
         \tchain forward {{\n\
         \t\ttype filter hook forward priority filter; policy accept;\n\
         \t\tiifname \"{UPLINK}\" ct state new drop\n\
         {kept}\t}}\n}}\n"
    )
}

/// Returns whether the namespace has as many rules as [`inner_rules`] creates, including the masquerading.
pub(super) fn has_inner_rules(spec: &HostNetworkSpec, ns: BorrowedFd<'_>) -> Result<bool, NatError> {
    let ruleset = netns::inside(ns, || Ok(Ruleset::read())).map_err(NatError::Enter)??;
    let rules: Vec<_> = ruleset.rules_in("inet", "nat").collect();
    let without_nat = spec.bridges.iter().filter(|bridge| !bridge.nat).count();
    Ok(rules.len() == 2 + without_nat && rules.iter().any(|rule| masquerades(rule)))
}

fn masquerades(rule: &nftables::Rule) -> bool {
    rule.expr.iter().any(|statement| statement.get("masquerade").is_some())
}

fn plan_file(spec: &HostNetworkSpec) -> PathBuf {
    spec.dir.join("nat.json")
}

/// Sets up NAT if any bridge enables it, and otherwise removes NAT left from an earlier spec. Idempotent.
pub(super) fn ensure(spec: &HostNetworkSpec) -> Result<(), NatError> {
    if !spec.has_nat() {
        if plan_file(spec).exists() {
            let mut first = None;
            take_down(spec, &mut |e| first = first.take().or(Some(e)));
            return first.map_or(Ok(()), Err);
        }
        return Ok(());
    }
    if session::is_inside() {
        // In a rootless session, the supervisor provides the uplink with pasta and nothing is added to the host.
        let name = spec.netns();
        let ns = netns::open(&name).at("open", netns::path(&name))?;
        return nft(&spec.dir.join("nat-inside.nft"), &inner_rules(spec), Some(ns.as_fd()));
    }
    let path = plan_file(spec);
    let plan = match files::read_json::<Plan>(&path) {
        Some(plan) => plan,
        None => choose(&spec.cluster)?,
    };
    // Store the plan before creating anything, so that `down` can find everything that was created.
    files::write_json(&path, &plan, Durability::Durable).at("write", &path)?;
    let name = spec.netns();
    let ns_path = netns::path(&name);
    let ns = netns::open(&name).at("open", &ns_path)?;
    create_uplink(&plan, ns.as_fd())?;
    let rules = spec.dir.join("nat-inside.nft");
    nft(&rules, &inner_rules(spec), Some(ns.as_fd()))?;
    nft(&spec.dir.join("nat-host.nft"), &plan.host_rules(), None)?;
    forwarding::enable(&plan.link, &forwarding::egress_interfaces()?)
}

/// Returns the host's current egress interfaces. If they differ from `known`, also enables forwarding on them.
pub(super) fn follow(spec: &HostNetworkSpec, known: EgressInterfaces) -> Result<EgressInterfaces, NatError> {
    let now = forwarding::egress_interfaces()?;
    if now != known
        && let Some(plan) = files::read_json::<Plan>(&plan_file(spec))
    {
        forwarding::enable(&plan.link, &now)?;
    }
    Ok(now)
}

fn choose(cluster: &ClusterName) -> Result<Plan, NatError> {
    choose_among(cluster, 0..MAX_TRIES)
}

/// Chooses subnets for another veth to the cluster. They differ from the uplink's, even while it does not exist.
pub(super) fn choose_second(cluster: &ClusterName) -> Result<Plan, NatError> {
    choose_among(cluster, MAX_TRIES..2 * MAX_TRIES)
}

fn choose_among(cluster: &ClusterName, tries: Range<u32>) -> Result<Plan, NatError> {
    let (addresses, routes) = netlink::with(None, async |links: Netlink| {
        let addresses: Vec<IpNet> =
            links.addresses(None).await?.into_iter().map(|address| address.net).collect();
        Ok((addresses, links.destinations().await?))
    })?;
    let range = range_for(&addresses);
    first_free(tries.map(|n| candidate(cluster, range, n)), range, &[addresses, routes].concat())
        .ok_or_else(|| NatError::NoFreeSubnet(cluster.clone(), range))
}

/// Returns the range for a host with these addresses, which include the uplinks of other clusters.
fn range_for(addresses: &[IpNet]) -> Ipv4Net {
    let is_foreign = |address: &IpNet| matches!(address, IpNet::V4(net) if UPLINKS.contains(&net.addr()) && net.prefix_len() != UPLINK_PREFIX_V4);
    if addresses.iter().any(is_foreign) { OTHER_UPLINKS } else { UPLINKS }
}

/// Returns the first candidate that overlaps none of the `used` networks. A network that contains all candidates, such
/// as a VPN's route, is ignored: the uplink's route is more specific, and hides only four of its addresses.
fn first_free(mut candidates: impl Iterator<Item = Plan>, range: Ipv4Net, used: &[IpNet]) -> Option<Plan> {
    let overlaps = |plan: &Plan| {
        used.iter().any(|net| match net {
            IpNet::V4(n) => plan.v4.contains(&n.addr()) || (n.contains(&plan.v4) && !n.contains(&range)),
            IpNet::V6(n) => {
                plan.v6.contains(&n.addr()) || (n.contains(&plan.v6) && n.prefix_len() > UPLINK_PREFIX_V6)
            }
        })
    };
    candidates.find(|plan| !overlaps(plan))
}

/// Returns the address families that a link on the host supports, as `true` for IPv6.
fn families(link: &str) -> &'static [bool] {
    let disabled = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"));
    if disabled.is_ok_and(|value| value.trim() == "0") { &[false, true] } else { &[false] }
}

/// Creates the uplink unless it is intact. A damaged one is replaced, which also restores its routes.
fn create_uplink(plan: &Plan, ns: BorrowedFd<'_>) -> Result<(), NatError> {
    if plan.has_uplink(ns)? {
        return Ok(());
    }
    netlink::with(Some(ns), async |links: Netlink| links.delete(UPLINK).await)?;
    netlink::with(None, async |links: Netlink| {
        let peer = VethPeer { name: UPLINK, netns: ns, mac: None };
        links.add_veth(&plan.link, None, MTU, peer).await?;
        // Set this sysctl after the link is created, because it does not exist earlier, and before any address is added.
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{}/accept_dad", plan.link), "0");
        for &v6 in families(&plan.link) {
            links.add_address_to(&plan.link, plan.ends(v6).0).await?;
        }
        Ok(())
    })?;
    let families = families(&plan.link);
    netlink::with(Some(ns), async |links: Netlink| {
        links.up(UPLINK).await?;
        for &v6 in families {
            let (host, inner) = plan.ends(v6);
            links.add_address_to(UPLINK, inner).await?;
            links.default_route(host.addr()).await?;
        }
        Ok(())
    })?;
    Ok(())
}

/// Writes `rules` to `path` and applies them as one nft transaction, inside `ns` if given.
pub(super) fn nft(path: &Path, rules: &str, ns: Option<BorrowedFd<'_>>) -> Result<(), NatError> {
    files::write(path, rules.as_bytes(), Durability::Volatile).at("write", path)?;
    let program = nftables::program().arg("-f").arg(path);
    let run = || {
        if let Some(ns) = ns {
            netns::enter(ns)?;
        }
        Ok(program.run())
    };
    netns::on_thread(run).map_err(NatError::Enter)??;
    Ok(())
}

/// Removes the cluster's NAT. Idempotent.
pub(super) fn remove(spec: &HostNetworkSpec) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    take_down(spec, &mut |e: NatError| failures.record(Err(e)));
    failures.into_result()
}

fn take_down(spec: &HostNetworkSpec, failed: &mut dyn FnMut(NatError)) {
    let path = plan_file(spec);
    let link = link_name(&spec.cluster);
    let link_exists = netlink::with(None, async |links: Netlink| Ok(links.find(&link).await?.is_some()));
    if !path.exists() && !matches!(link_exists, Ok(true)) {
        return;
    }
    let mut complete = true;
    let mut note = |result: Result<(), NatError>| {
        if let Err(e) = result {
            complete = false;
            failed(e);
        }
    };
    let plan = Plan::stored(spec);
    let rules = spec.dir.join("nat-host.nft");
    note(plan.delete_host_rules());
    // Deleting a veth also deletes its peer.
    note(netlink::with(None, async |links: Netlink| links.delete(&link).await).map_err(NatError::from));
    note(forwarding::restore());
    if complete {
        for file in [&path, &rules, &spec.dir.join("nat-inside.nft")] {
            let _ = fs::remove_file(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_of_earlier_releases_open() {
        stead_testkit::released::assert_opens::<Plan>("nat.");
    }

    #[test]
    fn candidates_lie_in_shared_space_and_differ() {
        let cluster: ClusterName = "demo".parse().unwrap();
        let (a, b) = (candidate(&cluster, UPLINKS, 0), candidate(&cluster, UPLINKS, 1));
        assert!(UPLINKS.contains(&a.v4) && UPLINKS.contains(&b.v4) && a.v4 != b.v4 && a.v6 != b.v6);
        assert_eq!(a.link, b.link);
        assert!(a.link.len() <= 15);
        assert_eq!(a.v4.network(), a.v4.addr());
        assert_eq!(a.v6.network(), a.v6.addr());
        let (host, inner) = a.ends(false);
        assert!(a.v4.contains(&inner.to_string().parse::<Ipv4Net>().unwrap()) && host != inner);
    }

    #[test]
    fn only_networks_inside_the_range_make_a_subnet_unusable() {
        let cluster: ClusterName = "demo".parse().unwrap();
        let chosen = |used: &str| {
            first_free(
                (0..MAX_TRIES).map(|n| candidate(&cluster, UPLINKS, n)),
                UPLINKS,
                &[used.parse().unwrap()],
            )
        };
        let first = candidate(&cluster, UPLINKS, 0);
        for wide in ["0.0.0.0/1", "100.64.0.0/10", "8000::/1", "fc00::/7"] {
            assert_eq!(chosen(wide).as_ref(), Some(&first), "{wide}");
        }
        let host = first.ends(false).0.addr();
        for narrow in [format!("{host}/32"), format!("{host}/24"), format!("{host}/10"), first.v6.to_string()]
        {
            assert_eq!(chosen(&narrow), Some(candidate(&cluster, UPLINKS, 1)), "{narrow}");
        }
    }

    #[test]
    fn a_host_with_an_address_in_the_shared_space_gets_another_range() {
        let range = |address: &str| range_for(&[address.parse().unwrap()]);
        assert_eq!(
            ["10.0.0.2/24", "100.70.0.1/30", "100.101.5.9/32"].map(range),
            [UPLINKS, UPLINKS, OTHER_UPLINKS]
        );
        let cluster: ClusterName = "demo".parse().unwrap();
        assert!((0..MAX_TRIES).all(|n| OTHER_UPLINKS.contains(&candidate(&cluster, OTHER_UPLINKS, n).v4)));
    }

    #[test]
    fn host_rules_touch_only_the_uplink() {
        let mut plan = candidate(&"a-b".parse().unwrap(), UPLINKS, 0);
        plan.link = "stead-x".into();
        plan.v4 = "100.64.0.0/30".parse().unwrap();
        plan.v6 = "fd53::/126".parse().unwrap();
        insta::assert_snapshot!(plan.host_rules(), @r#"
        table inet stead_a-b {}
        delete table inet stead_a-b
        table inet stead_a-b {
        	chain postrouting {
        		type nat hook postrouting priority srcnat; policy accept;
        		ip saddr 100.64.0.0/30 oifname != "stead-x" masquerade
        		ip6 saddr fd53::/126 oifname != "stead-x" masquerade
        	}
        	chain forward {
        		type filter hook forward priority mangle; policy accept;
        		iifname "stead-x" tcp flags syn tcp option maxseg size set rt mtu
        	}
        }
        "#);
    }
}
