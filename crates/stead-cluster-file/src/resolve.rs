//! Expands a cluster file into individual nodes, applying defaults and assigning numbers and addresses.

use super::{
    Backend, BackendChoice, BondMode, ClusterSpec, Disk, GENERATED_MAC_PREFIX, MAX_NODES, MachineDefaults,
    Naming, Network, NodeEntry, Nodes, Role, RoleCounts, RouteRule,
    lab::{NODE, ROUTER, TESTER},
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::{
    Memory,
    names::{ImageName, MacAddress, NodeName},
};
use stead_spec::Publish;
use stead_spec::recipe::{OverlaySource, SystemSpec};

/// The default host part of this host's address on a network.
const HOST: u32 = 1;
/// The host part of the first node's address.
const FIRST: u32 = 2;
/// The host parts of the first router's address and the first tester's address.
const FIRST_ROUTER: u32 = 201;
const FIRST_TESTER: u32 = 221;
/// Node numbers are allocated to roles in blocks of this size.
const ROLE_NUMBERS: u32 = 20;

/// A node with all defaults and overrides applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ResolvedNode {
    pub name: NodeName,
    /// The node's zero-based position in the cluster.
    pub index: u32,
    /// The host part of the node's address on every network.
    pub number: u32,
    pub role: NodeName,
    /// Whether the node forwards IP packets.
    pub forwards: bool,
    /// Whether the node joins the engine's cluster, if there is an engine.
    pub is_member: bool,
    /// The node's own image, or `None` to use the cluster's.
    pub image: Option<ImageName>,
    /// The backend, which may still be `auto`.
    pub backend: BackendChoice,
    pub cpus: Option<u32>,
    pub memory: Option<Memory>,
    pub disks: Vec<Disk>,
    /// See [`MachineDefaults::persistent_root`].
    pub persistent_root: bool,
    /// See [`MachineDefaults::fork`].
    #[serde(default)]
    pub fork: Option<bool>,
    /// See [`MachineDefaults::kernel_arguments`].
    pub kernel_arguments: Vec<String>,
    /// See [`MachineDefaults::privileged`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
    /// The boot overlays of the cluster, the role and the node, in that order.
    pub overlays: Vec<OverlaySource>,
    /// One interface for each network that the node is attached to.
    pub nics: Vec<ResolvedNic>,
}

/// A node's network interface.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ResolvedNic {
    /// The interface name: `eth0`, `eth1` and so on in network order, `eth1.10` for a VLAN, or `bond0` for a bond.
    pub name: String,
    pub network: String,
    pub mac: MacAddress,
    pub addresses: Vec<IpNet>,
    pub mtu: u16,
    pub carrier: NicKind,
}

impl ResolvedNic {
    /// Returns whether the backend must provide this interface. VLAN and bond interfaces are created inside the node.
    pub fn is_physical(&self) -> bool {
        self.carrier == NicKind::Wire
    }
}

/// The type of a network interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NicKind {
    /// An interface that is connected directly to the network's bridge.
    Wire,
    /// A VLAN on another interface.
    Vlan {
        /// The parent interface.
        link: String,
        id: u16,
    },
    /// A bond of other interfaces.
    Bond {
        /// The member interfaces.
        links: Vec<String>,
        mode: BondMode,
    },
}

/// A node before defaults are applied.
struct Entry<'a> {
    name: NodeName,
    number: u32,
    role: NodeName,
    own: Option<&'a NodeEntry>,
}

impl ClusterSpec {
    /// Returns the node names, in order.
    pub fn node_names(&self) -> Vec<NodeName> {
        self.entries().into_iter().map(|entry| entry.name).collect()
    }

    /// Returns each node's name and role, in order.
    pub(super) fn names_and_roles(&self) -> Vec<(NodeName, NodeName)> {
        self.entries().into_iter().map(|entry| (entry.name, entry.role)).collect()
    }

    /// Returns what the cluster file adds to the system settings of a role's nodes.
    pub fn system_of(&self, role: &NodeName) -> SystemSpec {
        match self.roles.get(role) {
            Some(role) => self.system().merged(&role.system()),
            None => self.system(),
        }
    }

    /// Returns whether nodes of this role forward IP packets.
    pub(super) fn forwards(&self, role: &NodeName) -> bool {
        self.roles.get(role).and_then(|role| role.forwards).unwrap_or(role.as_str() == ROUTER)
    }

    /// Returns whether the role is defined, even if no node has it.
    pub(super) fn has_role(&self, role: &NodeName) -> bool {
        [NODE, ROUTER, TESTER].contains(&role.as_str())
            || self.roles.contains_key(role)
            || self.entries().iter().any(|entry| entry.role == *role)
    }

    fn entries(&self) -> Vec<Entry<'_>> {
        let first = if self.naming == Naming::Xcluster { 1 } else { FIRST };
        match &self.nodes {
            Nodes::Count(count) => {
                let node = node_role();
                let number = self.roles.get(&node).and_then(|role| role.first).unwrap_or(first);
                self.entries_of(&node, number, *count)
            }
            Nodes::List(list) => {
                let role = |own: &NodeEntry| own.role.clone().unwrap_or_else(node_role);
                list.iter()
                    .zip(first..)
                    .map(|(own, number)| Entry {
                        name: own.name.clone(),
                        number,
                        role: role(own),
                        own: Some(own),
                    })
                    .collect()
            }
            Nodes::Roles(RoleCounts(counts)) => {
                let mut next = first;
                let mut entries = Vec::new();
                for (role, count) in counts {
                    let own = self.roles.get(role).and_then(|role| role.first);
                    let number = own.unwrap_or(match role.as_str() {
                        ROUTER => FIRST_ROUTER,
                        TESTER => FIRST_TESTER,
                        _ => next,
                    });
                    if own.is_none() && number == next {
                        next += (*count).clamp(1, MAX_NODES).next_multiple_of(ROLE_NUMBERS);
                    }
                    entries.extend(self.entries_of(role, number, *count));
                    // Stop early; `check` rejects a cluster this large.
                    if entries.len() > MAX_NODES as usize {
                        break;
                    }
                }
                entries
            }
        }
    }

    fn entries_of(&self, role: &NodeName, first: u32, count: u32) -> Vec<Entry<'_>> {
        let numbers = (0..count.min(MAX_NODES)).map(|at| (at + 1, first.saturating_add(at)));
        let entry = |(at, number): (u32, u32)| {
            let name = match self.naming {
                Naming::Plain => format!("{role}{at}"),
                Naming::Xcluster => format!("vm-{number:03}"),
            };
            // A very long role name gives an invalid node name. `check` rejects such roles.
            Some(Entry { name: NodeName::new(name).ok()?, number, role: role.clone(), own: None })
        };
        numbers.filter_map(entry).collect()
    }

    /// Returns all nodes with their defaults, overrides and addresses applied.
    ///
    /// A node's number is the host part of its address on each network. The node's MAC address is `02:ad:<net>:<3-byte
    /// number>`. A node's entry in the cluster file can override its IP and MAC addresses.
    pub fn resolve(&self) -> Vec<ResolvedNode> {
        let plain = Role::default();
        let entries = self.entries();
        let numbers = entries.iter().map(|entry| (entry.name.clone(), entry.number)).collect();
        let ends: Vec<Option<[u32; 2]>> =
            self.networks.iter().map(|network| network.ends(&numbers)).collect();
        let resolved = |(index, entry): (usize, Entry<'_>)| {
            let role = self.roles.get(&entry.role).unwrap_or(&plain);
            let machine = self.merged_machine(&entry.role, entry.own);
            let own_overlays = entry.own.iter().flat_map(|own| &own.overlays);
            ResolvedNode {
                nics: self.nics(&entry, &ends),
                index: index as u32,
                number: entry.number,
                forwards: self.forwards(&entry.role),
                is_member: role.is_member(&entry.role),
                image: role.image.clone(),
                backend: machine.backend.unwrap_or_default(),
                cpus: machine.cpus,
                memory: machine.memory,
                disks: machine.disks.unwrap_or_default(),
                persistent_root: machine.persistent_root.unwrap_or(false),
                fork: machine.fork,
                privileged: machine.privileged,
                kernel_arguments: machine.kernel_arguments.unwrap_or_default(),
                overlays: self.overlays.iter().chain(&role.overlays).chain(own_overlays).cloned().collect(),
                role: entry.role,
                name: entry.name,
            }
        };
        entries.into_iter().enumerate().map(resolved).collect()
    }

    /// Returns the `machine` keys that the file sets for a node, directly or through the cluster or its role.
    pub fn machine_of(&self, node: &ResolvedNode) -> MachineDefaults {
        self.merged_machine(&node.role, self.entry(&node.name))
    }

    fn merged_machine(&self, role: &NodeName, own: Option<&NodeEntry>) -> MachineDefaults {
        let overrides =
            self.roles.get(role).map(|role| &role.machine).into_iter().chain(own.map(|own| &own.machine));
        overrides.fold(self.machine.clone(), |machine, by| machine.overridden(by))
    }

    /// `ends` has the result of [`Network::ends`] for each network.
    fn nics(&self, entry: &Entry<'_>, ends: &[Option<[u32; 2]>]) -> Vec<ResolvedNic> {
        let mut nics: Vec<ResolvedNic> = Vec::new();
        let (mut wires, mut bonds) = (0, 0);
        for (net, network) in self.networks.iter().enumerate() {
            if !network.attaches(&entry.name, &entry.role) {
                continue;
            }
            let below: Vec<&ResolvedNic> =
                network.over.iter().filter_map(|over| nics.iter().find(|nic| nic.network == *over)).collect();
            let (name, carrier, mac) = match (network.vlan, below.first()) {
                _ if network.over.is_empty() => {
                    wires += 1;
                    (format!("eth{}", wires - 1), NicKind::Wire, self.mac(net, entry))
                }
                // The node is not attached to any parent network.
                (_, None) => continue,
                (Some(id), Some(link)) => {
                    (format!("{}.{id}", link.name), NicKind::Vlan { link: link.name.clone(), id }, link.mac)
                }
                (None, Some(first)) => {
                    bonds += 1;
                    let links = below.iter().map(|link| link.name.clone()).collect();
                    let mode = network.bond.unwrap_or_default();
                    (format!("bond{}", bonds - 1), NicKind::Bond { links, mode }, first.mac)
                }
            };
            let own =
                entry.own.iter().flat_map(|own| &own.addresses).filter(|address| network.contains(**address));
            let own = Vec::from_iter(own.map(|address| network.with_prefix_len(*address)));
            let addresses = match Some(own).filter(|own| !own.is_empty()) {
                Some(own) => own,
                None if let Some(ends) = ends[net] => network.end_addresses(ends, entry.number),
                None => network.addresses(entry.number),
            };
            let mtu = network.mtu.or(below.first().map(|link| link.mtu)).unwrap_or(1500);
            nics.push(ResolvedNic { name, network: network.name.clone(), mac, addresses, mtu, carrier });
        }
        nics
    }

    fn mac(&self, net: usize, entry: &Entry<'_>) -> MacAddress {
        let given = |own: &NodeEntry| match net {
            0 => own.mac,
            _ => own.macs.get(&self.networks[net].name).copied(),
        };
        if let Some(own) = entry.own.and_then(given) {
            return own;
        }
        let ([x, y], [_, b, c, d]) = (GENERATED_MAC_PREFIX, entry.number.to_be_bytes());
        MacAddress(match self.naming {
            Naming::Plain => [x, y, net as u8, b, c, d],
            Naming::Xcluster => [0, 0, 0, 1, net as u8, d],
        })
    }

    /// Returns a node's static routes, each with the path of its key in the cluster file. The node's own routes come
    /// before those of its role.
    pub(crate) fn routes_of<'a>(&'a self, node: &ResolvedNode) -> Vec<(String, &'a RouteRule)> {
        let own = match &self.nodes {
            Nodes::List(list) => list.get(node.index as usize).map(|own| &own.routes[..]).unwrap_or_default(),
            Nodes::Count(_) | Nodes::Roles(_) => &[],
        };
        let of_role = self.roles.get(&node.role).map(|role| &role.routes[..]).unwrap_or_default();
        let at_node =
            own.iter().enumerate().map(|(i, rule)| (format!("nodes[{}].routes[{i}]", node.index), rule));
        let at_role =
            of_role.iter().enumerate().map(|(i, rule)| (format!("roles.{}.routes[{i}]", node.role), rule));
        at_node.chain(at_role).collect()
    }
}

impl MachineDefaults {
    /// Returns a copy of these settings, overridden by every key that is set in `by`.
    fn overridden(&self, by: &Self) -> Self {
        Self {
            backend: by.backend.or(self.backend),
            cpus: by.cpus.or(self.cpus),
            memory: by.memory.or(self.memory),
            disks: by.disks.clone().or_else(|| self.disks.clone()),
            persistent_root: by.persistent_root.or(self.persistent_root),
            fork: by.fork.or(self.fork),
            nic_model: by.nic_model.or(self.nic_model),
            remote: self.remote.clone(),
            privileged: by.privileged.or(self.privileged),
            kernel_arguments: by.kernel_arguments.clone().or_else(|| self.kernel_arguments.clone()),
        }
    }
}

impl ResolvedNode {
    /// Returns whether the node boots its own kernel, given the backend that `auto` resolves to.
    pub fn has_kernel(&self, auto: Backend) -> bool {
        self.backend.or(auto).has_kernel()
    }

    pub fn nic_on(&self, network: &str) -> Option<&ResolvedNic> {
        self.nics.iter().find(|nic| nic.network == network)
    }
}

/// Returns the default role.
fn node_role() -> NodeName {
    NodeName::new(NODE).expect("the default role is a valid name")
}

impl Network {
    /// Creates a network with default settings.
    pub(super) fn named(name: String) -> Self {
        Self {
            name,
            ipv4: None,
            ipv6: None,
            mtu: None,
            nat: false,
            dhcp: true,
            nodes: None,
            engine: false,
            host: None,
            gateway: None,
            nameservers: None,
            unnumbered: false,
            over: Vec::new(),
            vlan: None,
            bond: None,
            positional: Default::default(),
        }
    }

    /// Returns the default network for a cluster with `nodes` nodes. The network is a /24, unless that would leave too
    /// few addresses for instances, in which case it is a /20.
    pub fn default_lan(nodes: usize) -> Self {
        let ipv4 = if nodes > 200 { "10.88.0.0/20" } else { "10.88.0.0/24" };
        Self { ipv4: ipv4.parse().ok(), ipv6: "fd88::/64".parse().ok(), ..Self::named("lan".to_owned()) }
    }

    /// Returns whether a node with this name and role is attached to the network.
    pub(super) fn attaches(&self, node: &NodeName, role: &NodeName) -> bool {
        self.nodes.as_ref().is_none_or(|on_it| on_it.contains(node) || on_it.contains(role))
    }

    /// Returns the numbers of the two nodes, if the network is a link.
    fn ends(&self, numbers: &BTreeMap<NodeName, u32>) -> Option<[u32; 2]> {
        let [left, right] = self.nodes.as_deref().filter(|_| self.host == Some(0))? else { return None };
        Some([*numbers.get(left)?, *numbers.get(right)?])
    }

    /// Returns the addresses of the node with this `number` on a link. In a prefix that is too small for the nodes'
    /// numbers, the nodes get the first two usable addresses. In a /31 (RFC 3021) and a /127 (RFC 6164), both are usable.
    fn end_addresses(&self, ends: [u32; 2], number: u32) -> Vec<IpNet> {
        let position = u32::from(number != ends[0]);
        let address = |prefix: IpNet| {
            let size = 1u64 << (prefix.max_prefix_len() - prefix.prefix_len()).min(32);
            let usable = 1..size - u64::from(prefix.addr().is_ipv4());
            let host = match ends.iter().all(|end| usable.contains(&u64::from(*end))) {
                true => number,
                false => position + u32::from(size > 2),
            };
            self.addresses(host).into_iter().find(|own| own.addr().is_ipv4() == prefix.addr().is_ipv4())
        };
        self.ipv4.map(IpNet::V4).into_iter().chain(self.ipv6.map(IpNet::V6)).filter_map(address).collect()
    }

    /// Returns whether one of the network's prefixes contains the address.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.addresses(0).iter().any(|prefix| prefix.contains(&address))
    }

    /// Returns the host's addresses, or an empty list if the host is not attached to the network.
    pub fn host_addresses(&self) -> Vec<IpNet> {
        match self.host.unwrap_or(HOST) {
            0 => Vec::new(),
            _ if !self.over.is_empty() => Vec::new(),
            number => self.addresses(number),
        }
    }

    /// Returns the addresses with host part `host`, one for each of the network's address families.
    pub fn addresses(&self, host: u32) -> Vec<IpNet> {
        let v4 = self.ipv4.and_then(|p| {
            let a = u32::from(p.network()).checked_add(host)?;
            Some(IpNet::V4(Ipv4Net::new(a.into(), p.prefix_len()).ok()?))
        });
        let v6 = self.ipv6.and_then(|p| {
            let a = u128::from(p.network()).checked_add(u128::from(host))?;
            Some(IpNet::V6(Ipv6Net::new(a.into(), p.prefix_len()).ok()?))
        });
        v4.into_iter().chain(v6).collect()
    }

    fn with_prefix_len(&self, a: IpAddr) -> IpNet {
        match a {
            IpAddr::V4(a) => IpNet::V4(
                Ipv4Net::new(a, self.ipv4.map_or(32, |p| p.prefix_len())).unwrap_or_else(|_| a.into()),
            ),
            IpAddr::V6(a) => IpNet::V6(
                Ipv6Net::new(a, self.ipv6.map_or(128, |p| p.prefix_len())).unwrap_or_else(|_| a.into()),
            ),
        }
    }
}

impl ResolvedNode {
    /// Returns the nodes that a port can be forwarded to.
    pub fn targets_of<'a>(port: &Publish, nodes: &'a [Self]) -> Vec<&'a Self> {
        match nodes.iter().find(|node| node.name == port.node) {
            Some(named) => vec![named],
            None if port.is_any() => nodes.iter().collect(),
            None => Vec::new(),
        }
    }
}
