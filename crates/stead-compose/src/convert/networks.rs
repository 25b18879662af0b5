//! Gives each compose network a network of the cluster, and each node its addresses, routes and names.

use crate::{Attachment, Network, Networking, Project, Service, read::label};
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};
use stead_core::{KeyError, NodeName, text::is_host_name};

/// The networks without a `subnet` get the first free parts of this range.
const POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 88, 0, 0), 13);
const POOL_PREFIX_LEN: u8 = 20;
const MAX_NAME_BYTES: usize = 10;
/// The cluster's name for the default network, or for the only one.
const MAIN: &str = "lan";

pub(super) struct Networks<'a> {
    project: &'a Project,
    /// By the keys of the compose file.
    segments: BTreeMap<&'a str, Segment>,
}

struct Segment {
    name: String,
    subnet: Ipv4Net,
    gateway: Ipv4Addr,
    settings: Network,
    addresses: BTreeMap<NodeName, Ipv4Addr>,
}

impl<'a> Networks<'a> {
    pub fn plan(project: &'a Project) -> Result<Self, KeyError> {
        let mut plan = Self { project, segments: BTreeMap::new() };
        let running = || project.services.iter().filter(|service| service.replicas > 0);
        let mut keys = BTreeSet::from_iter(
            running().filter_map(Service::attachments).flatten().map(|(key, _)| key.as_str()),
        );
        if keys.is_empty() {
            keys.insert("default");
        }
        let given = Vec::from_iter(project.networks.values().filter_map(|network| network.subnet));
        let is_free =
            |subnet: &Ipv4Net| !given.iter().any(|other| other.contains(subnet) || subnet.contains(other));
        let mut free = POOL.subnets(POOL_PREFIX_LEN).into_iter().flatten().filter(is_free);
        let mut in_order = Vec::from_iter(&keys);
        in_order.sort_by_key(|key| **key != "default");
        for (index, key) in in_order.into_iter().enumerate() {
            let settings = project.networks.get(*key).cloned().unwrap_or_default();
            let subnet = settings.subnet.or_else(|| free.next());
            let subnet = subnet
                .ok_or_else(|| KeyError::new(format!("networks.{key}"), "no free subnet is left; set one"))?;
            let gateway = settings.gateway.or(subnet.hosts().next()).unwrap_or(subnet.addr());
            let name = if keys.len() == 1 || *key == "default" {
                MAIN.to_owned()
            } else {
                plan.free_name(key, index)
            };
            plan.segments
                .insert(key, Segment { name, subnet, gateway, settings, addresses: BTreeMap::new() });
        }
        // The fixed addresses come first, so that no other node gets one of them.
        for is_fixed in [true, false] {
            for service in running() {
                for (key, attachment) in
                    plan.attachments(service).into_iter().filter(|(_, it)| it.address.is_some() == is_fixed)
                {
                    let Some(segment) = plan.segments.get_mut(key) else { continue };
                    service
                        .node_names()
                        .into_iter()
                        .try_for_each(|node| segment.add(node, attachment.address))
                        .map_err(|reason| service.error("networks", reason))?;
                }
            }
        }
        Ok(plan)
    }

    /// Returns a name that a bridge can have, and that no earlier network has.
    fn free_name(&self, key: &str, index: usize) -> String {
        let name = label(key, MAX_NAME_BYTES);
        // The kernel's own interfaces, and those of later networks, end in a digit.
        let is_usable = name.starts_with(|first: char| first.is_ascii_lowercase())
            && !name.ends_with(|last: char| last.is_ascii_digit())
            && !["lo", "all", "default", "uplink"].contains(&name.as_str())
            && self.segments.values().all(|other| other.name != name);
        if is_usable { name } else { format!("net{index}") }
    }

    /// Returns the networks of a service's nodes. Stead needs one even if the service does not.
    fn attachments(&self, service: &'a Service) -> Vec<(&'a str, Attachment)> {
        let unnamed = |key: &'a str| (key, Attachment::default());
        match &service.networking {
            Networking::Networks(all) => {
                all.iter().map(|(key, attachment)| (key.as_str(), attachment.clone())).collect()
            }
            Networking::Service(_) => {
                let of_lender = self.project.lender_of(service).and_then(Service::attachments);
                of_lender.into_iter().flatten().map(|(key, _)| unnamed(key)).collect()
            }
            Networking::None => self.segments.keys().take(1).map(|key| unnamed(key)).collect(),
        }
    }

    /// Returns the cluster file's `networks`.
    pub fn to_json(&self) -> Vec<Value> {
        let mut segments = Vec::from_iter(self.segments.values());
        segments.sort_by_key(|segment| segment.name != MAIN);
        let network = |segment: &Segment| {
            let host = u32::from(segment.gateway) - u32::from(segment.subnet.network());
            json!({
                "name": segment.name,
                "ipv4": segment.subnet,
                "dhcp": false,
                "mtu": segment.settings.mtu,
                "host": Some(host).filter(|host| *host != 1),
                "nodes": (self.segments.len() > 1).then(|| Vec::from_iter(segment.addresses.keys())),
            })
        };
        segments.into_iter().map(network).collect()
    }

    pub fn addresses(&self, node: &NodeName) -> Vec<Ipv4Addr> {
        self.segments.values().filter_map(|segment| segment.addresses.get(node).copied()).collect()
    }

    fn gateway(&self, service: &'a Service) -> Option<Ipv4Addr> {
        let outer =
            self.attachments(service).into_iter().filter(|(key, _)| !self.segments[key].settings.is_internal);
        let (key, _) = outer.rev().max_by_key(|(_, attachment)| attachment.gateway_priority)?;
        Some(self.segments[key].gateway)
    }

    /// The gateway would forward packets to the other networks. A route through the node itself makes them unreachable.
    pub fn routes(&self, service: &'a Service, node: &NodeName) -> Vec<Value> {
        let Some(gateway) = self.gateway(service) else { return Vec::new() };
        let own = self.addresses(node).first().map(ToString::to_string);
        let others = self.segments.values().filter(|segment| !segment.addresses.contains_key(node));
        let closed = others.map(|segment| json!({ "to": segment.subnet, "via": own }));
        [json!({ "to": "default", "via": gateway })].into_iter().chain(closed).collect()
    }

    /// Returns the names that a service has on only some of its networks.
    pub fn aliases(&self, service: &'a Service) -> BTreeMap<&str, Vec<String>> {
        let of_network = |(key, Attachment { mut aliases, .. }): (&str, Attachment)| {
            let segment = &self.segments[key];
            let domain =
                segment.settings.name.clone().unwrap_or_else(|| format!("{}_{key}", self.project.full_name));
            let names = [&service.name].into_iter().chain(&service.container_name).chain(&aliases);
            let qualified = Vec::from_iter(
                names.map(|name| format!("{name}.{domain}")).filter(|name| is_host_name(name)),
            );
            aliases.extend(qualified);
            (segment.name.as_str(), aliases)
        };
        self.attachments(service).into_iter().map(of_network).collect()
    }

    /// Returns the names of `links` and `extra_hosts`. A service that borrows a network has those of its lender.
    pub fn hosts(&self, service: &'a Service) -> BTreeMap<String, Vec<IpAddr>> {
        let mut hosts: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        let own = self.attachments(service);
        let address_of =
            |node: NodeName| own.iter().find_map(|(key, _)| self.segments[key].addresses.get(&node).copied());
        let lender = self.project.lender_of(service);
        if let Some(node) = lender.and_then(|lender| lender.node_names().into_iter().next()) {
            // Its own name must lead to an address on which it can listen.
            let address = address_of(node).map(IpAddr::V4);
            hosts.extend(service.node_names().iter().map(|name| (name.to_string(), Vec::from_iter(address))));
        }
        let service = lender.unwrap_or(service);
        for (alias, name) in service.links.iter().filter(|(alias, name)| alias != name) {
            let nodes = self.project.service(name).into_iter().flat_map(Service::node_names);
            hosts.entry(alias.clone()).or_default().extend(nodes.filter_map(address_of).map(IpAddr::V4));
        }
        let host = self.gateway(service).or(own.first().map(|(key, _)| self.segments[key].gateway));
        for (name, address) in &service.extra_hosts {
            let addresses = hosts.entry(name.clone()).or_default();
            addresses.extend(address.or(host.map(IpAddr::V4)).filter(|address| !addresses.contains(address)));
        }
        hosts
    }
}

impl Segment {
    fn add(&mut self, node: NodeName, fixed: Option<Ipv4Addr>) -> Result<(), String> {
        let mut taken = BTreeSet::from_iter(self.addresses.values().copied());
        taken.extend([self.gateway, self.subnet.network(), self.subnet.broadcast()]);
        let range = self.settings.ip_range.unwrap_or(self.subnet);
        let address = match fixed {
            Some(address) if taken.contains(&address) => return Err(format!("{address} is already in use")),
            Some(address) => Some(address),
            None => range.hosts().find(|address| !taken.contains(address)),
        };
        self.addresses.insert(node, address.ok_or_else(|| format!("{range} has no free address"))?);
        Ok(())
    }
}
