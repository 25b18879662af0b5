//! Applies partitions and the filters of single links, with an nftables table in the cluster's namespace. The table is
//! of the bridge family if the kernel has that, and otherwise of the [`netdev`] family.
//!
//! A partition filters only the frames that a bridge forwards from one port to another, so the host still reaches every
//! node.

mod origins;

use super::{
    impairment::helpers,
    netdev,
    schedule::{Filter, Partition, Schedule},
};
use crate::{
    cluster::{NatError, nat},
    netns, nftables,
};
use origins::Origins;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    io::Write,
    net::IpAddr,
    os::fd::{AsFd, BorrowedFd},
    path::Path,
    thread,
    time::Duration,
};

/// The file with the rules, in the network's directory. It exists for as long as the table may exist.
const FILE: &str = "partitions.nft";
/// Without address resolution, a drop in one direction would soon stop both.
const PASS_ADDRESS_RESOLUTION: [&str; 2] =
    ["ether type arp accept", "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept"];

/// Everything that the table applies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) partitions: Vec<Partition>,
    pub(super) filters: Vec<Filter>,
    pub(super) family: Family,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Family {
    #[default]
    Bridge,
    Netdev(netdev::Devices),
}

/// The ports by which a frame enters and leaves a bridge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    In,
    Out,
}

impl Family {
    fn table(&self) -> &'static str {
        match self {
            Self::Bridge => "bridge partitions",
            Self::Netdev(_) => netdev::TABLE,
        }
    }

    /// Matches the frames whose port on this side is one of `ports`.
    fn is(&self, side: Side, ports: &[String]) -> String {
        self.compare(side, "==", ports)
    }

    fn is_not(&self, side: Side, ports: &[String]) -> String {
        self.compare(side, "!=", ports)
    }

    fn compare(&self, side: Side, operator: &str, ports: &[String]) -> String {
        let names = Vec::from_iter(ports.iter().map(|port| format!("\"{port}\""))).join(", ");
        match (side, self) {
            (Side::Out, _) => format!("oifname {operator} {{ {names} }}"),
            (Side::In, Self::Bridge) => format!("iifname {operator} {{ {names} }}"),
            (Side::In, Self::Netdev(devices)) => format!("meta mark {operator} {}", devices.marks(ports)),
        }
    }
}

/// Returns the devices' ports. The frames of a link with faults pass through its helper links.
fn ports<'a>(devices: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let of_device = |device: &String| {
        let [_, near, far] = helpers(device);
        [device.clone(), near, far]
    };
    devices.into_iter().flat_map(of_device).collect()
}

/// Returns the matches of the frames that a partition drops in both directions.
fn two_way(family: &Family, partition: &Partition, origins: &mut Origins) -> Vec<String> {
    let mut groups_of: BTreeMap<&String, BTreeSet<usize>> = BTreeMap::new();
    for (at, group) in partition.groups.iter().enumerate() {
        for device in &group.devices {
            groups_of.entry(device).or_default().insert(at);
        }
    }
    // Devices that are in the same groups share their rules.
    let mut classes: BTreeMap<BTreeSet<usize>, Vec<&String>> = BTreeMap::new();
    groups_of.into_iter().for_each(|(device, groups)| classes.entry(groups).or_default().push(device));
    let senders = origins.learn(family, partition, partition.groups.iter().flat_map(|group| &group.devices));
    let matches = |(groups, devices): (BTreeSet<usize>, Vec<&String>)| {
        let reachable: BTreeSet<&String> =
            groups.iter().flat_map(|at| &partition.groups[*at].devices).collect();
        let members = ports(devices);
        // A node on its own has no use for the routers, so none of its packets can slip through them.
        let is_alone = groups.iter().all(|at| partition.groups[*at].nodes.len() == 1);
        let mut matches = Vec::new();
        if !is_alone {
            let allowed = origins.learn(family, partition, reachable.iter().copied());
            matches = Origins::forwarded(family, partition, &members, senders, allowed);
        }
        let reachable = ports(reachable.into_iter().chain(partition.routers.iter().filter(|_| !is_alone)));
        let own = BTreeSet::from_iter(groups.iter().flat_map(|at| &partition.groups[*at].addresses));
        let all = partition.groups.iter().flat_map(|group| &group.addresses);
        let others = Vec::from_iter(all.filter(|address| !own.contains(address)).copied());
        for (near, far) in [(Side::In, Side::Out), (Side::Out, Side::In)] {
            let link = family.is(near, &members);
            matches.push(format!("{link} {}", family.is_not(far, &reachable)));
            matches.extend(
                routed(family, partition, far, &others).into_iter().map(|rest| format!("{link} {rest}")),
            );
        }
        matches
    };
    classes.into_iter().flat_map(matches).collect()
}

/// Returns the matches of the packets that have a router's port on this `side`, and one of `addresses` beyond it. They leave
/// out address resolution, which the other packets need.
fn routed(family: &Family, partition: &Partition, side: Side, addresses: &[IpAddr]) -> Vec<String> {
    let field = if side == Side::Out { "daddr" } else { "saddr" };
    let router = family.is(side, &ports(&partition.routers));
    let matches = |(ip, kind): (&str, &str)| {
        let own = addresses.iter().filter(|address| address.is_ipv4() == (ip == "ip"));
        let set = Vec::from_iter(own.map(IpAddr::to_string)).join(", ");
        (!set.is_empty() && !partition.routers.is_empty())
            .then(|| format!("{router} {ip} {field} {{ {set} }}{kind}"))
    };
    let kinds = [
        ("ip", ""),
        ("ip6", " meta l4proto != ipv6-icmp"),
        ("ip6", " icmpv6 type != { nd-neighbor-solicit, nd-neighbor-advert }"),
    ];
    kinds.into_iter().filter_map(matches).collect()
}

fn one_way(family: &Family, partition: &Partition, origins: &mut Origins) -> Vec<String> {
    let Some(first) = partition.groups.first().filter(|group| !group.devices.is_empty()) else {
        return Vec::new();
    };
    let from = family.is(Side::In, &ports(&first.devices));
    let Some(second) = partition.groups.get(1) else {
        return vec![format!("{from} {}", family.is_not(Side::Out, &ports(&first.devices)))];
    };
    let sent = routed(family, partition, Side::Out, &second.addresses);
    let mut matches = Vec::from_iter(sent.iter().map(|rest| format!("{from} {rest}")));
    if !second.devices.is_empty() {
        let to = family.is(Side::Out, &ports(&second.devices));
        matches.push(format!("{from} {to}"));
        let received = routed(family, partition, Side::In, &first.addresses);
        matches.extend(received.iter().map(|rest| format!("{to} {rest}")));
        let [senders, allowed] =
            [first, second].map(|group| origins.learn(family, partition, &group.devices));
        matches.extend(Origins::forwarded(family, partition, &ports(&second.devices), senders, allowed));
    }
    matches
}

/// Returns the matches of a filter for the frames that have the filter's link on this `side`.
fn filtered(family: &Family, filter: &Filter, side: Side) -> Vec<String> {
    let (other, address) = if side == Side::In { (Side::Out, "daddr") } else { (Side::In, "saddr") };
    let mut peers = vec![String::new()];
    if let Some(peer) = &filter.peer {
        // The port also matches the peer's pods and instances, and the addresses also match through routers.
        peers = Vec::from_iter(
            (!peer.devices.is_empty()).then(|| format!(" {}", family.is(other, &ports(&peer.devices)))),
        );
        let protocol = |ip: &IpAddr| if ip.is_ipv4() { "ip" } else { "ip6" };
        peers.extend(peer.addresses.iter().map(|ip| format!(" {} {address} {ip}", protocol(ip))));
    }
    let services = match filter.port {
        Some(port) => {
            ["sport", "dport"].map(|end| format!(" meta l4proto {{ tcp, udp }} th {end} {port}")).to_vec()
        }
        None => vec![String::new()],
    };
    // The near helper has the frames of the other direction.
    let [.., far] = helpers(&filter.device);
    let link = family.is(side, &[filter.device.clone(), far]);
    peers
        .iter()
        .flat_map(|peer| services.iter().map(|service| format!("{link}{peer}{service}")).collect::<Vec<_>>())
        .collect()
}

impl Rules {
    pub(super) fn at(schedule: &Schedule, time: Duration) -> Self {
        Self {
            partitions: schedule.partitions_at(time),
            filters: schedule.filters_at(time),
            family: Family::Bridge,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty() && self.filters.is_empty()
    }

    /// Returns the commands that replace the table in one transaction.
    fn commands(&self) -> String {
        let family = &self.family;
        let table = family.table();
        let mut text = format!("table {table} {{}}\ndelete table {table}\n");
        if self.is_empty() {
            return text;
        }
        let drop = |matches: String| matches + " drop";
        let (partial, whole): (Vec<_>, Vec<_>) =
            self.partitions.iter().partition(|partition| partition.one_way);
        let mut origins = Origins::default();
        let mut forward: Vec<String> = whole
            .into_iter()
            .flat_map(|partition| two_way(family, partition, &mut origins))
            .map(drop)
            .collect();
        forward.extend(PASS_ADDRESS_RESOLUTION.map(str::to_owned));
        forward.extend(
            partial.into_iter().flat_map(|partition| one_way(family, partition, &mut origins)).map(drop),
        );
        forward.splice(0..0, origins.rules());
        let mut input = Vec::new();
        let mut output = Vec::new();
        for filter in &self.filters {
            let sent = filtered(family, filter, Side::In);
            let received = if filter.one_way { Vec::new() } else { filtered(family, filter, Side::Out) };
            forward.extend(sent.iter().chain(&received).cloned().map(drop));
            if filter.peer.is_none() {
                // A dropped port is also dropped for clients on this host.
                input.extend(sent.into_iter().map(drop));
                output.extend(received.into_iter().map(drop));
            }
        }
        text += &format!("add table {table}\n");
        text += &origins.declarations(table);
        for (hook, rules) in [("forward", forward), ("input", input), ("output", output)] {
            text += &match family {
                Family::Bridge => {
                    format!("add chain {table} {hook} {{ type filter hook {hook} priority 0; }}\n")
                }
                Family::Netdev(_) => format!("add chain {table} {hook}\n"),
            };
            text.extend(rules.iter().map(|rule| format!("add rule {table} {hook} {rule}\n")));
        }
        if let Family::Netdev(devices) = family {
            text += &devices.hooks();
        }
        text
    }

    /// Replaces the rules that are in effect. `dir` is the network's directory. Blocks.
    pub(super) fn apply(&self, dir: &Path, ns: BorrowedFd<'_>) -> Result<(), NatError> {
        let result = nat::nft(&dir.join(FILE), &self.commands(), Some(ns));
        if self.is_empty() && result.is_ok() {
            let _ = fs::remove_file(dir.join(FILE));
        }
        result
    }
}

/// A running `nft` that waits for its rules. Starting it takes longer than applying them. If this value is dropped, it
/// exits without a change.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) rules: Rules,
    commands: String,
    input: io::PipeWriter,
    program: thread::JoinHandle<bool>,
}

impl Pending {
    pub(super) fn start(rules: Rules, dir: &Path, ns: BorrowedFd<'_>) -> io::Result<Self> {
        let commands = rules.commands();
        fs::write(dir.join(FILE), &commands)?;
        let (stdin, input) = io::pipe()?;
        let ns = ns.try_clone_to_owned()?;
        let program = thread::Builder::new().spawn(move || {
            let nft = nftables::program().args(["-f", "-"]);
            netns::enter(ns.as_fd()).is_ok() && nft.run_with(|command| _ = command.stdin(stdin)).is_ok()
        })?;
        Ok(Self { rules, commands, input, program })
    }

    /// Applies the rules while `meanwhile` runs, and returns them if they are in effect. Blocks.
    pub(super) fn apply(self, meanwhile: impl FnOnce()) -> Option<Rules> {
        let Self { rules, commands, mut input, program } = self;
        let is_sent = input.write_all(commands.as_bytes()).is_ok();
        drop(input);
        meanwhile();
        (program.join().unwrap_or(false) && is_sent).then_some(rules)
    }
}

/// Returns whether an earlier supervisor may have left the table behind.
pub(super) fn may_exist(dir: &Path) -> bool {
    dir.join(FILE).exists()
}
