//! Warns when a filesystem fills up, has errors or becomes read-only. The engines do not report these problems clearly.
//!
//! This covers every filesystem mounted from a block device, including an engine's storage pool. A failure of one of the
//! node's own disks is reported as damage, so that the host can name the disk and its repair.

use crate::{
    handle::Handle,
    sys::{blocking::blocking, mounts},
};
use rustix::io::Errno;
use std::{collections::BTreeMap, fs, path::Path, time::Duration};
use stead_os::mountinfo::Mount;
use stead_spec::{
    DATA_SERIAL,
    agent::{DamagedDisk, DiskDamage, EventKind},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A filesystem counts as full when less than 1/50 of it is free.
const FULL_DIVISOR: u64 = 50;
/// A full filesystem has recovered when at least 1/20 of it is free.
const RECOVERED_DIVISOR: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Problem {
    Full,
    ReadOnly,
}

/// Polls forever, keeping a warning in the node's status for as long as each problem lasts.
pub async fn monitor(handle: Handle) {
    let mut known = BTreeMap::new();
    let mut known_damage = Vec::new();
    loop {
        let seen = known.clone();
        let (damage, now) = blocking(move || scan(&seen)).await;
        damage
            .iter()
            .filter(|disk| !known_damage.contains(*disk))
            .for_each(|disk| handle.add_damage(disk.clone()));
        known_damage.iter().filter(|disk| !damage.contains(disk)).for_each(|disk| handle.clear_damage(disk));
        known_damage = damage;
        for (at, problem) in &now {
            if known.get(at) != Some(problem) {
                handle.warn_unmet(warning(at, *problem));
            }
        }
        for (at, problem) in &known {
            if now.get(at) != Some(problem) {
                handle.clear_warning(&warning(at, *problem));
                handle.event(EventKind::Disk, format!("filesystem {at} is healthy again"));
            }
        }
        known = now;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the node's damaged disks, and the problems of all other filesystems. Blocks on I/O.
fn scan(known: &BTreeMap<String, Problem>) -> (Vec<DamagedDisk>, BTreeMap<String, Problem>) {
    let mut mounts = mounts::current();
    mounts.retain(|mount| mount.source.starts_with("/dev"));
    let mut damaged = Vec::new();
    for (serial, device) in super::attached() {
        let is_on_disk = |mount: &Mount| fs::canonicalize(&mount.source).is_ok_and(|source| source == device);
        let own: Vec<&Mount> = mounts.iter().filter(|mount| is_on_disk(mount)).collect();
        if let Some(disk) = Superblock::of(&device, &own).and_then(|found| found.damage(serial, &own)) {
            damaged.push(disk);
            mounts.retain(|mount| !is_on_disk(mount));
        }
    }
    (damaged, find_problems(&mounts, known, free))
}

/// The kernel's state of a mounted filesystem.
#[derive(Debug)]
struct Superblock {
    filesystem: String,
    options: Vec<String>,
    has_errors: bool,
}

impl Superblock {
    /// Returns `None` if the device is not mounted.
    fn of(device: &Path, mounts: &[&Mount]) -> Option<Self> {
        // The disk below a persistent root is not in the mount table, but ext4 has its own files for each device.
        let name = device.file_name()?;
        let read = |dir: &str, file: &str| fs::read_to_string(Path::new(dir).join(name).join(file));
        if let Ok(options) = read("/proc/fs/ext4", "options") {
            return Some(Self {
                filesystem: "ext4".to_owned(),
                options: options.lines().map(str::to_owned).collect(),
                has_errors: read("/sys/fs/ext4", "errors_count").is_ok_and(|count| count.trim() != "0"),
            });
        }
        let mount = mounts.first()?;
        Some(Self {
            filesystem: mount.filesystem.clone(),
            options: mount.super_options.clone(),
            // After an error, XFS shuts down and fails every operation.
            has_errors: rustix::fs::stat(&mount.at).is_err_and(|e| e == Errno::IO),
        })
    }

    fn damage(self, serial: String, mounts: &[&Mount]) -> Option<DamagedDisk> {
        // Any other disk may have been mounted read-only on purpose.
        let is_for_writing = serial == DATA_SERIAL || mounts.iter().any(|mount| has(&mount.options, "rw"));
        let damage = if is_for_writing && refuses_writes(&self.options) {
            DiskDamage::ReadOnly
        } else {
            self.has_errors.then_some(DiskDamage::Errors)?
        };
        Some(DamagedDisk { serial, filesystem: self.filesystem, damage })
    }
}

fn has(options: &[String], word: &str) -> bool {
    options.iter().any(|option| option == word)
}

/// Newer kernels keep a failed ext4 filesystem `rw`, and add one of the other options.
fn refuses_writes(super_options: &[String]) -> bool {
    ["ro", "emergency_ro", "shutdown"].iter().any(|word| has(super_options, word))
}

/// Returns the problems by mount point. `free` returns a filesystem's free and total bytes.
fn find_problems(
    mounts: &[Mount],
    known: &BTreeMap<String, Problem>,
    free: impl Fn(&Path) -> Option<(u64, u64)>,
) -> BTreeMap<String, Problem> {
    let mut seen = Vec::new();
    let mut found = BTreeMap::new();
    // Skip bind mounts. In a container they are the host's files and directories.
    for mount in mounts.iter().filter(|m| m.source.starts_with("/dev") && m.root == Path::new("/")) {
        if has(&mount.options, "ro") || seen.contains(&&mount.device) {
            continue;
        }
        seen.push(&mount.device);
        let at = mount.at.display().to_string();
        // The mount is read-write but the superblock is read-only, so the kernel has remounted it.
        if refuses_writes(&mount.super_options) {
            found.insert(at, Problem::ReadOnly);
            continue;
        }
        let Some((free, total)) = free(&mount.at) else { continue };
        let threshold = total / if known.contains_key(&at) { RECOVERED_DIVISOR } else { FULL_DIVISOR };
        if free < threshold {
            found.insert(at, Problem::Full);
        }
    }
    found
}

fn free(at: &Path) -> Option<(u64, u64)> {
    let filesystem = rustix::fs::statvfs(at).ok()?;
    Some((filesystem.f_bavail * filesystem.f_frsize, filesystem.f_blocks * filesystem.f_frsize))
}

fn warning(at: &str, problem: Problem) -> String {
    match problem {
        Problem::Full => format!("filesystem {at} is full: delete files or enlarge its disk"),
        Problem::ReadOnly => format!(
            "filesystem {at} became read-only after a kernel error or because it ran out of space: check \
             `dmesg`, free up space, then restart this node"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_os::mountinfo;

    #[test]
    fn a_disk_is_damaged_unless_it_is_read_only_on_purpose() {
        let damage = |serial: &str, mounted: &str, options: &str, has_errors| {
            let mounts =
                mountinfo::parse(format!("2 1 7:2 / /a {mounted} - ext4 /dev/loop2 {options}\n").as_bytes());
            let found = Superblock {
                filesystem: "ext4".into(),
                options: mounts[0].super_options.clone(),
                has_errors,
            };
            found.damage(serial.to_owned(), &[&mounts[0]]).map(|disk| disk.damage)
        };
        assert_eq!(damage("data", "rw", "rw,errors=remount-ro", false), None);
        assert_eq!(damage("spare", "ro", "ro", false), None);
        assert_eq!(damage("data", "ro", "ro", false), Some(DiskDamage::ReadOnly));
        assert_eq!(damage("pool", "rw", "ro", false), Some(DiskDamage::ReadOnly));
        assert_eq!(damage("spare", "rw", "rw,emergency_ro", true), Some(DiskDamage::ReadOnly));
        assert_eq!(damage("spare", "rw", "rw", true), Some(DiskDamage::Errors));
    }

    #[test]
    fn full_filesystem_is_reported_until_space_is_freed() {
        let mounts = mountinfo::parse(
            b"1 0 7:1 / / ro - squashfs /dev/vda ro\n\
              2 1 254:2 / /data rw - ext4 /dev/vdb rw\n\
              3 1 254:2 /x /var/lib/incus rw - ext4 /dev/vdb rw\n\
              4 1 254:0 /etc/hosts /etc/hosts rw - ext4 /dev/vda1 rw\n\
              5 1 254:3 / /pool rw - btrfs /dev/vdc ro\n",
        );
        let free = |free| move |_: &Path| Some((free, 100));
        let mut known = find_problems(&mounts, &BTreeMap::new(), free(3));
        assert_eq!(known, BTreeMap::from([("/pool".into(), Problem::ReadOnly)]));
        known = find_problems(&mounts, &known, free(1));
        assert_eq!(known.get("/data"), Some(&Problem::Full));
        // Hysteresis: 4% free still counts as full.
        known = find_problems(&mounts, &known, free(4));
        assert_eq!(known.len(), 2);
        assert_eq!(find_problems(&mounts, &known, free(5)).len(), 1);
    }
}
