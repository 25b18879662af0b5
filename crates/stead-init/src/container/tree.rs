//! Copies the files of a volume. The image has no `cp`.

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lsetxattr,
    mknodat, utimensat,
};
use std::{
    collections::HashMap,
    fs::{self, Metadata},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, lchown, symlink},
    path::{Path, PathBuf},
};

/// Linux's limit for a list of extended attributes, and for a value.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

pub(super) fn copy_owner_and_mode(model: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(model.uid()), Some(model.gid()))?;
    if model.is_symlink() { Ok(()) } else { fs::set_permissions(to, model.permissions()) }
}

/// Keeps owners, modes, times, hard links and extended attributes, and leaves out sockets and devices.
pub(super) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let mut pending = vec![(from.to_owned(), to.to_owned())];
    let mut linked: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let (mut directories, mut buffer) = (Vec::new(), vec![0; 2 * MAX_ATTRIBUTE_BYTES]);
    while let Some((from, to)) = pending.pop() {
        let metadata = from.symlink_metadata()?;
        let inode = (metadata.dev(), metadata.ino());
        if metadata.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                pending.push((from.join(&name), to.join(&name)));
            }
        } else if let Some(first) = linked.get(&inode) {
            fs::hard_link(first, &to)?;
            continue;
        } else if metadata.is_file() {
            fs::copy(&from, &to)?;
            linked.extend((metadata.nlink() > 1).then(|| (inode, to.clone())));
        } else if metadata.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else if metadata.file_type().is_fifo() {
            mknodat(CWD, &to, FileType::Fifo, Mode::empty(), 0)?;
        } else {
            continue;
        }
        // A change of the owner removes file capabilities.
        copy_owner_and_mode(&metadata, &to)?;
        copy_attributes(&from, &to, &mut buffer);
        if metadata.is_dir() { directories.push((metadata, to)) } else { copy_time(&metadata, &to)? }
    }
    directories.iter().try_for_each(|(metadata, to)| copy_time(metadata, to))
}

/// Leaves out the attributes that the target's filesystem refuses.
fn copy_attributes(from: &Path, to: &Path, buffer: &mut [u8]) {
    let (names, value) = buffer.split_at_mut(MAX_ATTRIBUTE_BYTES);
    let length = llistxattr(from, &mut *names).unwrap_or(0);
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if let Ok(length) = lgetxattr(from, name, &mut *value) {
            let _ = lsetxattr(to, name, &value[..length], XattrFlags::empty());
        }
    }
}

fn copy_time(model: &Metadata, to: &Path) -> io::Result<()> {
    let time = Timespec { tv_sec: model.mtime(), tv_nsec: model.mtime_nsec() };
    Ok(utimensat(
        CWD,
        to,
        &Timestamps { last_access: time, last_modification: time },
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn a_copy_has_the_links_pipes_and_times_of_its_original() {
        let directory = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
        fs::create_dir(&from).unwrap();
        fs::File::create(from.join("file"))
            .unwrap()
            .set_modified(UNIX_EPOCH + Duration::from_secs(7))
            .unwrap();
        fs::hard_link(from.join("file"), from.join("link")).unwrap();
        mknodat(CWD, from.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        copy_tree(&from, &to).unwrap();
        let link = to.join("link").metadata().unwrap();
        assert_eq!((link.nlink(), link.mtime()), (2, 7));
        assert!(to.join("pipe").metadata().unwrap().file_type().is_fifo());
        assert_eq!(to.metadata().unwrap().modified().unwrap(), from.metadata().unwrap().modified().unwrap());
    }
}
