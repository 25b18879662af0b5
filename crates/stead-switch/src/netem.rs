//! A userspace replacement for netem. It forwards frames between two taps and applies faults with the same code as
//! the switch.

use crate::{
    fault::Random,
    frame::MAX_FRAME_BYTES,
    offload::{GuestOffloads, Offload, VIRTIO_NET_HDR_SIZE},
    switch::{Direction, FrameFormat, Machine, Switch},
};
use rustix::{
    event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll},
    fs::{OFlags, fcntl_setfl},
    io::Errno,
};
use std::{
    fs::File,
    io,
    io::{Read, Write},
    os::fd::OwnedFd,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, TryRecvError, channel},
    },
    thread,
    time::{Duration, Instant},
};
use stead_spec::faults::WireFaults;

/// The maximum number of frames read from one tap before switching to the other.
const BATCH_SIZE: usize = 16;
/// A tap's virtio-net header has no `num_buffers`.
const TAP_HEADER_BYTES: usize = 10;
const HEADER_BYTES: usize = 14;
/// The switch port numbers of the two taps.
const NODE: usize = 0;
const NETWORK: usize = 1;

/// A thread that forwards frames. It stops when this value is dropped.
#[derive(Debug)]
pub struct UserspaceNetem {
    updates: Sender<WireFaults>,
    wakeup: Arc<OwnedFd>,
}

impl UserspaceNetem {
    /// Starts forwarding between the node-side and network-side taps. Their frames have a virtio-net header.
    pub fn start(node: OwnedFd, network: OwnedFd, faults: WireFaults) -> io::Result<Self> {
        for tap in [&node, &network] {
            fcntl_setfl(tap, OFlags::RDWR | OFlags::NONBLOCK)?;
        }
        let wakeup = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (updates, taken) = channel();
        let netem = Self { updates, wakeup: Arc::clone(&wakeup) };
        netem.change(faults);
        let ends = [File::from(node), File::from(network)];
        // Use a different seed for each link, or all links would drop the same frames.
        let seed = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_nsec as u64;
        thread::Builder::new().name("netem".to_owned()).spawn(move || {
            // Forwarding fails once the taps are deleted, for example when the cluster's namespace is removed.
            let _ = forward(&ends, &wakeup, &taken, seed);
        })?;
        Ok(netem)
    }

    pub fn change(&self, faults: WireFaults) {
        // If the thread has failed, the supervisor notices the missing taps and starts a new one.
        let _ = self.updates.send(faults);
        self.wake();
    }

    fn wake(&self) {
        let _ = rustix::io::write(&*self.wakeup, &1u64.to_ne_bytes());
    }
}

impl Drop for UserspaceNetem {
    fn drop(&mut self) {
        // Closing the channel makes the thread exit.
        self.updates = channel().0;
        self.wake();
    }
}

fn forward(ends: &[File; 2], wakeup: &OwnedFd, updates: &Receiver<WireFaults>, seed: u64) -> io::Result<()> {
    let (mut switch, mut random) = (Switch::new(ends.len(), seed), Random::new(!seed));
    let mut corrupt_percent = [0.0; 2];
    for _ in ends {
        let port = switch.plug(Machine::default()).expect("each end has a port");
        let accepted = GuestOffloads { checksum: true, tso4: true, tso6: true, ecn: true };
        switch.set_format(port, FrameFormat::VirtioNet { header_bytes: TAP_HEADER_BYTES, accepted });
    }
    let start = Instant::now();
    let mut buffer = vec![0; TAP_HEADER_BYTES + MAX_FRAME_BYTES];
    loop {
        wait(ends, wakeup, switch.next_arrival().map(|at| at.saturating_sub(start.elapsed())))?;
        let _ = rustix::io::read(wakeup, &mut [0; 8]);
        loop {
            match updates.try_recv() {
                Ok(faults) => {
                    change(&mut switch, faults, start.elapsed());
                    (corrupt_percent[NODE], corrupt_percent[NETWORK]) =
                        (faults.from.corrupt_percent, faults.to.corrupt_percent);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return Ok(()),
            }
        }
        for port in [NODE, NETWORK] {
            for _ in 0..BATCH_SIZE {
                match (&ends[port]).read(&mut buffer) {
                    Ok(bytes) => {
                        let header = buffer.first_chunk().expect("the buffer is longer than a header");
                        let frame = buffer.get(TAP_HEADER_BYTES..bytes).unwrap_or_default();
                        let now = start.elapsed();
                        if corrupt_percent[port] > 0.0 {
                            let receive = |packet: &[u8]| switch.receive(port, packet, now);
                            corrupt((header, frame), corrupt_percent[port], &mut random, receive);
                        } else {
                            switch.receive_offloaded(port, header, frame, now);
                        }
                        send(&mut switch, ends);
                    }
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(e),
                }
            }
        }
        // One frame at a time, so that a burst cannot overflow an outbox.
        let now = start.elapsed();
        while let Some(due) = switch.next_arrival().filter(|due| *due <= now) {
            switch.advance(due);
            send(&mut switch, ends);
        }
        send(&mut switch, ends);
    }
}

fn send(switch: &mut Switch, ends: &[File; 2]) {
    while let Some(port) = switch.take_ready() {
        let waiting = switch.outbox(port);
        while let Some(frame) = waiting.front() {
            // A tap that is down, or out of memory, drops the frame.
            let _ = (&ends[port]).write(frame);
            waiting.pop_front();
        }
    }
}

/// Damages some packets of a frame. Their checksums are completed first, because a receiver would not detect the damage otherwise.
fn corrupt(
    (header, frame): (&[u8; VIRTIO_NET_HDR_SIZE], &[u8]),
    percent: f64,
    random: &mut Random,
    mut on_packet: impl FnMut(&[u8]),
) {
    let Some(offload) = Offload::parse(header, frame) else { return };
    offload.finish(frame, &mut Vec::new(), |packet| {
        let mut packet = packet.to_vec();
        if random.chance(percent) {
            flip_bit(&mut packet, random);
        }
        on_packet(&packet);
    });
}

/// Flips one bit after the Ethernet header, so that the frame still reaches its receiver.
fn flip_bit(frame: &mut [u8], random: &mut Random) {
    if let Some(payload) = frame.get_mut(HEADER_BYTES..).filter(|payload| !payload.is_empty()) {
        let bit = random.next_u64() as usize % (payload.len() * 8);
        payload[bit / 8] ^= 1 << (bit % 8);
    }
}

/// Waits for a frame, a fault update, or the time at which a delayed frame is due.
fn wait(ends: &[File; 2], wakeup: &OwnedFd, until: Option<Duration>) -> io::Result<()> {
    let time =
        |left: Duration| Timespec { tv_sec: left.as_secs() as i64, tv_nsec: i64::from(left.subsec_nanos()) };
    let [node, network] = ends;
    let mut watched = [
        PollFd::new(node, PollFlags::IN),
        PollFd::new(network, PollFlags::IN),
        PollFd::new(wakeup, PollFlags::IN),
    ];
    match poll(&mut watched, until.map(time).as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

fn change(switch: &mut Switch, faults: WireFaults, now: Duration) {
    for (direction, faults) in [(Direction::From, faults.from), (Direction::To, faults.to)] {
        // The command that injected the faults has validated them.
        let _ = switch.change_faults(NODE, &[direction], &faults.into(), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offload::tests::TsoFrame;
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
    use stead_spec::faults::Faults;

    /// Returns a socket pair that preserves frame boundaries, as a substitute for a tap.
    fn pair() -> (File, OwnedFd) {
        let flags = SocketFlags::CLOEXEC;
        let (ours, its) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
        (ours.into(), its)
    }

    fn frame(from: u8, to: u8, content: u8) -> Vec<u8> {
        let address = |n| [2, 0, 0, 0, 0, n];
        [&[0; TAP_HEADER_BYTES][..], &address(to), &address(from), &[0x08, 0x00], &[content; 46]].concat()
    }

    #[test]
    fn only_a_pure_delay_keeps_a_frame_unsegmented() {
        let delay = Faults { delay_us: 1000, ..Faults::default() };
        let (header, frame) = TsoFrame::new(10_000).encode();
        let sent = [&header[..TAP_HEADER_BYTES], &frame].concat();
        for (from, is_whole) in [
            (delay, true),
            (Faults { jitter_us: 1, ..delay }, false),
            (Faults { corrupt_percent: 100.0, ..delay }, false),
        ] {
            let ((mut node, a), (mut network, b)) = (pair(), pair());
            let _netem = UserspaceNetem::start(a, b, WireFaults { from, ..WireFaults::default() }).unwrap();
            node.write_all(&sent).unwrap();
            let mut got = vec![0; 2 * sent.len()];
            let bytes = network.read(&mut got).unwrap();
            assert_eq!(got[TAP_HEADER_BYTES..bytes] == frame, is_whole, "{from:?}");
            assert_eq!(got[..TAP_HEADER_BYTES] != [0; TAP_HEADER_BYTES], is_whole, "{from:?}");
        }
    }

    #[test]
    fn frames_are_delayed_dropped_or_passed_as_configured() {
        let ((mut node, a), (mut network, b)) = (pair(), pair());
        let late = Faults { delay_us: 50_000, ..Faults::default() };
        let netem =
            UserspaceNetem::start(a, b, WireFaults { from: late, to: Faults::default(), no_carrier: false })
                .unwrap();
        let cross = |from: &mut File, to: &mut File, sent: Vec<u8>| {
            let began = Instant::now();
            from.write_all(&sent).unwrap();
            let mut got = vec![0; 100];
            let bytes = to.read(&mut got).unwrap();
            assert_eq!(got[..bytes], sent);
            began.elapsed()
        };
        assert!(cross(&mut node, &mut network, frame(1, 2, 1)) >= Duration::from_millis(50));
        cross(&mut network, &mut node, frame(2, 1, 2));
        let down = Faults { down: true, ..Faults::default() };
        netem.change(WireFaults { from: down, to: Faults::default(), no_carrier: false });
        // The thread applies an update before it reads any frame that was sent after the update.
        node.write_all(&frame(1, 2, 3)).unwrap();
        cross(&mut network, &mut node, frame(2, 1, 4));
        netem.change(WireFaults::default());
        cross(&mut node, &mut network, frame(1, 2, 5));
        drop(netem);
        assert_eq!(network.read(&mut [0; 100]).unwrap(), 0, "the thread did not close its sockets");
    }
}
