//! Gives a container's main process its own namespaces and limits, and lets other programs enter those namespaces.
//!
//! The process that the node has started stays outside, and stands in for the container: see [`relay`].
#![allow(unsafe_code)]

mod cgroups;
mod mounts;
mod relay;

use rustix::{
    process::{
        DumpableBehavior, Pid, Signal, set_dumpable_behavior, set_parent_process_death_signal, setsid,
    },
    stdio::dup2_stdin,
    thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe},
};
use std::{
    fs::{self, File},
    io,
    os::{fd::AsFd, unix::net::UnixStream},
    path::Path,
    thread,
    time::Duration,
};
use stead_init::container::{self, Launch};
use stead_netlink::Netlink;
use stead_spec::node::NetworkUse;

const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
const START_POLLS: u32 = 50;
/// What a container without a network takes over from its node.
const NETWORK_SETTINGS: [&str; 2] =
    ["/proc/sys/net/ipv4/ip_unprivileged_port_start", "/proc/sys/net/ipv4/ping_group_range"];
/// glibc's posix_spawn(3) leaves these signals ignored, and its sigaction(2) refuses them.
const RESERVED_SIGNALS: [libc::c_long; 2] = [32, 33];

/// Returns only in the container's process 1, with whether that must [become an init process](become_init).
pub(super) fn start(is_privileged: bool) -> io::Result<bool> {
    let Launch { process, tmpfs } = Launch::read()?;
    tmpfs.iter().for_each(|directory| mounts::clear(directory));
    let cgroups = cgroups::Own::find()?;
    cgroups.limit(&process)?;
    let lender = choose_network(process.network.as_ref())?;
    // The parent keeps the other end open.
    let input = process.stdin_open.then(io::pipe).transpose()?;
    unshare(UnshareFlags::NEWPID)?;
    relay::fork(lender)?;

    set_parent_process_death_signal(Some(Signal::KILL))?;
    setsid()?;
    for signal in RESERVED_SIGNALS {
        let default = [0u64; 4];
        // SAFETY: zeros are the kernel's `struct sigaction` for the default action, and nothing is written back.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), 0usize, size_of::<u64>()) };
    }
    input.map(|(reader, _)| dup2_stdin(reader)).transpose()?;
    let on_node = fs::read_link("/proc/self")?.to_str().and_then(|id| Pid::from_raw(id.parse().ok()?));
    unshare(UnshareFlags::NEWNS | UnshareFlags::NEWCGROUP)?;
    mounts::set_up(&cgroups, process.read_only, is_privileged)?;
    container::record_main_process(on_node.ok_or_else(|| io::Error::other("/proc/self is not a process"))?)?;
    Ok(process.init)
}

/// Returns only in a child. Call this as the service's user, who can then write to `/proc/1/fd/1`.
pub(super) fn become_init() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    relay::fork(None)
}

/// Like [`start`], for a further process of the running container.
pub(super) fn enter() -> io::Result<()> {
    // A hook starts together with the main process.
    let find = |_| container::main_process().ok_or_else(|| thread::sleep(START_POLL_INTERVAL)).ok();
    let pid =
        (0..START_POLLS).find_map(find).ok_or_else(|| io::Error::other("the service is not running"))?;
    let open = |kind: &str| File::open(format!("/proc/{}/ns/{kind}", pid.as_raw_nonzero()));
    for namespace in ["net", "cgroup", "pid", "mnt"].map(open) {
        move_into_link_name_space(namespace?.as_fd(), None)?;
    }
    relay::fork(None)
}

fn unshare(flags: UnshareFlags) -> io::Result<()> {
    // SAFETY: `unshare` is unsafe only with `UnshareFlags::FILES`.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

/// Returns the connection to the node whose network the container borrows.
fn choose_network(network: Option<&NetworkUse>) -> io::Result<Option<UnixStream>> {
    match network {
        Some(NetworkUse::None) => {
            let settings = NETWORK_SETTINGS.map(|path| (path, fs::read(path)));
            unshare(UnshareFlags::NEWNET)?;
            for (path, value) in settings {
                // As on the node itself, a setting that the kernel refuses is not fatal.
                let _ = value.and_then(|value| fs::write(path, value));
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { Netlink::open()?.up("lo").await }).map_err(io::Error::other)?;
            Ok(None)
        }
        Some(borrowed @ NetworkUse::Borrows(_)) => borrowed
            .directory()
            .map(|directory| container::network::borrow(Path::new(&directory)))
            .transpose(),
        Some(NetworkUse::Lends(_)) | None => Ok(None),
    }
}
