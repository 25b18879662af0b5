//! Provides egress from a cluster's namespace through a veth to the host, with masquerading at both ends.
//!
//! Inside the namespace, outgoing traffic is masqueraded to the address of the veth, called the uplink. On the host,
//! that address is masqueraded again. Clusters with identical prefixes can therefore all have egress at once. Only
//! three things change on the host: the veth `stead-<hash>` is added, the nftables table `stead_<cluster>` is added,
//! and forwarding is enabled on the interfaces that need it. [`remove`] undoes all three.
//!
//! IPv6 egress works only if the host already forwards IPv6 or its kernel supports per-interface forwarding (Linux
//! 6.17). Enabling forwarding globally would make the host ignore its router's advertisements.

use super::HostNetworkSpec;
use crate::{
    LinkError, netlink,
    netlink::{Links, VethPeer},
    netns, session,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    fs, io,
    net::{Ipv4Addr, Ipv6Addr},
    os::fd::{AsFd, BorrowedFd},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_model::{
    ClusterName,
    format::{Format, Stored},
};
use stead_os::{CommandError, PathContext, PathError, Program};
use stead_supervisor::{
    TeardownError, files,
    files::{Durability, Lock},
    teardown::Failures,
};

/// The name of the uplink inside the namespace.
pub(super) const UPLINK: &str = "uplink";
/// The name prefix of uplinks on the host.
const LINK_PREFIX: &str = "stead-";
/// Holds a marker file for each interface on which Stead enabled forwarding. Forwarding is disabled again when the last
/// NAT cluster is removed.
const FORWARDING_DIR: &str = "/run/stead/forwarding";
/// The range from which uplink subnets are allocated: the shared address space of RFC 6598, which private networks do
/// not use.
const UPLINKS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);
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
    Link(#[from] LinkError),
    /// `nft` is missing or rejected the rules.
    #[error(transparent)]
    Nft(#[from] CommandError),
    /// The namespace in which `nft` should run could not be entered.
    #[error("cannot enter the network namespace to apply {}", .rules.display())]
    Enter {
        rules: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Every candidate subnet is in use.
    #[error("no free subnet in {UPLINKS} for the uplink of cluster {0}")]
    NoFreeSubnet(ClusterName),
}

/// The names and subnets chosen for a cluster's uplink. Stored as `<dir>/nat.json` so that `down` can remove them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    link: String,
    table: String,
    v4: Ipv4Net,
    v6: Ipv6Net,
}

impl Stored for Plan {
    const FORMAT: Format = Format::new("NAT plan");
}

/// Returns the `n`th candidate plan, derived only from the cluster's name.
fn candidate(cluster: &ClusterName, n: u32) -> Plan {
    let digest = Sha256::digest(format!("{cluster}/{n}"));
    let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    // A /10 contains 2^20 subnets of four addresses.
    let v4 = u32::from(UPLINKS.network()) + (hash >> 12) * 4;
    // fd53:7465:6164 is a unique local prefix that spells "Stead".
    let v6 = Ipv6Addr::from(0xfd53_7465_6164_0000_0000_0000_0000_0000 | u128::from(hash) << 32);
    Plan {
        link: link_name(cluster),
        table: format!("stead_{cluster}"),
        v4: Ipv4Net::new_assert(v4.into(), 30),
        v6: Ipv6Net::new_assert(v6, 126),
    }
}

fn link_name(cluster: &ClusterName) -> String {
    let digest = Sha256::digest(cluster.as_str());
    format!("{LINK_PREFIX}{:02x}{:02x}{:02x}{:02x}", digest[0], digest[1], digest[2], digest[3])
}

impl Plan {
    /// Returns the addresses of the host's end and the cluster's end of the uplink.
    fn ends(&self, family_v6: bool) -> (IpNet, IpNet) {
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
    fn host_rules(&self) -> String {
        let Self { link, table, v4, v6 } = self;
        format!(
            "table inet {table} {{}}\ndelete table inet {table}\ntable inet {table} {{\n\
             \tchain postrouting {{\n\
             \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
             \t\tip saddr {v4} oifname != \"{link}\" masquerade\n\
             \t\tip6 saddr {v6} oifname != \"{link}\" masquerade\n\
             \t}}\n}}\n"
        )
    }

    /// Deletes the host's table, if it exists. This writes no file, so that it works on a full disk.
    fn delete_host_rules(&self) -> Result<(), NatError> {
        let commands = format!("add table inet {0}; delete table inet {0}", self.table);
        Ok(Program::new("nft").package("nftables").arg(commands).run().map(drop)?)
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

fn plan_file(spec: &HostNetworkSpec) -> PathBuf {
    spec.dir.join("nat.json")
}

/// Sets up NAT if any bridge enables it, and otherwise removes NAT left from an earlier spec. Idempotent.
pub(super) fn ensure(spec: &HostNetworkSpec) -> Result<(), NatError> {
    if !spec.bridges.iter().any(|b| b.nat) {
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
    forward(&plan, &egress_interfaces()?)
}

/// The interfaces of the host's default routes, each paired with `true` for IPv6.
pub(super) type EgressInterfaces = Vec<(String, bool)>;

fn egress_interfaces() -> Result<EgressInterfaces, LinkError> {
    // VPNs override the default route with two routes for half of the address space each.
    netlink::with(None, async |links: Links| links.route_interfaces(1).await)
}

/// Returns the host's current egress interfaces. If they differ from `known`, also enables forwarding on them.
pub(super) fn follow(spec: &HostNetworkSpec, known: EgressInterfaces) -> Result<EgressInterfaces, NatError> {
    let now = egress_interfaces()?;
    if now != known
        && let Some(plan) = files::read_json::<Plan>(&plan_file(spec))
    {
        forward(&plan, &now)?;
    }
    Ok(now)
}

/// Returns a warning for each host firewall chain that drops traffic from clusters. Blocks.
pub(super) fn firewall_warnings() -> Vec<String> {
    let list = |what: &[&str]| {
        Program::new("nft")
            .package("nftables")
            .args(what)
            .run()
            .map(|printed| printed.text())
            .unwrap_or_default()
    };
    let ends_so = |family: &str, table: &str, chain: &str| {
        drops_the_rest(&list(&["list", "chain", family, table, chain]))
    };
    let chains = dropping_chains(&list(&["-j", "list", "chains"]), ends_so);
    // Do not warn about a firewall whose rules mention Stead's links. It either allows their traffic or drops it on
    // purpose.
    let unaware = chains.into_iter().filter(|(family, table, _)| {
        !list(&["list", "table", family, table]).contains(&format!("\"{LINK_PREFIX}"))
    });
    unaware
        .map(|(family, table, chain)| {
            let allow = |key: &str| {
                format!("`nft insert rule {family} {table} {chain} {key} \"{LINK_PREFIX}*\" accept`")
            };
            format!(
                "the host's firewall drops outgoing cluster traffic (chain {chain} of table {family} \
                 {table}): allow it with {} and {}",
                allow("iifname"),
                allow("oifname"),
            )
        })
        .collect()
}

/// Searches nft's JSON output for chains that drop forwarded IPv4 packets by default. Returns each as (family, table,
/// name).
///
/// `drops_the_rest` reports whether a chain with an accept policy ends in a rule that drops everything.
fn dropping_chains(
    chains: &str,
    drops_the_rest: impl Fn(&str, &str, &str) -> bool,
) -> Vec<(String, String, String)> {
    let list: serde_json::Value = serde_json::from_str(chains).unwrap_or_default();
    let objects = list["nftables"].as_array().into_iter().flatten().map(|object| &object["chain"]);
    let forward =
        objects.filter(|c| c["hook"] == "forward" && (c["family"] == "ip" || c["family"] == "inet"));
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    forward
        .map(|c| (c["policy"] == "drop", text(&c["family"]), text(&c["table"]), text(&c["name"])))
        .filter(|(by_policy, family, table, name)| *by_policy || drops_the_rest(family, table, name))
        .map(|(_, family, table, name)| (family, table, name))
        .collect()
}

/// Returns whether a chain's last rule, as nft prints it, drops or rejects all packets, as firewalld's chains do.
fn drops_the_rest(chain: &str) -> bool {
    let last =
        chain.lines().map(str::trim).rfind(|line| !line.is_empty() && *line != "}").unwrap_or_default();
    let verdict = match last.strip_prefix("counter packets ") {
        Some(counted) => counted.splitn(4, ' ').nth(3).unwrap_or_default(),
        None => last,
    };
    verdict == "drop" || verdict == "reject" || verdict.starts_with("reject with ")
}

fn choose(cluster: &ClusterName) -> Result<Plan, NatError> {
    let used = netlink::with(None, async |links: Links| {
        let mut used: Vec<IpNet> = links.addresses(None).await?.into_iter().map(|(_, net)| net).collect();
        used.extend(links.destinations().await?);
        Ok(used)
    })?;
    free_candidate(cluster, &used).ok_or_else(|| NatError::NoFreeSubnet(cluster.clone()))
}

/// Returns the first candidate that overlaps none of the `used` networks. A network that contains all candidates, such
/// as a VPN's route, is ignored: the uplink's route is more specific, and hides only four of its addresses.
fn free_candidate(cluster: &ClusterName, used: &[IpNet]) -> Option<Plan> {
    let overlaps = |plan: &Plan| {
        used.iter().any(|net| match net {
            IpNet::V4(n) => plan.v4.contains(&n.addr()) || (n.contains(&plan.v4) && !n.contains(&UPLINKS)),
            IpNet::V6(n) => {
                plan.v6.contains(&n.addr()) || (n.contains(&plan.v6) && n.prefix_len() > UPLINK_PREFIX_V6)
            }
        })
    };
    (0..MAX_TRIES).map(|n| candidate(cluster, n)).find(|plan| !overlaps(plan))
}

/// Returns the address families that a link on the host supports, as `true` for IPv6.
fn families(link: &str) -> &'static [bool] {
    let disabled = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"));
    if disabled.is_ok_and(|value| value.trim() == "0") { &[false, true] } else { &[false] }
}

fn create_uplink(plan: &Plan, ns: BorrowedFd<'_>) -> Result<(), NatError> {
    let exists = netlink::with(Some(ns), async |links: Links| Ok(links.find(UPLINK).await?.is_some()))?;
    netlink::with(None, async |links: Links| {
        if !exists || links.find(&plan.link).await?.is_none() {
            let peer = VethPeer { name: UPLINK, netns: ns, mac: None };
            links.add_veth(&plan.link, None, MTU, peer).await?;
            // Set this sysctl after the link is created, because it does not exist earlier, and before any address is
            // added.
            let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{}/accept_dad", plan.link), "0");
        }
        for &v6 in families(&plan.link) {
            links.add_address_to(&plan.link, plan.ends(v6).0).await?;
        }
        Ok(())
    })?;
    let families = families(&plan.link);
    netlink::with(Some(ns), async |links: Links| {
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
fn nft(path: &Path, rules: &str, ns: Option<BorrowedFd<'_>>) -> Result<(), NatError> {
    files::write(path, rules.as_bytes(), Durability::Volatile).at("write", path)?;
    let program = Program::new("nft").package("nftables").arg("-f").arg(path);
    let run = || {
        if let Some(ns) = ns {
            netns::enter(ns)?;
        }
        Ok(program.run())
    };
    netns::on_thread(run).map_err(|source| NatError::Enter { rules: path.to_owned(), source })??;
    Ok(())
}

/// Enables forwarding on the uplink and the egress interfaces. Records each interface that it changes, so that
/// forwarding can be disabled again when the last cluster is removed.
fn forward(plan: &Plan, egress: &EgressInterfaces) -> Result<(), NatError> {
    let dir = &forwarding_dir();
    fs::create_dir_all(dir).at("create", dir)?;
    let _lock = Lock::wait(&dir.join(".lock")).at("lock", dir)?;
    let sysctl = Path::new("/proc/sys/net");
    for (family, key, on) in [("ipv4", "forwarding", false), ("ipv6", "force_forwarding", v6_forwards())] {
        let interfaces = egress.iter().filter(|(_, v6)| *v6 == (family == "ipv6")).map(|(name, _)| name);
        if on {
            continue;
        }
        let uplink = sysctl.join(family).join("conf").join(&plan.link).join(key);
        if !uplink.exists() {
            continue;
        }
        fs::write(&uplink, "1").at("write", &uplink)?;
        for interface in interfaces {
            let path = sysctl.join(family).join("conf").join(interface).join(key);
            if fs::read_to_string(&path).is_ok_and(|v| v.trim() == "0") {
                let mark = dir.join(format!("{family}@{interface}"));
                fs::write(&mark, "").at("write", &mark)?;
                fs::write(&path, "1").at("write", &path)?;
            }
        }
    }
    Ok(())
}

/// Returns the marker directory for the current network namespace. Namespaces share `/run`, but not their interfaces.
fn forwarding_dir() -> PathBuf {
    let inode =
        |process: &str| fs::metadata(format!("/proc/{process}/ns/net")).map(|namespace| namespace.ino());
    match (inode("thread-self"), inode("1")) {
        (Ok(own), Ok(host)) if own != host => Path::new(FORWARDING_DIR).join(own.to_string()),
        _ => FORWARDING_DIR.into(),
    }
}

fn v6_forwards() -> bool {
    fs::read_to_string("/proc/sys/net/ipv6/conf/all/forwarding").is_ok_and(|v| v.trim() == "1")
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
    let link_exists = netlink::with(None, async |links: Links| Ok(links.find(&link).await?.is_some()));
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
    let plan = files::read_json::<Plan>(&path).unwrap_or_else(|| candidate(&spec.cluster, 0));
    let rules = spec.dir.join("nat-host.nft");
    note(plan.delete_host_rules());
    // Deleting a veth also deletes its peer.
    note(netlink::with(None, async |links: Links| links.delete(&link).await).map_err(NatError::from));
    note(stop_forwarding());
    if complete {
        for file in [&path, &rules, &spec.dir.join("nat-inside.nft")] {
            let _ = fs::remove_file(file);
        }
    }
}

/// Disables the forwarding that [`forward`] enabled, if no cluster has an uplink any more.
fn stop_forwarding() -> Result<(), NatError> {
    let dir = &forwarding_dir();
    if !dir.exists() {
        return Ok(());
    }
    let _lock = Lock::wait(&dir.join(".lock")).at("lock", dir)?;
    let links = netlink::with(None, async |links: Links| links.list().await)?;
    if links.iter().any(|(name, _, _)| name.starts_with(LINK_PREFIX)) {
        return Ok(());
    }
    for entry in fs::read_dir(dir).at("read", dir)?.filter_map(Result::ok) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some((family, interface)) = name.split_once('@') else { continue };
        let key = if family == "ipv4" { "forwarding" } else { "force_forwarding" };
        let path = Path::new("/proc/sys/net").join(family).join("conf").join(interface).join(key);
        // The interface may have been removed.
        if path.exists() {
            fs::write(&path, "0").at("write", &path)?;
        }
        fs::remove_file(entry.path()).at("remove", entry.path())?;
    }
    Ok(())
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
        let (a, b) = (candidate(&cluster, 0), candidate(&cluster, 1));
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
        let chosen = |used: &str| free_candidate(&cluster, &[used.parse().unwrap()]);
        let first = candidate(&cluster, 0);
        for wide in ["0.0.0.0/1", "100.64.0.0/10", "8000::/1", "fc00::/7"] {
            assert_eq!(chosen(wide).as_ref(), Some(&first), "{wide}");
        }
        let host = first.ends(false).0.addr();
        for narrow in [format!("{host}/32"), format!("{host}/24"), format!("{host}/10"), first.v6.to_string()]
        {
            assert_eq!(chosen(&narrow), Some(candidate(&cluster, 1)), "{narrow}");
        }
    }

    #[test]
    fn dropping_firewall_is_detected() {
        // Docker's chains, as printed by nft 1.0.6.
        let chains = r#"{"nftables": [{"metainfo": {"version": "1.0.6", "json_schema_version": 1}},
            {"chain": {"family": "ip", "table": "nat", "name": "DOCKER", "handle": 1}},
            {"chain": {"family": "ip", "table": "filter", "name": "FORWARD", "handle": 2, "type": "filter", "hook": "forward",
             "prio": 0, "policy": "drop"}},
            {"chain": {"family": "ip", "table": "filter", "name": "INPUT", "handle": 3, "type": "filter", "hook": "input",
             "prio": 0, "policy": "drop"}}]}"#;
        let found = |chains| dropping_chains(chains, |_, _, name| name == "filter_FORWARD");
        assert_eq!(found(chains), [("ip".to_owned(), "filter".to_owned(), "FORWARD".to_owned())]);
        assert!(found("").is_empty());
        let accepting = chains.replace("FORWARD", "filter_FORWARD").replace("\"drop\"", "\"accept\"");
        assert_eq!(found(&accepting).len(), 1);
    }

    #[test]
    fn final_catch_all_drop_is_detected() {
        let chain = |last: &str| {
            format!(
                "table inet firewalld {{\n\tchain filter_FORWARD {{\n\t\ttype filter hook forward priority filter + 10; policy accept;\n\t\tct state established accept\n\t\t{last}\n\t}}\n}}\n"
            )
        };
        for (last, drops) in [
            ("reject with icmpx admin-prohibited", true),
            ("counter packets 12 bytes 720 drop", true),
            ("reject", true),
            ("iifname \"eth0\" drop", false),
            ("jump filter_FORWARD_POLICIES", false),
            ("counter packets 12 bytes 720 accept", false),
        ] {
            assert_eq!(drops_the_rest(&chain(last)), drops, "{last}");
        }
        assert!(!drops_the_rest(""));
    }

    #[test]
    fn host_rules_touch_only_the_uplink() {
        let mut plan = candidate(&"a-b".parse().unwrap(), 0);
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
        }
        "#);
    }
}
