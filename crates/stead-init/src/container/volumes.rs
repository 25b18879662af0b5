//! Gives a node that boots a container image the files that a container would have; see [`Container`].
//!
//! This runs in the new root, where a link in the image cannot lead to the host's files.

use crate::{
    boot::VOLUMES_PATH,
    sys::{files::sync_filesystem, mounts::mount_filesystem},
};
use rustix::{
    fs::statvfs,
    mount::{MountFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_remount, unmount},
};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink},
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError};
use stead_spec::node::{Container, Sharing, Volume};

/// The root filesystem without the mounts that hide parts of it.
const IMAGE: &str = "/run/stead/image";
const TMP: &str = "/tmp";

/// Call this after the host's files have been mounted. Blocks.
pub fn set_up(container: &Container) -> Result<(), PathError> {
    let image = Path::new(IMAGE);
    fs::create_dir_all(image).and_then(|()| Ok(mount_bind("/", image)?)).at("mount", image)?;
    restore_run_directories(&image.join("run"), Path::new("/run")).at("restore", "/run")?;
    keep_tmp_on_disk(image).at("mount", TMP)?;

    // A volume below another one must be mounted after it.
    let mut volumes: Vec<&Volume> = container.volumes.iter().collect();
    volumes.sort_by_key(|volume| Path::new(&volume.target).components().count());
    for volume in volumes {
        mount_volume(volume, image).at("mount a volume on", &volume.target)?;
    }
    // A volume's target must be the only path to the host's files, because it may be read-only.
    let shared = container.volumes.iter().filter(|volume| volume.sharing.is_some());
    for source in shared.filter_map(|volume| volume.source.as_ref()) {
        // A cluster file can also name a path that is not a mount point.
        let _ = unmount(source, UnmountFlags::DETACH);
    }
    // The mount points must survive a power cut, as the directories of an image do.
    sync_filesystem(Path::new(VOLUMES_PATH)).at("sync", VOLUMES_PATH)?;
    for helper in [IMAGE, VOLUMES_PATH] {
        unmount(helper, UnmountFlags::DETACH).map_err(io::Error::from).at("unmount", helper)?;
    }
    Ok(())
}

/// Images prepare directories such as /run/postgresql for their users.
fn restore_run_directories(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if target.symlink_metadata().is_err() {
            copy_tree(&entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Several systems keep their data in /tmp by default, which a container does not lose when it restarts.
fn keep_tmp_on_disk(image: &Path) -> io::Result<()> {
    unmount(TMP, UnmountFlags::DETACH)?;
    // The first stage has created the directory if the image lacks it.
    fs::set_permissions(image.join("tmp"), fs::Permissions::from_mode(0o1777))
}

fn mount_volume(volume: &Volume, image: &Path) -> io::Result<()> {
    let target = Path::new(&volume.target);
    let source = volume.source.as_deref().map(Path::new);
    create_mount_point(target, source.is_none_or(Path::is_dir))?;
    if volume.tmpfs {
        return mount_filesystem("tmpfs", target, "tmpfs", &[], "mode=1777");
    }
    let in_image = || -> io::Result<PathBuf> {
        Ok(image.join(target.canonicalize()?.strip_prefix("/").map_err(io::Error::other)?))
    };
    match (source, volume.sharing) {
        (Some(source), Some(Sharing::Named | Sharing::External)) => {
            fill_shared(source, &in_image()?)?;
            mount_bind(source.join(Sharing::DATA), target)?;
        }
        (Some(source), sharing) if sharing.is_some() || volume.read_only => {
            mount_bind_recursive(source, target)?
        }
        _ => {
            let stored = Path::new(VOLUMES_PATH).join(volume.file_name());
            if !stored.exists() {
                populate(&stored, source.unwrap_or(&in_image()?))?;
            }
            mount_bind(&stored, target)?;
        }
    }
    // The host may have locked these flags against any change. They have the same values in statvfs(2) and mount(2).
    let lockable = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    let flags = MountFlags::from_bits_retain(statvfs(target)?.f_flag.bits() as u32) & lockable;
    if volume.read_only && !flags.contains(MountFlags::RDONLY) {
        mount_remount(target, flags | MountFlags::BIND | MountFlags::RDONLY, c"")?;
    }
    Ok(())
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

fn copy_owner_and_mode(model: &fs::Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(model.uid()), Some(model.gid()))?;
    if model.is_symlink() { Ok(()) } else { fs::set_permissions(to, model.permissions()) }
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
fn populate(stored: &Path, source: &Path) -> io::Result<()> {
    let volumes = Path::new(VOLUMES_PATH);
    let unfinished = volumes.join("unfinished");
    stead_os::ignore_missing(fs::remove_dir_all(&unfinished))?;
    fs::create_dir(&unfinished)?;
    let copy = unfinished.join("volume");
    if source.exists() { copy_tree(source, &copy) } else { fs::create_dir(&copy) }?;
    sync_filesystem(volumes)?;
    fs::rename(&copy, stored)
}

/// Copies files, directories and links with their owners and modes, and leaves out sockets and devices.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut pending = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = pending.pop() {
        let metadata = from.symlink_metadata()?;
        if metadata.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                pending.push((from.join(&name), to.join(&name)));
            }
        } else if metadata.is_file() {
            fs::copy(&from, &to)?;
        } else if metadata.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else {
            continue;
        }
        copy_owner_and_mode(&metadata, &to)?;
    }
    Ok(())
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
