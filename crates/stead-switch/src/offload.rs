//! Checksum offload and TCP segmentation offload (TSO) for virtio-net.
//!
//! Offloaded frames pass unchanged between two machines that support the offload. For any other receiver,
//! [`Offload::finish`] computes checksums and segments the frame, as a NIC would.

use crate::frame::payload;

/// Size of `struct virtio_net_hdr` (virtio 1.2, 5.1.6). Its last two bytes are `num_buffers`.
pub const VIRTIO_NET_HDR_SIZE: usize = 12;
/// Header flag: the receiver must complete the checksum.
const VIRTIO_NET_HDR_F_NEEDS_CSUM: u8 = 1;
/// Values of `gso_type`.
const VIRTIO_NET_HDR_GSO_TCPV4: u8 = 1;
const VIRTIO_NET_HDR_GSO_TCPV6: u8 = 4;
/// Flag in `gso_type`: the TCP CWR bit is set, and only the first segment may carry it.
const VIRTIO_NET_HDR_GSO_ECN: u8 = 0x80;

/// The minimum segment size, which matches Linux's `TCP_MIN_GSO_SIZE`. Every segment repeats all headers, so tiny
/// segments are expensive.
const MIN_SEGMENT_BYTES: usize = 8;
/// Limit on the headers copied into each segment. Linux reserves 320 bytes (MAX_TCP_HEADER).
const MAX_HEADERS_BYTES: usize = 512;
const ETHERNET_BYTES: usize = 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV4_BYTES: usize = 20;
const IPV6: [u8; 2] = [0x86, 0xdd];
const IPV6_BYTES: usize = 40;
const TCP: u8 = 6;
const TCP_BYTES: usize = 20;
/// Offset of the checksum in the TCP header.
const TCP_CHECKSUM: usize = 16;
/// TCP flags.
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const CWR: u8 = 0x80;

/// The offloads that are still pending for a frame. They have been validated against that frame. The default value has
/// no offloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offload {
    checksum: Option<Checksum>,
    /// The pending segmentation, if any. It can be set only together with a checksum offload.
    segments: Option<Segments>,
}

/// A checksum that still has to be completed. So far, its field holds only the sum of the pseudo-header. Offsets are
/// from the start of the frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Checksum {
    /// `csum_start`. The checksum covers everything from here to the end of the frame.
    start: usize,
    /// `csum_start` plus `csum_offset`.
    field: usize,
}

/// Segmentation parameters for a TCP frame whose payload exceeds one packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Segments {
    /// Offset of the IP header.
    ip: usize,
    /// Offset of the TCP payload.
    data: usize,
    /// `gso_size`: payload bytes per segment. The last segment may be shorter.
    size: usize,
    is_ipv6: bool,
    has_ecn: bool,
}

/// The offloads that a machine accepts on receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GuestOffloads {
    /// VIRTIO_NET_F_GUEST_CSUM.
    pub checksum: bool,
    /// VIRTIO_NET_F_GUEST_TSO4.
    pub tso4: bool,
    /// VIRTIO_NET_F_GUEST_TSO6.
    pub tso6: bool,
    /// VIRTIO_NET_F_GUEST_ECN.
    pub ecn: bool,
}

impl Offload {
    /// Parses a virtio-net header. Returns `None` if it requests an unsupported offload or is inconsistent with the
    /// frame.
    pub fn parse(header: &[u8; VIRTIO_NET_HDR_SIZE], frame: &[u8]) -> Option<Self> {
        let word = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
        let [flags, kind, ..] = *header;
        let (start, field) = (word(6), word(6) + word(8));
        let checksum = (flags & VIRTIO_NET_HDR_F_NEEDS_CSUM != 0).then_some(Checksum { start, field });
        if checksum.is_some() && (start < ETHERNET_BYTES || field + 2 > frame.len()) {
            return None;
        }
        let segments = match kind & !VIRTIO_NET_HDR_GSO_ECN {
            0 => None,
            VIRTIO_NET_HDR_GSO_TCPV4 | VIRTIO_NET_HDR_GSO_TCPV6 => {
                Segments::parse(frame, checksum?, kind, word(4))?
            }
            _ => return None,
        };
        Some(Self { checksum, segments })
    }

    /// Builds the virtio-net header for the receiver, with `num_buffers` set to 1.
    pub fn header(&self) -> [u8; VIRTIO_NET_HDR_SIZE] {
        let mut header = [0; VIRTIO_NET_HDR_SIZE];
        let mut set = |at: usize, value: usize| {
            // The cast is lossless: the values came from 16-bit fields or were range-checked.
            header[at..at + 2].copy_from_slice(&(value as u16).to_le_bytes());
        };
        set(10, 1);
        if let Some(Checksum { start, field }) = self.checksum {
            set(6, start);
            set(8, field - start);
        }
        if let Some(segments) = self.segments {
            set(2, segments.data);
            set(4, segments.size);
        }
        header[0] = if self.checksum.is_some() { VIRTIO_NET_HDR_F_NEEDS_CSUM } else { 0 };
        header[1] = self.segments.map_or(0, |segments| segments.gso_type());
        header
    }

    /// Returns whether the frame needs no further processing.
    pub fn is_none(&self) -> bool {
        self.checksum.is_none()
    }

    /// Returns whether a receiver with the `accepted` offloads can take the frame unchanged.
    pub fn is_supported_by(&self, accepted: GuestOffloads) -> bool {
        let segments = self.segments.is_none_or(|segments| {
            (if segments.is_ipv6 { accepted.tso6 } else { accepted.tso4 })
                && (accepted.ecn || !segments.has_ecn)
        });
        segments && (accepted.checksum || self.checksum.is_none())
    }

    /// Returns the number of packets, and their total size in bytes, that result from segmenting a frame of size
    /// `bytes`.
    pub fn on_wire(&self, bytes: usize) -> (u64, u64) {
        let Some(Segments { data, size, .. }) = self.segments else { return (1, bytes as u64) };
        let packets = (bytes - data).div_ceil(size);
        (packets as u64, (bytes + (packets - 1) * data) as u64)
    }

    /// Completes checksums and segments `frame`, calling `on_packet` for each result. `packet` is scratch space.
    pub fn finish(&self, frame: &[u8], packet: &mut Vec<u8>, mut on_packet: impl FnMut(&[u8])) {
        let Some((checksum, segments)) = self.checksum.zip(self.segments) else {
            packet.clear();
            packet.extend_from_slice(frame);
            if let Some(checksum) = self.checksum {
                checksum.complete(packet);
            }
            return on_packet(packet);
        };
        let (headers, data) = frame.split_at(segments.data);
        let parts = data.chunks(segments.size);
        let last = parts.len() - 1;
        for (number, part) in parts.enumerate() {
            packet.clear();
            packet.extend_from_slice(headers);
            packet.extend_from_slice(part);
            segments.update_ip_header(packet, number);
            let tcp = &mut packet[checksum.start..];
            add(&mut tcp[4..8], number * segments.size);
            if number > 0 {
                tcp[13] &= !CWR;
            }
            if number < last {
                tcp[13] &= !(FIN | PSH);
            }
            // The pseudo-header includes the TCP length, which has changed.
            let (old, new) = (frame.len() - checksum.start, tcp.len());
            let partial = u16::from_be_bytes([tcp[TCP_CHECKSUM], tcp[TCP_CHECKSUM + 1]]);
            let partial = fold(u64::from(partial) + u64::from(!fold(old as u64)) + new as u64);
            tcp[TCP_CHECKSUM..][..2].copy_from_slice(&partial.to_be_bytes());
            checksum.complete(packet);
            on_packet(packet);
        }
    }
}

impl Checksum {
    fn complete(self, frame: &mut [u8]) {
        let sum = match !sum(&frame[self.start..]) {
            // In UDP, zero means "no checksum". 0xffff is the same value in ones' complement.
            0 => 0xffff,
            sum => sum,
        };
        frame[self.field..self.field + 2].copy_from_slice(&sum.to_be_bytes());
    }
}

impl Segments {
    /// Returns `None` if the headers are invalid, and `Some(None)` if the payload fits in one packet.
    fn parse(frame: &[u8], checksum: Checksum, kind: u8, size: usize) -> Option<Option<Self>> {
        let (ip, protocol) = payload(frame)?;
        let (tcp, is_ipv6) = (checksum.start, kind & !VIRTIO_NET_HDR_GSO_ECN == VIRTIO_NET_HDR_GSO_TCPV6);
        let first = *frame.get(ip)?;
        let is_ip = if is_ipv6 {
            protocol == IPV6 && first >> 4 == 6 && tcp >= ip + IPV6_BYTES
        } else {
            let header = usize::from(first & 0xf) * 4;
            protocol == IPV4
                && first >> 4 == 4
                && header >= IPV4_BYTES
                && tcp == ip + header
                && *frame.get(ip + 9)? == TCP
        };
        let header = usize::from(*frame.get(tcp + 12)? >> 4) * 4;
        let data = tcp + header;
        let is_tcp = header >= TCP_BYTES && checksum.field == tcp + TCP_CHECKSUM && data <= frame.len();
        if !is_ip || !is_tcp {
            return None;
        }
        // Each segment's length must fit the IP length field, and the header length must be bounded.
        let longest = usize::from(u16::MAX);
        let fits = size >= MIN_SEGMENT_BYTES && data - ip + size <= longest && data <= MAX_HEADERS_BYTES;
        let segments = Self { ip, data, size, is_ipv6, has_ecn: kind & VIRTIO_NET_HDR_GSO_ECN != 0 };
        fits.then(|| (frame.len() - data > size).then_some(segments))
    }

    fn gso_type(self) -> u8 {
        (if self.is_ipv6 { VIRTIO_NET_HDR_GSO_TCPV6 } else { VIRTIO_NET_HDR_GSO_TCPV4 })
            | if self.has_ecn { VIRTIO_NET_HDR_GSO_ECN } else { 0 }
    }

    /// Updates the IP header of segment `number`: its length, and for IPv4 also its ID and checksum.
    fn update_ip_header(self, packet: &mut [u8], number: usize) {
        let ip = &mut packet[self.ip..];
        let length = ip.len();
        if self.is_ipv6 {
            ip[4..6].copy_from_slice(&((length - IPV6_BYTES) as u16).to_be_bytes());
            return;
        }
        ip[2..4].copy_from_slice(&(length as u16).to_be_bytes());
        add(&mut ip[4..6], number);
        let header = usize::from(ip[0] & 0xf) * 4;
        ip[10..12].fill(0);
        let checksum = !sum(&ip[..header]);
        ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
}

/// Adds to a big-endian field of two or four bytes, with wraparound.
fn add(field: &mut [u8], more: usize) {
    let old = field.iter().fold(0, |number: u32, byte| number << 8 | u32::from(*byte));
    let new = old.wrapping_add(more as u32).to_be_bytes();
    field.copy_from_slice(&new[4 - field.len()..]);
}

/// Computes the ones' complement sum of RFC 1071.
fn sum(bytes: &[u8]) -> u16 {
    // Sum in native byte order, and swap once at the end.
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let word = |bytes: &[u8; 4]| u64::from(u32::from_ne_bytes(*bytes));
    u16::from_be(fold(words.iter().map(word).sum::<u64>() + word(&last)))
}

/// Folds the carries of a sum into 16 bits.
fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    /// A TSO frame as a guest kernel would send it.
    #[derive(Debug, Clone)]
    pub(crate) struct TsoFrame {
        pub is_ipv6: bool,
        pub tags: Vec<u16>,
        pub ip_options: usize,
        pub tcp_options: usize,
        pub id: u16,
        pub sequence: u32,
        pub flags: u8,
        pub size: u16,
        pub data: Vec<u8>,
    }

    impl TsoFrame {
        pub(crate) fn new(data: usize) -> Self {
            let data = (0..data).map(|n| n as u8).collect();
            let (tags, size) = (Vec::new(), 1448);
            let (is_ipv6, ip_options, tcp_options, id, sequence, flags) = (false, 0, 3, 7, 9, PSH);
            Self { is_ipv6, tags, ip_options, tcp_options, id, sequence, flags, size, data }
        }

        /// Returns the virtio-net header and the frame.
        pub(crate) fn encode(&self) -> ([u8; VIRTIO_NET_HDR_SIZE], Vec<u8>) {
            let mut frame = [[2, 0, 0, 0, 0, 2], [2, 0, 0, 0, 0, 1]].concat();
            for tag in &self.tags {
                frame.extend([[0x81, 0x00], tag.to_be_bytes()].concat());
            }
            frame.extend(if self.is_ipv6 { IPV6 } else { IPV4 });
            let tcp_bytes = TCP_BYTES + 4 * self.tcp_options + self.data.len();
            let ip = frame.len();
            if self.is_ipv6 {
                frame.extend([0x60, 0, 0, 0]);
                frame.extend((tcp_bytes as u16).to_be_bytes());
                frame.extend([TCP, 64]);
                frame.extend((0..32).map(|n| n * 7));
            } else {
                frame.extend([0x45 + self.ip_options as u8, 0]);
                frame.extend(((IPV4_BYTES + 4 * self.ip_options + tcp_bytes) as u16).to_be_bytes());
                frame.extend(self.id.to_be_bytes());
                frame.extend([0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
                frame.extend(vec![1; 4 * self.ip_options]);
                let checksum = !plain_sum(&frame[ip..]);
                frame[ip + 10..ip + 12].copy_from_slice(&checksum.to_be_bytes());
            }
            let tcp = frame.len();
            let partial = pseudo_header(&frame[ip..], tcp_bytes);
            frame.extend([0x13, 0x88, 0x13, 0x89]);
            frame.extend(self.sequence.to_be_bytes());
            frame.extend([0, 0, 0, 1, (5 + self.tcp_options as u8) << 4, self.flags, 1, 0]);
            frame.extend(partial.to_be_bytes());
            frame.extend(vec![1; 2 + 4 * self.tcp_options]);
            let headers = frame.len();
            frame.extend(&self.data);
            let mut header = [0; VIRTIO_NET_HDR_SIZE];
            let kind = if self.is_ipv6 { VIRTIO_NET_HDR_GSO_TCPV6 } else { VIRTIO_NET_HDR_GSO_TCPV4 };
            header[..2].copy_from_slice(&[
                VIRTIO_NET_HDR_F_NEEDS_CSUM,
                kind | if self.flags & CWR != 0 { VIRTIO_NET_HDR_GSO_ECN } else { 0 },
            ]);
            for (at, value) in [(2, headers), (4, self.size.into()), (6, tcp), (8, TCP_CHECKSUM), (10, 1)] {
                header[at..at + 2].copy_from_slice(&(value as u16).to_le_bytes());
            }
            (header, frame)
        }
    }

    /// A straightforward RFC 1071 sum, as the reference implementation.
    fn plain_sum(bytes: &[u8]) -> u16 {
        let mut sum = 0;
        for pair in bytes.chunks(2) {
            sum += u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u32::from(*low));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    fn pseudo_header(ip: &[u8], tcp_bytes: usize) -> u16 {
        let addresses = if ip[0] >> 4 == 6 { &ip[8..40] } else { &ip[12..20] };
        plain_sum(&[addresses, &[0, TCP], &(tcp_bytes as u16).to_be_bytes()].concat())
    }

    /// Verifies a packet's lengths and checksums, and returns its IP ID, sequence number, flags and payload.
    pub(crate) fn received(packet: &[u8]) -> (u16, u32, u8, Vec<u8>) {
        let (ip, protocol) = payload(packet).unwrap();
        let ip = &packet[ip..];
        let (header, id) = if protocol == IPV6 {
            assert_eq!(usize::from(u16::from_be_bytes([ip[4], ip[5]])), ip.len() - IPV6_BYTES);
            (IPV6_BYTES, 0)
        } else {
            assert_eq!(usize::from(u16::from_be_bytes([ip[2], ip[3]])), ip.len());
            let header = usize::from(ip[0] & 0xf) * 4;
            assert_eq!(plain_sum(&ip[..header]), 0xffff, "invalid IPv4 checksum");
            (header, u16::from_be_bytes([ip[4], ip[5]]))
        };
        let tcp = &ip[header..];
        let pseudo = pseudo_header(ip, tcp.len());
        assert_eq!(plain_sum(&[&pseudo.to_be_bytes(), tcp].concat()), 0xffff, "invalid TCP checksum");
        let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
        (id, sequence, tcp[13], tcp[usize::from(tcp[12] >> 4) * 4..].to_vec())
    }

    fn finished(offload: &Offload, frame: &[u8]) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        offload.finish(frame, &mut Vec::new(), |packet| packets.push(packet.to_vec()));
        packets
    }

    fn large() -> impl Strategy<Value = TsoFrame> {
        let headers = (any::<bool>(), vec(0u16..4096, 0..3), 0usize..=10, 0usize..=10);
        let numbers = (any::<u16>(), any::<u32>(), any::<u8>(), 8u16..9000);
        (headers, numbers, vec(any::<u8>(), 0..20_000)).prop_map(
            |((is_ipv6, tags, ip_options, tcp_options), (id, sequence, flags, size), data)| {
                let ip_options = if is_ipv6 { 0 } else { ip_options };
                TsoFrame { is_ipv6, tags, ip_options, tcp_options, id, sequence, flags, size, data }
            },
        )
    }

    proptest! {
        #[test]
        fn packets_have_all_the_data_and_are_valid(large in large()) {
            let (header, frame) = large.encode();
            let offload = Offload::parse(&header, &frame).unwrap();
            let packets = finished(&offload, &frame);
            let bytes = packets.iter().map(Vec::len).sum::<usize>();
            prop_assert_eq!(offload.on_wire(frame.len()), (packets.len() as u64, bytes as u64));
            let (mut data, last) = (Vec::new(), packets.len() - 1);
            for (number, packet) in packets.iter().enumerate() {
                let (id, sequence, flags, part) = received(packet);
                prop_assert!(part.len() <= large.size.into());
                prop_assert_eq!(id, if large.is_ipv6 { 0 } else { large.id.wrapping_add(number as u16) });
                prop_assert_eq!(sequence, large.sequence.wrapping_add(data.len() as u32));
                let missing = if number == 0 { 0 } else { CWR } | if number == last { 0 } else { FIN | PSH };
                prop_assert_eq!(flags, large.flags & !missing);
                data.extend(part);
            }
            prop_assert_eq!(&data, &large.data);
            // The header round-trips.
            prop_assert_eq!(Offload::parse(&offload.header(), &frame), Some(offload));
        }

        /// The guest controls both the header and the frame.
        #[test]
        fn arbitrary_headers_are_rejected_or_processed(header: [u8; VIRTIO_NET_HDR_SIZE], large in large(), cut in 0usize..200, bits: u8) {
            let (mut own, frame) = large.encode();
            // A nearly valid header reaches more code than a random one.
            for (bit, byte) in own.iter_mut().enumerate() {
                if bits >> (bit % 8) & 1 == 1 {
                    *byte = header[bit];
                }
            }
            for header in [header, own] {
                let frame = &frame[..frame.len().min(cut)];
                if let Some(offload) = Offload::parse(&header, frame) {
                    let bytes = finished(&offload, frame).iter().map(Vec::len).sum::<usize>();
                    prop_assert_eq!(offload.on_wire(frame.len()).1, bytes as u64);
                }
            }
        }

        #[test]
        fn checksum_matches_rfc_1071(bytes in vec(any::<u8>(), 0..100)) {
            prop_assert_eq!(sum(&bytes), plain_sum(&bytes));
        }
    }

    #[test]
    fn offloads_require_receiver_support() {
        let all = GuestOffloads { checksum: true, tso4: true, tso6: true, ecn: true };
        let read = |large: TsoFrame| {
            let (header, frame) = large.encode();
            Offload::parse(&header, &frame).unwrap()
        };
        let ecn = read(TsoFrame { flags: CWR, ..TsoFrame::new(9000) });
        let ipv6 = read(TsoFrame { is_ipv6: true, ..TsoFrame::new(9000) });
        let small = read(TsoFrame::new(100));
        for offload in [ecn, ipv6, small, Offload::default()] {
            assert!(offload.is_supported_by(all));
            assert_eq!(offload.is_supported_by(GuestOffloads::default()), offload.is_none());
        }
        assert!(
            !ecn.is_supported_by(GuestOffloads { ecn: false, ..all })
                && !ecn.is_supported_by(GuestOffloads { tso4: false, ..all })
        );
        assert!(!ipv6.is_supported_by(GuestOffloads { tso6: false, ..all }));
        assert!(small.is_supported_by(GuestOffloads { checksum: true, ..GuestOffloads::default() }));
        // UDP fragmentation offload is not supported.
        let (mut header, frame) = TsoFrame::new(9000).encode();
        header[1] = 3;
        assert_eq!(Offload::parse(&header, &frame), None);
    }
}
