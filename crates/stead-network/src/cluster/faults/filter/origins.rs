//! Recognises where a packet came from after it has crossed a router that no group of a partition lists.
//!
//! The addresses of pods, instances and load balancers are not known in advance, and a packet's mark does not survive a
//! router. Rules therefore add the source address to a set when a packet goes to a router, which is before it comes back.

use super::{Family, Partition, Side, ports};

/// The protocols of nftables, each with the type of its addresses.
const PROTOCOLS: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// An address counts for a group for this long after its last packet from there, because it can move to another group.
const TIMEOUT: &str = "10s";
const MAX_ADDRESSES: u32 = 1 << 17;

/// The sets of one table. Each has the match of the frames whose source addresses it collects.
#[derive(Debug, Default)]
pub(super) struct Origins(Vec<String>);

/// The source addresses that some devices have sent to the routers. `None` if the partition has no unlisted routers.
pub(super) type Sources = Option<usize>;

impl Origins {
    pub(super) fn learn<'a>(
        &mut self,
        family: &Family,
        partition: &Partition,
        devices: impl IntoIterator<Item = &'a String>,
    ) -> Sources {
        let senders = ports(devices);
        if partition.routers.is_empty() || senders.is_empty() {
            return None;
        }
        let to_routers = family.is(Side::Out, &ports(&partition.routers));
        self.0.push(format!("{} {to_routers}", family.is(Side::In, &senders)));
        Some(self.0.len() - 1)
    }

    /// Returns the matches of the packets that a router forwards to `receivers`, from an address that only `senders` has.
    /// An anycast address can be in both sets.
    pub(super) fn forwarded(
        family: &Family,
        partition: &Partition,
        receivers: &[String],
        senders: Sources,
        allowed: Sources,
    ) -> Vec<String> {
        let Some((senders, allowed)) = senders.zip(allowed) else { return Vec::new() };
        let from = family.is(Side::In, &ports(&partition.routers));
        let to = family.is(Side::Out, receivers);
        let matches = |(ip, _)| {
            format!("{from} {to} {ip} saddr @{ip}_from_{senders} {ip} saddr != @{ip}_from_{allowed}")
        };
        PROTOCOLS.map(matches).into()
    }

    /// Returns the commands that create the sets.
    pub(super) fn declarations(&self, table: &str) -> String {
        let mut text = String::new();
        for set in 0..self.0.len() {
            for (ip, kind) in PROTOCOLS {
                let options =
                    format!("type {kind}; flags dynamic, timeout; timeout {TIMEOUT}; size {MAX_ADDRESSES};");
                text += &format!("add set {table} {ip}_from_{set} {{ {options} }}\n");
            }
        }
        text
    }

    /// Returns the rules that fill the sets.
    pub(super) fn rules(&self) -> Vec<String> {
        let of_set = |(set, frames): (usize, &String)| {
            PROTOCOLS.map(|(ip, _)| format!("{frames} update @{ip}_from_{set} {{ {ip} saddr }}"))
        };
        self.0.iter().enumerate().flat_map(of_set).collect()
    }
}
