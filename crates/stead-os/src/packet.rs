//! Captures the frames that an interface sends and receives, with timestamps and VLAN tags, using packet(7) sockets.
//!
//! This module wraps the necessary system calls, because rustix does not provide them. Callers parse the frames.

#![allow(unsafe_code)] // one unsafe block per system call that has no safe wrapper

use rustix::io::Errno;
use std::{
    io, mem,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    ptr,
    time::Duration,
};

/// Size of the receive buffer, which holds 20 ms of traffic at 3 Gbit/s.
const QUEUE_BYTES: libc::c_int = 8 << 20;
/// Size of the destination and source MAC addresses, which precede a VLAN tag.
const ADDRESSES_BYTES: usize = 12;
const TAG_BYTES: usize = 4;

/// A classic BPF instruction (`struct sock_filter`), as printed by `tcpdump -ddd`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BpfInstruction {
    /// The opcode.
    pub code: u16,
    /// Number of instructions to skip if the condition is true.
    pub jt: u8,
    /// Number of instructions to skip if the condition is false.
    pub jf: u8,
    /// The operand.
    pub k: u32,
}

/// A captured frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'b> {
    /// The interface index.
    pub link: u32,
    /// Whether the interface sent the frame rather than received it.
    pub is_outgoing: bool,
    /// The capture time, measured from the Unix epoch.
    pub at: Duration,
    /// The frame including its VLAN tag, possibly truncated.
    pub bytes: &'b [u8],
    /// The length before truncation.
    pub length: usize,
}

/// An `AF_PACKET` socket for capturing frames.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

/// Per-frame metadata from the kernel (`struct tpacket_auxdata`).
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Auxdata {
    status: u32,
    _length: u32,
    _taken: u32,
    _mac: u16,
    _net: u16,
    vlan_tci: u16,
    vlan_tpid: u16,
}

/// `TP_STATUS_VLAN_VALID`: the kernel stripped a VLAN tag from the frame.
const HAS_TAG: u32 = 1 << 4;
/// The socket option that enables [`Auxdata`], and the type of its control message (linux/if_packet.h).
const PACKET_AUXDATA: libc::c_int = 8;

impl PacketSocket {
    /// Starts capturing the frames that match `filter` in the calling thread's network namespace. `link` is an
    /// interface index, or 0 for all interfaces.
    ///
    /// # Errors
    /// Fails if the interface does not exist, the filter is invalid, or the caller lacks CAP_NET_RAW.
    pub fn open(link: u32, filter: &[BpfInstruction]) -> io::Result<Self> {
        // Use protocol 0, so that no frame arrives before the filter is attached.
        // SAFETY: the call takes only integers.
        let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let socket = Self(unsafe { OwnedFd::from_raw_fd(fd) });
        socket.set(libc::SOL_PACKET, PACKET_AUXDATA, &1_i32)?;
        socket.set(libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, &1_i32)?;
        // Forcing the buffer size is not permitted in a user namespace. The socket then keeps the default size.
        let _ = socket.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &QUEUE_BYTES);
        if !filter.is_empty() {
            let step = |s: &BpfInstruction| libc::sock_filter { code: s.code, jt: s.jt, jf: s.jf, k: s.k };
            let mut steps: Vec<libc::sock_filter> = filter.iter().map(step).collect();
            let length = u16::try_from(steps.len()).map_err(|_| io::Error::from(Errno::INVAL))?;
            // The kernel copies the instructions during the call.
            let program = libc::sock_fprog { len: length, filter: steps.as_mut_ptr() };
            socket.set(libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        }
        // SAFETY: `sockaddr_ll` contains only integers, so all zeros is a valid value.
        let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
        address.sll_ifindex = link as i32;
        let length = size_of_val(&address) as libc::socklen_t;
        // SAFETY: `address` outlives the call, and `length` is its size.
        let bound = unsafe { libc::bind(socket.0.as_raw_fd(), (&raw const address).cast(), length) };
        if bound < 0 { Err(io::Error::last_os_error()) } else { Ok(socket) }
    }

    fn set<T>(&self, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
        let length = size_of::<T>() as libc::socklen_t;
        // SAFETY: `value` outlives the call, and `length` is its size.
        let set = unsafe {
            libc::setsockopt(self.0.as_raw_fd(), level, option, ptr::from_ref(value).cast(), length)
        };
        if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Blocks until the next frame arrives. A frame that does not fit in `buffer` is truncated.
    ///
    /// # Errors
    /// Fails if the interface is down or has been removed.
    ///
    /// # Panics
    /// Panics if `buffer` is smaller than an Ethernet header with a VLAN tag.
    pub fn receive<'b>(&self, buffer: &'b mut [u8]) -> io::Result<Packet<'b>> {
        assert!(
            buffer.len() > ADDRESSES_BYTES + TAG_BYTES,
            "a buffer of {} bytes is too small for a frame",
            buffer.len()
        );
        // Reserve space to reinsert a VLAN tag that the kernel stripped.
        let data = &mut buffer[TAG_BYTES..];
        let mut into = libc::iovec { iov_base: data.as_mut_ptr().cast(), iov_len: data.len() };
        // Use `u64` to align the control messages.
        let mut control = [0_u64; 32];
        // SAFETY: both structs contain only integers and pointers, so all zeros is a valid value.
        let (mut from, mut message): (libc::sockaddr_ll, libc::msghdr) =
            unsafe { (mem::zeroed(), mem::zeroed()) };
        message.msg_name = (&raw mut from).cast();
        message.msg_namelen = size_of_val(&from) as libc::socklen_t;
        message.msg_iov = &raw mut into;
        message.msg_iovlen = 1;
        message.msg_control = control.as_mut_ptr().cast();
        message.msg_controllen = size_of_val(&control) as _;
        // SAFETY: every buffer that `message` points to outlives the call and has the stated size.
        let length = unsafe { libc::recvmsg(self.0.as_raw_fd(), &raw mut message, libc::MSG_TRUNC) };
        let Ok(length) = usize::try_from(length) else { return Err(io::Error::last_os_error()) };
        let (auxdata, at) = read_control_messages(&message);
        let taken = length.min(buffer.len() - TAG_BYTES);
        let (bytes, length) = if auxdata.status & HAS_TAG != 0 && taken >= ADDRESSES_BYTES {
            buffer.copy_within(TAG_BYTES..TAG_BYTES + ADDRESSES_BYTES, 0);
            // Old kernels do not report the tag's protocol.
            let kind = if auxdata.vlan_tpid == 0 { 0x8100 } else { auxdata.vlan_tpid };
            buffer[ADDRESSES_BYTES..][..2].copy_from_slice(&kind.to_be_bytes());
            buffer[ADDRESSES_BYTES + 2..][..2].copy_from_slice(&auxdata.vlan_tci.to_be_bytes());
            (&buffer[..TAG_BYTES + taken], length + TAG_BYTES)
        } else {
            (&buffer[TAG_BYTES..][..taken], length)
        };
        Ok(Packet {
            link: from.sll_ifindex.unsigned_abs(),
            is_outgoing: from.sll_pkttype == libc::PACKET_OUTGOING,
            at,
            bytes,
            length,
        })
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Reads the VLAN tag and the timestamp from a frame's control messages.
fn read_control_messages(message: &libc::msghdr) -> (Auxdata, Duration) {
    let (mut auxdata, mut at) = (Auxdata::default(), Duration::ZERO);
    // SAFETY: the kernel filled in the message, so each header is complete and its data has the type that the header
    // specifies. The data may be unaligned, so it is read with `read_unaligned`.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(message);
        while let Some(cmsg) = header.as_ref() {
            let data = libc::CMSG_DATA(header);
            match (cmsg.cmsg_level, cmsg.cmsg_type) {
                (libc::SOL_PACKET, PACKET_AUXDATA) => auxdata = data.cast::<Auxdata>().read_unaligned(),
                (libc::SOL_SOCKET, libc::SCM_TIMESTAMPNS) => {
                    let time = data.cast::<libc::timespec>().read_unaligned();
                    at = Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32);
                }
                _ => {}
            }
            header = libc::CMSG_NXTHDR(message, header);
        }
    }
    (auxdata, at)
}
