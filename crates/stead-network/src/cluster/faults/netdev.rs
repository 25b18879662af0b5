//! Filters bridged frames with the netdev family of nftables, for a kernel that lacks the bridge family, such as WSL2's.
//!
//! A hook of this family belongs to one device, and its egress hook does not know where a frame came from. Each port
//! therefore marks the frames that it receives with its index, and each bridge marks those of the host.
//!
//! A machine that starts gets a new port, which has no hooks until the rules are applied again. Its frames have no mark
//! until then, and are dropped.

use crate::netlink;
use std::{collections::BTreeMap, os::fd::BorrowedFd};
use stead_netlink::{Netlink, NetlinkError};

pub(super) const TABLE: &str = "netdev partitions";
/// No device has this index.
const HOST_MARK: u32 = u32::MAX;
/// The kernel allows 256 devices in one chain.
const DEVICES_PER_CHAIN: usize = 200;

/// The devices that need hooks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Devices {
    bridges: Vec<String>,
    /// The index of each bridge port, by its name.
    ports: BTreeMap<String, u32>,
}

impl Devices {
    /// Blocks.
    pub(super) fn observe(ns: BorrowedFd<'_>) -> Result<Self, NetlinkError> {
        let links = netlink::with(Some(ns), async |links: Netlink| links.links_by_name().await)?;
        let mut devices = Self::default();
        for (name, link) in links {
            match link.is_bridge {
                true => devices.bridges.push(name),
                false => devices.ports.extend(link.controller.is_some().then_some((name, link.index))),
            }
        }
        Ok(devices)
    }

    /// Returns the set of marks that stands for these ports.
    pub(super) fn marks(&self, names: &[String]) -> String {
        // A set cannot be empty. Frames with the mark 0 never reach a rule that uses one.
        let marks = names.iter().filter_map(|name| self.ports.get(name)).chain([&0]);
        format!("{{ {} }}", Vec::from_iter(marks.map(u32::to_string)).join(", "))
    }

    /// Returns the commands that call the chains `forward`, `input` and `output` as the bridge family would.
    pub(super) fn hooks(&self) -> String {
        let ports: Vec<String> = self.ports.keys().cloned().collect();
        let marks = Vec::from_iter(self.ports.iter().map(|(name, index)| format!("\"{name}\" : {index}")));
        let egress = format!("meta mark {HOST_MARK} goto output; meta mark 0 drop; goto forward");
        let hooks = [
            ("port", &ports, "ingress", format!("meta mark set iifname map {{ {} }}", marks.join(", "))),
            ("port", &ports, "egress", egress),
            ("bridge", &self.bridges, "ingress", "meta mark != 0 goto input".to_owned()),
            ("bridge", &self.bridges, "egress", format!("meta mark set {HOST_MARK}")),
        ];
        let mut text = String::new();
        for (kind, devices, hook, rules) in hooks {
            for (number, chunk) in devices.chunks(DEVICES_PER_CHAIN).enumerate() {
                let names = Vec::from_iter(chunk.iter().map(|name| format!("\"{name}\""))).join(", ");
                let chain = format!("{kind}-{hook}-{number}");
                let header = format!("type filter hook {hook} devices = {{ {names} }} priority 0");
                text += &format!("table {TABLE} {{ chain {chain} {{ {header}; {rules}; }}; }}\n");
            }
        }
        text
    }
}
