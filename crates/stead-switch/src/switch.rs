//! The forwarding logic, without I/O. The caller passes in frames and the current time, and drains the ports' outboxes.

use crate::{
    fault::{Change, Delivery, FaultError, Link, Random},
    frame::{Header, LENGTH_BYTES},
    offload::{GuestOffloads, Offload, VIRTIO_NET_HDR_SIZE},
    outbox::Outbox,
    status::{DirectionStatus, PortStatus, Status},
    table::{Route, Table},
    trunk,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, mem, time::Duration};

/// Queue limit of a stream port: about 10 ms at 1 Gbit/s, enough for entire TCP windows. Further frames are dropped.
pub const QUEUE_BYTES: usize = 1 << 20;
/// Queue limit of a vhost-user port, which has no socket buffer. The limit matches Linux's default maximum TCP send
/// buffer, so a single TCP connection never loses frames.
pub const VHOST_QUEUE_BYTES: usize = 4 << 20;

/// A direction on a port's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Direction {
    /// From the machine to the switch.
    From,
    /// From the switch to the machine.
    To,
}

/// The format in which frames are queued for a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FrameFormat {
    /// Length-prefixed frames without offloads.
    #[default]
    Stream,
    /// Length-prefixed frames with a virtio-net header.
    VirtioNet {
        /// The negotiated header size, at most [`VIRTIO_NET_HDR_SIZE`].
        header_bytes: usize,
        accepted: GuestOffloads,
    },
    /// The guest driver is not ready, so frames are discarded.
    Disabled,
}

impl FrameFormat {
    fn accepts(self, offload: Offload) -> bool {
        matches!(self, Self::VirtioNet { accepted, .. } if offload.is_supported_by(accepted))
    }
}

/// A frame and its pending offloads.
#[derive(Debug, Clone, Copy)]
struct Frame<'a> {
    bytes: &'a [u8],
    offload: Offload,
}

impl<'a> Frame<'a> {
    fn finished(bytes: &'a [u8]) -> Self {
        Self { bytes, offload: Offload::default() }
    }
}

/// The ports, the MAC table and the delayed frames of a switch.
#[derive(Debug)]
pub struct Switch {
    seed: u64,
    ports: Vec<Port>,
    table: Table,
    /// Delayed frames, keyed by arrival time and a sequence number that keeps ties in order.
    held: BTreeMap<(Duration, u64), Held>,
    held_sequence: u64,
    /// Ports with new frames that [`Switch::take_ready`] has not returned yet.
    ready: Vec<usize>,
    /// Reusable scratch space for segmentation.
    packet: Vec<u8>,
}

/// A delayed frame.
#[derive(Debug)]
struct Held {
    port: usize,
    direction: Direction,
    frame: Vec<u8>,
    offload: Offload,
}

#[derive(Debug)]
struct Port {
    machine: Option<Machine>,
    /// The name of the machine that used this port most recently. That machine gets the same port when it reconnects.
    name: Option<String>,
    /// Whether the most recent connection was a trunk.
    is_trunk: bool,
    /// The port's side of a partition. Ports that the partition does not list are in group 0.
    group: usize,
    format: FrameFormat,
    from: PortDirection,
    to: PortDirection,
    outbox: Outbox,
    is_ready: bool,
}

/// The link state and counters for one direction of a port.
#[derive(Debug)]
struct PortDirection {
    link: Link,
    frames: u64,
    bytes: u64,
    lost: u64,
    dropped: u64,
}

/// Identifies the machine or trunk that is connected to a port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Machine {
    pub name: Option<String>,
    /// The process that connected.
    pub pid: Option<u32>,
    /// Whether this is a tunnel to another switch of the mesh.
    pub is_trunk: bool,
}

/// Formats as `web (process 12)`.
impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or("a machine"))?;
        self.pid.map_or(Ok(()), |pid| write!(f, " (process {pid})"))
    }
}

impl Switch {
    /// Creates a switch with `size` ports. `seed` determines all random faults.
    pub fn new(size: usize, seed: u64) -> Self {
        let mut seeds = Random::new(seed);
        // Give each direction its own generator, so that its faults do not depend on other traffic.
        let mut side = || PortDirection {
            link: Link::new(Random::new(seeds.next_u64())),
            frames: 0,
            bytes: 0,
            lost: 0,
            dropped: 0,
        };
        let mut port = || Port {
            machine: None,
            name: None,
            is_trunk: false,
            group: 0,
            format: FrameFormat::default(),
            from: side(),
            to: side(),
            outbox: Outbox::default(),
            is_ready: false,
        };
        Self {
            seed,
            ports: (0..size).map(|_| port()).collect(),
            table: Table::new(size),
            held: BTreeMap::new(),
            held_sequence: 0,
            ready: Vec::new(),
            packet: Vec::new(),
        }
    }

    /// Assigns a port to a machine, or returns `None` if all ports are in use.
    ///
    /// The first choice is the port that a machine with the same name used last. The second is a port that has never
    /// been used, and the last is any free port.
    pub fn plug(&mut self, machine: Machine) -> Option<usize> {
        let free = self.ports.iter().enumerate().filter(|(_, port)| port.machine.is_none());
        let is_its_own = |port: &Port| {
            port.name.is_some() && (&port.name, port.is_trunk) == (&machine.name, machine.is_trunk)
        };
        let (index, _) = free.min_by_key(|(_, port)| (!is_its_own(port), port.name.is_some()))?;
        let port = &mut self.ports[index];
        // An empty name still marks the port as used.
        port.name = Some(machine.name.clone().unwrap_or_default());
        port.is_trunk = machine.is_trunk;
        port.machine = Some(machine);
        Some(index)
    }

    /// Disconnects a port. The port keeps its faults and counters.
    pub fn unplug(&mut self, port: usize) {
        self.table.forget(port);
        self.ports[port].machine = None;
        self.set_format(port, FrameFormat::default());
        self.ports[port].outbox.clear();
        self.take_held(|held| held.port == port);
    }

    /// Returns whether all ports are in use.
    pub fn is_full(&self) -> bool {
        self.ports.iter().all(|port| port.machine.is_some())
    }

    /// Sets a port's frame format. Frames queued in a different format are discarded.
    pub fn set_format(&mut self, port: usize, format: FrameFormat) {
        let port = &mut self.ports[port];
        if port.format != format {
            port.format = format;
            port.outbox.clear();
        }
    }

    /// Handles a frame from the machine at `port`. Empty frames are tunnel keepalives and are ignored.
    pub fn receive(&mut self, port: usize, frame: &[u8], now: Duration) {
        if !frame.is_empty() {
            self.count_in(port, frame, Some(Offload::default()), now);
        }
    }

    /// Like [`Switch::receive`], for a frame with a virtio-net header.
    pub fn receive_offloaded(
        &mut self,
        port: usize,
        header: &[u8; VIRTIO_NET_HDR_SIZE],
        frame: &[u8],
        now: Duration,
    ) {
        self.count_in(port, frame, Offload::parse(header, frame), now);
    }

    fn count_in(&mut self, port: usize, bytes: &[u8], offload: Option<Offload>, now: Duration) {
        let side = &mut self.ports[port].from;
        let (packets, packet_bytes) = offload.unwrap_or_default().on_wire(bytes.len());
        side.frames += packets;
        side.bytes += packet_bytes;
        match offload.filter(|_| Header::parse(bytes).is_some()) {
            Some(offload) => self.enter(port, Direction::From, Frame { bytes, offload }, now),
            None => side.dropped += packets,
        }
    }

    /// Delivers the delayed frames that are due at `now`.
    pub fn advance(&mut self, now: Duration) {
        while let Some(entry) = self.held.first_entry().filter(|entry| entry.key().0 <= now) {
            let Held { port, direction, frame, offload } = entry.remove();
            self.ports[port].direction_mut(direction).link.release(frame.len());
            self.leave(port, direction, Frame { bytes: &frame, offload }, now);
        }
    }

    /// Returns when the next delayed frame is due.
    pub fn next_arrival(&self) -> Option<Duration> {
        self.held.first_key_value().map(|((at, _), _)| *at)
    }

    /// Sends a frame through one direction of a port's link.
    ///
    /// Pending offloads are completed first in two cases: if the link has a fault other than a delay, because those apply to
    /// individual packets, and if the receiver does not support the offloads.
    fn enter(&mut self, port: usize, direction: Direction, frame: Frame<'_>, now: Duration) {
        let is_supported = self.ports[port].format.accepts(frame.offload);
        let side = self.ports[port].direction_mut(direction);
        let can_pass_through = side.link.only_delays() && (direction == Direction::From || is_supported);
        if !frame.offload.is_none() && !can_pass_through {
            let mut packet = mem::take(&mut self.packet);
            frame.offload.finish(frame.bytes, &mut packet, |packet| {
                self.enter(port, direction, Frame::finished(packet), now);
            });
            self.packet = packet;
            return;
        }
        match side.link.schedule(frame.bytes.len(), now) {
            Delivery::Lost => side.lost += 1,
            Delivery::Full => side.dropped += 1,
            Delivery::Arrives { at, copies } if at <= now => {
                (0..copies).for_each(|_| self.leave(port, direction, frame, now));
            }
            Delivery::Arrives { at, copies } => {
                for _ in 0..copies {
                    side.link.hold(frame.bytes.len());
                    self.held_sequence += 1;
                    let held = Held { port, direction, frame: frame.bytes.to_vec(), offload: frame.offload };
                    self.held.insert((at, self.held_sequence), held);
                }
            }
        }
    }

    /// Handles a frame that has crossed the link and reached the switch or the machine.
    fn leave(&mut self, port: usize, direction: Direction, frame: Frame<'_>, now: Duration) {
        match direction {
            Direction::From => self.forward(port, frame, now),
            Direction::To => self.deliver(port, frame),
        }
    }

    fn forward(&mut self, port: usize, frame: Frame<'_>, now: Duration) {
        let Some(header) = Header::parse(frame.bytes) else { return };
        let targets = match self.table.route(&header, port, now) {
            Route::Port(to) => to..to + 1,
            Route::Flood => 0..self.ports.len(),
            Route::Filter => return,
        };
        // Split horizon: a frame from a trunk is not sent to other trunks. In a full mesh, the originating switch has
        // already sent it to the other switches.
        let can_leave_by_trunk = !self.ports[port].is_trunk && !trunk::is_local(&header, frame.bytes);
        for to in targets {
            let target = &self.ports[to];
            let is_connected = target.machine.is_some() && target.format != FrameFormat::Disabled;
            let is_same_group = target.group == self.ports[port].group;
            if to != port && is_connected && is_same_group && (can_leave_by_trunk || !target.is_trunk) {
                self.enter(to, Direction::To, frame, now);
            }
        }
    }

    fn deliver(&mut self, index: usize, frame: Frame<'_>) {
        let port = &mut self.ports[index];
        // The format can have changed while the frame was delayed.
        if !frame.offload.is_none() && !port.format.accepts(frame.offload) {
            let deliver = |packet: &[u8]| self.deliver(index, Frame::finished(packet));
            return frame.offload.finish(frame.bytes, &mut Vec::new(), deliver);
        }
        let header = frame.offload.header();
        let (header, limit) = match port.format {
            FrameFormat::Stream => (&[][..], QUEUE_BYTES),
            FrameFormat::VirtioNet { header_bytes, .. } => (&header[..header_bytes], VHOST_QUEUE_BYTES),
            FrameFormat::Disabled => return,
        };
        let (packets, packet_bytes) = frame.offload.on_wire(frame.bytes.len());
        let length = header.len() + frame.bytes.len();
        if port.outbox.len() + LENGTH_BYTES + length > limit {
            port.to.dropped += packets;
            return;
        }
        port.outbox.push(&(length as u32).to_be_bytes());
        port.outbox.push(header);
        port.outbox.push(frame.bytes);
        port.to.frames += packets;
        port.to.bytes += packet_bytes;
        if !mem::replace(&mut port.is_ready, true) {
            self.ready.push(index);
        }
    }

    /// Returns a port that has new frames to send, if any.
    pub fn take_ready(&mut self) -> Option<usize> {
        let port = self.ready.pop()?;
        self.ports[port].is_ready = false;
        Some(port)
    }

    /// Counts queued frames as dropped because they did not fit into the guest's buffers.
    pub fn count_dropped(&mut self, port: usize, frames: u64) {
        let side = &mut self.ports[port].to;
        side.frames -= frames;
        side.dropped += frames;
    }

    pub fn outbox(&mut self, port: usize) -> &mut Outbox {
        &mut self.ports[port].outbox
    }

    /// Finds a port's index by port number or machine name. Connected machines take precedence over disconnected ones.
    ///
    /// # Errors
    /// Returns the candidates if the name is ambiguous, or an empty list if nothing matches.
    pub fn find(&self, port: &str) -> Result<usize, Vec<usize>> {
        if let Ok(number) = port.parse::<usize>() {
            return (1..=self.ports.len()).contains(&number).then(|| number - 1).ok_or_else(Vec::new);
        }
        let is_named = |index: &usize| !port.is_empty() && self.ports[*index].name.as_deref() == Some(port);
        let named: Vec<usize> = (0..self.ports.len()).filter(is_named).collect();
        let is_connected = |index: &usize| self.ports[*index].machine.is_some();
        let connected: Vec<usize> = named.iter().copied().filter(is_connected).collect();
        match (&connected[..], &named[..]) {
            ([index], _) | ([], [index]) => Ok(*index),
            ([], several) | (several, _) => Err(several.to_vec()),
        }
    }

    /// Changes the faults of a port's link.
    ///
    /// # Errors
    /// Fails without changing anything if the resulting faults are invalid.
    pub fn change_faults(
        &mut self,
        port: usize,
        directions: &[Direction],
        change: &Change,
        now: Duration,
    ) -> Result<(), FaultError> {
        let mut new = Vec::new();
        for direction in directions {
            new.push((*direction, self.ports[port].direction_mut(*direction).link.faults().changed(change)?));
        }
        for (direction, faults) in new {
            if self.ports[port].direction_mut(direction).link.change(faults, now) {
                continue;
            }
            for held in self.take_held(|held| held.port == port && held.direction == direction) {
                if faults.down {
                    self.ports[port].direction_mut(direction).lost += 1;
                } else {
                    self.leave(port, direction, Frame { bytes: &held.frame, offload: held.offload }, now);
                }
            }
        }
        Ok(())
    }

    /// Replaces the partition with groups of port indexes. The other ports form one more group.
    pub fn partition(&mut self, groups: &[Vec<usize>]) {
        for (index, port) in self.ports.iter_mut().enumerate() {
            port.group = groups.iter().position(|group| group.contains(&index)).map_or(0, |at| at + 1);
        }
    }

    /// Removes and returns the matching delayed frames, in arrival order.
    fn take_held(&mut self, which: impl Fn(&Held) -> bool) -> Vec<Held> {
        let taken: Vec<Held> =
            self.held.extract_if(.., |_, held| which(held)).map(|(_, held)| held).collect();
        for held in &taken {
            self.ports[held.port].direction_mut(held.direction).link.release(held.frame.len());
        }
        taken
    }

    /// Returns the MAC table and the ports that have been used or have faults.
    pub fn status(&self, now: Duration) -> Status {
        let ports = (0..self.ports.len()).map(|index| self.port_status(index));
        Status {
            pid: std::process::id(),
            seed: self.seed,
            size: self.ports.len(),
            ports: ports
                .filter(|port| {
                    port.is_connected || port.name.is_some() || port.has_faults() || port.group.is_some()
                })
                .collect(),
            addresses: self.table.entries(now),
        }
    }

    pub fn port_status(&self, index: usize) -> PortStatus {
        let port = &self.ports[index];
        PortStatus {
            number: index + 1,
            name: port.name.clone().filter(|name| !name.is_empty()),
            pid: port.machine.as_ref().and_then(|machine| machine.pid),
            is_connected: port.machine.is_some(),
            is_trunk: port.is_trunk,
            group: Some(port.group).filter(|group| *group > 0),
            from: port.from.status(),
            to: port.to.status(),
        }
    }
}

impl Port {
    fn direction_mut(&mut self, direction: Direction) -> &mut PortDirection {
        match direction {
            Direction::From => &mut self.from,
            Direction::To => &mut self.to,
        }
    }
}

impl PortDirection {
    fn status(&self) -> DirectionStatus {
        let Self { link, frames, bytes, lost, dropped } = self;
        DirectionStatus {
            frames: *frames,
            bytes: *bytes,
            lost: *lost,
            dropped: *dropped,
            faults: *link.faults(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameReader;
    use Direction::{From, To};

    const NOW: Duration = Duration::from_secs(1);

    fn switch(machines: usize) -> Switch {
        let mut switch = Switch::new(machines, 1);
        for n in 0..machines {
            let name = Some(format!("m{}", n + 1));
            assert_eq!(switch.plug(Machine { name, ..Machine::default() }), Some(n));
        }
        switch
    }

    /// Builds a frame between the machines with the given numbers. 0 is the broadcast address.
    fn frame(from: u8, to: u8, content: &[u8]) -> Vec<u8> {
        let address = |n| if n == 0 { [0xff; 6] } else { [2, 0, 0, 0, 0, n] };
        [&address(to)[..], &address(from), &[0x08, 0x00], content].concat()
    }

    /// Drains a port's outbox and returns the payloads.
    fn drain(switch: &mut Switch, port: usize) -> Vec<Vec<u8>> {
        let (mut bytes, mut frames) = (Vec::new(), Vec::new());
        switch.outbox(port).write_to(&mut bytes).unwrap();
        FrameReader::default().read(&bytes, |frame| frames.push(frame[14..].to_vec())).unwrap();
        frames
    }

    #[test]
    fn frames_reach_their_destination() {
        let mut s = switch(3);
        s.receive(0, &frame(1, 2, b"who is 2?"), NOW);
        assert_eq!([0, 1, 2].map(|p| drain(&mut s, p).len()), [0, 1, 1]);
        s.receive(1, &frame(2, 1, b"I am"), NOW);
        assert_eq!([0, 1, 2].map(|p| drain(&mut s, p).len()), [1, 0, 0]);
        s.receive(2, &frame(3, 0, b"all"), NOW);
        assert_eq!([0, 1, 2].map(|p| drain(&mut s, p).len()), [1, 1, 0]);
        s.receive(2, b"short", NOW);
        let status = s.status(NOW);
        assert_eq!((status.ports[2].from.frames, status.ports[2].from.dropped), (2, 1));
        assert_eq!(status.addresses.len(), 3);
        // After a disconnect the address is forgotten, so the frame is flooded.
        s.unplug(1);
        s.receive(0, &frame(1, 2, b"2?"), NOW);
        assert_eq!([0, 1, 2].map(|p| drain(&mut s, p).len()), [0, 0, 1]);
    }

    #[test]
    fn a_partition_keeps_frames_within_their_group() {
        let mut s = switch(5);
        let mut request =
            |line: &str| crate::control::handle_request(&mut s, line.as_bytes(), NOW, |_, _| Ok(()));
        let is_refused = |response| matches!(response, crate::control::Response::Refused(_));
        assert!(!is_refused(request(r#"{"partition":{"groups":[["m1","2"],["m3"]]}}"#)));
        assert!(is_refused(request(r#"{"partition":{"groups":[["m1"],["1"]]}}"#)));
        assert!(is_refused(request(r#"{"partition":{"groups":[["m9"]]}}"#)));
        let receivers = |s: &mut Switch, from: u8, to: u8| {
            s.receive(usize::from(from) - 1, &frame(from, to, b"x"), NOW);
            [0, 1, 2, 3, 4].map(|p| drain(s, p).len())
        };
        assert_eq!(receivers(&mut s, 1, 0), [0, 1, 0, 0, 0]);
        assert_eq!(receivers(&mut s, 4, 0), [0, 0, 0, 0, 1]);
        assert_eq!(receivers(&mut s, 3, 1), [0; 5]);
        s.partition(&[]);
        assert_eq!(receivers(&mut s, 3, 1), [1, 0, 0, 0, 0]);
    }

    #[test]
    fn a_machine_that_does_not_read_loses_its_own_frames_only() {
        let mut s = switch(3);
        let sent = QUEUE_BYTES / 1000 + 100;
        let mut others = 0;
        for _ in 0..sent {
            s.receive(0, &frame(1, 0, &[0; 1000]), NOW);
            others += drain(&mut s, 2).len();
        }
        assert_eq!(others, sent);
        assert!(s.outbox(1).len() <= QUEUE_BYTES);
        let to = s.status(NOW).ports[1].to.clone();
        assert!(to.dropped >= 100 && to.frames + to.dropped == sent as u64, "{to:?}");
    }

    #[test]
    fn reconnecting_machine_gets_its_previous_port() {
        let mut s = switch(3);
        let plug =
            |s: &mut Switch, name: &str| s.plug(Machine { name: Some(name.into()), ..Machine::default() });
        assert_eq!(plug(&mut s, "m4"), None);
        (0..3).for_each(|port| s.unplug(port));
        assert_eq!(plug(&mut s, "m3"), Some(2));
        assert_eq!(plug(&mut s, "m3"), Some(0));
        assert_eq!((s.find("m2"), s.find("3"), s.find("m3")), (Ok(1), Ok(2), Err(vec![0, 2])));
        s.unplug(2);
        assert_eq!(s.find("m3"), Ok(0));
        assert_eq!(
            (s.find("0"), s.find("4"), s.find("m1"), s.find("")),
            (Err(vec![]), Err(vec![]), Err(vec![]), Err(vec![]))
        );
    }

    #[test]
    fn delays_of_both_directions_add_up_and_end_when_they_are_cleared() {
        let mut s = switch(2);
        let delay = Change { delay_us: Some(10_000), ..Change::default() };
        s.change_faults(0, &[From], &delay, NOW).unwrap();
        s.change_faults(1, &[To], &delay, NOW).unwrap();
        s.receive(0, &frame(1, 0, b"1"), NOW);
        let ms = Duration::from_millis;
        assert_eq!(s.next_arrival(), Some(NOW + ms(10)));
        s.advance(NOW + ms(10));
        assert_eq!((drain(&mut s, 1).len(), s.next_arrival()), (0, Some(NOW + ms(20))));
        s.receive(1, &frame(2, 0, b"back"), NOW + ms(11));
        assert_eq!(drain(&mut s, 0).len(), 1, "the reverse direction is not delayed");
        s.advance(NOW + ms(20));
        assert_eq!((drain(&mut s, 1).len(), s.next_arrival()), (1, None));
        // Clearing the delay releases the queued frames in order.
        for n in *b"23" {
            s.receive(0, &frame(1, 0, &[n]), NOW + ms(30));
        }
        let clear = Change { clear: true, ..Change::default() };
        s.change_faults(1, &[From, To], &clear, NOW + ms(31)).unwrap();
        s.change_faults(0, &[From, To], &clear, NOW + ms(31)).unwrap();
        s.receive(0, &frame(1, 0, b"4"), NOW + ms(31));
        assert_eq!(drain(&mut s, 1), [b"2", b"3", b"4"]);
        // Taking a link down drops the frames in flight.
        s.change_faults(0, &[From], &delay, NOW).unwrap();
        s.receive(0, &frame(1, 0, b"5"), NOW + ms(40));
        s.change_faults(0, &[From], &Change { down: Some(true), ..delay }, NOW + ms(41)).unwrap();
        s.receive(0, &frame(1, 0, b"6"), NOW + ms(42));
        s.advance(NOW + ms(99));
        assert_eq!((drain(&mut s, 1).len(), s.status(NOW).ports[0].from.lost), (0, 2));
    }

    #[test]
    fn reordered_frames_are_overtaken() {
        let mut s = switch(2);
        let change =
            Change { reorder_percent: Some(30.0), duplicate_percent: Some(30.0), ..Change::default() };
        s.change_faults(0, &[From], &change, NOW).unwrap();
        (0..20).for_each(|n| s.receive(0, &frame(1, 0, &[n]), NOW));
        s.advance(NOW + Duration::from_secs(1));
        let got = drain(&mut s, 1);
        assert!(got.len() > 20 && !got.is_sorted(), "{got:?}");
        assert!((0..20).all(|n| got.contains(&vec![n])), "{got:?}");
    }
}
