//! Makes the kubelet report the machine's CPUs and memory instead of those of the kernel that it runs on.
//!
//! The kubelet has no setting for a node's capacity: it reads `/proc/meminfo` and the list of online CPUs. If the
//! node's root cgroup has lower limits, as in a namespace machine or an instance on a remote, files with these limits
//! are mounted over the kernel's. A node with its own kernel has no such limits, and nothing is mounted.

use rustix::mount::mount_bind;
use std::{
    fs,
    fs::File,
    io::{self, Read as _, Seek as _},
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};
use stead_core::Bytes;
use stead_init::sys::cgroups;
use stead_os::{PathContext, PathError};

const MEMINFO: &str = "/proc/meminfo";
const ONLINE_CPUS: &str = "/sys/devices/system/cpu/online";
/// Directory of the files that are mounted.
const COPIES: &str = "/run/stead/resources";
/// The highest CPU number that Linux supports.
const MAX_CPU: u32 = 8191;

/// The node's root cgroup, in version 2 or in the usual directories of version 1.
#[derive(Debug, Clone)]
struct Cgroup(PathBuf);

impl Cgroup {
    /// Reads the first of these files that exists.
    fn read(&self, files: &[&str]) -> Option<String> {
        files.iter().find_map(|file| fs::read_to_string(self.0.join(file)).ok())
    }

    fn number(&self, files: &[&str]) -> Option<u64> {
        self.read(files)?.trim().parse().ok()
    }

    /// Returns the memory limit in bytes. Version 1 reports a very large number if there is no limit.
    fn memory_limit(&self) -> Option<u64> {
        self.number(&["memory.max", "memory/memory.limit_in_bytes"])
    }

    /// Returns the CPU quota, rounded up to whole CPUs.
    fn cpu_quota(&self) -> Option<u64> {
        let v1 = |file: &str| self.number(&[&format!("cpu/{file}"), &format!("cpu,cpuacct/{file}")]);
        let (quota, period): (u64, u64) = match self.read(&["cpu.max"]) {
            Some(text) => {
                text.trim().split_once(' ').and_then(|(q, p)| q.parse().ok().zip(p.parse().ok()))?
            }
            None => v1("cpu.cfs_quota_us").zip(v1("cpu.cfs_period_us"))?,
        };
        (period > 0).then(|| quota.div_ceil(period))
    }

    /// Returns as many of the `online` CPUs as the node can keep busy.
    fn cpus(&self, online: &[u32]) -> Vec<u32> {
        let pinned = self.read(&["cpuset.cpus.effective", "cpuset/cpuset.effective_cpus"]);
        let pinned = pinned.map(|list| parse_cpus(&list)).filter(|cpus| !cpus.is_empty());
        let count = self.cpu_quota().and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
        pinned.unwrap_or_else(|| online.to_vec()).into_iter().take(count.max(1)).collect()
    }

    /// Returns the kernel's meminfo with the totals of this cgroup, which is limited to `limit` bytes.
    fn meminfo(&self, kernel: &str, limit: u64) -> String {
        let stat = self.read(&["memory.stat", "memory/memory.stat"]).unwrap_or_default();
        let of = |keys: [&str; 2]| keys.iter().find_map(|key| field(&stat, key)).unwrap_or(0);
        let used = self.number(&["memory.current", "memory/memory.usage_in_bytes"]).unwrap_or(0);
        let free = limit.saturating_sub(used);
        let available = (free + of(["total_inactive_file", "inactive_file"])).min(limit);
        // The limit does not cover huge pages, but the kubelet subtracts them from the total.
        let total = limit + (field(kernel, "Hugetlb:").unwrap_or(0) << 10);
        let line = |line: &str| {
            let key = line.split_whitespace().next().unwrap_or_default();
            let bytes = match key {
                "MemTotal:" => total,
                "MemFree:" => free,
                "MemAvailable:" => available,
                "Cached:" => of(["total_cache", "file"]),
                "Buffers:" | "SReclaimable:" => 0,
                _ => return format!("{line}\n"),
            };
            format!("{key:<15} {:>8} kB\n", bytes >> 10)
        };
        kernel.lines().map(line).collect()
    }
}

/// Returns the number on the line whose first word is `key`.
fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == key).then(|| words.next()?.parse().ok())?
    })
}

/// Parses a CPU list such as `0-3,8`.
fn parse_cpus(list: &str) -> Vec<u32> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse::<u32>().ok()?.min(MAX_CPU))
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

/// Mounts a file with this content over `target`, and returns it for later updates.
fn replace(target: &str, name: &str, content: &str) -> Result<File, PathError> {
    let path = Path::new(COPIES).join(name);
    let create = || {
        fs::create_dir_all(COPIES)?;
        let file = File::create(&path)?;
        file.write_all_at(content.as_bytes(), 0)?;
        file.set_permissions(fs::Permissions::from_mode(0o444))?;
        Ok::<_, io::Error>(file)
    };
    let file = create().at("write", &path)?;
    mount_bind(&path, target).map_err(io::Error::from).at("mount over", Path::new(target))?;
    Ok(file)
}

/// Limits the list of online CPUs to the machine's number of CPUs. Blocks on I/O.
pub fn limit_cpus() -> Result<(), PathError> {
    let online = parse_cpus(&fs::read_to_string(ONLINE_CPUS).at("read", Path::new(ONLINE_CPUS))?);
    let own = Cgroup(cgroups::ROOT.into()).cpus(&online);
    if own.len() < online.len() {
        let list: Vec<String> = own.iter().map(u32::to_string).collect();
        replace(ONLINE_CPUS, "online", &format!("{}\n", list.join(",")))?;
    }
    Ok(())
}

/// Limits `/proc/meminfo` to the machine's memory. Returns that amount, and the replacement file if one was needed.
/// Blocks on I/O.
pub fn limit_memory() -> Result<(Bytes, Option<Meminfo>), PathError> {
    let mut kernel = File::open(MEMINFO).at("open", Path::new(MEMINFO))?;
    let text = io::read_to_string(&mut kernel).at("read", Path::new(MEMINFO))?;
    let total = field(&text, "MemTotal:").unwrap_or(0) << 10;
    let cgroup = Cgroup(cgroups::ROOT.into());
    let Some(limit) = cgroup.memory_limit().filter(|limit| *limit < total) else {
        return Ok((Bytes(total), None));
    };
    let copy = replace(MEMINFO, "meminfo", &cgroup.meminfo(&text, limit))?;
    Ok((Bytes(limit), Some(Meminfo { kernel, copy, cgroup, limit })))
}

/// The file that is mounted over `/proc/meminfo`.
#[derive(Debug)]
pub struct Meminfo {
    /// The kernel's file, opened before it was hidden.
    kernel: File,
    copy: File,
    cgroup: Cgroup,
    limit: u64,
}

impl Meminfo {
    /// Updates the usage figures, which `free` and monitoring agents read. The file is overwritten in place, because a
    /// mount refers to the inode and readers must never find it empty. Both files are in memory, so this does not block.
    pub fn refresh(&mut self) -> io::Result<()> {
        let mut text = String::new();
        self.kernel.rewind()?;
        self.kernel.read_to_string(&mut text)?;
        let text = self.cgroup.meminfo(&text, self.limit);
        self.copy.write_all_at(text.as_bytes(), 0)?;
        self.copy.set_len(text.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with<T>(files: &[(&str, &str)], act: impl FnOnce(Cgroup) -> T) -> T {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        act(Cgroup(dir.path().to_owned()))
    }

    #[test]
    fn cpus_follow_the_quota_or_the_cpuset() {
        let cpus = |files: &[(&str, &str)]| with(files, |cgroup| cgroup.cpus(&parse_cpus("0-3,8\n")));
        assert_eq!(cpus(&[]), [0, 1, 2, 3, 8]);
        assert_eq!(cpus(&[("cpu.max", "max 100000\n"), ("cpuset.cpus.effective", "2,8\n")]), [2, 8]);
        assert_eq!(cpus(&[("cpu.max", "150000 100000\n")]), [0, 1]);
        let period = ("cpu,cpuacct/cpu.cfs_period_us", "100000\n");
        assert_eq!(cpus(&[("cpu,cpuacct/cpu.cfs_quota_us", "100000\n"), period]), [0]);
        assert_eq!(cpus(&[("cpu,cpuacct/cpu.cfs_quota_us", "-1\n"), period]).len(), 5);
    }

    #[test]
    fn meminfo_shows_the_cgroup() {
        let kernel =
            "MemTotal: 99999999 kB\nMemFree: 9 kB\nMemAvailable: 9 kB\nSwapTotal: 0 kB\nHugetlb: 2048 kB\n";
        let v2 = [
            ("memory.max", "8388608\n"),
            ("memory.current", "3145728\n"),
            ("memory.stat", "inactive_file 1048576\n"),
        ];
        let v1 = [
            ("memory/memory.limit_in_bytes", "8388608\n"),
            ("memory/memory.usage_in_bytes", "3145728\n"),
            ("memory/memory.stat", "inactive_file 0\ntotal_inactive_file 1048576\n"),
        ];
        for files in [v2, v1] {
            let text = with(&files, |cgroup| cgroup.meminfo(kernel, cgroup.memory_limit().unwrap()));
            let values =
                ["MemTotal:", "MemFree:", "MemAvailable:", "SwapTotal:"].map(|key| field(&text, key));
            assert_eq!(values, [8192 + 2048, 5120, 6144, 0].map(Some));
        }
        assert_eq!(with(&[("memory.max", "max\n")], |cgroup| cgroup.memory_limit()), None);
    }
}
