//! System calls that have no safe wrapper: child setup between fork and exec, unsharing single threads, and tap and KVM
//! ioctls.
//!
//! All `unsafe` code in this crate is in this module.
#![allow(unsafe_code)]

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    io::Errno,
    ioctl::{IntegerSetter, Ioctl, IoctlOutput, Opcode, Updater, ioctl},
    mount::MountPropagationFlags,
    process::{PidfdFlags, Signal, getpid, pidfd_open, set_parent_process_death_signal},
    thread::{UnshareFlags, unshare_unsafe},
};
use std::{
    ffi::c_void,
    fs::File,
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd, RawFd},
        unix::process::CommandExt,
    },
    process::Command,
    sync::Once,
};
use stead_os::cgroup::CgroupHandles;
use tokio::io::unix::AsyncFd;

/// Moves the calling thread, and the children it forks later, into new namespaces.
pub(crate) fn unshare_thread(flags: UnshareFlags) -> io::Result<()> {
    debug_assert!(!flags.contains(UnshareFlags::FILES));
    // SAFETY: unsharing is unsound only with CLONE_FILES, which stops threads from sharing descriptors. No caller
    // passes it.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

/// The setup that a child performs between fork and exec.
#[derive(Debug, Default)]
pub(crate) struct ChildSetup {
    /// Get SIGKILL when the thread that spawned the child exits.
    pub die_with_parent: bool,
    /// Start a new session.
    pub new_session: bool,
    /// Block the signals that request termination.
    pub block_termination: bool,
    /// The cgroups to join.
    pub cgroups: CgroupHandles,
    /// The namespaces to create, after joining the cgroups.
    pub unshare: Option<UnshareFlags>,
    /// The descriptors that the program inherits.
    pub keep: Vec<OwnedFd>,
}

/// Registers `setup` to run in the child of `command`.
pub(crate) fn prepare(command: &mut Command, setup: ChildSetup) -> io::Result<()> {
    let parent = if setup.die_with_parent { Some(pidfd_open(getpid(), PidfdFlags::empty())?) } else { None };
    let act = move || setup_child(&setup, parent.as_ref());
    // SAFETY: only async-signal-safe code may run between fork and exec. `setup_child` makes direct system calls on
    // values prepared before the fork. It does not allocate, take locks or touch libc state.
    unsafe { command.pre_exec(act) };
    Ok(())
}

fn setup_child(setup: &ChildSetup, parent: Option<&OwnedFd>) -> io::Result<()> {
    if let Some(parent) = parent {
        report(set_parent_process_death_signal(Some(Signal::KILL)), b"cannot set the parent-death signal\n")?;
        // No signal arrives if the supervisor died before the call above.
        let mut fds = [PollFd::new(parent, PollFlags::IN)];
        if poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))? > 0 {
            return Err(Errno::SRCH.into());
        }
    }
    if setup.new_session {
        report(rustix::process::setsid().map(drop), b"cannot start a new session\n")?;
    }
    if setup.block_termination {
        stead_os::process_state::block_termination_signals();
    }
    report(setup.cgroups.enter(), b"cannot join the cgroups\n")?;
    if let Some(flags) = setup.unshare {
        // SAFETY: see `unshare_thread`. This process has a single thread.
        report(unsafe { unshare_unsafe(flags) }, b"cannot create the namespaces\n")?;
        if flags.contains(UnshareFlags::NEWNS) {
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            report(rustix::mount::mount_change(c"/", private), b"cannot make the mounts private\n")?;
        }
    }
    for fd in &setup.keep {
        rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::empty())?;
    }
    Ok(())
}

/// On failure, writes `failed` to the child's standard error, because the error number alone does not identify the
/// step.
fn report(result: Result<(), Errno>, failed: &[u8]) -> io::Result<()> {
    result.map_err(|e| {
        // SAFETY: descriptor 2 of a child is its standard error; borrowed for one call.
        let _ = rustix::io::write(unsafe { BorrowedFd::borrow_raw(2) }, failed);
        e.into()
    })
}

/// Marks all inherited descriptors close-on-exec, so that they do not leak into children. Descriptors that this process
/// opens already are.
pub(crate) fn close_inherited_on_exec() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten();
        let open = entries.filter_map(|e| e.ok()?.file_name().to_str()?.parse::<RawFd>().ok());
        for raw in open.filter(|fd| *fd > 2) {
            // SAFETY: the descriptor is borrowed for one call, which simply fails if it has been closed.
            let fd = unsafe { BorrowedFd::borrow_raw(raw) };
            let _ = rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC);
        }
    });
}

const TUNSETIFF: Opcode = 0x4004_54CA;
const TUNSETPERSIST: Opcode = 0x4004_54CB;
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
pub(crate) fn watch(fd: OwnedFd) -> io::Result<AsyncFd<File>> {
    // SAFETY: a `File` owns its descriptor and closes it only on drop.
    Ok(unsafe { AsyncFd::register(File::from(fd)) }?)
}

/// Makes a tap persistent, so that it outlives its descriptors.
pub(crate) fn persist_tap(tap: &OwnedFd) -> io::Result<()> {
    // SAFETY: TUNSETPERSIST takes a number, not a pointer.
    Ok(unsafe { ioctl(tap.as_fd(), IntegerSetter::<TUNSETPERSIST>::new_usize(1)) }?)
}

/// Queries a KVM capability (linux/kvm.h). Returns 0 if it is unsupported.
pub(crate) fn kvm_capability(kvm: &File, capability: usize) -> io::Result<i32> {
    // SAFETY: KVM_CHECK_EXTENSION takes and returns an integer.
    Ok(unsafe { ioctl(kvm.as_fd(), KvmCapability(capability)) }?)
}

struct KvmCapability(usize);

// SAFETY: KVM_CHECK_EXTENSION takes an integer argument and returns its result as the value of ioctl(2).
unsafe impl Ioctl for KvmCapability {
    type Output = i32;
    const IS_MUTATING: bool = false;
    fn opcode(&self) -> Opcode {
        0xAE03
    }
    fn as_ptr(&mut self) -> *mut c_void {
        std::ptr::without_provenance_mut(self.0)
    }
    unsafe fn output_from_ptr(answer: IoctlOutput, _: *mut c_void) -> rustix::io::Result<i32> {
        Ok(answer)
    }
}

/// Creates a tap in the calling thread's network namespace. It is deleted when the descriptor is closed.
///
/// Each frame is prefixed with a `struct virtio_net_hdr` that describes pending offloads.
pub(crate) fn open_tap(name: &str) -> io::Result<OwnedFd> {
    open_tap_with(name, IFF_VNET_HDR)
}

/// Like [`open_tap`], but with plain Ethernet frames.
pub(crate) fn open_plain_tap(name: &str) -> io::Result<OwnedFd> {
    open_tap_with(name, 0)
}

fn open_tap_with(name: &str, flags: u16) -> io::Result<OwnedFd> {
    let fd = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let mut request = TapRequest { name: [0; 16], flags: IFF_TAP | IFF_NO_PI | flags, rest: [0; 22] };
    let len = name.len().min(15);
    request.name[..len].copy_from_slice(&name.as_bytes()[..len]);
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, whose size is asserted above.
    unsafe { ioctl(fd.as_fd(), Updater::<TUNSETIFF, TapRequest>::new(&mut request)) }?;
    Ok(fd)
}
