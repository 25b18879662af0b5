//! Captures frames on the host side of a network's links, and writes them as pcapng.
//!
//! Callers map links to nodes.

use super::{
    faults::Wire,
    pcapng,
    pcapng::{Frame, SNAP_BYTES},
};
use crate::{netlink, netns};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    fs, io,
    io::Write,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant, SystemTime},
};
use stead_core::{Failure, FailureKind};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{
    CommandError, Program,
    packet::{BpfInstruction, PacketSocket},
};

/// The interval for trying again to capture on a missing link. The link returns if its machine restarts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A failure to capture frames.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// The network is not running.
    #[error("cannot open network namespace {netns}")]
    Namespace {
        netns: String,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Link(#[from] NetlinkError),
    /// tcpdump is missing or rejected the filter.
    #[error("cannot compile the capture filter")]
    Filter(#[source] CommandError),
    #[error("cannot write the capture")]
    Write(#[source] io::Error),
}

impl Failure for CaptureError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            // tcpdump rejected the user's filter.
            Self::Filter(CommandError::Failed { .. }) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
}

/// Compiles a pcap-filter(7) expression to BPF, using tcpdump(8) in the network's namespace.
pub fn filter(netns: &str, expression: &[String]) -> Result<Vec<BpfInstruction>, CaptureError> {
    if expression.iter().all(|word| word.trim().is_empty()) {
        return Ok(Vec::new());
    }
    // The kernel moves a VLAN tag out of the frame before it runs a filter. tcpdump allows for that only if it has an
    // interface, and it treats the loopback interface as Ethernet.
    let options = ["-ddd", "--interface=lo", "--no-promiscuous-mode", "--"];
    let program = Program::new("tcpdump").package("tcpdump").args(options).args(expression);
    let printed = netns::open(netns)
        .and_then(|ns| netns::inside(ns.as_fd(), || Ok(program.run())))
        .map_err(|source| CaptureError::Namespace { netns: netns.to_owned(), source })?;
    Ok(steps(&printed.map_err(CaptureError::Filter)?.text()))
}

/// Parses the output of `tcpdump -ddd`: an instruction count, then four numbers per instruction.
fn steps(text: &str) -> Vec<BpfInstruction> {
    let step = |line: &str| {
        let mut numbers = line.split_ascii_whitespace().map(str::parse::<u32>);
        let mut next = || numbers.next()?.ok();
        let (code, jt, jf, k) = (next()?, next()?, next()?, next()?);
        Some(BpfInstruction {
            code: code.try_into().ok()?,
            jt: jt.try_into().ok()?,
            jf: jf.try_into().ok()?,
            k,
        })
    };
    text.lines().skip(1).filter_map(step).collect()
}

/// Opens a network namespace and returns the index of each of its links, by name.
pub(super) fn links(netns: &str) -> Result<(OwnedFd, BTreeMap<String, u32>), CaptureError> {
    let ns =
        netns::open(netns).map_err(|source| CaptureError::Namespace { netns: netns.to_owned(), source })?;
    let found = netlink::with(Some(ns.as_fd()), async |links: Netlink| links.links().await)?;
    Ok((ns, found.into_iter().map(|link| (link.name, link.index)).collect()))
}

/// Writes the frames on `wires` to `out` as pcapng, until `stop` becomes readable or `limit` frames are written.
/// Returns the number of frames. Blocks.
///
/// Frames are written in the order in which they were seen, across all links. If a link disappears because its machine
/// restarts, capturing resumes when it returns.
pub fn capture(
    netns: &str,
    wires: &[Wire],
    filter: &[BpfInstruction],
    limit: Option<u64>,
    stop: BorrowedFd<'_>,
    out: &mut impl Write,
) -> Result<u64, CaptureError> {
    links(netns)?;
    let mut sockets: Vec<Option<PacketSocket>> = wires.iter().map(|_| None).collect();
    let mut last_retry: Option<Instant> = None;
    let mut buffer = vec![0; SNAP_BYTES as usize + 8];
    // The oldest unwritten frame of each link, with its time.
    let mut heads: Vec<Option<(Duration, Vec<u8>)>> = vec![None; wires.len()];
    let mut stopped_at = None;
    let mut captured = 0;
    out.write_all(&pcapng::header(wires.iter().map(|wire| wire.name.as_str())))
        .map_err(CaptureError::Write)?;
    out.flush().map_err(CaptureError::Write)?;
    while limit.is_none_or(|limit| captured < limit) {
        if sockets.iter().any(Option::is_none) && last_retry.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL) {
            last_retry = Some(Instant::now());
            // The network may be temporarily down.
            if let Ok((ns, indexes)) = links(netns) {
                for (wire, socket) in wires.iter().zip(&mut sockets) {
                    let index = indexes.get(&wire.device).filter(|_| socket.is_none());
                    if let Some(index) = index {
                        *socket = netns::inside(ns.as_fd(), || PacketSocket::open(*index, filter)).ok();
                    }
                }
            }
        }
        let mut watched = vec![PollFd::from_borrowed_fd(stop, PollFlags::IN)];
        watched.extend(sockets.iter().flatten().map(|socket| PollFd::new(socket, PollFlags::IN)));
        let pause = if heads.iter().any(Option::is_some) { Duration::ZERO } else { RETRY_INTERVAL };
        let pause = Timespec { tv_sec: 0, tv_nsec: i64::from(pause.subsec_nanos()) };
        match poll(&mut watched, Some(&pause)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(CaptureError::Write(e.into())),
        }
        if !watched[0].revents().is_empty() {
            stopped_at = stopped_at.or(SystemTime::UNIX_EPOCH.elapsed().ok());
        }
        let ready: Vec<bool> = watched[1..].iter().map(|fd| !fd.revents().is_empty()).collect();
        drop(watched);
        let open_sockets = sockets.iter_mut().enumerate().filter(|(_, socket)| socket.is_some());
        for ((wire, socket), _) in open_sockets.zip(ready).filter(|(_, is_ready)| *is_ready) {
            let received = match socket {
                Some(open) if heads[wire].is_none() => open.receive(&mut buffer),
                _ => continue,
            };
            let Ok(packet) = received else {
                // The link was deleted.
                *socket = None;
                continue;
            };
            let frame = Frame {
                wire: wire as u32,
                at: packet.at,
                is_sent: !packet.is_outgoing,
                bytes: packet.bytes,
                length: packet.length as u32,
            };
            heads[wire] = Some((frame.at, frame.block()));
        }
        let oldest = heads
            .iter_mut()
            .filter(|head| head.is_some())
            .min_by_key(|head| head.as_ref().map(|(at, _)| *at));
        // After a stop, the frames that were already queued are still written.
        match oldest.and_then(Option::take).filter(|(at, _)| stopped_at.is_none_or(|end| *at <= end)) {
            Some((_, block)) => {
                out.write_all(&block).and_then(|()| out.flush()).map_err(CaptureError::Write)?;
                captured += 1;
            }
            None if stopped_at.is_some() => break,
            None => {}
        }
    }
    Ok(captured)
}

/// Returns the bytes received and sent by each link of a running network, by name. Blocks.
pub fn counters(netns: &str) -> Result<BTreeMap<String, (u64, u64)>, CaptureError> {
    let failed = |source| CaptureError::Namespace { netns: netns.to_owned(), source };
    let ns = netns::open(netns).map_err(failed)?;
    let text =
        netns::inside(ns.as_fd(), || fs::read_to_string("/proc/thread-self/net/dev")).map_err(failed)?;
    Ok(parse_net_dev(&text))
}

/// Parses `/proc/net/dev`, where each line has a name, a colon, eight receive counters and eight transmit counters.
fn parse_net_dev(text: &str) -> BTreeMap<String, (u64, u64)> {
    let line = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let mut numbers = numbers.split_ascii_whitespace();
        let received = numbers.next()?.parse().ok()?;
        Some((name.trim().to_owned(), (received, numbers.nth(7)?.parse().ok()?)))
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcpdump_filter_output_is_parsed() {
        let text = "4\n40 0 0 12\n21 0 1 2048\n6 0 0 262144\n6 0 0 0\n";
        let read = steps(text);
        assert_eq!(read.len(), 4);
        assert_eq!(read[1], BpfInstruction { code: 21, jt: 0, jf: 1, k: 2048 });
        assert!(filter("none", &[]).unwrap().is_empty());
    }

    #[test]
    fn proc_net_dev_is_parsed() {
        let text = "Inter-|   Receive  |  Transmit\n face |bytes    packets errs|bytes\n\
                    v5d414: 1234 5 0 0 0 0 0 0 987 6 0 0 0 0 0 0\n    lo:       0 0 0 0 0 0 0 0 1 0 0 0 0 0 0 0\n";
        let read = parse_net_dev(text);
        assert_eq!((read["v5d414"], read["lo"], read.len()), ((1234, 987), (0, 1), 2));
    }
}
