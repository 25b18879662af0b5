//! Checks whether it is safe to connect to a node address. The address must be on-link, be matched by a specific route,
//! or be in a network that the user has listed as routed.
//!
//! Node addresses are usually private. If only the default route matches such an address, a connection would reach an
//! unrelated host that happens to have the same address. This module asks the kernel which route matches
//! (rtnetlink(7)); it sends no packet.

use ipnet::IpNet;
use rustix::{
    io::Errno,
    net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with},
};
use std::{
    io,
    net::IpAddr,
    os::fd::OwnedFd,
    sync::{Mutex, PoisonError},
};

/// The environment variable that lists prefixes or addresses which may be reached through the default route.
pub const ROUTED_NETWORKS: &str = "STEAD_ROUTED_NETWORKS";

/// A route with a prefix shorter than this counts as a default route. This covers VPN clients, which install
/// `0.0.0.0/1` and `128.0.0.0/1`, or `2000::/3`, in place of a default route.
const SHORTEST_PREFIX: u8 = 7;
/// Lengths of `struct nlmsghdr` and `struct rtmsg`.
const HEADER: usize = 16;
const RTMSG: usize = 12;
/// Asks the kernel to return the matching routing table entry instead of a host route (linux/rtnetlink.h).
const RTM_F_FIB_MATCH: u32 = 0x2000;

/// The reason why a connection was not attempted.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// Only a default route matches.
    #[error("no connection to {0} was attempted: it is not on-link, and only the default route matches it")]
    DefaultRoute(IpAddr),
    /// No route matches, or the matching route rejects packets.
    #[error("no route to {0}")]
    NoRoute(IpAddr),
    /// The kernel could not be queried.
    #[error("cannot look up the route to {address}")]
    Lookup {
        address: IpAddr,
        #[source]
        source: io::Error,
    },
    /// [`ROUTED_NETWORKS`] has an invalid entry.
    #[error("{ROUTED_NETWORKS}: {0:?} is not an address or a prefix such as 10.0.0.0/24")]
    Setting(String),
}

impl RouteError {
    /// Returns a hint that explains how to allow the connection. The hint assumes that the connection is made from the
    /// host's network namespace.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::DefaultRoute(address) => Some(format!(
                "give this host an address in that network or a specific route to it; if the default route \
                 does reach it, set {ROUTED_NETWORKS}={}",
                subnet(*address)
            )),
            Self::NoRoute(_) => Some("give this host an address in that network or a route to it".to_owned()),
            Self::Lookup { .. } | Self::Setting(_) => None,
        }
    }

    /// Converts this into an [`io::Error`] with the hint appended, for callers that cannot report a separate hint.
    pub fn into_io_error_with_hint(self) -> io::Error {
        match self.hint() {
            Some(hint) => io::Error::new(io::ErrorKind::NetworkUnreachable, format!("{self}; {hint}")),
            None => self.into(),
        }
    }
}

impl From<RouteError> for io::Error {
    fn from(error: RouteError) -> Self {
        Self::new(io::ErrorKind::NetworkUnreachable, error)
    }
}

/// Returns the /24 or /64 that contains an address.
pub fn subnet(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 64 }).trunc()
}

/// Parses the [`ROUTED_NETWORKS`] variable, whose entries are separated by commas or spaces.
pub fn routed_networks() -> Result<Vec<IpNet>, RouteError> {
    parse_networks(&std::env::var_os(ROUTED_NETWORKS).unwrap_or_default().to_string_lossy())
}

fn parse_networks(text: &str) -> Result<Vec<IpNet>, RouteError> {
    let parse = |entry: &str| {
        let network = entry.parse().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from));
        network.map_err(|_| RouteError::Setting(entry.chars().take(60).collect()))
    };
    text.split([',', ' ']).filter(|entry| !entry.is_empty()).map(parse).collect()
}

/// Checks a destination against the routing table of the calling thread's network namespace. See [`Routes::check`].
pub fn check(address: IpAddr, routed: &[IpNet]) -> Result<(), RouteError> {
    if address.to_canonical().is_loopback() {
        return Ok(());
    }
    Routes::open().map_err(|source| RouteError::Lookup { address, source })?.check(address, routed)
}

/// A handle to the routing table of the network namespace in which the handle was opened. Any thread can use it.
#[derive(Debug)]
pub struct Routes(Mutex<OwnedFd>);

impl Routes {
    /// Opens the routing table of the calling thread's network namespace. Needs no privileges.
    pub fn open() -> io::Result<Self> {
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        Ok(Self(Mutex::new(socket)))
    }

    /// Allows a destination that is local, on-link or matched by a specific route. The default route is accepted only
    /// for destinations in `routed`.
    pub fn check(&self, address: IpAddr, routed: &[IpNet]) -> Result<(), RouteError> {
        let address = address.to_canonical();
        match self.prefix_len(address).map_err(|source| RouteError::Lookup { address, source })? {
            None => Err(RouteError::NoRoute(address)),
            Some(SHORTEST_PREFIX..) => Ok(()),
            Some(_) if routed.iter().any(|network| network.contains(&address)) => Ok(()),
            Some(_) => Err(RouteError::DefaultRoute(address)),
        }
    }

    /// Returns the prefix length of the route that the kernel would use, or `None` if there is no usable route.
    fn prefix_len(&self, address: IpAddr) -> io::Result<Option<u8>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        send(&*socket, &request(address), SendFlags::empty())?;
        // The kernel queues its reply before `send` returns. Only the headers are needed; the rest is discarded.
        let mut reply = [0; HEADER + RTMSG];
        let (length, _) = recv(&*socket, &mut reply[..], RecvFlags::DONTWAIT)?;
        if length < reply.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if u16::from_ne_bytes([reply[4], reply[5]]) == libc::RTM_NEWROUTE {
            let (dst_len, kind) = (reply[HEADER + 1], reply[HEADER + 7]);
            return Ok([libc::RTN_UNICAST, libc::RTN_LOCAL].contains(&kind).then_some(dst_len));
        }
        let code = i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]);
        let error = io::Error::from_raw_os_error(code.saturating_neg());
        match Errno::from_io_error(&error) {
            // The kernel returns these errors if there is no route, or if the route's type is unreachable, prohibit or
            // blackhole.
            Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS | Errno::INVAL) => Ok(None),
            _ => Err(error),
        }
    }
}

/// Builds an `RTM_GETROUTE` request for a destination.
fn request(address: IpAddr) -> Vec<u8> {
    let (family, octets) = match address {
        IpAddr::V4(address) => (libc::AF_INET, address.octets().to_vec()),
        IpAddr::V6(address) => (libc::AF_INET6, address.octets().to_vec()),
    };
    let attribute = 4 + octets.len();
    [
        &((HEADER + RTMSG + attribute) as u32).to_ne_bytes()[..],
        &libc::RTM_GETROUTE.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        // Sequence number and port.
        &[0; 8],
        &[family as u8, octets.len() as u8 * 8, 0, 0, 0, 0, 0, 0],
        &RTM_F_FIB_MATCH.to_ne_bytes(),
        &(attribute as u16).to_ne_bytes(),
        &libc::RTA_DST.to_ne_bytes(),
        &octets,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::{UnshareFlags, unshare_unsafe};
    use std::process::Command;
    use stead_testkit::{
        skip::{Skip, skip},
        stead_test,
    };

    #[test]
    fn routed_networks_are_prefixes_or_addresses() {
        let parsed = parse_networks("10.0.0.0/24, fd00::1").unwrap();
        assert_eq!(parsed, ["10.0.0.0/24".parse::<IpNet>().unwrap(), "fd00::1/128".parse().unwrap()]);
        assert_eq!(parse_networks("").unwrap(), []);
        assert!(matches!(parse_networks("rack"), Err(RouteError::Setting(_))));
    }

    #[stead_test(host, programs("ip"))]
    fn the_default_route_is_not_a_route_to_a_node() {
        let in_new_namespace = || {
            // SAFETY: only the network namespace is unshared, not the descriptor table.
            #[allow(unsafe_code)]
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.ok()?;
            let ip = |words: &str| Some(Command::new("ip").args(words.split(' ')).status().ok()?.success());
            assert!(ip("link set lo up")?);
            let unrouted = check("10.9.0.2".parse().unwrap(), &[]);
            assert!(matches!(unrouted, Err(RouteError::NoRoute(_))), "{unrouted:?}");
            for words in [
                "link add va type veth peer name vb",
                "link set va up",
                "link set vb up",
                "addr add 10.1.0.1/24 dev va",
                "addr add fd01::1/64 dev va nodad",
                "route add default via 10.1.0.254",
                "route add 128.0.0.0/1 dev va",
                "route add 10.2.0.0/16 via 10.1.0.254",
                "route add blackhole 10.3.0.0/16",
                "route add default via fd01::fe",
                "route add fd02::/64 via fd01::fe",
            ] {
                assert!(ip(words)?, "ip {words}");
            }
            Routes::open().ok()
        };
        let Some(routes) = std::thread::spawn(in_new_namespace).join().unwrap() else {
            skip(Skip::Other("cannot create a network namespace".into()));
        };
        let check =
            |address: &str, routed| routes.check(address.parse().unwrap(), &parse_networks(routed).unwrap());
        for address in
            ["127.0.0.1", "10.1.0.1", "10.1.0.2", "10.2.3.4", "fd01::2", "fd02::2", "::ffff:10.1.0.2"]
        {
            check(address, "").unwrap();
        }
        for address in ["10.9.0.2", "192.168.0.2", "fd09::2", "::ffff:10.9.0.2"] {
            let refused = check(address, "10.8.0.0/24").unwrap_err();
            assert!(matches!(refused, RouteError::DefaultRoute(_)), "{address}: {refused}");
            // The setting that the hint suggests must make the check accept the address.
            let hint = refused.hint().unwrap();
            let routed = parse_networks(hint.rsplit_once('=').unwrap().1).unwrap();
            routes.check(address.parse().unwrap(), &routed).unwrap();
        }
        assert!(matches!(check("10.3.0.1", "10.0.0.0/8"), Err(RouteError::NoRoute(_))));
    }
}
