//! Measures the node's available memory and subscribes to the kernel's memory pressure (PSI) notifications.
//!
//! A VM or bare-metal node uses /proc/meminfo. A container is also limited by its cgroup, v2 or v1. cgroup v1 has no
//! pressure notifications, so callers must also poll.

use futures_util::future::{pending, select_all};
use rustix::fs::{Mode, OFlags};
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_core::Bytes;
use stead_init::sys::async_fd::register;
use stead_spec::pressure::Pressure;
use tokio::io::{Interest, unix::AsyncFd};

/// PSI trigger: notify when processes stall on memory for 0.1 s within 2 s. Unprivileged users may only use windows
/// that are multiples of 2 s.
const TRIGGER: &str = "some 100000 2000000";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    pub total: Bytes,
    /// Memory that new processes can use without others being killed or throttled.
    pub available: Bytes,
}

impl Memory {
    /// Returns whether less memory is available than the policy requires.
    pub fn is_low(&self, rules: Pressure) -> bool {
        self.available < rules.free
    }
}

/// Locations of the kernel files that describe the node's memory.
#[derive(Debug, Clone)]
pub struct Gauge {
    proc: PathBuf,
    /// The node's own v2 cgroup, which is the root cgroup if the node has its own kernel.
    cgroup: Option<PathBuf>,
    /// The node's v1 memory cgroup.
    cgroup_v1: Option<PathBuf>,
}

impl Gauge {
    /// Creates a gauge from the mount points of proc and the cgroup hierarchies.
    pub fn at(proc: &Path, cgroups: &Path) -> Self {
        let dirs = [cgroups.to_owned(), cgroups.join("unified")];
        let cgroup = dirs.into_iter().find(|dir| dir.join("cgroup.controllers").exists());
        let v1 = Some(cgroups.join("memory")).filter(|dir| dir.join("memory.limit_in_bytes").exists());
        Self { proc: proc.to_owned(), cgroup, cgroup_v1: v1 }
    }

    /// Returns the node's v2 cgroup directory, if there is one.
    pub fn cgroup(&self) -> Option<&Path> {
        self.cgroup.as_deref()
    }

    /// Reads the current total and available memory.
    pub fn read(&self) -> io::Result<Memory> {
        let text = fs::read_to_string(self.proc.join("meminfo"))?;
        let value = |key: &str| {
            let kib =
                value_of(&text, key).ok_or_else(|| io::Error::other(format!("meminfo has no {key}")))?;
            Ok::<_, io::Error>(Bytes(kib << 10))
        };
        let host = Memory { total: value("MemTotal:")?, available: value("MemAvailable:")? };
        let own = self.cgroup.as_deref().and_then(cgroup_v2_memory);
        Ok(match own.or_else(|| self.cgroup_v1.as_deref().and_then(cgroup_v1_memory)) {
            Some(own) => {
                Memory { total: own.total.min(host.total), available: own.available.min(host.available) }
            }
            None => host,
        })
    }

    /// Subscribes to pressure notifications. Returns `None` if the kernel provides none.
    pub fn subscribe(&self) -> Option<PressureEvents> {
        let own = self.cgroup.as_ref().map(|dir| dir.join("memory.pressure"));
        let stalls = own.into_iter().chain([self.proc.join("pressure/memory")]).find_map(|file| {
            let file = open(&file, OFlags::RDWR)?;
            rustix::io::write(&file, TRIGGER.as_bytes()).ok()?;
            Some(file)
        });
        // `memory.events` changes when the node reaches its limit.
        let events = self.cgroup.as_ref().and_then(|dir| open(&dir.join("memory.events"), OFlags::RDONLY));
        let files = stalls.into_iter().chain(events);
        let files: Vec<_> = files.filter_map(|file| register(file, Interest::PRIORITY).ok()).collect();
        (!files.is_empty()).then_some(PressureEvents(files))
    }
}

fn open(path: &Path, flags: OFlags) -> Option<std::os::fd::OwnedFd> {
    rustix::fs::open(path, flags | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// Returns the total and available memory under a v2 cgroup's limit, or `None` if it has no limit. Of the memory in
/// use, only inactive page cache and reclaimable slab count as available.
fn cgroup_v2_memory(cgroup: &Path) -> Option<Memory> {
    let read = |file: &str| fs::read_to_string(cgroup.join(file)).ok();
    let number = |file: &str| read(file)?.trim().parse::<u64>().ok();
    let limit = ["memory.max", "memory.high"].into_iter().filter_map(number).min()?;
    let stat = read("memory.stat")?;
    let cold: u64 =
        ["inactive_file ", "slab_reclaimable "].iter().filter_map(|key| value_of(&stat, key)).sum();
    let used = number("memory.current")?.saturating_sub(cold);
    Some(Memory { total: Bytes(limit), available: Bytes(limit.saturating_sub(used)) })
}

/// Returns the total and available memory under a v1 cgroup's limit. A cgroup without a limit reports a very large one.
fn cgroup_v1_memory(cgroup: &Path) -> Option<Memory> {
    let read = |file: &str| fs::read_to_string(cgroup.join(file)).ok();
    let number = |file: &str| read(file)?.trim().parse::<u64>().ok();
    let limit = number("memory.limit_in_bytes")?;
    let cold = value_of(&read("memory.stat")?, "total_inactive_file ").unwrap_or(0);
    let used = number("memory.usage_in_bytes")?.saturating_sub(cold);
    Some(Memory { total: Bytes(limit), available: Bytes(limit.saturating_sub(used)) })
}

/// Parses the number that follows `key` at the start of a line.
pub fn value_of(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Open kernel files that signal memory pressure.
#[derive(Debug)]
pub struct PressureEvents(Vec<AsyncFd<std::os::fd::OwnedFd>>);

impl PressureEvents {
    /// Waits for the next notification. PSI triggers fire at most once per 2 s window.
    pub async fn next(&self) {
        let waits = self.0.iter().map(|file| Box::pin(file.ready(Interest::PRIORITY)));
        match select_all(waits).await.0 {
            Ok(mut guard) => guard.clear_ready(),
            // The runtime is shutting down.
            Err(_) => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_host_memory() {
        let memory = Gauge::at(Path::new("/proc"), Path::new("/nowhere")).read().unwrap();
        assert!(Bytes(0) < memory.available && memory.available < memory.total, "{memory:?}");
    }

    #[test]
    fn cgroup_limits_reduce_available_memory() {
        let dir = tempfile::tempdir().unwrap();
        let (proc, cgroup) = (dir.path().join("proc"), dir.path().join("cgroup"));
        for path in [&proc, &cgroup] {
            fs::create_dir(path).unwrap();
        }
        fs::write(proc.join("meminfo"), "MemTotal:  4194304 kB\nMemFree: 9 kB\nMemAvailable:  2097152 kB\n")
            .unwrap();
        let write = |file: &str, text: &str| fs::write(cgroup.join(file), text).unwrap();
        write("cgroup.controllers", "memory\n");
        write("memory.current", &format!("{}\n", 900 << 20));
        write("memory.stat", &format!("file 1\ninactive_file {}\nslab_reclaimable {}\n", 80 << 20, 20 << 20));
        let read = || Gauge::at(&proc, &cgroup).read().unwrap();
        let of = |total, available| Memory { total, available };
        assert_eq!(read(), of(Bytes::gib(4), Bytes::gib(2)));
        write("memory.max", "max\n");
        write("memory.high", "max\n");
        assert_eq!(read(), of(Bytes::gib(4), Bytes::gib(2)));
        write("memory.max", &format!("{}\n", 1 << 30));
        assert_eq!(read(), of(Bytes::gib(1), Bytes::mib(224)));
        // `memory.high` counts as a limit, because the kernel throttles above it.
        write("memory.high", &format!("{}\n", 850 << 20));
        assert_eq!(read(), of(Bytes::mib(850), Bytes::mib(50)));
        write("memory.max", &format!("{}\n", 1u64 << 40));
        write("memory.high", "max\n");
        assert_eq!(read(), of(Bytes::gib(4), Bytes::gib(2)));

        // A v1 memory cgroup, next to a v2 hierarchy without the memory controller.
        let v1 = cgroup.join("memory");
        fs::create_dir(&v1).unwrap();
        fs::remove_file(cgroup.join("memory.max")).unwrap();
        fs::remove_file(cgroup.join("memory.high")).unwrap();
        fs::write(v1.join("memory.limit_in_bytes"), "536870912\n").unwrap();
        fs::write(v1.join("memory.usage_in_bytes"), "419430400\n").unwrap();
        fs::write(v1.join("memory.stat"), "inactive_file 7\ntotal_inactive_file 104857600\n").unwrap();
        assert_eq!(read(), of(Bytes::mib(512), Bytes::mib(212)));
    }
}
