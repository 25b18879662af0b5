//! Reads the top-level `networks`, and a service's keys about networks and names.

use super::entry::{Entry, Result};
use crate::{Attachment, Network, Networking, Service};
use ipnet::Ipv4Net;
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::{KeyError, text::is_host_name};
use stead_spec::node::Dns;

/// The key of the network of `network_mode: bridge`, which is not the project's default one.
const DOCKER_BRIDGE: &str = "bridge";

/// Returns the networks that the services use.
pub(super) fn read(top: &Entry<'_>, services: &[Service]) -> Result<BTreeMap<String, Network>> {
    let section = top.get("networks");
    let mut networks: BTreeMap<String, Network> = BTreeMap::new();
    for service in services {
        let invalid =
            |key: &str, reason| Err(KeyError::new(format!("services.{}.{key}", service.name), reason));
        match &service.networking {
            Networking::Networks(attachments) => {
                for (key, attachment) in attachments {
                    if !networks.contains_key(key) {
                        let entry = section.as_ref().and_then(|section| section.get(key));
                        let declared =
                            section.iter().flat_map(Entry::fields).flatten().any(|(name, _)| name == key);
                        if !declared && key != "default" {
                            return invalid("networks", format!("the top-level `networks` lacks {key}"));
                        }
                        let network = entry.as_ref().map(definition).transpose()?.unwrap_or_default();
                        let overlaps = |other: &Network| {
                            network
                                .subnet
                                .zip(other.subnet)
                                .is_some_and(|(a, b)| a.contains(&b) || b.contains(&a))
                        };
                        if let Some((other, _)) = networks.iter().find(|(_, other)| overlaps(other)) {
                            return Err(KeyError::new(
                                format!("networks.{key}.ipam"),
                                format!("the subnet overlaps that of {other}"),
                            ));
                        }
                        networks.insert(key.clone(), network);
                    }
                    let is_inside =
                        |address: &_| networks[key].subnet.is_some_and(|subnet| subnet.contains(address));
                    if let Some(address) = attachment.address.filter(|address| !is_inside(address)) {
                        return invalid(
                            "networks",
                            format!("{address} is not in a `subnet` of the network {key}"),
                        );
                    }
                }
            }
            Networking::Service(name) => {
                let lends = |other: &Service| {
                    other.name == *name && other.replicas > 0 && other.attachments().is_some()
                };
                if service.replicas > 0 && !services.iter().any(lends) {
                    return invalid(
                        "network_mode",
                        format!("{name} is not an active service with its own network"),
                    );
                }
            }
            Networking::None => {}
        }
    }
    Ok(networks)
}

fn definition(entry: &Entry<'_>) -> Result<Network> {
    let mut network = Network {
        name: entry.read("name", Entry::text)?,
        is_internal: entry.is_set("internal")?,
        ..Network::default()
    };
    let prefix = |entry: &Entry<'_>| {
        entry.convert("a prefix such as 10.5.0.0/24", |text| text.parse::<Ipv4Net>().ok())
    };
    for pool in entry.read("ipam", |ipam| ipam.items("config"))?.unwrap_or_default() {
        let is_ipv6 = pool.read("subnet", Entry::text)?.is_some_and(|subnet| subnet.contains(':'));
        if !is_ipv6 && network.subnet.is_none() {
            network.subnet = pool.read("subnet", prefix)?.as_ref().map(Ipv4Net::trunc);
            network.ip_range = pool.read("ip_range", |range| {
                let is_inside = |range: &Ipv4Net| network.subnet.is_some_and(|subnet| subnet.contains(range));
                range.convert("a prefix in the subnet", |text| text.parse().ok().filter(is_inside))
            })?;
            network.gateway = pool.read("gateway", |gateway| {
                let is_inside = |address: &_| network.subnet.is_some_and(|subnet| subnet.contains(address));
                gateway.convert("an address in the subnet", |text| text.parse().ok().filter(is_inside))
            })?;
        }
    }
    if let Some(options) = entry.get("driver_opts") {
        network.mtu = options.read("com.docker.network.driver.mtu", Entry::number)?;
        options.ignore(&["com.docker.network.bridge.name"]);
        options.warn_of_other_keys();
    }
    if let Some(ipv6) = entry.get("enable_ipv6")
        && ipv6.flag()?
    {
        ipv6.warn("the services get only IPv4 addresses");
    }
    if entry.read("enable_ipv4", Entry::flag)? == Some(false) {
        entry.require("enable_ipv4")?.warn("the services get only IPv4 addresses");
    }
    if let Some(driver) = entry.get("driver")
        && !["bridge", "overlay"].contains(&driver.text()?.as_str())
    {
        driver.warn("the network is a private bridge instead");
    }
    // A network does not exist outside the cluster.
    entry.ignore(&["external", "attachable", "labels"]);
    entry.warn_of_other_keys();
    Ok(network)
}

pub(super) fn networking(service: &Entry<'_>) -> Result<Networking> {
    let only = |key: &str| Networking::Networks([(key.to_owned(), Attachment::default())].into());
    if let Some(mode) = service.get("network_mode") {
        let text = mode.text()?;
        if let Some(other) = text.strip_prefix("service:") {
            return Ok(Networking::Service(other.to_owned()));
        }
        match text.as_str() {
            "" => {}
            "none" => return Ok(Networking::None),
            "bridge" | "default" => return Ok(only(DOCKER_BRIDGE)),
            "host" => mode.refuse("the host's network"),
            _ => mode.refuse(&format!("the network of {text}")),
        }
    }
    let mut attachments = BTreeMap::new();
    match service.get("networks").filter(Entry::is_mapping) {
        Some(networks) => {
            for (key, entry) in networks.fields()? {
                attachments.insert(key.to_owned(), attachment(&entry)?);
            }
        }
        None => {
            attachments.extend(service.texts("networks")?.into_iter().map(|key| (key, Attachment::default())))
        }
    }
    Ok(if attachments.is_empty() { only("default") } else { Networking::Networks(attachments) })
}

fn attachment(entry: &Entry<'_>) -> Result<Attachment> {
    let attachment = Attachment {
        aliases: entry.items("aliases")?.iter().map(host_name).collect::<Result<_>>()?,
        address: entry
            .read("ipv4_address", |given| given.convert("an IPv4 address", |text| text.parse().ok()))?,
        gateway_priority: entry.read("gw_priority", Entry::number)?.unwrap_or(0),
    };
    entry.warn_of_other_keys();
    Ok(attachment)
}

/// Returns the service that each name stands for.
pub(super) fn links(service: &Entry<'_>) -> Result<BTreeMap<String, String>> {
    let link = |entry: &Entry<'_>| {
        entry.convert("SERVICE or SERVICE:ALIAS", |text| {
            let (service, alias) = text.split_once(':').unwrap_or((text, text));
            is_host_name(alias).then(|| (alias.to_owned(), service.to_owned()))
        })
    };
    service.items("links")?.iter().map(link).collect()
}

pub(super) fn extra_hosts(service: &Entry<'_>) -> Result<Vec<(String, Option<IpAddr>)>> {
    let mut lines = Vec::new();
    match service.get("extra_hosts").filter(Entry::is_mapping) {
        Some(hosts) => {
            for (name, _) in hosts.fields()? {
                lines.extend(hosts.items(name)?.into_iter().map(|entry| (format!("{name}="), entry)));
            }
        }
        None => lines.extend(service.items("extra_hosts")?.into_iter().map(|entry| (String::new(), entry))),
    }
    let host = |(start, entry): (String, Entry<'_>)| {
        entry.convert("NAME=ADDRESS", |text| {
            let line = start + text;
            let (name, address) = line.split_once('=').or_else(|| line.split_once(':'))?;
            let address = match address.trim_matches(['[', ']']) {
                "host-gateway" => None,
                address => Some(address.parse().ok()?),
            };
            is_host_name(name).then(|| (name.to_owned(), address))
        })
    };
    lines.into_iter().map(host).collect()
}

pub(super) fn dns(service: &Entry<'_>) -> Result<Dns> {
    let mut dns =
        Dns { search: service.texts("dns_search")?, options: service.texts("dns_opt")?, ..Dns::default() };
    dns.search.retain(|domain| !domain.is_empty() && domain != ".");
    for entry in service.items("dns")? {
        let parse =
            |text: &str| if text.is_empty() { Some(None) } else { text.parse::<IpAddr>().ok().map(Some) };
        dns.servers.extend(entry.convert("an IP address", parse)?);
    }
    Ok(dns)
}

pub(super) fn host_name(entry: &Entry<'_>) -> Result<String> {
    entry.convert("a valid hostname", |text| is_host_name(text).then(|| text.to_owned()))
}
