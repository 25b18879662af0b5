//! Mounts the directories and files that the host shares with the node; see [`stead_spec::mounts`].
//!
//! The host enforces read-only mounts. This module only mirrors the flag in a VM, so that programs can see it.

use crate::{
    disks::BY_SERIAL,
    handle::Handle,
    sys::{blocking::blocking, command, mounts::mount_filesystem},
};
use rustix::mount::{MountFlags, UnmountFlags, mount_bind_recursive, mount_remount, unmount};
use std::{
    fs,
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{PathContext, PathError, Program};
use stead_spec::mounts::{EXPORT, NodeMount, TargetError, check_target};

/// Where the first boot stage mounts a namespace machine's volumes.
const VOLUMES: &str = "/run/stead/volumes";
/// Loading a module takes seconds under emulation.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// A mount failed. The node enters rescue mode, because its services would otherwise write to the wrong place.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("cannot mount the host's files, which needs a kernel with CONFIG_VIRTIO_FS")]
    Virtiofs(#[source] io::Error),
    #[error("cannot mount the host's files on {}", .0.display())]
    Target(PathBuf, #[source] TargetError),
    #[error(transparent)]
    Path(#[from] PathError),
}

/// Mounts everything that the node spec lists. Call this after the disks are mounted, which could hide the targets.
pub async fn set_up(handle: &Handle, in_namespace: bool) -> Result<(), MountError> {
    let mounts = handle.spec().mounts.clone();
    if mounts.is_empty() {
        return Ok(());
    }
    if !in_namespace {
        // The driver may be built in.
        let modprobe = Program::new("modprobe").args(["-q", "virtiofs"]);
        let _ = command::run(&modprobe, MODPROBE_TIMEOUT, handle.reaper()).await;
    }
    blocking(move || mount_all(&mounts, in_namespace)).await
}

fn mount_all(mounts: &[NodeMount], in_namespace: bool) -> Result<(), MountError> {
    let export = Path::new(VOLUMES).join(EXPORT);
    if !in_namespace {
        fs::create_dir_all(&export).at("create", &export)?;
        mount_filesystem(EXPORT, &export, "virtiofs", &[], "").map_err(MountError::Virtiofs)?;
    }
    for (index, NodeMount { target, read_only }) in mounts.iter().enumerate() {
        let source = export.join(index.to_string());
        create_mount_point(&source, target).at("create the mount point", target)?;
        // A symlink in the image may lead into a reserved directory.
        let real = fs::canonicalize(target).at("resolve", target)?;
        check_target(&real).map_err(|e| MountError::Target(target.clone(), e))?;
        let bind = || -> io::Result<()> {
            mount_bind_recursive(&source, &real)?;
            if *read_only && !in_namespace {
                mount_remount(&real, MountFlags::BIND | MountFlags::RDONLY, c"")?;
            }
            Ok(())
        };
        bind().at("mount the host's files on", target)?;
    }
    // Leave the targets as the only paths to the host's files.
    let _ = fs::remove_file(Path::new(BY_SERIAL).join(EXPORT));
    Ok(unmount(&export, UnmountFlags::DETACH).map_err(io::Error::from).at("unmount", &export)?)
}

/// Creates a directory or an empty file, to match `source`. An existing file is left unchanged.
fn create_mount_point(source: &Path, target: &Path) -> io::Result<()> {
    let is_dir = source.metadata()?.is_dir();
    if target.metadata().is_ok_and(|existing| existing.is_dir() != is_dir) {
        let (given, found) = if is_dir { ("directory", "file") } else { ("file", "directory") };
        return Err(io::Error::other(format!(
            "the source in `mounts` is a {given}, but the node has a {found} there"
        )));
    }
    if is_dir {
        return fs::create_dir_all(target);
    }
    if target.exists() {
        return Ok(());
    }
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create_new(target).map(drop)
}
