//! Converts the faults of a pod's traffic into an nftables script. Has no side effects.

use std::net::IpAddr;
use stead_spec::{agent::TrafficEffect, faults::WireFaults, kubernetes::API_PORT};

/// Marks the outgoing packets that have passed the impairment.
const IMPAIRED: u32 = 0x0057_ead0;

/// Returns the names of the taps for the interface with this index. The first takes the packets that the pod sends, and
/// delivers those for the pod. The second faces the network.
pub(super) fn taps(index: u32) -> [String; 2] {
    [format!("stead-pod{index}"), format!("stead-net{index}")]
}

/// An interface through which a pod reaches a network.
#[derive(Debug)]
pub(super) struct Interface<'a> {
    pub name: &'a str,
    pub index: u32,
    pub has_taps: bool,
}

/// The words of nftables for the packets of one direction.
struct Direction {
    /// The header fields of the remote end.
    address: &'static str,
    port: &'static str,
    discard: &'static str,
}

const INCOMING: Direction = Direction { address: "saddr", port: "sport", discard: "drop" };
/// With `drop`, the sender would get an error, which a partition never causes. The loopback interface silently ignores
/// a frame for another MAC address.
const OUTGOING: Direction = Direction { address: "daddr", port: "dport", discard: "fwd to lo" };

/// Returns the sum of all impairments.
pub(super) fn impairment(effects: &[&TrafficEffect]) -> Option<WireFaults> {
    let impairments = effects.iter().filter_map(|effect| match effect {
        TrafficEffect::Impair(faults) => Some(*faults),
        TrafficEffect::DropApiServer | TrafficEffect::DropAddresses(_) => None,
    });
    impairments.reduce(|sum, faults| sum.with(&faults))
}

/// Returns a script that replaces the previous one. `api_service` has the addresses of the Service `kubernetes`.
pub(super) fn script(
    effects: &[&TrafficEffect],
    api_service: &[IpAddr],
    interfaces: &[Interface<'_>],
) -> String {
    let mut text = "table netdev stead-faults\ndelete table netdev stead-faults\n".to_owned();
    if effects.is_empty() && interfaces.iter().all(|interface| !interface.has_taps) {
        return text;
    }
    text += "table netdev stead-faults {\n";
    text.extend(interfaces.iter().map(|interface| chains(effects, api_service, interface)));
    text + "}\n"
}

fn chains(effects: &[&TrafficEffect], api_service: &[IpAddr], interface: &Interface<'_>) -> String {
    let Interface { name, index, has_taps } = *interface;
    let [pod_tap, network_tap] = taps(index);
    let mut incoming = drops(effects, api_service, &INCOMING);
    let mut outgoing = format!("meta mark {IMPAIRED:#x} accept\n") + &drops(effects, api_service, &OUTGOING);
    let mut text = String::new();
    if impairment(effects).is_some() {
        // The kernel ignores a neighbour's answer that arrives on another interface.
        let neighbours =
            "meta protocol arp accept\nicmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept\n";
        incoming += &format!("{neighbours}fwd to \"{network_tap}\"\n");
        outgoing += &format!("{neighbours}fwd to \"{pod_tap}\"\n");
    }
    if has_taps {
        let send = format!("meta mark set {IMPAIRED:#x} fwd to \"{name}\"\n");
        text += &chain(&format!("impaired{index}"), "ingress", &network_tap, &send);
    }
    text += &chain(&format!("incoming{index}"), "ingress", name, &incoming);
    text + &chain(&format!("outgoing{index}"), "egress", name, &outgoing)
}

fn chain(name: &str, hook: &str, device: &str, rules: &str) -> String {
    format!("chain {name} {{\ntype filter hook {hook} device \"{device}\" priority 0;\n{rules}}}\n")
}

fn drops(effects: &[&TrafficEffect], api_service: &[IpAddr], direction: &Direction) -> String {
    let Direction { address, port, discard } = direction;
    let drop_peer = |peer: &IpAddr| {
        let family = if peer.is_ipv4() { "ip" } else { "ip6" };
        format!("{family} {address} {peer} {discard}\n")
    };
    let mut rules = String::new();
    for effect in effects {
        match effect {
            TrafficEffect::Impair(_) => {}
            TrafficEffect::DropAddresses(peers) => rules.extend(peers.iter().map(drop_peer)),
            TrafficEffect::DropApiServer => {
                rules.extend(api_service.iter().map(drop_peer));
                // Some network plugins replace a Service's address before the packet leaves the pod.
                rules += &format!("tcp {port} {API_PORT} {discard}\n");
            }
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_need_no_taps_and_cover_both_directions() {
        let interfaces =
            [("eth0", 2), ("net1", 3)].map(|(name, index)| Interface { name, index, has_taps: false });
        let peers = TrafficEffect::DropAddresses(vec!["fd00::7".parse().unwrap()]);
        let text =
            script(&[&peers, &TrafficEffect::DropApiServer], &["10.96.0.1".parse().unwrap()], &interfaces);
        for rule in ["ip6 saddr fd00::7", "ip6 daddr fd00::7", "ip daddr 10.96.0.1", "tcp sport 6443"] {
            assert_eq!(text.matches(&format!("\n{rule} ")).count(), 2, "{text}");
        }
        assert!(!text.contains("stead-pod") && !script(&[], &[], &interfaces).contains("chain"));
    }
}
