//! Creates tap devices.
#![allow(unsafe_code)]

use crate::poll::Poller;
use rustix::{
    fs::{Mode, OFlags},
    ioctl::{IntegerSetter, Opcode, Updater, ioctl},
};
use std::{
    fs::File,
    io,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};
use tokio::io::unix::AsyncFd;

const TUNSETIFF: Opcode = 0x4004_54CA;
const TUNSETPERSIST: Opcode = 0x4004_54CB;
const TUNSETOWNER: Opcode = 0x4004_54CC;
const TUNSETOFFLOAD: Opcode = 0x4004_54D0;
/// TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6 and TUN_F_TSO_ECN.
const TCP_OFFLOADS: usize = 0xf;
const IFF_TAP: u16 = 0x0002;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;

/// `struct ifreq` as TUNSETIFF uses it.
#[repr(C)]
struct TapRequest {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}
const _: () = assert!(size_of::<TapRequest>() == 40);

/// Registers a descriptor that is not a socket with the current runtime.
pub fn register(fd: OwnedFd) -> io::Result<AsyncFd<File>> {
    // SAFETY: a `File` owns its descriptor and closes it only on drop.
    Ok(unsafe { AsyncFd::register(File::from(fd)) }?)
}

/// Makes a tap persistent, so that it outlives its descriptors.
pub fn persist(tap: &OwnedFd) -> io::Result<()> {
    // SAFETY: TUNSETPERSIST takes a number, not a pointer.
    Ok(unsafe { ioctl(tap.as_fd(), IntegerSetter::<TUNSETPERSIST>::new_usize(1)) }?)
}

/// Lets user `uid` open a persistent tap without CAP_NET_ADMIN. Debian 13's kernel refuses that for a tap with no owner.
pub fn set_owner(tap: &OwnedFd, uid: u32) -> io::Result<()> {
    // SAFETY: TUNSETOWNER takes a number, not a pointer.
    Ok(unsafe { ioctl(tap.as_fd(), IntegerSetter::<TUNSETOWNER>::new_usize(uid as usize)) }?)
}

/// Creates a tap in the calling thread's network namespace. It is deleted when the descriptor is closed.
///
/// Each frame is prefixed with a `struct virtio_net_hdr` that describes pending offloads.
///
/// Retries for a second while the tap is busy, because its previous owner may just have been killed.
pub fn open(name: &str) -> io::Result<OwnedFd> {
    let poller = Poller::new(Duration::from_secs(1), Duration::from_millis(10));
    loop {
        match open_with(name, IFF_VNET_HDR) {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy && poller.wait_blocking() => {}
            other => return other,
        }
    }
}

/// Like [`open`]. The kernel leaves checksums and the segmentation of TCP to the reader.
pub fn open_offloaded(name: &str) -> io::Result<OwnedFd> {
    let tap = open(name)?;
    // SAFETY: TUNSETOFFLOAD takes a number, not a pointer.
    unsafe { ioctl(tap.as_fd(), IntegerSetter::<TUNSETOFFLOAD>::new_usize(TCP_OFFLOADS)) }?;
    Ok(tap)
}

/// Like [`open`], but with plain Ethernet frames and without retries.
pub fn open_plain(name: &str) -> io::Result<OwnedFd> {
    open_with(name, 0)
}

fn open_with(name: &str, flags: u16) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let mut request = TapRequest { name: [0; 16], flags: IFF_TAP | IFF_NO_PI | flags, rest: [0; 22] };
    let len = name.len().min(15);
    request.name[..len].copy_from_slice(&name.as_bytes()[..len]);
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, whose size is asserted above.
    unsafe { ioctl(fd.as_fd(), Updater::<TUNSETIFF, TapRequest>::new(&mut request)) }?;
    Ok(fd)
}
