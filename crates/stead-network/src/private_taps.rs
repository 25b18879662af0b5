//! Creates taps in a private network namespace, for a VMM that can open its NICs only as taps by name.
//!
//! ```text
//! VMM ── tap vmN ── bridge ── tap relayN ── frame relay ── passt or switch
//! ```
//! The second tap has no offloads, so the kernel segments the guest's packets and completes their checksums. Without
//! CAP_SYS_ADMIN, the network namespace belongs to a new user namespace. Both disappear with their last user.
#![allow(unsafe_code)]

use crate::tap;
use rustix::{
    fs::{Mode, OFlags, open},
    io::Errno,
    ioctl::{Opcode, Updater, ioctl},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe},
};
use std::{
    ffi::CStr,
    io,
    io::{IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixDatagram, process::CommandExt},
    },
    process::{Command, Stdio},
};

/// The MTU that passt advertises. The guest's own MTU limits the frames, so the devices here allow the largest.
const MTU: i32 = 65_520;

/// Requests from linux/sockios.h.
const SIOCSIFFLAGS: Opcode = 0x8914;
const SIOCSIFMTU: Opcode = 0x8922;
const SIOCGIFINDEX: Opcode = 0x8933;
const SIOCBRADDBR: Opcode = 0x89A0;
const SIOCBRADDIF: Opcode = 0x89A2;
const IFF_UP: i16 = 1;

/// The settings that keep the namespace from sending frames of its own. passt would take their source for the guest's
/// MAC address.
const SILENCE: [(&CStr, &[u8]); 2] = [
    (c"/proc/sys/net/ipv6/conf/default/disable_ipv6", b"1"),
    (c"/proc/sys/net/ipv4/igmp_link_local_mcast_reports", b"0"),
];

/// A failure to create the namespace or its devices.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot create taps in a private network namespace, which requires /dev/net/tun, the bridge module, and root or \
     unprivileged user namespaces"
)]
pub struct PrivateTapsError(#[from] io::Error);

/// Returns the name of the tap that the VMM opens for its NIC at `index`.
pub fn name(index: usize) -> String {
    format!("vm{index}")
}

/// The namespaces in which the VMM must run.
#[derive(Debug)]
pub struct Namespaces {
    /// The owner of `net`, unless that is the caller's own user namespace.
    user: Option<OwnedFd>,
    net: OwnedFd,
}

impl Namespaces {
    /// Makes `command` run in the namespaces. It keeps the caller's user and groups, and gains no capability.
    pub fn enter_on_exec(self, command: &mut Command) {
        let enter = move || {
            if let Some(user) = &self.user {
                move_into_link_name_space(user.as_fd(), Some(LinkNameSpaceType::User))?;
            }
            Ok(move_into_link_name_space(self.net.as_fd(), Some(LinkNameSpaceType::Network))?)
        };
        // SAFETY: the closure makes only system calls, which is allowed between fork and exec.
        unsafe { command.pre_exec(enter) };
    }

    /// Returns the network namespace, which only a caller with CAP_SYS_ADMIN can enter directly.
    pub fn into_net(self) -> OwnedFd {
        self.net
    }
}

/// Creates `count` taps, named by [`name`], for a VMM that runs as user `owner`. Returns their namespaces and, for each
/// tap, a descriptor that carries its plain Ethernet frames. Blocks.
pub fn create(count: usize, owner: u32) -> Result<(Namespaces, Vec<OwnedFd>), PrivateTapsError> {
    let (ours, theirs) = UnixDatagram::pair()?;
    let names: Vec<_> =
        (0..count).map(|at| [name(at), format!("relay{at}"), format!("bridge{at}")]).collect();
    let uid_map = format!("{owner} {owner} 1");
    // Only a process with a single thread can create a user namespace, so a child does the work. It runs `true`
    // afterwards, and stays until its descriptors have been read because the socket's queue is short.
    let mut command = Command::new("true");
    command.env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    // SAFETY: `set_up` makes only system calls on values that were prepared before the fork. It does not allocate.
    unsafe { command.pre_exec(move || set_up(&names, owner, &uid_map, &theirs)) };
    let (status, received) = std::thread::scope(|scope| {
        let received = scope.spawn(|| Vec::from_iter(std::iter::from_fn(|| receive(&ours))));
        let status = command.status();
        let _ = ours.shutdown(std::net::Shutdown::Read);
        (status, received.join().unwrap_or_default())
    });
    status?;
    let mut received = received.into_iter();
    let taps: Vec<OwnedFd> = received.by_ref().take(count).collect();
    let net = received.next().ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Ok((Namespaces { net, user: received.next() }, taps))
}

/// Runs in the child. Sends the relays' taps, the network namespace and the user namespace, if any, in that order.
fn set_up(names: &[[String; 3]], owner: u32, uid_map: &str, parent: &UnixDatagram) -> io::Result<()> {
    // SAFETY: unsharing is unsound only with CLONE_FILES.
    let unshare = |flags| unsafe { unshare_unsafe(flags) };
    let is_rootless = match unshare(UnshareFlags::NEWNET) {
        Err(Errno::PERM) => unshare(UnshareFlags::NEWUSER | UnshareFlags::NEWNET).map(|()| true),
        done => done.map(|()| false),
    }?;
    if is_rootless {
        // A tap's owner must exist in the user namespace.
        let file = open(c"/proc/self/uid_map", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        rustix::io::write(file, uid_map.as_bytes())?;
    }
    for (path, value) in SILENCE {
        // The kernel may lack IPv6 or multicast.
        let file = open(path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
        let _ = file.and_then(|file| rustix::io::write(file, value));
    }
    let socket = UnixDatagram::unbound()?;
    for [vm, relay, bridge] in names {
        let start = tap::open_plain(vm)?;
        tap::set_owner(&start, owner)?;
        tap::persist(&start)?;
        drop(start);
        let end = tap::open_plain(relay)?;
        request::<SIOCBRADDBR>(&socket, bridge, [0; 4])?;
        for port in [vm, relay] {
            request::<SIOCSIFMTU>(&socket, port, MTU.to_ne_bytes())?;
            request::<SIOCBRADDIF>(&socket, bridge, request::<SIOCGIFINDEX>(&socket, port, [0; 4])?)?;
        }
        let [first, second] = IFF_UP.to_ne_bytes();
        for device in [vm, relay, bridge] {
            request::<SIOCSIFFLAGS>(&socket, device, [first, second, 0, 0])?;
        }
        send(parent, &end)?;
    }
    for path in [c"/proc/self/ns/net"].into_iter().chain(is_rootless.then_some(c"/proc/self/ns/user")) {
        send(parent, &open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)?;
    }
    Ok(())
}

/// `struct ifreq` in netdevice(7), for requests whose value has at most four bytes.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    value: [u8; 4],
    rest: [u8; 20],
}

/// Performs a request on a device, and returns the value that the kernel left in the request.
fn request<const OPCODE: Opcode>(socket: impl AsFd, device: &str, value: [u8; 4]) -> io::Result<[u8; 4]> {
    let mut request = InterfaceRequest { name: [0; 16], value, rest: [0; 20] };
    request.name.iter_mut().take(15).zip(device.bytes()).for_each(|(to, byte)| *to = byte);
    // SAFETY: each request above accesses at most one `struct ifreq`, and none follows a pointer in it.
    unsafe { ioctl(socket, Updater::<OPCODE, _>::new(&mut request)) }?;
    Ok(request.value)
}

fn send(socket: &UnixDatagram, descriptor: &OwnedFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let descriptors = [descriptor.as_fd()];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Returns the next descriptor, or `None` once the socket is shut down and its queue is empty.
fn receive(socket: &UnixDatagram) -> Option<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let read = || recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC);
    rustix::io::retry_on_intr(read).ok()?;
    control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    #[stead_testkit::stead_test(host)]
    fn each_tap_exchanges_frames_with_its_own_relay() {
        let (namespaces, relays) = create(2, 0).unwrap();
        let vm = netns::inside(namespaces.into_net().as_fd(), || tap::open_plain(&name(1))).unwrap();
        let is_readable = |tap: &OwnedFd, tv_nsec| {
            poll(&mut [PollFd::new(tap, PollFlags::IN)], Some(&Timespec { tv_sec: 0, tv_nsec })).unwrap() > 0
        };
        for (from, to, source) in [(&vm, &relays[1], 1), (&relays[1], &vm, 2)] {
            let frame = [&[0xff; 6][..], &[2, 0, 0, 0, 0, source], &[0x88, 0xb5], &[7; 9000]].concat();
            // A bridge drops frames until it has noticed the port's carrier.
            let arrived =
                (0..600).any(|_| rustix::io::write(from, &frame).is_ok() && is_readable(to, 100_000_000));
            assert!(arrived);
            while is_readable(to, 0) {
                let mut received = [0; 10_000];
                let length = rustix::io::read(to, &mut received).unwrap();
                assert_eq!(received[..length], frame);
            }
        }
        assert!(!is_readable(&relays[0], 0));
    }
}
