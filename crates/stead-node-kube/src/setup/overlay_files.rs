//! Keeps the files that an image or an overlay has in `/etc/kubernetes` and `/var/lib/kubelet`.
//!
//! The engine's state is mounted over these directories. The files are therefore read before that, and copied into the
//! state at every boot. A record lists the copies, so that a file disappears when it is removed from the overlay.

use crate::paths;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs, io,
    io::Write as _,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown, symlink},
    path::{Path, PathBuf},
};
use stead_core::format::{self, Format, Stored};
use stead_init::sys::files;
use stead_os::{PathContext, PathError, ignore_missing};
use stead_spec::mounts::NodeMount;

/// Name of the record in the engine's directory.
const RECORD: &str = "overlay-files.json";
/// Limits for all files together, which stay in memory.
const MAX_BYTES: u64 = 16 << 20;
const MAX_FILES: usize = 4096;

/// The paths that the previous boot copied.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    files: BTreeSet<PathBuf>,
}

impl Stored for Record {
    const FORMAT: Format = Format::new("list of overlay files");
}

#[derive(Debug)]
enum Content {
    File { bytes: Vec<u8>, mode: u32, owner: (u32, u32) },
    Symlink(PathBuf),
}

/// The files that the state directories would hide. Paths are relative to the root directory.
#[derive(Debug, Default)]
pub struct OverlayFiles(Vec<(PathBuf, Content)>);

impl OverlayFiles {
    /// Reads the files below `root`, and returns them with a warning for each file that cannot be kept. `mounts`
    /// are the host's directories, which are left out. Blocks on I/O.
    pub fn read(root: &Path, mounts: &[NodeMount]) -> (Self, Vec<String>) {
        let (mut kept, mut warnings, mut size) = (Vec::new(), Vec::new(), 0);
        let mut pending: Vec<PathBuf> = paths::BINDS.iter().map(|(_, at)| PathBuf::from(&at[1..])).collect();
        pending.retain(|path| !mounts.iter().any(|mount| mount.target == Path::new("/").join(path)));
        while let Some(path) = pending.pop() {
            let (source, shown) = (root.join(&path), Path::new("/").join(&path));
            let Ok(metadata) = fs::symlink_metadata(&source) else { continue };
            if metadata.is_dir() {
                let entries = fs::read_dir(&source).into_iter().flatten().flatten();
                pending.extend(entries.map(|entry| path.join(entry.file_name())));
                continue;
            }
            let content = if paths::is_generated(&shown) {
                Err("the node manages this path".to_owned())
            } else if size + metadata.len() > MAX_BYTES || kept.len() >= MAX_FILES {
                Err(format!("at most {MAX_FILES} files and {} MiB are kept there", MAX_BYTES >> 20))
            } else {
                read_content(&source, &metadata).map_err(|e| e.to_string())
            };
            match content {
                Ok(content) => {
                    size += metadata.len();
                    kept.push((path, content));
                }
                Err(reason) => warnings.push(format!(
                    "kubernetes: {} from the image or an overlay is ignored: {reason}",
                    shown.display()
                )),
            }
        }
        (Self(kept), warnings)
    }

    /// Copies the files to their paths below `root`, and deletes earlier copies of other files. `directory` is the
    /// engine's state directory. Blocks on I/O.
    pub fn install(&self, root: &Path, directory: &Path) -> Result<(), PathError> {
        let record = directory.join(RECORD);
        let before: Record = match fs::read(&record) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Record::default(),
            read => read.and_then(|text| Ok(format::decode(text)?)).at("read", &record)?,
        };
        let now = Record { files: self.0.iter().map(|(path, _)| path.clone()).collect() };
        for stale in before.files.difference(&now.files).map(|path| root.join(path)) {
            ignore_missing(fs::remove_file(&stale)).at("delete", &stale)?;
        }
        // Record the files before they exist, so that a crash leaves no copy unlisted.
        if before.files != now.files {
            let text = format::encode(&now).map_err(io::Error::from);
            text.and_then(|text| files::replace(&record, text.to_string().as_bytes()))
                .at("write", &record)?;
        }
        self.0.iter().try_for_each(|(path, content)| {
            let path = root.join(path);
            write_content(&path, content).at("write", &path)
        })
    }
}

fn read_content(path: &Path, metadata: &fs::Metadata) -> io::Result<Content> {
    if metadata.is_symlink() {
        return Ok(Content::Symlink(fs::read_link(path)?));
    }
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(Content::File {
        bytes: fs::read(path)?,
        mode: metadata.mode(),
        owner: (metadata.uid(), metadata.gid()),
    })
}

fn write_content(path: &Path, content: &Content) -> io::Result<()> {
    match content {
        Content::File { bytes, mode, owner } => files::replace_with(path, |file| {
            file.write_all(bytes)?;
            fchown(&*file, Some(owner.0), Some(owner.1))?;
            file.set_permissions(fs::Permissions::from_mode(*mode))
        }),
        Content::Symlink(target) => {
            fs::create_dir_all(path.parent().unwrap_or(path))?;
            ignore_missing(fs::remove_file(path))?;
            symlink(target, path)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_follow_the_overlay_and_spare_the_nodes_own_files() {
        let [image, node, state] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (audit, key, login) = (
            "etc/kubernetes/policies/audit.yaml",
            "etc/kubernetes/pki/ca.key",
            "var/lib/kubelet/config.json",
        );
        for path in [audit, key, login, "var/lib/etcd/member/db"] {
            files::replace(&image.path().join(path), b"overlay").unwrap();
        }
        fs::set_permissions(image.path().join(audit), fs::Permissions::from_mode(0o640)).unwrap();
        files::replace(&node.path().join(key), b"the cluster's key").unwrap();
        let boot = || {
            let (files, warnings) = OverlayFiles::read(image.path(), &[]);
            files.install(node.path(), state.path()).unwrap();
            warnings
        };
        let warnings = boot();
        assert!(
            warnings.len() == 2 && warnings.concat().contains("/etc/kubernetes/pki/ca.key"),
            "{warnings:?}"
        );
        assert_eq!(fs::read(node.path().join(login)).unwrap(), b"overlay");
        assert_eq!(fs::metadata(node.path().join(audit)).unwrap().mode() & 0o777, 0o640);
        for path in [login, key] {
            fs::remove_file(image.path().join(path)).unwrap();
        }
        boot();
        assert!(!node.path().join(login).exists() && node.path().join(audit).exists());
        assert_eq!(fs::read(node.path().join(key)).unwrap(), b"the cluster's key");
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Record>("overlay-files.");
    }
}
