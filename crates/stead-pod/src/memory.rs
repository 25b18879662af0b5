//! Keeps the VM within the pod's cgroup memory limit.
//!
//! The guest cannot see that limit, and the kernel kills the VMM when the limit is exceeded. When usage approaches the
//! limit (`memory.high` or `memory.max`), a balloon device reclaims memory from the guest. Reacting to the resulting
//! memory pressure inside the guest is left to `stead-node`.

use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_core::Bytes;

/// Headroom below the limit for the VMM's code and for pages under writeback.
const RESERVE: Bytes = Bytes::mib(64);
/// The balloon is resized in steps of this size, so that it does not change with every allocation.
const STEP: Bytes = Bytes::mib(32);
/// cgroup v1 reports "no limit" as a value near 2^63.
const NO_LIMIT: u64 = 1 << 62;

/// The memory usage of a cgroup that has a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub limit: Bytes,
    /// Unreclaimable memory: total usage minus the page cache.
    pub used: Bytes,
}

impl Usage {
    /// Returns the usage of the enclosing cgroup with the least headroom, or `None` if none has a limit.
    pub fn observe() -> Option<Self> {
        Self::enclosing().into_iter().min_by_key(Self::headroom)
    }

    /// Returns the usage of every enclosing cgroup that has a limit.
    fn enclosing() -> Vec<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::read(Path::new("/sys/fs/cgroup"), &own)
    }

    /// Reads the enclosing cgroups from the hierarchies under `mount`. `own` is the content of `/proc/PID/cgroup`.
    fn read(mount: &Path, own: &str) -> Vec<Self> {
        let group = |line: &str| -> Option<(PathBuf, PathBuf)> {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let root = match controllers {
                "" => mount.to_owned(),
                "memory" => mount.join("memory"),
                _ => return None,
            };
            Some((root.join(path.trim_start_matches('/')), root))
        };
        let groups: Vec<_> = own.lines().filter_map(group).collect();
        // If a container has its own cgroup mounted as the root, the cgroups above it are not visible and only its own
        // is found.
        let enclosing = groups
            .iter()
            .flat_map(|(group, root)| group.ancestors().take_while(move |at| at.starts_with(root)));
        enclosing.filter_map(Self::from_cgroup).collect()
    }

    fn from_cgroup(group: &Path) -> Option<Self> {
        let read = |file: &str| fs::read_to_string(group.join(file)).ok();
        let number = |file: &str| read(file)?.trim().parse::<u64>().ok();
        let limits = ["memory.high", "memory.max", "memory.limit_in_bytes"].into_iter().filter_map(number);
        let limit = limits.min().filter(|limit| *limit < NO_LIMIT)?;
        let (all, cache) = match number("memory.current") {
            Some(all) => (all, &["active_file", "inactive_file", "slab_reclaimable"][..]),
            None => (number("memory.usage_in_bytes")?, &["total_active_file", "total_inactive_file"][..]),
        };
        let stat = read("memory.stat")?;
        let values =
            stat.lines().filter_map(|line| line.split_once(' ')).filter(|(key, _)| cache.contains(key));
        let cache: u64 = values.filter_map(|(_, value)| value.parse::<u64>().ok()).sum();
        Some(Self { limit: Bytes(limit), used: Bytes(all.saturating_sub(cache)) })
    }

    fn headroom(&self) -> u64 {
        self.limit.0.saturating_sub(self.used.0)
    }

    /// Returns whether usage is close enough to the limit to consider inflating the balloon.
    pub fn is_near_limit(&self) -> bool {
        self.headroom() < (self.limit.0 / 8).max(3 * RESERVE.0)
    }

    /// Returns the balloon size that keeps the pod under its limit even if the guest uses all its remaining memory.
    ///
    /// `memory` is the VM's configured memory, and `resident` is the part of it that currently counts towards this
    /// cgroup's usage. The result is at most half of `memory`, so that the engine can still run.
    pub fn balloon(&self, memory: Bytes, resident: Bytes) -> Bytes {
        let others = self.used.0.saturating_sub(resident.0);
        let allowed = self.limit.0.saturating_sub(others + RESERVE.0);
        let max = memory.0 / 2 / STEP.0 * STEP.0;
        Bytes(memory.0.saturating_sub(allowed).next_multiple_of(STEP.0).min(max))
    }
}

/// Returns the lowest memory limit of the enclosing cgroups.
pub fn limit() -> Option<Bytes> {
    Usage::enclosing().iter().map(|usage| usage.limit).min()
}

/// Returns whether to resize the balloon. To avoid flapping, the balloon shrinks only if it is at least two [`STEP`]s
/// too large.
pub fn should_resize(current: Bytes, target: Bytes) -> bool {
    target > current || target.0 + STEP.0 < current.0
}

/// Returns how much of the guest's `memory` is resident, from the VMM's `/proc/PID/smaps`.
///
/// Firecracker splits more than 3 GiB of memory into several mappings. Its own memory is only a few MiB, so all of its
/// data counts as guest memory in that case.
pub fn resident(smaps: &str, memory: Bytes) -> Option<Bytes> {
    let bytes = |line: &str, key: &str| {
        let kib = line.strip_prefix(key)?.split_whitespace().next()?;
        Some(Bytes(kib.parse::<u64>().ok()? << 10))
    };
    let (mut is_data, mut is_memory, mut all_data) = (false, false, None);
    for line in smaps.lines() {
        if let Some(size) = bytes(line, "Size:") {
            is_memory = size == memory;
        } else if let Some(resident) = bytes(line, "Rss:").filter(|_| is_data) {
            if is_memory {
                return Some(resident);
            }
            *all_data.get_or_insert(0) += resident.0;
        } else if let Some((range, rest)) = line.split_once(' ')
            && !range.ends_with(':')
        {
            // QEMU's translation cache may be as large as guest memory, so size alone does not identify the mapping.
            // Also check the permissions in the mapping's header line.
            is_data = rest.starts_with("rw-");
        }
    }
    all_data.map(|bytes| Bytes(bytes).min(memory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn cgroup_with_least_headroom_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let write = |group: &str, files: &[(&str, &str)]| {
            let group = dir.path().join(group);
            fs::create_dir_all(&group).unwrap();
            files.iter().for_each(|(name, text)| fs::write(group.join(name), text).unwrap());
        };
        let read = |own| {
            Usage::read(dir.path(), own)
                .into_iter()
                .min_by_key(Usage::headroom)
                .map(|usage| (usage.limit.0, usage.used.0))
        };
        let stat =
            ("memory.stat", "anon 1\nshmem 2\nactive_file 100\ninactive_file 200\nslab_reclaimable 50\n");
        write(
            "pod/own",
            &[("memory.max", "max\n"), ("memory.high", "max\n"), ("memory.current", "800\n"), stat],
        );
        assert_eq!(read("0::/pod/own\n"), None);
        write("pod", &[("memory.max", "1000\n"), ("memory.current", "850\n"), stat]);
        assert_eq!(read("0::/pod/own\n"), Some((1000, 500)));
        write("pod/own", &[("memory.high", "900\n")]);
        assert_eq!(read("0::/pod/own\n"), Some((900, 450)));
        // cgroup v1, with the container's own cgroup mounted as the root.
        let stat = ("memory.stat", "inactive_file 1\ntotal_inactive_file 100\n");
        write("memory", &[("memory.limit_in_bytes", "700\n"), ("memory.usage_in_bytes", "400\n"), stat]);
        assert_eq!(read("5:cpu:/x\n4:memory:/kubepods/x\n0::/\n"), Some((700, 300)));
        write("memory", &[("memory.limit_in_bytes", "9223372036854771712\n")]);
        assert_eq!(read("4:memory:/\n"), None);
    }

    #[test]
    fn guest_memory_is_found_in_smaps() {
        let mapping = |permissions: &str, size: u64, resident: u64| {
            format!(
                "7f00-7f40 {permissions} 0 00:00 0\nSize: {size} kB\nKernelPageSize: 4 kB\nRss: {resident} kB\nVmFlags: rd\n"
            )
        };
        let smaps =
            [mapping("rw-p", 8, 8), mapping("rwxp", 1 << 20, 2048), mapping("rw-s", 1 << 20, 1024)].concat();
        assert_eq!(resident(&smaps, Bytes::gib(1)), Some(Bytes::mib(1)));
        let split = [mapping("rw-p", 3 << 20, 2048), mapping("r-xp", 8, 8), mapping("rw-p", 1 << 20, 1024)];
        assert_eq!(resident(&split.concat(), Bytes::gib(4)), Some(Bytes::mib(3)));
        assert_eq!(resident("", Bytes::gib(1)), None);
    }

    proptest! {
        /// The balloon is large enough to keep the pod under its limit, and no larger.
        #[test]
        fn a_balloon_keeps_the_machine_below_the_limit(limit in 512u64..8192, memory in 512u64..8192, others in 0u64..512, share in 0u64..=100) {
            let resident = memory * share / 100;
            let usage = Usage { limit: Bytes::mib(limit), used: Bytes::mib(others + resident) };
            let current = usage.balloon(Bytes::mib(memory), Bytes::mib(resident)).0 >> 20;
            let at_worst = memory - current + others + (RESERVE.0 >> 20);
            prop_assert!(current <= memory / 2);
            prop_assert!(at_worst <= limit || current + (STEP.0 >> 20) > memory / 2);
            prop_assert!(current == 0 || at_worst + (STEP.0 >> 20) > limit);
        }
    }
}
