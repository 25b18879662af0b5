//! Makes a container's mounts differ from those of its node, as they would with Docker.

use super::cgroups::Own;
use rustix::{
    fs::{CWD, statfs},
    mount::{
        MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_bind,
        mount_change, move_mount, open_tree, unmount,
    },
};
use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_init::{boot::HOST_PROC, container::make_read_only, sys::mounts};

/// What Docker hides of the host from a container that is not privileged.
const MASKED: [&str; 6] = [
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/timer_list",
    "/sys/firmware",
];
/// The node's unrestricted copies of /proc and /sys.
const UNMASKED: [&str; 2] = ["/dev/.lxc/proc", "/dev/.lxc/sys"];

/// Empties a tmpfs, and leaves everything that is mounted below it.
pub(super) fn clear(top: &Path) {
    let Ok(top) = top.canonicalize() else { return };
    if statfs(&top).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
        && let Ok(metadata) = top.metadata()
    {
        let mount_points = Vec::from_iter(mounts::current().into_iter().map(|mount| mount.at));
        remove_below(&top, metadata.dev(), &mount_points);
    }
}

fn remove_below(directory: &Path, device: u64, mount_points: &[PathBuf]) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.metadata() {
            Ok(metadata) if metadata.dev() != device || mount_points.contains(&path) => {}
            Ok(metadata) if metadata.is_dir() => {
                remove_below(&path, device, mount_points);
                let _ = fs::remove_dir(path);
            }
            _ => drop(fs::remove_file(path)),
        }
    }
}

/// Call this in the container's PID and mount namespaces.
pub(super) fn set_up(cgroups: &Own, is_read_only: bool, is_privileged: bool) -> io::Result<()> {
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount_proc()?;
    for (own, hierarchy) in &cgroups.0 {
        mount_bind(own, hierarchy)?;
    }
    if !is_privileged {
        for path in UNMASKED {
            let _ = unmount(path, UnmountFlags::DETACH);
        }
        MASKED.into_iter().map(Path::new).filter(|path| path.exists()).try_for_each(mask)?;
        let is_of_kernel =
            |at: &PathBuf| at.starts_with("/sys") || at.parent().is_some_and(|up| up.starts_with("/proc"));
        for at in mounts::current().into_iter().map(|mount| mount.at).filter(is_of_kernel) {
            // Another mount may hide this one.
            match make_read_only(&at) {
                Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => {}
                result => result?,
            }
        }
    }
    if is_read_only { make_read_only(Path::new("/")) } else { Ok(()) }
}

/// The new /proc keeps the mounts with which the node protects the host's settings.
fn mount_proc() -> io::Result<()> {
    let parts = HOST_PROC.into_iter().chain(["sys"]).map(|part| Path::new("/proc").join(part));
    let copy =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let mut trees = Vec::new();
    for path in parts.filter(|path| path.exists()) {
        trees.push((open_tree(CWD, &path, copy)?, path));
    }
    unmount("/proc", UnmountFlags::DETACH)?;
    mount("proc", "/proc", "proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None)?;
    for (tree, path) in trees {
        move_mount(tree, c"", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    Ok(())
}

fn mask(path: &Path) -> io::Result<()> {
    match path.is_dir() {
        true => Ok(mount("tmpfs", path, "tmpfs", MountFlags::RDONLY, None)?),
        false => Ok(mount_bind("/dev/null", path)?),
    }
}
