//! The networks on which the members of an engine reach each other.
//!
//! They are the networks with `engine: true`, or else the first network. [`ClusterSpec::choose_engine_networks`] sets that key
//! for a new Kubernetes cluster in a lab with routers, so a stored cluster always says which networks it uses.

use crate::{ClusterSpec, Network, ResolvedNic, ResolvedNode, Topology};
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, de::Error as _};
use std::collections::{BTreeMap, BTreeSet};
use stead_core::{EngineKind, KeyError};

/// Deserializes a network's key `engine`. `false` would read as if it kept the engine off a network that it uses by default.
pub(crate) fn only_true<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match bool::deserialize(deserializer)? {
        true => Ok(true),
        false => Err(D::Error::custom(
            "`engine: false` has no effect on a network; set `engine: true` on the networks that the engine should use",
        )),
    }
}

impl ClusterSpec {
    /// Returns the networks on which the engine's members have their addresses.
    pub fn engine_networks(&self) -> impl Iterator<Item = &Network> {
        let has_choice = self.names_engine_networks();
        let chosen =
            self.networks.iter().enumerate().filter(move |(at, n)| n.engine || !has_choice && *at == 0);
        chosen.map(|(_, network)| network)
    }

    /// Returns a node's interface on one of the [engine's networks](Self::engine_networks).
    pub fn engine_nic<'a>(&self, node: &'a ResolvedNode) -> Option<&'a ResolvedNic> {
        self.engine_networks().find_map(|network| node.nic_on(&network.name))
    }

    fn names_engine_networks(&self) -> bool {
        self.networks.iter().any(|network| network.engine)
    }

    /// Puts Kubernetes on the networks of the routers, unless the file names the engine's networks. An existing cluster, whose
    /// settings are `old`, stays where it is. Returns a warning if that keeps it off the routers' networks. Several clusters
    /// also get their address ranges.
    ///
    /// # Errors
    /// Fails if the choice is ambiguous, if the members could not reach each other, or if a member would change its network.
    pub fn choose_engine_networks(
        &mut self,
        engine: EngineKind,
        old: Option<&Self>,
    ) -> Result<Option<String>, KeyError> {
        if engine.is_none() {
            return self.check_networks_of(Some(engine)).map(|()| None);
        }
        let warning = if engine.has_control_planes() { self.set_default_networks(old)? } else { None };
        self.assign_ranges(old)?;
        let Some(old) = old else { return Ok(warning) };
        let members =
            BTreeMap::from_iter(self.members().into_iter().map(|member| (member.name.clone(), member)));
        for before in old.members() {
            if let Some(was) = old.engine_nic(&before)
                && let Some(becomes) = members.get(&before.name).and_then(|member| self.engine_nic(member))
                && was.name != becomes.name
                && was.addresses != becomes.addresses
            {
                let reason = format!(
                    "{} cannot move from network {} to {}, because the other members would not find it; delete the \
                     cluster to change its network",
                    before.name, was.network, becomes.network
                );
                return Err(KeyError::new(self.network_key(&becomes.network), reason));
            }
        }
        Ok(warning)
    }

    /// The part of [`Self::choose_engine_networks`] that is for Kubernetes.
    pub(crate) fn set_default_networks(&mut self, old: Option<&Self>) -> Result<Option<String>, KeyError> {
        if self.names_engine_networks() {
            return Ok(None);
        }
        let routed = self.routed_networks();
        let chosen = match old {
            None => routed?,
            Some(old) if old.names_engine_networks() => {
                let mut kept = routed.unwrap_or_default();
                let members = self.members();
                let is_used = |name: &String| members.iter().any(|member| member.nic_on(name).is_some());
                let before = BTreeSet::from_iter(old.engine_networks().map(|network| network.name.clone()));
                // A new rack counts, but a second network of an existing member does not.
                kept.retain(|name| {
                    let mut attached = members.iter().filter(|member| member.nic_on(name).is_some());
                    attached.all(|member| before.iter().all(|old| member.nic_on(old).is_none()))
                });
                kept.extend(before.into_iter().filter(is_used));
                kept
            }
            Some(_) if routed.is_ok_and(|networks| networks.is_empty()) => return Ok(None),
            Some(_) => {
                return Ok(Some(format!(
                    "Kubernetes stays on the first network, so faults of the routers do not affect it; recreate cluster \
                     {} to move it, or set `engine: true` on the first network to keep it there",
                    self.name
                )));
            }
        };
        for network in &mut self.networks {
            network.engine = chosen.contains(&network.name);
        }
        self.check_networks_of(None).map(|()| None)
    }

    pub(crate) fn members(&self) -> Vec<ResolvedNode> {
        self.resolve().into_iter().filter(|node| node.is_member).collect()
    }

    /// Returns the one network that each member shares with a router, or nothing if no member has such a network.
    fn routed_networks(&self) -> Result<BTreeSet<String>, KeyError> {
        let numbered = |node: &ResolvedNode| -> Vec<String> {
            let nics = node.nics.iter().skip(1).filter(|nic| !nic.addresses.is_empty());
            nics.map(|nic| nic.network.clone()).collect()
        };
        let nodes = self.resolve();
        let routed: BTreeSet<String> = nodes.iter().filter(|node| node.forwards).flat_map(numbered).collect();
        let mut chosen = BTreeSet::new();
        let mut apart = None;
        for member in nodes.iter().filter(|node| node.is_member) {
            let mut own = numbered(member);
            own.retain(|name| routed.contains(name));
            if own.len() > 1 {
                let reason = format!(
                    "{} has routers on the networks {}; set `engine: true` on the network that Kubernetes should use",
                    member.name,
                    own.join(" and ")
                );
                return Err(KeyError::new(self.network_key(&own[1]), reason));
            }
            apart = apart.or(own.is_empty().then_some(&member.name));
            chosen.extend(own);
        }
        match apart.zip(chosen.first()) {
            None => Ok(chosen),
            Some((member, network)) => Err(KeyError::new(
                self.network_key(network),
                format!(
                    "{member} is on no network with a router, unlike other Kubernetes nodes; attach it to one, or set \
                     `engine: true` on the network that Kubernetes should use"
                ),
            )),
        }
    }

    fn network_key(&self, name: &str) -> String {
        format!("networks[{}]", self.networks.iter().position(|network| network.name == name).unwrap_or(0))
    }

    /// Checks that each member is on exactly one of the engine's networks, and has a route to the others.
    pub(crate) fn check_networks_of(&self, engine: Option<EngineKind>) -> Result<(), KeyError> {
        let marked = Vec::from_iter(self.networks.iter().filter(|network| network.engine));
        let Some(first) = marked.first() else { return Ok(()) };
        let fail = |network: &str, reason| Err(KeyError::new(self.network_key(network) + ".engine", reason));
        if engine == Some(EngineKind::None) {
            return fail(&first.name, "the cluster has no engine".to_owned());
        }
        let members = self.members();
        let mut first_on: BTreeMap<_, (&ResolvedNode, &ResolvedNic)> = BTreeMap::new();
        for member in &members {
            let name = &member.name;
            match Vec::from_iter(marked.iter().filter_map(|network| member.nic_on(&network.name)))[..] {
                [] => return fail(&first.name, format!("{name} is on no network with `engine: true`")),
                [nic] if nic.addresses.is_empty() => {
                    return fail(&nic.network, format!("{name} has no address on network {}", nic.network));
                }
                [nic] => {
                    first_on.entry((self.cluster_of(member), &nic.network)).or_insert((member, nic));
                }
                [one, other, ..] => {
                    let (one, other) = (&one.network, &other.network);
                    return fail(
                        other,
                        format!("{name} is on both {one} and {other}, but the engine can use only one"),
                    );
                }
            }
        }
        let topology = Topology::from_spec(self)?;
        let computed = topology.shortest_routes();
        for (from, own) in first_on.values() {
            let gateways = marked.iter().filter(|network| network.name == own.network);
            let gateways = Vec::from_iter(gateways.flat_map(|network| network.gateway.iter().flatten()));
            let index = from.index as usize;
            let is_routed = |to: &IpNet| {
                // Stead does not know where a router outside the cluster file leads.
                let mut foreign = topology.nodes[index].routes.iter().filter(|route| route.to.contains(to));
                from.nics.iter().flat_map(|nic| &nic.addresses).any(|own| own.contains(to))
                    || computed[index].iter().any(|route| route.to.contains(to))
                    || foreign.any(|route| route.via.iter().any(|hop| topology.owner(*hop).is_none()))
                    || gateways.iter().any(|gateway| gateway.is_ipv4() == to.addr().is_ipv4())
            };
            let has_family =
                |to: &&IpNet| own.addresses.iter().any(|a| a.addr().is_ipv4() == to.addr().is_ipv4());
            for (to, nic) in first_on.values().filter(|(to, _)| self.cluster_of(to) == self.cluster_of(from))
            {
                let mut shared = nic.addresses.iter().filter(has_family).peekable();
                if shared.peek().is_none() || !shared.all(is_routed) {
                    let reason = format!(
                        "{} on network {} has no route to {} on network {}; connect the networks with a router, or set their `gateway`",
                        from.name, own.network, to.name, nic.network
                    );
                    return Err(KeyError::new(self.network_key(&nic.network), reason));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RACKS: &str = "- {name: rack1, nodes: [node1, router]}\n- {name: rack2, nodes: [node2, router]}\n";

    fn read(networks: &str) -> Result<ClusterSpec, String> {
        let yaml = format!(
            "name: lab\nimage: x\nnodes: {{node: 2, router: 2}}\naddresses: ['10.1.{{net}}.{{index}}/24']\n\
             networks:\n- {{name: lan}}\n{networks}"
        );
        ClusterSpec::from_yaml("lab.yaml", &yaml).map_err(|error| error.to_string())
    }

    fn create(networks: &str, old: Option<&ClusterSpec>) -> Result<ClusterSpec, KeyError> {
        let mut spec = read(networks).unwrap();
        spec.choose_engine_networks(EngineKind::Kubernetes, old).map(|_| spec)
    }

    fn addresses(spec: &ClusterSpec) -> Vec<String> {
        spec.kubernetes_nodes().unwrap().iter().map(|node| node.addresses[0].to_string()).collect()
    }

    #[test]
    fn kubernetes_defaults_to_the_networks_of_the_routers() {
        for (networks, expected) in [
            (RACKS, ["10.1.1.2", "10.1.2.3"]),
            ("- {name: spare, nodes: [node]}\n- {name: inside}\n", ["10.1.2.2", "10.1.2.3"]),
            ("- {name: a}\n- {name: b, engine: true}\n", ["10.1.2.2", "10.1.2.3"]),
            ("- {name: spare, nodes: [node]}\n", ["10.1.0.2", "10.1.0.3"]),
            ("", ["10.1.0.2", "10.1.0.3"]),
        ] {
            assert_eq!(addresses(&create(networks, None).unwrap()), expected, "{networks}");
        }
    }

    #[test]
    fn an_existing_cluster_keeps_its_networks() {
        let stored = read(RACKS).unwrap();
        let mut again = stored.clone();
        let warning = again.choose_engine_networks(EngineKind::Kubernetes, Some(&stored)).unwrap();
        assert!(warning.unwrap().contains("stays on the first network") && again == stored);

        let mut moved = read("- {name: a, engine: true}\n").unwrap();
        let error = moved.choose_engine_networks(EngineKind::Incus, Some(&stored)).unwrap_err();
        assert!(error.reason.starts_with("node1 cannot move from network lan to a"), "{error}");

        let racks = create(RACKS, None).unwrap();
        let with_second = create(&format!("{RACKS}- {{name: second}}\n"), Some(&racks)).unwrap();
        assert_eq!(addresses(&with_second), addresses(&racks));
    }

    #[test]
    fn an_unclear_default_is_refused() {
        for (networks, key, expected) in [
            ("- {name: a}\n- {name: b}\n", "networks[2]", "node1 has routers on the networks a and b"),
            ("- {name: a, nodes: [node1, router]}\n", "networks[1]", "node2 is on no network with a router"),
            (
                "- {name: a, nodes: [node1, router1]}\n- {name: b, nodes: [node2, router2]}\n",
                "networks[2]",
                "node1 on network a has no route to node2 on network b",
            ),
        ] {
            let error = create(networks, None).unwrap_err();
            assert!(error.key == key && error.reason.contains(expected), "{networks}: {error}");
        }
    }

    #[test]
    fn an_unusable_choice_is_refused_with_its_line() {
        for (networks, expected) in [
            ("- {name: a, nodes: [node1], engine: true}\n", "lab.yaml:7: node2 is on no network"),
            (
                "- {name: a, engine: true}\n- {name: b, engine: true}\n",
                "lab.yaml:8: node1 is on both a and b",
            ),
            ("- {name: a, unnumbered: true, engine: true}\n", "lab.yaml:7: node1 has no address"),
            ("- {name: a, engine: true}\nengine: none\n", "lab.yaml:7: the cluster has no engine"),
        ] {
            let (error, (line, reason)) = (read(networks).unwrap_err(), expected.split_once(' ').unwrap());
            assert!(error.starts_with(line) && error.contains(reason), "{networks}: {error}");
        }
    }
}
