//! Mounts a container's volumes, and fills new ones.
//!
//! This runs in the new root, where a link in the image cannot lead to the host's files.

use super::{
    STATE, VOLUMES_PATH,
    tree::{copy_owner_and_mode, copy_tree},
};
use crate::sys::files::sync_filesystem;
use rustix::{
    fs::{CWD, statvfs},
    io::Errno,
    mount::{
        MountFlags, MoveMountFlags, OpenTreeFlags, mount, mount_bind_recursive, mount_remount, move_mount,
        open_tree,
    },
};
use std::{
    ffi::CString,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown},
    path::{Component, Path, PathBuf},
};
use stead_spec::node::{InlineFile, Sharing, Volume};

/// The node's own files, which must stay visible below a volume on /run.
const NODE_FILES: &str = "/run/stead";
const MAX_LINKS: u32 = 16;
/// The options of a tmpfs that are flags of the mount, each with its opposite.
const TMPFS_FLAGS: [(&str, &str, MountFlags); 3] = [
    ("noexec", "exec", MountFlags::NOEXEC),
    ("nosuid", "suid", MountFlags::NOSUID),
    ("nodev", "dev", MountFlags::NODEV),
];

/// `image` is the root filesystem without any mounts.
pub(super) fn mount_volume(volume: &Volume, image: &Path) -> io::Result<()> {
    let target = &resolve(Path::new(&volume.target), MAX_LINKS)?;
    let covers_node_files = target == Path::new("/run");
    let copy =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let node_files = covers_node_files.then(|| open_tree(CWD, NODE_FILES, copy)).transpose()?;
    if volume.tmpfs {
        mount_tmpfs(target, &volume.options)?;
    } else {
        let source = prepare(volume, target, image)?;
        create_mount_point(target, source.is_dir())?;
        mount_bind_recursive(&source, target)?;
    }
    if let Some(tree) = node_files {
        fs::create_dir_all(NODE_FILES)?;
        move_mount(tree, c"", CWD, NODE_FILES, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    if volume.read_only { make_read_only(target) } else { Ok(()) }
}

/// Like [`Path::canonicalize`], for a path or a link to something that may not exist yet.
fn resolve(path: &Path, links_left: u32) -> io::Result<PathBuf> {
    let mut real = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            _ = real.pop()
        } else {
            real.push(part)
        }
        if let Ok(target) = fs::read_link(&real) {
            real = resolve(
                &real.with_file_name("").join(target),
                links_left.checked_sub(1).ok_or(Errno::LOOP)?,
            )?;
        }
    }
    Ok(real)
}

/// Leaves the mounts below `target` as they are.
pub fn make_read_only(target: &Path) -> io::Result<()> {
    // The host may have locked these flags against any change. They have the same values in statvfs(2) and mount(2).
    let lockable = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    let flags = MountFlags::from_bits_retain(statvfs(target)?.f_flag.bits() as u32) & lockable;
    if !flags.contains(MountFlags::RDONLY) {
        mount_remount(target, flags | MountFlags::BIND | MountFlags::RDONLY, c"")?;
    }
    Ok(())
}

fn mount_tmpfs(target: &Path, options: &[String]) -> io::Result<()> {
    if !target.exists() {
        fs::create_dir_all(target)?;
        fs::set_permissions(target, fs::Permissions::from_mode(0o1777))?;
    }
    // With Docker, a tmpfs has the mode of the directory that it hides. Only its mounts have options.
    let mode = if options.is_empty() { 0o1777 } else { target.metadata()?.mode() & 0o7777 };
    let (mut flags, mut data) = (MountFlags::empty(), format!("mode={mode:o}"));
    for option in options {
        match TMPFS_FLAGS.iter().find(|(on, off, _)| option == on || option == off) {
            Some((on, _, flag)) => flags.set(*flag, option == on),
            None => data += &format!(",{option}"),
        }
    }
    Ok(mount("tmpfs", target, "tmpfs", flags, CString::new(data)?.as_c_str())?)
}

/// Returns the path to mount, after creating and filling it if it is new.
fn prepare(volume: &Volume, target: &Path, image: &Path) -> io::Result<PathBuf> {
    let in_image = || -> io::Result<Option<PathBuf>> {
        fs::create_dir_all(target)?;
        let path = image.join(target.strip_prefix("/").map_err(io::Error::other)?);
        Ok((!volume.no_copy && volume.subpath.is_none()).then_some(path))
    };
    if let Some(file) = &volume.file {
        return write_inline(file, Path::new(STATE).join(volume.file_name()));
    }
    match (volume.source.as_deref().map(Path::new), volume.sharing) {
        (Some(source), Some(Sharing::Named | Sharing::External | Sharing::Cluster)) => {
            let model = match &volume.initial {
                Some(initial) => Some(PathBuf::from(initial)),
                None => in_image()?,
            };
            match model {
                Some(file) if volume.initial.is_some() && file.is_file() => return share_file(source, &file),
                Some(directory) => fill_shared(source, &directory)?,
                None => {}
            }
            let part = source.join(Sharing::DATA).join(volume.subpath.as_deref().unwrap_or_default());
            if !part.exists() {
                fs::create_dir_all(&part)?;
            }
            Ok(part)
        }
        (Some(source), sharing) if sharing.is_some() || volume.read_only => Ok(source.to_owned()),
        (source, _) => {
            let stored = Path::new(VOLUMES_PATH).join(volume.file_name());
            if !stored.exists() {
                let model = source.map_or_else(in_image, |source| Ok(Some(source.to_owned())))?;
                populate(&stored, model.as_deref())?;
            }
            Ok(stored)
        }
    }
}

fn write_inline(file: &InlineFile, path: PathBuf) -> io::Result<PathBuf> {
    fs::write(&path, &file.content)?;
    lchown(&path, Some(file.uid), Some(file.gid))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(file.mode))?;
    Ok(path)
}

/// Returns the one copy of a file that all nodes use. The first complete copy wins.
fn share_file(volume: &Path, original: &Path) -> io::Result<PathBuf> {
    let shared = volume.join(Sharing::DATA).join("file");
    if !shared.exists() {
        let copy = volume.join(format!("file-{}", stead_os::hex(&stead_os::random::<8>()?)));
        copy_tree(original, &copy)?;
        let linked = fs::hard_link(&copy, &shared);
        fs::remove_file(&copy)?;
        if !shared.exists() {
            linked?;
        }
    }
    Ok(shared)
}

/// Fills a volume on the host from the image, if it is empty and has never been filled.
///
/// Other nodes may do the same at this moment, or have the empty directory mounted. The first complete copy becomes
/// `initial`, and every node then helps to move its entries, which also finishes the work of a node that has crashed.
fn fill_shared(volume: &Path, in_image: &Path) -> io::Result<()> {
    let (data, initial) = (volume.join(Sharing::DATA), volume.join("initial"));
    let has_entries = |path: &Path| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    if !initial.exists() && !has_entries(&data) && in_image.is_dir() {
        let model = in_image.metadata()?;
        // A mount point that the image lacks must not undo the owner that another image has set.
        if (model.uid(), model.gid(), model.mode() & 0o7777) != (0, 0, 0o755) {
            copy_owner_and_mode(&model, &data)?;
        }
        if has_entries(in_image) {
            let copy = volume.join(format!("new-{}", stead_os::hex(&stead_os::random::<8>()?)));
            // The second directory stays, because a rename would replace an empty `initial`.
            let filled = fs::create_dir_all(copy.join("taken"))
                .and_then(|()| copy_tree(in_image, &copy.join("files")))
                .and_then(|()| sync_filesystem(volume))
                .and_then(|()| fs::rename(&copy, &initial));
            if !initial.exists() {
                filled?;
            }
        }
    }
    if initial.exists() {
        // No other copy can take its place. A node that is still writing one removes the rest itself.
        let entries = fs::read_dir(volume)?.flatten();
        for copy in entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"new-")) {
            let _ = fs::remove_dir_all(copy.path());
        }
    }
    let files = initial.join("files");
    if has_entries(&files) {
        for entry in fs::read_dir(&files)?.collect::<io::Result<Vec<_>>>()? {
            stead_os::ignore_missing(fs::rename(entry.path(), data.join(entry.file_name())))?;
        }
        sync_filesystem(volume)?;
    }
    Ok(())
}

fn create_mount_point(target: &Path, is_directory: bool) -> io::Result<()> {
    if is_directory {
        return fs::create_dir_all(target);
    }
    if !target.exists() {
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::create(target)?;
    }
    Ok(())
}

/// A volume appears only when its copy is complete and durable.
fn populate(stored: &Path, source: Option<&Path>) -> io::Result<()> {
    let volumes = Path::new(VOLUMES_PATH);
    let unfinished = volumes.join("unfinished");
    stead_os::ignore_missing(fs::remove_dir_all(&unfinished))?;
    fs::create_dir(&unfinished)?;
    let copy = unfinished.join("volume");
    match source.filter(|source| source.exists()) {
        Some(source) => copy_tree(source, &copy)?,
        None => fs::create_dir(&copy)?,
    }
    sync_filesystem(volumes)?;
    fs::rename(&copy, stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_filled_after_an_interrupted_copy_which_is_then_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [volume, image] = ["volume", "image"].map(|name| dir.path().join(name));
        for path in [volume.join(Sharing::DATA), volume.join("new-00/files"), image.clone()] {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(image.join("seed"), "x").unwrap();
        fill_shared(&volume, &image).unwrap();
        assert_eq!(fs::read(volume.join(Sharing::DATA).join("seed")).unwrap(), b"x");
        assert!(!volume.join("new-00").exists());
    }
}
