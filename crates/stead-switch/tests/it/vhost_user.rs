//! Tests vhost-user ports with a simulated virtio-net driver.

use crate::{
    Running, frame,
    frontend::{Addresses, Frontend, Region},
};
use rustix::{
    event::{EventfdFlags, eventfd},
    fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create},
};
use std::{
    fs::File,
    io::{Read, Write},
    os::{
        fd::AsFd,
        unix::net::{UnixListener, UnixStream},
    },
    sync::atomic::Ordering,
    time::{Duration, Instant},
};
use stead_switch::{control, control::Transport, fault::Change, server::Event, switch::Direction};
use stead_testkit::wait::{SOON, eventually};
use vm_memory::{Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion};

const MEMORY_BYTES: usize = 16 << 20;
/// Guest memory starts at a non-zero address, so that the tests fail if the switch mixes up address spaces.
const BASE: u64 = 1 << 20;
const SIZE: u16 = 64;
/// Size of each receive buffer.
const RX_BUFFER_BYTES: u32 = 2048;
const HEADER_BYTES: usize = 12;
/// Feature bits: checksum offload and TSO in both directions.
const OFFLOADS: u64 = 1 | 1 << 1 | 1 << 7 | 1 << 8 | 1 << 11 | 1 << 12;
const DEVICE: u64 = 1 << 15 | 1 << 28 | 1 << 29 | 1 << 32;
const PROTOCOL: u64 = 1 << 30;
const LOGS: u64 = 1 << 26;

fn shared(bytes: usize, seals: SealFlags) -> File {
    let file = memfd_create("guest", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).unwrap();
    ftruncate(&file, bytes as u64).unwrap();
    fcntl_add_seals(&file, seals).unwrap();
    File::from(file)
}

/// A simulated machine and its driver.
struct Guest {
    frontend: Frontend,
    memory: GuestMemoryMmap,
    features: u64,
    kicks: [File; 2],
    calls: [File; 2],
    /// The next available index of the receive and transmit queues.
    next_avail: [u16; 2],
    next_used: u16,
    /// The control connection, which the switch closes when it disconnects this machine.
    control: UnixStream,
}

/// Returns the addresses of a virtqueue's descriptor table, available ring and used ring.
fn ring(number: usize) -> [GuestAddress; 3] {
    [0x0000, 0x4000, 0x8000].map(|part| GuestAddress(BASE + 0x10000 * number as u64 + part))
}

impl Guest {
    fn new(switch: &Running, offloads: u64) -> Self {
        Self::with(switch, offloads, shared(MEMORY_BYTES, SealFlags::SHRINK))
    }

    fn with(switch: &Running, offloads: u64, file: File) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("machine");
        let listener = UnixListener::bind(&socket).unwrap();
        assert!(control::supports(&switch.socket(), Transport::VhostUser));
        let control_connection = control::plug(&switch.socket(), &socket, Transport::VhostUser).unwrap();
        let (stream, _) = listener.accept().unwrap();
        let event = switch.events.recv_timeout(SOON).unwrap();
        assert!(matches!(event, Event::Connected { .. }), "{event:?}");
        let file = Some(FileOffset::new(file, 0));
        let memory =
            GuestMemoryMmap::from_ranges_with_files([(GuestAddress(BASE), MEMORY_BYTES, file)]).unwrap();
        let new = || File::from(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).unwrap());
        let guest = Self {
            frontend: Frontend(stream),
            memory,
            features: offloads | DEVICE | PROTOCOL,
            kicks: [new(), new()],
            calls: [new(), new()],
            next_avail: [0; 2],
            next_used: 0,
            control: control_connection,
        };
        guest.frontend.negotiate(guest.features);
        guest
    }

    fn share_memory(&self) -> std::io::Result<()> {
        let region = self.memory.iter().next().unwrap();
        self.frontend.set_memory(&Region {
            guest: BASE,
            user: self.memory.get_host_address(GuestAddress(BASE)).unwrap() as u64,
            bytes: MEMORY_BYTES as u64,
            file: region.file_offset().unwrap().file().as_fd(),
        })
    }

    /// Starts both virtqueues and fills the receive queue.
    fn start(&mut self) {
        self.share_memory().unwrap();
        for number in 0..2 {
            self.frontend.set_ring_size(number, SIZE.into()).unwrap();
            self.frontend.set_ring_base(number, 0).unwrap();
            self.set_addresses(number, false);
            self.frontend.set_ring_call(number.into(), &self.calls[number as usize]).unwrap();
            self.frontend.set_ring_kick(number.into(), &self.kicks[number as usize]).unwrap();
            self.frontend.enable_ring(number).unwrap();
        }
        (0..SIZE).for_each(|n| self.add_rx_buffer(n));
        self.kick(0);
    }

    fn kick(&self, number: usize) {
        (&self.kicks[number]).write_all(&1u64.to_ne_bytes()).unwrap();
    }

    fn set_addresses(&self, number: u32, is_logged: bool) {
        let host = |part| self.memory.get_host_address(part).unwrap() as u64;
        let [descriptors, available, used] = ring(number as usize);
        let at = Addresses {
            descriptors: host(descriptors),
            available: host(available),
            used: host(used),
            log: is_logged.then_some(used.0),
        };
        self.frontend.set_ring_addresses(number, &at).unwrap();
    }

    fn describe(&self, at: GuestAddress, address: u64, length: u32, flags: u16, next: u16) {
        let bytes =
            [&address.to_le_bytes()[..], &length.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()]
                .concat();
        self.memory.write_slice(&bytes, at).unwrap();
    }

    fn add_available(&mut self, number: usize, head: u16) {
        let [_, available, _] = ring(number);
        let entry = u64::from(self.next_avail[number] % SIZE);
        self.memory.write_obj(head, GuestAddress(available.0 + 4 + 2 * entry)).unwrap();
        self.next_avail[number] = self.next_avail[number].wrapping_add(1);
        self.memory.store(self.next_avail[number], GuestAddress(available.0 + 2), Ordering::Release).unwrap();
    }

    fn rx_buffer_address(head: u16) -> u64 {
        BASE + (1 << 20) + u64::from(head) * u64::from(RX_BUFFER_BYTES)
    }

    fn add_rx_buffer(&mut self, head: u16) {
        self.describe(
            GuestAddress(ring(0)[0].0 + 16 * u64::from(head)),
            Self::rx_buffer_address(head),
            RX_BUFFER_BYTES,
            2,
            0,
        );
        self.add_available(0, head);
    }

    /// Sends a frame in three buffers through an indirect descriptor table.
    fn send(&mut self, header: &[u8; HEADER_BYTES], frame: &[u8]) {
        let (table, data) = (GuestAddress(BASE + (4 << 20)), BASE + (5 << 20));
        self.memory.write_slice(&[header, frame].concat(), GuestAddress(data)).unwrap();
        let cut = (HEADER_BYTES + frame.len() / 2) as u64;
        let parts = [
            (0, HEADER_BYTES as u64),
            (HEADER_BYTES as u64, cut),
            (cut, (HEADER_BYTES + frame.len()) as u64),
        ];
        for (n, (begin, end)) in (0..).zip(parts) {
            let flags = u16::from(n < 2);
            self.describe(
                GuestAddress(table.0 + 16 * u64::from(n)),
                data + begin,
                (end - begin) as u32,
                flags,
                n + 1,
            );
        }
        self.describe(ring(1)[0], table.0, 48, 4, 0);
        self.add_available(1, 0);
        self.kick(1);
        let used = GuestAddress(ring(1)[2].0 + 2);
        let offered = self.next_avail[1];
        eventually("the switch consumes the frame", || {
            self.memory.load::<u16>(used, Ordering::Acquire).unwrap() == offered
        });
    }

    /// Receives the next frame and its header, reassembled from `num_buffers` buffers.
    #[track_caller]
    fn receive(&mut self) -> ([u8; HEADER_BYTES], Vec<u8>) {
        let (mut bytes, mut buffers, mut left) = (Vec::new(), 0, 1);
        while left > 0 {
            let used = ring(0)[2];
            let until = Instant::now() + SOON;
            while self.memory.load::<u16>(GuestAddress(used.0 + 2), Ordering::Acquire).unwrap()
                == self.next_used
            {
                // All buffers of a frame must be published together.
                assert!(buffers == 0 && Instant::now() < until, "no complete frame arrived");
                std::thread::sleep(Duration::from_micros(100));
            }
            let entry = GuestAddress(used.0 + 4 + 8 * u64::from(self.next_used % SIZE));
            let [head, length]: [u32; 2] = self.memory.read_obj(entry).unwrap();
            let mut part = vec![0; length as usize];
            self.memory.read_slice(&mut part, GuestAddress(Self::rx_buffer_address(head as u16))).unwrap();
            bytes.extend(part);
            if buffers == 0 {
                left = u16::from_le_bytes([bytes[10], bytes[11]]);
            }
            (buffers, left, self.next_used) = (buffers + 1, left - 1, self.next_used.wrapping_add(1));
            self.add_rx_buffer(head as u16);
        }
        // Set `used_event` to request a notification for the next frame.
        self.memory.write_obj(self.next_used, GuestAddress(ring(0)[1].0 + 4 + 2 * u64::from(SIZE))).unwrap();
        self.kick(0);
        let frame = bytes.split_off(HEADER_BYTES);
        (bytes.try_into().unwrap(), frame)
    }
}

/// Builds an IPv4 TSO frame with `data` bytes of payload.
fn tso_frame(from: u8, to: u8, data: usize) -> ([u8; HEADER_BYTES], Vec<u8>) {
    let length = (40 + data) as u16;
    let [high, low] = length.to_be_bytes();
    let ip = [0x45, 0, high, low, 0, 1, 0, 0, 64, 6, 0, 0, 10, 0, 0, from, 10, 0, 0, to];
    let pseudo: u32 = [0x0a00, u32::from(from), 0x0a00, u32::from(to), 6, 20 + data as u32].iter().sum();
    let [high, low] = ((pseudo & 0xffff) + (pseudo >> 16)).to_be_bytes()[2..] else { unreachable!() };
    let tcp = [0, 80, 0, 80, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x18, 1, 0, high, low, 0, 0];
    let data: Vec<u8> = (0..data).map(|n| (n / 7) as u8).collect();
    let header = [1, 1, 54, 0, 0xb4, 0x05, 34, 0, 16, 0, 0, 0];
    (header, frame(from, to, &[&ip[..], &tcp, &data].concat()))
}

/// The driver may still be waiting for a notification. Either the previous switch was killed before sending it, or it
/// was due before the call eventfd was set.
#[test]
fn a_driver_gets_an_interrupt_when_its_rings_are_taken_over() {
    let switch = Running::new(4);
    let mut guest = Guest::new(&switch, OFFLOADS);
    guest.start();
    let is_notified = |mut call: &File| call.read(&mut [0; 8]).is_ok();
    assert!(is_notified(&guest.calls[0]) && !is_notified(&guest.calls[0]));
    guest.frontend.set_ring_call(0, &guest.calls[0]).unwrap();
    assert!(is_notified(&guest.calls[0]));
}

#[test]
fn tso_frames_pass_unsegmented_between_capable_machines() {
    let switch = Running::new(4);
    let mut a = Guest::new(&switch, OFFLOADS);
    let mut b = Guest::new(&switch, OFFLOADS);
    let mut old = switch.machine();
    a.start();
    b.start();
    // Let the switch learn the address of machine 2.
    b.send(&[0; HEADER_BYTES], &frame(2, 0, b"here"));
    assert_eq!((a.receive().1, old.receive()), (frame(2, 0, b"here"), frame(2, 0, b"here")));
    let (header, sent) = tso_frame(1, 2, 60_000);
    for _ in 0..5 {
        a.send(&header, &sent);
        let (got_header, got) = b.receive();
        assert_eq!((&got_header[..10], got == sent), (&header[..10], true));
        assert_eq!(
            usize::from(got_header[10]),
            (HEADER_BYTES + sent.len()).div_ceil(RX_BUFFER_BYTES as usize)
        );
    }
    // The port counters count individual segments, and machines without offloads receive individual segments.
    let packets = 60_000_usize.div_ceil(1460);
    let count = switch.status().ports[1].to.frames;
    assert_eq!(count, 5 * packets as u64);
    let (header, sent) = tso_frame(1, 3, 60_000);
    a.send(&header, &sent);
    let mut data: Vec<u8> = Vec::new();
    for _ in 0..packets {
        let packet = old.receive();
        assert!(packet.len() <= 1514);
        data.extend(&packet[54..]);
    }
    assert_eq!(data, sent[54..]);
    // A link with a fault other than a delay also segments frames.
    b.receive();
    let slow = Change { rate_bits: Some(1_000_000_000), ..Change::default() };
    switch.fault(2, &[Direction::To], slow);
    let (header, sent) = tso_frame(1, 2, 4000);
    a.send(&header, &sent);
    let got: Vec<usize> = (0..3).map(|_| b.receive().1.len() - 54).collect();
    assert_eq!(got, [1460, 1460, 1080]);
}

#[test]
fn machine_without_offloads_receives_segmented_packets() {
    let switch = Running::new(2);
    let mut a = Guest::new(&switch, OFFLOADS);
    let mut b = Guest::new(&switch, 0);
    a.start();
    b.start();
    let (header, sent) = tso_frame(1, 2, 3000);
    a.send(&header, &sent);
    for size in [1460, 1460, 80] {
        let (header, packet) = b.receive();
        assert_eq!((header[..10].iter().max(), packet.len()), (Some(&0), 54 + size));
    }
}

#[test]
fn writes_are_recorded_in_the_dirty_log() {
    let switch = Running::new(2);
    let mut a = Guest::new(&switch, 0);
    let mut b = Guest::new(&switch, 0);
    a.start();
    b.start();
    a.send(&[0; HEADER_BYTES], &frame(1, 0, b"before"));
    b.receive();
    let log = shared(((BASE as usize + MEMORY_BYTES) >> 12) / 8, SealFlags::SHRINK);
    b.frontend.set_log(log.metadata().unwrap().len(), log.as_fd()).unwrap();
    b.frontend.set_features(b.features | LOGS).unwrap();
    (0..2).for_each(|number| b.set_addresses(number, true));
    let mut bits = vec![0; log.metadata().unwrap().len() as usize];
    let mut pages = || {
        rustix::io::pread(&log, &mut bits, 0).unwrap();
        let is_set = |page: &u64| bits[*page as usize / 8] >> (page % 8) & 1 == 1;
        (0..bits.len() as u64 * 8).filter(is_set).collect::<Vec<u64>>()
    };
    a.send(&[0; HEADER_BYTES], &frame(1, 0, b"logged"));
    b.receive();
    // The switch marks pages as dirty after writing them. Wait for that with a status request, which returns only once
    // the switch has finished with the frame.
    switch.status();
    // The dirty pages must be those of the second buffer and of both used rings. The used rings also hold
    // `avail_event`, which the switch writes.
    let mut expected = vec![Guest::rx_buffer_address(1) >> 12, ring(0)[2].0 >> 12, ring(1)[2].0 >> 12];
    expected.sort_unstable();
    assert_eq!(pages(), expected);
    // A stopped vring resumes at its saved index, as after a suspend.
    assert_eq!(b.frontend.ring_base(0).unwrap(), 2);
    a.send(&[0; HEADER_BYTES], &frame(1, 0, b"missed"));
    b.frontend.set_ring_base(0, 2).unwrap();
    b.frontend.set_ring_kick(0, &b.kicks[0]).unwrap();
    a.send(&[0; HEADER_BYTES], &frame(1, 0, b"after"));
    assert_eq!(b.receive().1, frame(1, 0, b"after"));
}

#[test]
fn invalid_virtqueue_disconnects_only_its_guest() {
    let switch = Running::new(4);
    let [mut a, mut b] = [(); 2].map(|()| switch.machine());
    let mut disconnected = |guest: Guest, expected: &str| {
        let event = switch.events.recv_timeout(SOON).unwrap();
        assert!(event.to_string().contains(expected), "{event}");
        // The client that requested the plug sees the disconnect.
        guest.control.set_read_timeout(Some(SOON)).unwrap();
        assert_eq!((&guest.control).read(&mut [0]).unwrap(), 0);
        a.send(&frame(1, 0, b"still here"));
        assert_eq!(b.receive(), frame(1, 0, b"still here"));
    };
    let invalid = [
        // A descriptor loop, an address outside guest memory, and a nested indirect table.
        (BASE, 10, 1, "too many descriptors"),
        (7, 10, 0, "outside guest memory"),
        (ring(1)[0].0, 16, 4, "invalid indirect descriptor table"),
        (BASE, 10, 2, "device-writable"),
        (BASE, 11, 0, "shorter than the virtio-net header"),
    ];
    for (address, length, flags, expected) in invalid {
        let mut guest = Guest::new(&switch, 0);
        guest.start();
        guest.describe(ring(1)[0], address, length, flags, 0);
        guest.add_available(1, 0);
        guest.kick(1);
        disconnected(guest, expected);
    }
    let mut guest = Guest::new(&switch, 0);
    guest.start();
    guest.next_avail[1] = 1000;
    guest.add_available(1, 0);
    guest.kick(1);
    disconnected(guest, "available index exceeds the queue size");
    // Memory that can shrink could crash the switch.
    let guest = Guest::with(&switch, 0, shared(MEMORY_BYTES, SealFlags::GROW));
    assert!(guest.share_memory().is_err());
    disconnected(guest, "sealed against shrinking");
}

#[test]
fn partial_vhost_message_does_not_block_the_switch() {
    let switch = Running::new(3);
    let [mut a, mut b] = [(); 2].map(|()| switch.machine());
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("machine");
    let listener = UnixListener::bind(&socket).unwrap();
    let _asker = control::plug(&switch.socket(), &socket, Transport::VhostUser).unwrap();
    let (mut qemu, _) = listener.accept().unwrap();
    switch.events.recv_timeout(SOON).unwrap();
    // With no free port the request is rejected, so QEMU does not wait forever.
    let refused = control::plug(&switch.socket(), &socket, Transport::VhostUser).unwrap_err();
    assert!(refused.to_string().contains("no free port"), "{refused}");
    let request = [1u32, 1, 0].map(u32::to_le_bytes).concat();
    qemu.write_all(&request[..5]).unwrap();
    a.send(&frame(1, 0, b"hello"));
    assert_eq!(b.receive(), frame(1, 0, b"hello"));
    qemu.write_all(&request[5..]).unwrap();
    let mut answer = [0; 20];
    qemu.set_read_timeout(Some(SOON)).unwrap();
    qemu.read_exact(&mut answer).unwrap();
    assert_eq!(answer[..12], [1u32, 5, 8].map(u32::to_le_bytes).concat());
    // Send requests endlessly without reading the replies.
    qemu.set_nonblocking(true).unwrap();
    eventually("the switch disconnects the front-end", || {
        let _ = qemu.write(&request.repeat(1000));
        switch
            .events
            .try_recv()
            .is_ok_and(|event| event.to_string().contains("not reading vhost-user replies"))
    });
}
