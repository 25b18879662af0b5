//! Warns when a filesystem fills up or the kernel remounts it read-only, since engines report both poorly.
//!
//! This covers every filesystem mounted from a block device, including an engine's storage pool.

use crate::{blocking::blocking, handle::Handle, mounts};
use std::{collections::BTreeMap, path::Path, time::Duration};
use stead_model::agent::EventKind;
use stead_os::mountinfo::Mount;

const LOOK: Duration = Duration::from_secs(10);
/// A filesystem counts as full when less than 1/50 of it is free.
const FULL: u64 = 50;
/// A full filesystem has recovered when at least 1/20 of it is free.
const ROOM: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    Full,
    Unwritable,
}

/// Polls forever, keeping a warning in the node's status for as long as each problem lasts.
pub async fn watch(handle: Handle) {
    let mut known = BTreeMap::new();
    loop {
        let seen = known.clone();
        let now = blocking(move || troubles(&mounts::current(), &seen, free)).await;
        for (at, trouble) in &now {
            if known.get(at) != Some(trouble) {
                handle.warn_unmet(warning(at, *trouble));
            }
        }
        for (at, trouble) in &known {
            if now.get(at) != Some(trouble) {
                handle.take_back(&warning(at, *trouble));
                handle.note(EventKind::Disk, format!("filesystem {at} is healthy again"));
            }
        }
        known = now;
        tokio::time::sleep(LOOK).await;
    }
}

/// Returns the problems by mount point. `free` returns a filesystem's free and total bytes.
fn troubles(
    mounts: &[Mount],
    known: &BTreeMap<String, Trouble>,
    free: impl Fn(&Path) -> Option<(u64, u64)>,
) -> BTreeMap<String, Trouble> {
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
            found.insert(at, Trouble::Unwritable);
            continue;
        }
        let Some((free, all)) = free(&mount.at) else { continue };
        let least = all / if known.contains_key(&at) { ROOM } else { FULL };
        if free < least {
            found.insert(at, Trouble::Full);
        }
    }
    found
}

fn free(at: &Path) -> Option<(u64, u64)> {
    let filesystem = rustix::fs::statvfs(at).ok()?;
    Some((filesystem.f_bavail * filesystem.f_frsize, filesystem.f_blocks * filesystem.f_frsize))
}

fn warning(at: &str, trouble: Trouble) -> String {
    match trouble {
        Trouble::Full => format!("filesystem {at} is full: delete files or enlarge its disk"),
        Trouble::Unwritable => format!(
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
    fn trouble_is_told_until_there_is_room_again() {
        let mounts = mountinfo::parse(
            b"1 0 7:1 / / ro - squashfs /dev/vda ro\n\
              2 1 254:2 / /data rw - ext4 /dev/vdb rw\n\
              3 1 254:2 /x /var/lib/incus rw - ext4 /dev/vdb rw\n\
              4 1 254:0 /etc/hosts /etc/hosts rw - ext4 /dev/vda1 rw\n\
              5 1 254:3 / /pool rw - btrfs /dev/vdc ro\n",
        );
        let free = |free| move |_: &Path| Some((free, 100));
        let mut known = troubles(&mounts, &BTreeMap::new(), free(3));
        assert_eq!(known, BTreeMap::from([("/pool".into(), Trouble::Unwritable)]));
        known = troubles(&mounts, &known, free(1));
        assert_eq!(known.get("/data"), Some(&Trouble::Full));
        // Hysteresis: 4% free still counts as full.
        known = troubles(&mounts, &known, free(4));
        assert_eq!(known.len(), 2);
        assert_eq!(troubles(&mounts, &known, free(5)).len(), 1);
    }
}
