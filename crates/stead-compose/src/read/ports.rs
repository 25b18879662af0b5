//! Reads a service's `ports` and `expose`.

use super::entry::{Entry, Result};
use crate::Port;
use std::ops::RangeInclusive;
use stead_core::text::{MAX_ENTRIES, check_count};

/// The parts of an entry of `ports`, as text. Missing ones are empty.
struct Mapping {
    host_ip: String,
    published: String,
    target: String,
    protocol: String,
}

pub(super) fn published(service: &Entry<'_>) -> Result<Vec<Port>> {
    let mut ports = Vec::new();
    for entry in service.items("ports")? {
        let mapping = if entry.is_mapping() { long_form(&entry)? } else { short_form(&entry.text()?) };
        let Some(udp) = is_udp(&entry, &mapping.protocol) else { continue };
        let host_ip = match mapping.host_ip.trim_matches(['[', ']']) {
            "" => None,
            text => Some(text.parse().map_err(|_| entry.error(format!("{text:?} is not an IP address")))?),
        };
        let targets = range(&entry, &mapping.target)?;
        let on_host = match mapping.published.as_str() {
            "" | "0" => None,
            text => Some(range(&entry, text)?),
        };
        if targets.len() > 1 && on_host.as_ref().is_some_and(|on_host| on_host.len() != targets.len()) {
            return Err(entry.error("the two ranges of ports have different lengths"));
        }
        let mut on_host = on_host.into_iter().flatten();
        for port in
            targets.map(|target| Port { target, published: on_host.next().unwrap_or(0), host_ip, udp })
        {
            // An override file often repeats a port.
            if !ports.contains(&port) {
                ports.push(port);
            }
            check_count(&entry.key, "ports", ports.len(), MAX_ENTRIES)?;
        }
    }
    Ok(ports)
}

pub(super) fn exposed(service: &Entry<'_>) -> Result<Vec<u16>> {
    let mut ports = Vec::new();
    for entry in service.items("expose")? {
        let mapping = short_form(&entry.text()?);
        if is_udp(&entry, &mapping.protocol) == Some(false) {
            ports.extend(range(&entry, &mapping.target)?);
        }
        check_count(&entry.key, "ports", ports.len(), MAX_ENTRIES)?;
    }
    Ok(ports)
}

/// Splits `[[HOST_IP:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn short_form(text: &str) -> Mapping {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, ""));
    let mut parts = ports.rsplitn(3, ':').map(str::to_owned);
    let target = parts.next().unwrap_or_default();
    let published = parts.next().unwrap_or_default();
    Mapping { host_ip: parts.next().unwrap_or_default(), published, target, protocol: protocol.to_owned() }
}

fn long_form(entry: &Entry<'_>) -> Result<Mapping> {
    let optional = |name| entry.read(name, Entry::text).map(Option::unwrap_or_default);
    let mapping = Mapping {
        host_ip: optional("host_ip")?,
        published: optional("published")?,
        target: entry.require("target")?.text()?,
        protocol: optional("protocol")?,
    };
    // Outside a swarm, both modes publish the port on the host.
    entry.ignore(&["mode", "name", "app_protocol"]);
    entry.warn_of_other_keys();
    Ok(mapping)
}

/// Returns `None`, with a warning, for a protocol other than TCP and UDP.
fn is_udp(entry: &Entry<'_>, protocol: &str) -> Option<bool> {
    match protocol.to_ascii_lowercase().as_str() {
        "" | "tcp" => Some(false),
        "udp" => Some(true),
        _ => {
            entry.warn("only TCP and UDP ports are published; the nodes reach each other on all ports");
            None
        }
    }
}

fn range(entry: &Entry<'_>, text: &str) -> Result<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(entry.error(format!("{text:?} is not a port from 1 to 65535, or a range of ports"))),
    }
}
