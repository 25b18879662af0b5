//! Builds the client's DHCPv4 messages and interprets the server's replies, using `dhcproto` for the wire format.

use dhcproto::{
    Decodable, Encodable,
    v4::{DhcpOption, Flags, HType, MAGIC, MIN_PACKET_SIZE, Message, MessageType, Opcode, OptionCode},
};
use ipnet::Ipv4Net;
use std::{net::Ipv4Addr, time::Duration};

/// Size of the fixed fields and the magic cookie, which precede the options.
const HEADER_BYTES: usize = 240;
/// Shorter leases are extended to this, so that a misconfigured server cannot cause a busy loop.
const MIN_LEASE: Duration = Duration::from_secs(30);

/// Only these options are decoded, because `dhcproto` can panic on others that have the wrong length.
const USED_OPTIONS: [OptionCode; 8] = [
    OptionCode::MessageType,
    OptionCode::ServerIdentifier,
    OptionCode::SubnetMask,
    OptionCode::Router,
    OptionCode::DomainNameServer,
    OptionCode::DomainName,
    OptionCode::AddressLeaseTime,
    OptionCode::Renewal,
];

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
        use OptionCode::{AddressLeaseTime, DomainName, DomainNameServer, Renewal, Router, SubnetMask};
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
        let parameters = vec![SubnetMask, Router, DomainNameServer, DomainName, AddressLeaseTime, Renewal];
        options.push(DhcpOption::ParameterRequestList(parameters));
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
        if USED_OPTIONS.contains(&code)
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
    /// Default gateways.
    pub routers: Vec<Ipv4Addr>,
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
        Some(Self {
            address: Ipv4Net::with_netmask(ack.yiaddr(), mask).ok()?,
            routers: option!(ack, Router).cloned().unwrap_or_default(),
            nameservers: option!(ack, DomainNameServer).cloned().unwrap_or_default(),
            domain: domain.map(str::to_owned),
            server: *option!(ack, ServerIdentifier)?,
            duration,
            renew: option!(ack, Renewal).map_or(duration / 2, seconds).clamp(MIN_LEASE / 2, duration),
        })
    }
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
        assert_eq!(bytes[250..259], [55, 6, 1, 3, 6, 15, 51, 58, 255]);
        let offer = decode_reply(&reply(&[ACK]), 1, MAC).unwrap();
        let select = Request::accepting(&offer).unwrap().encode(1, MAC, "").unwrap();
        assert_eq!(select[240..243], [53, 1, 3]);
        assert_eq!(select[251..264], [50, 4, 10, 0, 0, 5, 54, 4, 10, 0, 0, 1, 255]);
        let renew = Request::Renew { address: offer.yiaddr() }.encode(1, MAC, "").unwrap();
        assert_eq!(renew[10..16], [0, 0, 10, 0, 0, 5], "no broadcast flag, and the client's address");
    }

    #[test]
    fn invalid_options_do_not_affect_the_rest_of_a_lease() {
        let invalid_hostname = &[12, 1, 0xff];
        let found =
            lease(&reply(&[invalid_hostname, ACK, &[3, 4, 10, 0, 0, 254], b"\x0f\x04lan\0\xff"])).unwrap();
        assert_eq!(found.address.to_string(), "10.0.0.5/24");
        assert_eq!((found.routers, found.domain), (vec![[10, 0, 0, 254].into()], Some("lan".into())));
        assert_eq!((found.duration.as_secs(), found.renew.as_secs()), (120, 60));
        assert_eq!(lease(&reply(&[ACK, b"\x0f\x17demo\nnameserver 6.6.6.6"])).unwrap().domain, None);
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
