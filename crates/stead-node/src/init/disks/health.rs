//! Warns when a filesystem fills up or the kernel remounts it read-only. The engines do not report either problem
//! clearly.
//!
//! This covers every filesystem mounted from a block device, including an engine's storage pool.

use crate::{
    handle::Handle,
    sys::{blocking::blocking, mounts},
};
use std::{collections::BTreeMap, path::Path, time::Duration};
use stead_model::agent::EventKind;
use stead_os::mountinfo::Mount;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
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
    loop {
        let seen = known.clone();
        let now = blocking(move || find_problems(&mounts::current(), &seen, free)).await;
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
        let has = |options: &[String], word: &str| options.iter().any(|option| option == word);
        if has(&mount.options, "ro") || seen.contains(&&mount.device) {
            continue;
        }
        seen.push(&mount.device);
        let at = mount.at.display().to_string();
        // The mount is read-write but the superblock is read-only, so the kernel has remounted it.
        if has(&mount.super_options, "ro") {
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
