//! Serves a machine's metadata at 169.254.169.254, the standard cloud metadata address, for backends that have no such
//! service.
//!
//! A small TCP/IP stack sits between the machine's NIC and its network, and runs only the [`http`] server.

pub mod http;

use serde_json::Value;
use smoltcp::{
    iface::{Config, Interface, SocketHandle, SocketSet},
    phy::{Device, DeviceCapabilities, RxToken, TxToken},
    socket::tcp::{Socket, SocketBuffer, State},
    time::Instant,
    wire::{EthernetAddress, IpCidr},
};
use std::{collections::VecDeque, fs, io, net::Ipv4Addr, path::Path, time::Duration};
use tokio::{sync::mpsc, time::timeout};

pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
/// The service's MAC address, the same as in Firecracker.
const MAC: [u8; 6] = [0x06, 0x01, 0x23, 0x45, 0x67, 0x01];
/// The limit on concurrent connections. Further connections are refused.
const MAX_CONNECTIONS: usize = 16;
/// The size limit of a request's headers, in bytes.
const REQUEST_BYTES: usize = 8 << 10;
/// The size of each connection's send buffer, in bytes.
const SEND_BYTES: usize = 16 << 10;
/// The maximum frame size, including the Ethernet header.
const FRAME_BYTES: usize = 1514;
const IDLE_TIMEOUT: smoltcp::time::Duration = smoltcp::time::Duration::from_secs(10);
/// The longest time between two polls of the TCP stack.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns whether a frame from the machine is for the metadata service: an IP packet to its address, or an ARP request
/// for it.
pub(crate) fn is_for_metadata(frame: &[u8]) -> bool {
    let expected = match frame.get(12..14) {
        // The destination address is at offset 16 of the IP header (RFC 791).
        Some([0x08, 0x00]) => frame.get(30..34),
        // The target address is at offset 24 of the ARP packet (RFC 826).
        Some([0x08, 0x06]) => frame.get(38..42),
        _ => None,
    };
    expected == Some(&ADDRESS.octets())
}

/// A machine's metadata service.
#[derive(Debug)]
pub struct Metadata {
    service: http::Service,
    /// Seeds the TCP sequence numbers.
    seed: u64,
}

impl Metadata {
    /// Loads the metadata from a JSON file.
    pub fn read(path: &Path) -> io::Result<Self> {
        let data: Value = serde_json::from_slice(&fs::read(path)?)?;
        Ok(Self { service: http::Service::new(data), seed: u64::from_ne_bytes(stead_os::random()?) })
    }

    /// Handles incoming frames until the `incoming` channel is closed.
    pub async fn serve(mut self, mut incoming: mpsc::Receiver<Vec<u8>>, outgoing: mpsc::Sender<Vec<u8>>) {
        let mut device = QueueDevice::default();
        let mut config = Config::new(EthernetAddress(MAC).into());
        config.random_seed = self.seed;
        let mut interface = Interface::new(config, &mut device, Instant::now());
        // The machine may have any address, so treat all addresses as on-link.
        interface.update_ip_addrs(|own| {
            // The address list is empty, so this cannot fail.
            let _ = own.push(IpCidr::new(ADDRESS.into(), 0));
        });
        let mut sockets = SocketSet::new(Vec::new());
        let mut connections: Vec<Connection> =
            (0..MAX_CONNECTIONS).map(|_| Connection::new(sockets.add(socket()))).collect();
        loop {
            interface.poll(Instant::now(), &mut device, &mut sockets);
            for connection in &mut connections {
                connection.advance(sockets.get_mut(connection.handle), &mut self.service);
            }
            interface.poll(Instant::now(), &mut device, &mut sockets);
            for frame in device.out.drain(..) {
                // If the queue is full, TCP retransmits the frame.
                let _ = outgoing.try_send(frame);
            }
            let pause = interface.poll_delay(Instant::now(), &sockets).map_or(MAX_POLL_INTERVAL, Into::into);
            match timeout(pause.min(MAX_POLL_INTERVAL), incoming.recv()).await {
                Ok(None) => return,
                Ok(Some(mut frame)) => {
                    // The machine may have addressed the frame to its gateway's MAC address.
                    if frame[0] & 1 == 0 {
                        frame[..6].copy_from_slice(&MAC);
                    }
                    device.arrived.push_back(frame);
                }
                Err(_) => {}
            }
        }
    }
}

fn socket() -> Socket<'static> {
    let mut socket =
        Socket::new(SocketBuffer::new(vec![0; REQUEST_BYTES]), SocketBuffer::new(vec![0; SEND_BYTES]));
    socket.set_timeout(Some(IDLE_TIMEOUT));
    socket
}

/// A connection slot, reused for successive connections.
#[derive(Debug)]
struct Connection {
    handle: SocketHandle,
    request: Vec<u8>,
    /// The unsent part of the response.
    response: Option<VecDeque<u8>>,
}

impl Connection {
    fn new(handle: SocketHandle) -> Self {
        Self { handle, request: Vec::new(), response: None }
    }

    fn advance(&mut self, socket: &mut Socket<'static>, service: &mut http::Service) {
        if socket.state() == State::TimeWait {
            // Skip TIME-WAIT, which would block this slot for ten seconds.
            *socket = self::socket();
        }
        if socket.state() == State::Closed {
            (self.request, self.response) = (Vec::new(), None);
            // Listening fails only on port 0.
            let _ = socket.listen(http::PORT);
            return;
        }
        if self.response.is_none() {
            let _ = socket.recv(|bytes| (bytes.len(), self.request.extend_from_slice(bytes)));
            self.response = service.handle(&self.request, REQUEST_BYTES).map(Into::into);
        }
        let Some(answer) = &mut self.response else {
            // The client closed its side without completing a request.
            if socket.state() == State::CloseWait {
                socket.close();
            }
            return;
        };
        while let (left @ [_, ..], true) = (answer.as_slices().0, socket.can_send()) {
            match socket.send_slice(left) {
                Ok(sent) => drop(answer.drain(..sent)),
                Err(_) => return,
            }
        }
        if answer.is_empty() {
            socket.close();
        }
    }
}

/// A smoltcp device backed by in-memory frame queues.
#[derive(Debug, Default)]
struct QueueDevice {
    arrived: VecDeque<Vec<u8>>,
    out: Vec<Vec<u8>>,
}

struct RxFrame(Vec<u8>);

impl RxToken for RxFrame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

struct TxQueue<'c>(&'c mut Vec<Vec<u8>>);

impl TxToken for TxQueue<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.0.push(frame);
        result
    }
}

impl Device for QueueDevice {
    type RxToken<'a> = RxFrame;
    type TxToken<'a> = TxQueue<'a>;

    fn receive(&mut self, _: Instant) -> Option<(RxFrame, TxQueue<'_>)> {
        Some((RxFrame(self.arrived.pop_front()?), TxQueue(&mut self.out)))
    }
    fn transmit(&mut self, _: Instant) -> Option<TxQueue<'_>> {
        Some(TxQueue(&mut self.out))
    }
    fn capabilities(&self) -> DeviceCapabilities {
        let mut all = DeviceCapabilities::default();
        all.max_transmission_unit = FRAME_BYTES;
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use smoltcp::{iface::SocketSet as Set, wire::IpAddress};

    /// Uses a second smoltcp stack as the machine's side of the connection.
    #[tokio::test(flavor = "current_thread")]
    async fn serves_more_requests_than_connection_slots() {
        let (incoming, asked) = mpsc::channel(64);
        let (outgoing, mut answered) = mpsc::channel(64);
        tokio::spawn(
            Metadata { service: http::Service::new(json!({"a": "b".repeat(200_000)})), seed: 1 }
                .serve(asked, outgoing),
        );
        let mut device = QueueDevice::default();
        let config = Config::new(EthernetAddress([2, 0, 0, 0, 0, 1]).into());
        let mut interface = Interface::new(config, &mut device, Instant::now());
        interface.update_ip_addrs(|own| own.push(IpCidr::new(IpAddress::v4(10, 0, 2, 15), 0)).unwrap());
        let mut sockets = Set::new(Vec::new());
        let mut token = String::new();
        for round in 0..2 * MAX_CONNECTIONS as u16 {
            let handle = sockets.add(socket());
            let client = sockets.get_mut::<Socket<'_>>(handle);
            client.connect(interface.context(), (ADDRESS, http::PORT), 50_000 + round).unwrap();
            let request = match token.is_empty() {
                true => {
                    "PUT /latest/api/token HTTP/1.1\r\nX-metadata-token-ttl-seconds: 60\r\n\r\n".to_owned()
                }
                false => format!("GET /a HTTP/1.1\r\nX-metadata-token: {token}\r\n\r\n"),
            };
            let (mut sent, mut got) = (false, Vec::new());
            loop {
                interface.poll(Instant::now(), &mut device, &mut sockets);
                for frame in device.out.drain(..) {
                    assert!(is_for_metadata(&frame));
                    incoming.send(frame).await.unwrap();
                }
                let client = sockets.get_mut::<Socket<'_>>(handle);
                if !sent && client.can_send() {
                    client.send_slice(request.as_bytes()).unwrap();
                    sent = true;
                    continue;
                }
                let _ = client.recv(|bytes| (bytes.len(), got.extend_from_slice(bytes)));
                if sent && !client.may_recv() {
                    client.close();
                    interface.poll(Instant::now(), &mut device, &mut sockets);
                    break;
                }
                let pause =
                    interface.poll_delay(Instant::now(), &sockets).map_or(MAX_POLL_INTERVAL, Into::into);
                if let Ok(frame) = timeout(pause.min(Duration::from_millis(50)), answered.recv()).await {
                    device.arrived.push_back(frame.unwrap());
                }
            }
            let text = String::from_utf8(got).unwrap();
            let (head, body) = text.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with("HTTP/1.1 200"), "{head}");
            if token.is_empty() {
                body.clone_into(&mut token);
            } else {
                assert_eq!(body.len(), 200_000);
            }
        }
    }

    #[test]
    fn only_frames_for_the_metadata_address_match() {
        let mut packet = vec![0; 60];
        packet[12..14].copy_from_slice(&[8, 0]);
        assert!(!is_for_metadata(&packet));
        packet[30..34].copy_from_slice(&ADDRESS.octets());
        assert!(is_for_metadata(&packet));
        packet[12..14].copy_from_slice(&[8, 6]);
        assert!(!is_for_metadata(&packet));
        packet[38..42].copy_from_slice(&ADDRESS.octets());
        assert!(is_for_metadata(&packet));
        assert!(!is_for_metadata(&packet[..20]) && !is_for_metadata(&[]));
    }
}
