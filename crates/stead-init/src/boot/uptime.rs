//! Gives a namespace node its own uptime, with a time namespace; see time_namespaces(7).

use rustix::{
    thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space},
    time::{ClockId, clock_gettime},
};
use std::{fs, fs::File, io, os::fd::AsFd};

/// Makes `CLOCK_BOOTTIME` start now, for this process and its descendants. Call it while the process has one thread.
pub(super) fn start_at_zero() -> io::Result<()> {
    // In a node that is itself nested, the clock already has an offset, which the new one replaces.
    let offsets = fs::read_to_string("/proc/self/timens_offsets")?;
    let inherited = offsets
        .lines()
        .find_map(|line| line.strip_prefix("boottime")?.split_whitespace().next()?.parse().ok());
    // SAFETY: unsharing is unsafe only for the table of file descriptors.
    #[allow(unsafe_code)]
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWTIME) }?;
    let offset_s = inherited.unwrap_or(0i64) - clock_gettime(ClockId::Boottime).tv_sec;
    // The kernel rejects an offset that makes the clock negative, so one second is left for the inherited fraction.
    let set = fs::write("/proc/self/timens_offsets", format!("boottime {} 0", offset_s + 1));
    // Enter the namespace in any case. Before Linux 6.1, a process that has not entered it cannot start threads.
    let namespace = File::open("/proc/self/ns/time_for_children")?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Time))?;
    set
}
