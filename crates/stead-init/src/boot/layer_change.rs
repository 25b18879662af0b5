//! Keeps a persistent root from hiding the files of a new image or overlay.
//!
//! The data disk records the keys of the layers that it last booted with. If they differ, each file of the writable
//! layer whose path comes from a changed layer moves to `/stead-replaced/N`. This happens before the overlay is mounted.
//! The record is written last, so an interrupted boot leaves the remaining files to the next one.

use crate::sys::files;
use rustix::fs::{lgetxattr, lremovexattr};
use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};
use stead_spec::node::LAYER_KEYS;

/// The directory of the root filesystem that receives the files.
const REPLACED: &str = "stead-replaced";
/// Files that the node generates, and the prefix of its SSH host keys. Its identity must outlast any image.
const OWN_FILES: [&str; 4] = ["etc/hostname", "etc/hosts", "etc/machine-id", "etc/resolv.conf"];
const HOST_KEYS: &str = "etc/ssh/ssh_host_";
/// The attributes of a directory that hides the layers' one, and of a renamed one. See the kernel's
/// Documentation/filesystems/overlayfs.rst.
const OPAQUE: &str = "trusted.overlay.opaque";
const REDIRECT: &str = "trusted.overlay.redirect";
/// Maximum number of paths in a warning.
const MAX_NAMED: usize = 10;

#[derive(Clone, Copy)]
struct Layer<'a> {
    dir: &'a Path,
    is_changed: bool,
}

/// Prepares the writable layer `data/upper` for `layers`, which are listed lowest first, as are their `keys`.
pub(super) fn adopt(
    data: &Path,
    layers: &[PathBuf],
    keys: &[String],
    warn: &mut dyn FnMut(String),
) -> io::Result<()> {
    let record = data.join(LAYER_KEYS);
    let previous = match fs::read_to_string(&record) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    let previous: Vec<&str> = previous.lines().collect();
    if previous == keys {
        return Ok(());
    }
    let layers =
        layers.iter().zip(changed(&previous, keys)).map(|(dir, is_changed)| Layer { dir, is_changed });
    let upper = data.join("upper");
    let mut hiding = Vec::new();
    find_hiding(&upper, Path::new(""), &Vec::from_iter(layers), &mut hiding)?;
    hiding.sort();
    if !hiding.is_empty() && previous.is_empty() {
        // The layers may be the same as before, so the user's changes stay in effect.
        warn(format!(
            "the persistent root has no record of its previous image, so its changes to these paths hide any newer \
             version: {}",
            list(&hiding)
        ));
    } else if !hiding.is_empty() {
        let mut numbered = (1..u32::MAX).map(|n| Path::new(REPLACED).join(n.to_string()));
        let aside = numbered.find(|dir| !upper.join(dir).exists()).ok_or(io::ErrorKind::AlreadyExists)?;
        warn(format!(
            "the image or an overlay has changed, and replaces {}; this node's files move to /{}",
            list(&hiding),
            aside.display()
        ));
        hiding.iter().try_for_each(|path| reveal(&upper.join(path), &upper.join(&aside).join(path)))?;
        files::sync_filesystem(data)?;
    }
    files::replace(&record, keys.join("\n").as_bytes())
}

/// Returns for each layer whether it is new, or has moved above a layer that used to cover it.
fn changed(previous: &[&str], keys: &[String]) -> Vec<bool> {
    let mut highest = None;
    let is_changed = |key: &String| {
        let position = previous.iter().position(|old| old == key);
        highest = highest.max(position);
        position.is_none() || position < highest
    };
    keys.iter().map(is_changed).collect()
}

/// Collects the entries below `upper/dir` that hide an entry of a changed layer. `dir` is a directory in all `layers`.
/// No link is followed, and only directories of changed layers are read.
fn find_hiding(upper: &Path, dir: &Path, layers: &[Layer], found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(upper.join(dir))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        let mut from_top = layers
            .iter()
            .rev()
            .filter_map(|layer| Some((*layer, layer.dir.join(&path).symlink_metadata().ok()?.is_dir())));
        if !entry.file_type()?.is_dir() {
            if from_top.next().is_some_and(|(layer, _)| layer.is_changed) && !is_own(&path) {
                found.push(path);
            }
            continue;
        }
        let mut merged: Vec<Layer> = from_top.map_while(|(layer, is_dir)| is_dir.then_some(layer)).collect();
        merged.reverse();
        if merged.iter().any(|layer| layer.is_changed) && !has_attribute(&entry.path(), REDIRECT) {
            find_hiding(upper, &path, &merged, found)?;
            if has_attribute(&entry.path(), OPAQUE) {
                found.push(path);
            }
        }
    }
    Ok(())
}

fn is_own(path: &Path) -> bool {
    path.to_str().is_some_and(|path| OWN_FILES.contains(&path) || path.starts_with(HOST_KEYS))
}

fn has_attribute(path: &Path, name: &str) -> bool {
    lgetxattr(path, name, &mut [0u8; 0]).is_ok()
}

/// Makes an entry of the writable layer stop hiding the layers' one. A file moves to `aside`, and a directory stays.
fn reveal(entry: &Path, aside: &Path) -> io::Result<()> {
    let metadata = entry.symlink_metadata()?;
    if metadata.is_dir() {
        return Ok(lremovexattr(entry, OPAQUE)?);
    }
    // A whiteout only records a deletion.
    if metadata.file_type().is_char_device() && metadata.rdev() == 0 {
        return fs::remove_file(entry);
    }
    // The file may have been in a private directory.
    DirBuilder::new().recursive(true).mode(0o700).create(aside.parent().unwrap_or(aside))?;
    fs::rename(entry, aside)
}

fn list(paths: &[PathBuf]) -> String {
    let named = Vec::from_iter(paths.iter().take(MAX_NAMED).map(|path| format!("/{}", path.display())));
    match paths.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A data disk, whose `upper` is next to the layers.
    struct Disk(tempfile::TempDir);

    impl Disk {
        fn with(files: &[&str]) -> Self {
            let disk = Self(tempfile::tempdir().unwrap());
            fs::create_dir(disk.0.path().join("upper")).unwrap();
            disk.write(files);
            disk
        }
        fn write(&self, files: &[&str]) {
            for file in files {
                let path = self.0.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, file).unwrap();
            }
        }
        fn has(&self, file: &str) -> bool {
            self.0.path().join("upper").join(file).exists()
        }
        /// Returns the warnings.
        fn boot(&self, layers: &[&str]) -> String {
            let dirs = Vec::from_iter(layers.iter().map(|name| self.0.path().join(name)));
            let keys = Vec::from_iter(layers.iter().map(|name| name.to_string()));
            let mut warnings = String::new();
            adopt(self.0.path(), &dirs, &keys, &mut |warning| warnings += &warning).unwrap();
            warnings
        }
    }

    #[test]
    fn only_files_that_hide_a_changed_layer_move() {
        let disk = Disk::with(&["base/etc/passwd", "base/etc/conf", "v1/etc/conf", "v2/etc/conf"]);
        disk.write(&["v2/etc/machine-id", "v2/etc/ssh/ssh_host_rsa_key", "v2/data/seed", "v2/link"]);
        assert_eq!(disk.boot(&["base", "v1"]), "");
        let kept = ["etc/passwd", "etc/machine-id", "etc/ssh/ssh_host_rsa_key", "data/own", "link/own"];
        kept.iter().for_each(|file| disk.write(&[&format!("upper/{file}")]));
        disk.write(&["upper/etc/conf"]);
        assert_eq!(disk.boot(&["base", "v1"]), "");

        assert!(disk.boot(&["base", "v2"]).contains("replaces /etc/conf; "));
        assert!(!disk.has("etc/conf") && disk.has("stead-replaced/1/etc/conf"));
        assert!(kept.iter().all(|file| disk.has(file)));

        disk.write(&["upper/etc/conf"]);
        assert_eq!(disk.boot(&["base", "v2"]), "");
        assert!(disk.boot(&["base", "v1"]).ends_with("/stead-replaced/2"));
        assert!(disk.has("stead-replaced/1/etc/conf") && disk.has("stead-replaced/2/etc/conf"));
    }

    #[test]
    fn a_file_stays_if_an_unchanged_layer_covers_the_changed_one() {
        let disk = Disk::with(&["v1/conf", "v2/conf", "overlay/conf"]);
        disk.boot(&["v1", "overlay"]);
        disk.write(&["upper/conf"]);
        assert_eq!(disk.boot(&["v2", "overlay"]), "");
        assert!(disk.boot(&["overlay", "v2"]).contains("replaces /conf; "));
    }

    #[test]
    fn a_disk_without_a_record_keeps_its_files_and_warns_once() {
        let disk = Disk::with(&["v1/conf", "v2/conf", "upper/conf"]);
        assert!(disk.boot(&["v1"]).ends_with("hide any newer version: /conf"));
        assert_eq!(disk.boot(&["v1"]), "");
        assert!(disk.has("conf"));
        disk.boot(&["v2"]);
        assert!(!disk.has("conf"));
    }

    #[test]
    fn an_interrupted_move_is_finished() {
        let disk = Disk::with(&["v1/a", "v2/a", "v2/b"]);
        disk.boot(&["v1"]);
        disk.write(&["upper/stead-replaced/1/a", "upper/b"]);
        disk.boot(&["v2"]);
        assert!(disk.has("stead-replaced/1/a") && disk.has("stead-replaced/2/b") && !disk.has("b"));
    }
}
