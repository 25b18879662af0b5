//! Builds the client's DHCPv4 messages and interprets the server's replies, using `dhcproto` for the wire format.

use dhcproto::{
    Decodable, Encodable,
    v4::{DhcpOption, Flags, HType, MAGIC, MIN_PACKET_SIZE, Message, MessageType, Opcode, OptionCode},
};
use ipnet::Ipv4Net;
use std::{net::Ipv4Addr, time::Duration};
use stead_spec::node::Route;

/// Size of the fixed fields and the magic cookie, which precede the options.
const HEADER_BYTES: usize = 240;
/// Shorter leases are extended to this, so that a misconfigured server cannot cause a busy loop.
const MIN_LEASE: Duration = Duration::from_secs(30);
/// A smaller MTU is ignored, because every IPv4 host must accept datagrams of this size (RFC 791).
const MIN_MTU: u16 = 576;

/// The options that the client asks for. Classless routes must precede the routers (RFC 3442).
const REQUESTED_OPTIONS: [OptionCode; 8] = [
    OptionCode::SubnetMask,
    OptionCode::ClasslessStaticRoute,
    OptionCode::Router,
    OptionCode::DomainNameServer,
    OptionCode::DomainName,
    OptionCode::InterfaceMtu,
    OptionCode::AddressLeaseTime,
    OptionCode::Renewal,
];
/// The options that servers send without being asked.
const PROTOCOL_OPTIONS: [OptionCode; 2] = [OptionCode::MessageType, OptionCode::ServerIdentifier];

/// Returns a reference to the value of a message's option, if it is present.
macro_rules! option {
    ($message:expr, $name:ident) => {
        match $message.opts().get(OptionCode::$name) {
            Some(DhcpOption::$name(value)) => Some(value),
            _ => None,
        }
    };
}

/// A message that the client sends.
#[derive(Debug, Clone, Copy)]
pub enum Request {
    Discover,
    /// Accepts a server's offer.
    Select {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
    /// Extends the lease of an address that is already configured.
    Renew {
        address: Ipv4Addr,
    },
}

impl Request {
    /// Returns the request that accepts a DHCPOFFER, or `None` if the offer does not identify its server.
    pub fn accepting(offer: &Message) -> Option<Self> {
        Some(Self::Select { address: offer.yiaddr(), server: *option!(offer, ServerIdentifier)? })
    }

    pub fn encode(self, transaction: u32, mac: [u8; 6], hostname: &str) -> Option<Vec<u8>> {
        let none = Ipv4Addr::UNSPECIFIED;
        let mut header = Message::new_with_id(transaction, none, none, none, none, &mac);
        match self {
            Self::Renew { address } => header.set_ciaddr(address),
            _ => header.set_flags(Flags::default().set_broadcast()),
        };
        let kind = if matches!(self, Self::Discover) { MessageType::Discover } else { MessageType::Request };
        let mut options = vec![DhcpOption::MessageType(kind)];
        if (1..64).contains(&hostname.len()) {
            options.push(DhcpOption::Hostname(hostname.to_owned()));
        }
        options.push(DhcpOption::ParameterRequestList(REQUESTED_OPTIONS.to_vec()));
        if let Self::Select { address, server } = self {
            options.extend([DhcpOption::RequestedIpAddress(address), DhcpOption::ServerIdentifier(server)]);
        }
        options.push(DhcpOption::End);
        // Append the options separately so that the message type comes first. `Message` would sort them by code.
        let mut bytes = header.to_vec().ok()?;
        for option in options {
            bytes.extend(option.to_vec().ok()?);
        }
        // Some servers drop messages that are shorter than a BOOTP message.
        bytes.resize(bytes.len().max(MIN_PACKET_SIZE), 0);
        Some(bytes)
    }
}

/// Decodes a packet if it is a DHCP reply to this client's transaction.
pub fn decode_reply(packet: &[u8], transaction: u32, mac: [u8; 6]) -> Option<Message> {
    let (header, options) = packet.split_at_checked(HEADER_BYTES)?;
    let mut reply = Message::from_bytes(header).ok()?;
    // `dhcproto` does not check the cookie, and `chaddr` panics if `hlen` is too large.
    let is_valid = header.ends_with(&MAGIC) && reply.htype() == HType::Eth && reply.hlen() == 6;
    if !is_valid || reply.opcode() != Opcode::BootReply || reply.xid() != transaction || reply.chaddr() != mac
    {
        return None;
    }
    for option in split_options(options) {
        let code = OptionCode::from(option[0]);
        // Decode no other options, because `dhcproto` can panic on some that have the wrong length.
        if (REQUESTED_OPTIONS.contains(&code) || PROTOCOL_OPTIONS.contains(&code))
            && reply.opts().get(code).is_none()
            && let Ok(option) = DhcpOption::from_bytes(option)
        {
            reply.opts_mut().insert(option);
        }
    }
    Some(reply)
}

/// Splits the options field, so that each option is decoded separately. `Message` would concatenate an option that a
/// server repeats, and discard everything after the first invalid option.
fn split_options(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        while let [0, rest @ ..] = bytes {
            bytes = rest;
        }
        let [1..=254, length, ..] = *bytes else { return None };
        let (option, rest) = bytes.split_at_checked(usize::from(length) + 2)?;
        bytes = rest;
        Some(option)
    })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub address: Ipv4Net,
    /// The routes, in the order in which they can be added.
    pub routes: Vec<Route>,
    pub mtu: Option<u16>,
    pub nameservers: Vec<Ipv4Addr>,
    /// The DNS search domain.
    pub domain: Option<String>,
    pub server: Ipv4Addr,
    pub duration: Duration,
    /// Time from the start of the lease until renewal (T1).
    pub renew: Duration,
}

impl Lease {
    /// Extracts the lease from a DHCPACK. Returns `None` for other messages, or if a required option is missing.
    pub fn from_ack(ack: &Message) -> Option<Self> {
        if ack.opts().msg_type() != Some(MessageType::Ack) || ack.yiaddr().is_unspecified() {
            return None;
        }
        let mask = option!(ack, SubnetMask).copied().unwrap_or(Ipv4Addr::new(255, 255, 255, 0));
        let seconds = |seconds: &u32| Duration::from_secs((*seconds).into());
        let duration = seconds(option!(ack, AddressLeaseTime)?).max(MIN_LEASE);
        // The domain is written to /etc/resolv.conf, so it must not contain separators.
        let is_domain = |name: &&str| {
            !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.')
        };
        let domain = option!(ack, DomainName).map(|name| name.trim_end_matches('\0')).filter(is_domain);
        let address = Ipv4Net::with_netmask(ack.yiaddr(), mask).ok()?;
        Some(Self {
            address,
            routes: routes(ack, address),
            mtu: option!(ack, InterfaceMtu).copied().filter(|mtu| *mtu >= MIN_MTU),
            nameservers: option!(ack, DomainNameServer).cloned().unwrap_or_default(),
            domain: domain.map(str::to_owned),
            server: *option!(ack, ServerIdentifier)?,
            duration,
            renew: option!(ack, Renewal).map_or(duration / 2, seconds).clamp(MIN_LEASE / 2, duration),
        })
    }
}

/// Returns a lease's routes. Classless routes replace the router option (RFC 3442). A gateway outside the leased subnet,
/// as with a /32, gets an on-link route first.
fn routes(ack: &Message, subnet: Ipv4Net) -> Vec<Route> {
    let classless = option!(ack, ClasslessStaticRoute).filter(|routes| !routes.is_empty()).cloned();
    let router = option!(ack, Router).and_then(|routers| routers.first());
    let given = classless.unwrap_or_else(|| Vec::from_iter(router.map(|via| (Ipv4Net::default(), *via))));
    let (direct, routed): (Vec<_>, Vec<_>) = given.into_iter().partition(|(_, via)| via.is_unspecified());
    let mut on_link: Vec<Ipv4Net> = direct.into_iter().map(|(to, _)| to).collect();
    for (_, via) in &routed {
        if !subnet.contains(via) && !on_link.iter().any(|prefix| prefix.contains(via)) {
            on_link.push((*via).into());
        }
    }
    let on_link = on_link.into_iter().map(|to| Route { to: to.into(), via: None });
    on_link
        .chain(routed.into_iter().map(|(to, via)| Route { to: to.into(), via: Some(via.into()) }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 9];
    /// A DHCPACK from 10.0.0.1 for 120 s.
    const ACK: &[u8] = &[53, 1, 5, 54, 4, 10, 0, 0, 1, 51, 4, 0, 0, 0, 120];

    /// Builds a reply to transaction 1 that assigns 10.0.0.5.
    fn reply(options: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Request::Discover.encode(1, MAC, "").unwrap();
        bytes.truncate(HEADER_BYTES);
        bytes[0] = 2;
        bytes[16..20].copy_from_slice(&[10, 0, 0, 5]);
        [bytes, options.concat()].concat()
    }

    fn lease(packet: &[u8]) -> Option<Lease> {
        Lease::from_ack(&decode_reply(packet, 1, MAC)?)
    }

    #[test]
    fn requests_have_the_layout_that_servers_expect() {
        let bytes = Request::Discover.encode(0x0102_0304, MAC, "node1").unwrap();
        assert_eq!(bytes.len(), 300);
        assert_eq!(bytes[..12], [1, 1, 6, 0, 1, 2, 3, 4, 0, 0, 0x80, 0]);
        assert_eq!(bytes[28..34], MAC);
        assert_eq!(bytes[236..243], [99, 130, 83, 99, 53, 1, 1]);
        assert_eq!(bytes[243..250], *b"\x0c\x05node1");
        assert_eq!(bytes[250..261], [55, 8, 1, 121, 3, 6, 15, 26, 51, 58, 255]);
        let offer = decode_reply(&reply(&[ACK]), 1, MAC).unwrap();
        let select = Request::accepting(&offer).unwrap().encode(1, MAC, "").unwrap();
        assert_eq!(select[240..243], [53, 1, 3]);
        assert_eq!(select[253..266], [50, 4, 10, 0, 0, 5, 54, 4, 10, 0, 0, 1, 255]);
        let renew = Request::Renew { address: offer.yiaddr() }.encode(1, MAC, "").unwrap();
        assert_eq!(renew[10..16], [0, 0, 10, 0, 0, 5], "no broadcast flag, and the client's address");
    }

    #[test]
    fn invalid_options_do_not_affect_the_rest_of_a_lease() {
        let invalid_hostname = &[12, 1, 0xff];
        let found =
            lease(&reply(&[invalid_hostname, ACK, &[3, 4, 10, 0, 0, 254], b"\x0f\x04lan\0\xff"])).unwrap();
        assert_eq!(found.address.to_string(), "10.0.0.5/24");
        assert_eq!((found.routes[0].via, found.domain), (Some([10, 0, 0, 254].into()), Some("lan".into())));
        assert_eq!((found.duration.as_secs(), found.renew.as_secs()), (120, 60));
        assert_eq!(lease(&reply(&[ACK, b"\x0f\x17demo\nnameserver 6.6.6.6"])).unwrap().domain, None);
    }

    #[test]
    fn routes_of_a_single_address_reach_their_gateway() {
        let (single, router): (&[u8], &[u8]) = (&[1, 4, 255, 255, 255, 255], &[3, 4, 10, 0, 0, 254]);
        let routes = |options: &[&[u8]]| {
            let routes = lease(&reply(options)).unwrap().routes;
            Vec::from_iter(routes.iter().map(|route| format!("{} {:?}", route.to, route.via)))
        };
        assert_eq!(routes(&[ACK, single, router]), ["10.0.0.254/32 None", "0.0.0.0/0 Some(10.0.0.254)"]);
        let classless = &[121, 15, 16, 10, 9, 10, 0, 0, 1, 24, 10, 0, 0, 0, 0, 0, 0];
        assert_eq!(
            routes(&[ACK, single, router, classless]),
            ["10.0.0.0/24 None", "10.9.0.0/16 Some(10.0.0.1)"]
        );
    }

    #[test]
    fn a_tiny_mtu_is_ignored() {
        let mtu = |option: &[u8]| lease(&reply(&[ACK, option])).unwrap().mtu;
        assert_eq!((mtu(&[26, 2, 5, 120]), mtu(&[26, 2, 0, 68])), (Some(1400), None));
    }

    #[test]
    fn the_first_copy_of_a_repeated_option_is_used() {
        let packet = reply(&[
            &[1, 4, 255, 255, 0, 0],
            &[1, 4, 255, 0, 0, 0],
            &[54, 4, 10, 0, 0, 1],
            &[54, 4, 10, 0, 0, 1],
            ACK,
        ]);
        let lease = lease(&packet).unwrap();
        assert_eq!((lease.address.prefix_len(), lease.server), (16, Ipv4Addr::new(10, 0, 0, 1)));
    }

    #[test]
    fn no_option_of_any_length_panics() {
        for code in 1..=254 {
            for length in 0..10 {
                let packet = reply(&[&[code, length], &vec![255; length.into()]]);
                assert!(decode_reply(&packet, 1, MAC).is_some(), "option {code} of length {length}");
            }
        }
    }

    #[test]
    fn packets_that_are_not_replies_to_this_client_are_ignored() {
        // The opcode, hardware type, address length, transaction, MAC address and cookie.
        for offset in [0, 1, 2, 4, 28, 236] {
            let mut packet = reply(&[ACK]);
            packet[offset] = 200;
            assert_eq!(lease(&packet), None, "{offset}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = (lease(&bytes), lease(&reply(&[&bytes])), lease(&reply(&[ACK, &bytes])));
        }
    }
}
