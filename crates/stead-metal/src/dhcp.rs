//! A proxyDHCP server (Intel PXE specification 2.1, section 2.2.3). It gives PXE firmware a boot file name, while the
//! network's own DHCP server assigns the addresses.
//!
//! [`answer`] builds replies without side effects, and [`serve`] runs the sockets.

use crate::{Event, EventSink, ServeError, tftp};
use dhcproto::{
    Decodable, Encodable, Encoder,
    v4::{DhcpOption, Message, MessageType, Opcode, OptionCode, borrowed},
};
use rustix::{
    io::Errno,
    net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt::set_socket_reuseaddr},
};
use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};
use stead_core::MacAddress;
use tokio::net::UdpSocket;

/// The DHCP server port, which receives the firmware's broadcasts.
const DHCP_SERVER_PORT: u16 = 67;
/// The PXE boot server port, which receives the follow-up request.
pub const BOOT_SERVER_PORT: u16 = 4011;
const DHCP_CLIENT_PORT: u16 = 68;
/// The vendor class identifier used by both PXE clients and servers.
const PXE: &[u8] = b"PXEClient";
/// The vendor class identifier of UEFI HTTP boot (UEFI specification, section 24.7).
const HTTP: &[u8] = b"HTTPClient";
/// The architecture code of UEFI HTTP boot on amd64.
const HTTP_AMD64: u16 = 16;
/// The option in which iPXE lists its features, and the code for HTTP in that list.
const IPXE_FEATURES: u8 = 175;
const IPXE_HTTP: u8 = 19;
/// The user class that iPXE sends.
const IPXE: &[u8] = b"iPXE";
/// Vendor options that make the client boot the named file without further discovery (PXE_DISCOVERY_CONTROL, bit 3).
const SKIP_DISCOVERY: [u8; 4] = [6, 1, 8, 255];
/// Options that determine the reply.
const INSPECTED: [OptionCode; 5] = [
    OptionCode::MessageType,
    OptionCode::ClassIdentifier,
    OptionCode::ClientSystemArchitecture,
    OptionCode::UserClass,
    OptionCode::Unknown(IPXE_FEATURES),
];
/// Options that a reply repeats (RFC 4578, section 2.3; RFC 6842; RFC 3046, section 2.2).
const ECHOED: [OptionCode; 3] =
    [OptionCode::ClientMachineIdentifier, OptionCode::ClientIdentifier, OptionCode::RelayAgentInformation];
/// Size of the fields before the options, including the magic cookie.
const HEADER_BYTES: usize = 240;
/// Position of the relay's address (`giaddr`) in a message.
const GIADDR: std::ops::Range<usize> = 24..28;
/// How long UEFI firmware may take to download and start iPXE.
const IPXE_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum BOOTP message size. Some firmware drops shorter messages.
const MIN_MESSAGE_BYTES: usize = 300;
/// Maximum length of the boot file name field.
const MAX_FILE_NAME: usize = 127;

/// The boot information that the server offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// This server's address.
    pub server: Ipv4Addr,
    /// The URL of the iPXE script. The iPXE binaries are next to it.
    pub script: String,
}

/// Decodes the header and the options that [`answer`] uses, and skips options that are invalid. Other options are not
/// decoded, because `dhcproto` can panic on some that have the wrong length.
fn decode(message: &[u8]) -> Option<Message> {
    let options = borrowed::Message::new(message).ok()?.opts();
    let mut request = Message::from_bytes(&message[..HEADER_BYTES]).ok()?;
    let used = options.filter(|option| INSPECTED.contains(&option.code()) || ECHOED.contains(&option.code()));
    for option in used.filter_map(|option| option.into_option().ok()) {
        request.opts_mut().insert(option);
    }
    Some(request)
}

/// Builds the reply to a message received on `port`. Returns the client's MAC address, the boot file name and the
/// encoded reply, or `None` if the message is not a PXE request.
pub fn answer(message: &[u8], port: u16, offer: &Offer) -> Option<(MacAddress, String, Vec<u8>)> {
    let request = decode(message)?;
    // Accept only Ethernet addresses. dhcproto panics if `hlen` exceeds the field's size.
    if request.opcode() != Opcode::BootRequest || request.hlen() != 6 {
        return None;
    }
    let mac = MacAddress(request.chaddr().try_into().ok()?);
    let kind = match request.opts().msg_type()? {
        MessageType::Discover => MessageType::Offer,
        // Answer requests only on the boot server port. A request on port 67 is for an address lease, which the
        // network's own DHCP server handles.
        MessageType::Request if port == BOOT_SERVER_PORT => MessageType::Ack,
        _ => return None,
    };
    let DhcpOption::ClassIdentifier(class) = request.opts().get(OptionCode::ClassIdentifier)? else {
        return None;
    };
    let class = [PXE, HTTP].into_iter().find(|known| class.starts_with(known))?;
    let architecture = match request.opts().get(OptionCode::ClientSystemArchitecture) {
        Some(DhcpOption::ClientSystemArchitecture(architecture)) => architecture.0,
        _ => 0,
    };
    let runs_scripts = is_ipxe_with_http(&request);
    let file = match class {
        _ if runs_scripts => offer.script.clone(),
        HTTP if architecture == HTTP_AMD64 => {
            format!("{}/{}", offer.script.rsplit_once('/')?.0, tftp::FOR_UEFI)
        }
        HTTP => return None,
        _ => ipxe_binary(architecture)?.to_owned(),
    };
    if file.len() > MAX_FILE_NAME {
        return None;
    }
    let mut reply = Message::new_with_id(
        request.xid(),
        if kind == MessageType::Ack { request.ciaddr() } else { Ipv4Addr::UNSPECIFIED },
        Ipv4Addr::UNSPECIFIED,
        offer.server,
        request.giaddr(),
        request.chaddr(),
    );
    // The offer has no address to which a relay could forward it.
    let is_relayed = !request.giaddr().is_unspecified();
    let flags = if is_relayed { request.flags().set_broadcast() } else { request.flags() };
    reply.set_opcode(Opcode::BootReply).set_flags(flags).set_fname_str(&file);
    let options = reply.opts_mut();
    options.insert(DhcpOption::MessageType(kind));
    options.insert(DhcpOption::ServerIdentifier(offer.server));
    options.insert(DhcpOption::ClassIdentifier(class.to_vec()));
    // Some UEFI firmware ignores an offer with this option. Without it, UEFI asks again on the boot server port.
    if runs_scripts || architecture == 0 {
        options.insert(DhcpOption::VendorExtensions(SKIP_DISCOVERY.to_vec()));
    }
    for option in ECHOED.iter().filter_map(|code| request.opts().get(*code)) {
        options.insert(option.clone());
    }
    let mut bytes = Vec::new();
    reply.encode(&mut Encoder::new(&mut bytes)).ok()?;
    bytes.resize(bytes.len().max(MIN_MESSAGE_BYTES), 0);
    Some((mac, file, bytes))
}

/// Returns whether the client is an iPXE that can load the script. Some NICs have an iPXE without HTTP in their ROM, and
/// must load the complete one first.
fn is_ipxe_with_http(request: &Message) -> bool {
    let is_ipxe = matches!(request.opts().get(OptionCode::UserClass), Some(DhcpOption::UserClass(class))
        if class.windows(IPXE.len()).any(|part| part == IPXE));
    let Some(DhcpOption::Unknown(features)) = request.opts().get(IPXE_FEATURES.into()) else {
        return is_ipxe;
    };
    let mut rest = features.data();
    while let [code, length, tail @ ..] = rest {
        if *code == IPXE_HTTP {
            return is_ipxe;
        }
        rest = tail.get(usize::from(*length)..).unwrap_or_default();
    }
    false
}

/// Returns the iPXE binary for a client architecture code (see RFC 4578 and the IANA registry). UEFI on amd64 has two
/// codes.
fn ipxe_binary(architecture: u16) -> Option<&'static str> {
    match architecture {
        0 => Some(tftp::FOR_BIOS),
        7 | 9 => Some(tftp::FOR_UEFI),
        _ => None,
    }
}

/// Binds the DHCP server port and the boot server port on an interface.
pub fn listen(interface: &str) -> Result<[UdpSocket; 2], ServeError> {
    let on = |port| {
        let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let socket = match open(address, interface, false) {
            // A DHCP server runs on this host. Share only the broadcasts, so that it still gets all unicast renewals.
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && port == DHCP_SERVER_PORT => {
                open((Ipv4Addr::BROADCAST, port).into(), interface, true)
            }
            opened => opened,
        };
        socket.map_err(|source| match Errno::from_io_error(&source) {
            Some(Errno::NODEV) => ServeError::NoInterface(interface.to_owned()),
            _ => ServeError::Listen { what: "UDP", address, source },
        })
    };
    Ok([on(DHCP_SERVER_PORT)?, on(BOOT_SERVER_PORT)?])
}

/// Answers PXE requests until the future is dropped. Only machines accepted by `is_known` get a reply.
pub async fn serve(
    [first, second]: &[UdpSocket; 2],
    offer: Offer,
    is_known: impl Fn(MacAddress) -> bool,
    emit: &EventSink,
) {
    let awaiting = AwaitingIpxe::default();
    let report = async {
        loop {
            tokio::time::sleep(IPXE_START_TIMEOUT / 12).await;
            awaiting.overdue(Instant::now()).into_iter().for_each(|mac| emit(Event::IpxeNotStarted { mac }));
        }
    };
    tokio::join!(
        report,
        answer_on(first, DHCP_SERVER_PORT, &offer, &is_known, &awaiting, emit),
        answer_on(second, BOOT_SERVER_PORT, &offer, &is_known, &awaiting, emit)
    );
}

fn open(address: SocketAddr, interface: &str, is_shared: bool) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket =
        UdpSocket::from_std(socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?.into())?;
    // Bind to the interface first, so that servers on other interfaces do not conflict. Broadcast replies then also go
    // out on the network that the request came from.
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.set_broadcast(true)?;
    set_socket_reuseaddr(&socket, is_shared)?;
    bind(&socket, &address)?;
    Ok(socket)
}

async fn answer_on(
    socket: &UdpSocket,
    port: u16,
    offer: &Offer,
    is_known: &impl Fn(MacAddress) -> bool,
    awaiting: &AwaitingIpxe,
    emit: &EventSink,
) {
    let mut message = [0; 1500];
    loop {
        // Ignore receive errors. They only report that an earlier reply could not be delivered.
        let Ok((length, from)) = socket.recv_from(&mut message).await else { continue };
        let Some((mac, file, bytes)) = answer(&message[..length], port, offer) else { continue };
        if !is_known(mac) {
            continue;
        }
        if socket.send_to(&bytes, destination(from, &bytes)).await.is_ok() {
            awaiting.offered(mac, &file, Instant::now());
            emit(Event::Offered { mac, file });
        }
    }
}

/// Returns where to send `reply` (RFC 2131, section 4.1).
fn destination(from: SocketAddr, reply: &[u8]) -> SocketAddr {
    match (reply.get(GIADDR), from) {
        (Some(&[a, b, c, d]), _) if [a, b, c, d] != [0; 4] => ([a, b, c, d], DHCP_SERVER_PORT).into(),
        (_, SocketAddr::V4(client)) if !client.ip().is_unspecified() => from,
        _ => (Ipv4Addr::BROADCAST, DHCP_CLIENT_PORT).into(),
    }
}

/// The UEFI machines that were offered iPXE and have not run it, with the time of the first offer. `None` means that
/// the machine has been reported.
#[derive(Debug, Default)]
struct AwaitingIpxe(Mutex<BTreeMap<MacAddress, Option<Instant>>>);

impl AwaitingIpxe {
    fn offered(&self, mac: MacAddress, file: &str, now: Instant) {
        let mut machines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if file.ends_with(tftp::FOR_UEFI) {
            machines.entry(mac).or_insert(Some(now));
        } else {
            machines.remove(&mac);
        }
    }

    /// Returns the machines whose time has run out, each only once.
    fn overdue(&self, now: Instant) -> Vec<MacAddress> {
        let mut machines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let expire = |(mac, since): (&MacAddress, &mut Option<Instant>)| {
            since.take_if(|since| now >= *since + IPXE_START_TIMEOUT).map(|_| *mac)
        };
        machines.iter_mut().filter_map(expire).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dhcproto::v4::{Architecture, UnknownOption};
    use proptest::prelude::*;

    fn offer() -> Offer {
        Offer { server: [10, 0, 0, 1].into(), script: "http://10.0.0.1:8080/boot.ipxe".into() }
    }

    fn discover(options: &[DhcpOption]) -> Vec<u8> {
        message(MessageType::Discover, options)
    }

    fn message(kind: MessageType, options: &[DhcpOption]) -> Vec<u8> {
        let zero = Ipv4Addr::UNSPECIFIED;
        let mut message = Message::new_with_id(7, zero, zero, zero, zero, &[2, 0, 0, 0, 0, 1]);
        message.opts_mut().insert(DhcpOption::MessageType(kind));
        for option in options {
            message.opts_mut().insert(option.clone());
        }
        let mut bytes = Vec::new();
        message.encode(&mut Encoder::new(&mut bytes)).unwrap();
        bytes
    }

    fn class() -> DhcpOption {
        DhcpOption::ClassIdentifier(b"PXEClient:Arch:00007:UNDI:003016".to_vec())
    }

    #[test]
    fn firmware_gets_ipxe_and_ipxe_its_script() {
        let architecture = |n| DhcpOption::ClientSystemArchitecture(Architecture(n));
        let ipxe = DhcpOption::UserClass(b"iPXE".to_vec());
        let features =
            |list: &[u8]| DhcpOption::Unknown(UnknownOption::new(IPXE_FEATURES.into(), list.into()));
        for (options, file) in [
            (vec![class(), architecture(0)], "undionly.kpxe"),
            (vec![class(), architecture(7)], "ipxe.efi"),
            (vec![class(), ipxe.clone(), features(&[21, 1, 19])], "undionly.kpxe"),
            (vec![class(), ipxe.clone(), features(&[21, 1, 1, 19, 1, 1])], "http://10.0.0.1:8080/boot.ipxe"),
            (
                vec![DhcpOption::ClassIdentifier(HTTP.into()), architecture(16)],
                "http://10.0.0.1:8080/ipxe.efi",
            ),
            (vec![class(), architecture(7), ipxe], "http://10.0.0.1:8080/boot.ipxe"),
        ] {
            let (mac, offered, bytes) = answer(&discover(&options), DHCP_SERVER_PORT, &offer()).unwrap();
            assert_eq!((mac.to_string().as_str(), offered.as_str()), ("02:00:00:00:00:01", file));
            let message = Message::from_bytes(&bytes).unwrap();
            assert_eq!(message.opts().msg_type(), Some(MessageType::Offer));
            assert_eq!((message.xid(), message.siaddr()), (7, offer().server));
            // The offer assigns no address.
            assert!(message.yiaddr().is_unspecified() && bytes.len() >= 300);
        }
        // An ARM client is not supported.
        assert_eq!(answer(&discover(&[class(), architecture(11)]), DHCP_SERVER_PORT, &offer()), None);
    }

    #[test]
    fn a_malformed_option_does_not_hide_later_options() {
        // The network interface (94) and the domain name (81) are too short, and the host name (12) is not UTF-8.
        for malformed in [&[94, 2, 1, 3][..], &[81, 0], &[12, 1, 0xff]] {
            let mut request = discover(&[class()]);
            request.splice(HEADER_BYTES..HEADER_BYTES, malformed.iter().copied());
            let (_, file, _) = answer(&request, DHCP_SERVER_PORT, &offer()).unwrap();
            assert_eq!(file, "undionly.kpxe");
        }
    }

    #[test]
    fn a_relayed_request_is_answered_through_the_relay() {
        let id = DhcpOption::ClientIdentifier(vec![1, 2, 0, 0, 0, 0, 1]);
        let mut request = discover(&[class(), id.clone()]);
        let direct = answer(&request, DHCP_SERVER_PORT, &offer()).unwrap().2;
        assert_eq!(destination(([0; 4], 68).into(), &direct).to_string(), "255.255.255.255:68");
        request[GIADDR].copy_from_slice(&[10, 0, 7, 1]);
        let circuit = [82, 4, 1, 2, 0, 9];
        request.splice(request.len() - 1.., circuit.into_iter().chain([255]));
        let bytes = answer(&request, DHCP_SERVER_PORT, &offer()).unwrap().2;
        assert_eq!(destination(([10, 0, 0, 254], 67).into(), &bytes).to_string(), "10.0.7.1:67");
        let reply = Message::from_bytes(&bytes).unwrap();
        assert!(reply.flags().broadcast() && bytes.windows(6).any(|option| option == circuit));
        assert_eq!(reply.opts().get(OptionCode::ClientIdentifier), Some(&id));
    }

    #[test]
    fn firmware_that_never_starts_ipxe_is_reported_once() {
        let (awaiting, start) = (AwaitingIpxe::default(), Instant::now());
        let (stuck, fine) = (MacAddress([2, 0, 0, 0, 0, 1]), MacAddress([2, 0, 0, 0, 0, 2]));
        for (mac, file) in [(stuck, "ipxe.efi"), (fine, "ipxe.efi"), (fine, &offer().script)] {
            awaiting.offered(mac, file, start);
        }
        assert_eq!(awaiting.overdue(start), []);
        // Firmware that retries must not postpone or repeat the report.
        for (minutes, expected) in [(1, &[stuck][..]), (5, &[])] {
            let now = start + IPXE_START_TIMEOUT * minutes;
            awaiting.offered(stuck, "ipxe.efi", now);
            assert_eq!(awaiting.overdue(now), expected);
        }
    }

    #[test]
    fn non_pxe_messages_are_ignored() {
        assert_eq!(answer(&discover(&[]), DHCP_SERVER_PORT, &offer()), None);
        let phone = DhcpOption::ClassIdentifier(b"android-dhcp-13".to_vec());
        assert_eq!(answer(&discover(&[phone]), DHCP_SERVER_PORT, &offer()), None);
        let mut long_address = discover(&[class()]);
        long_address[2] = 200;
        assert_eq!(answer(&long_address, DHCP_SERVER_PORT, &offer()), None);
        // A DHCP request message is answered only on the boot server port.
        let request = message(MessageType::Request, &[class()]);
        assert_eq!(answer(&request, DHCP_SERVER_PORT, &offer()), None);
        assert!(answer(&request, BOOT_SERVER_PORT, &offer()).is_some());
    }

    proptest! {
        #[test]
        fn arbitrary_messages_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600), at in 0usize..300, byte: u8) {
            let _ = answer(&bytes, BOOT_SERVER_PORT, &offer());
            let mut damaged = discover(&[class()]);
            if let Some(place) = damaged.get_mut(at) {
                *place = byte;
            }
            let _ = answer(&damaged, DHCP_SERVER_PORT, &offer());
        }
    }
}
