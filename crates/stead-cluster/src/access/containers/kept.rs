//! Keeps a copy of each loaded archive in the cluster's directory, for the nodes that join later.
//!
//! The files are named `1.tar`, `2.tar` and so on, in the order of their loads, because a later image replaces an
//! earlier one with the same name. An archive is deleted once all its images have been replaced.

use super::Archive;
use crate::{ClusterError, Layout};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    io::Seek as _,
    path::{Path, PathBuf},
};
use stead_files::state;
use tempfile::NamedTempFile;

/// Returns the archives by their numbers.
pub(super) fn list(layout: &Layout) -> BTreeMap<u64, PathBuf> {
    let numbered = |path: PathBuf| {
        let number = path.file_name()?.to_str()?.strip_suffix(".tar")?.parse().ok()?;
        Some((number, path))
    };
    let entries = fs::read_dir(layout.loaded_images()).into_iter().flatten().flatten();
    entries.filter_map(|entry| numbered(entry.path())).collect()
}

/// Makes a durable copy of an archive, which is deleted unless it is passed to [`add`]. Blocks.
pub(super) fn stage(layout: &Layout, mut archive: &fs::File) -> Result<NamedTempFile, ClusterError> {
    let mut copy = || {
        // Outside the directory of the archives, so that the remains of a killed command get into no snapshot.
        let mut copy = NamedTempFile::new_in(layout.dir())?;
        archive.rewind()?;
        io::copy(&mut archive, copy.as_file_mut())?;
        copy.as_file().sync_all().map(|()| copy)
    };
    copy().map_err(ClusterError::file("keep a copy of the image in", layout.dir()))
}

/// Blocks.
pub(super) fn add(layout: &Layout, copy: NamedTempFile) -> Result<(), ClusterError> {
    let dir = layout.loaded_images();
    state::private_dir(&dir)?;
    persist(layout, copy, &dir).map_err(ClusterError::file("keep a copy of the image in", &dir))?;
    remove_replaced(layout)
}

fn persist(layout: &Layout, mut copy: NamedTempFile, dir: &Path) -> io::Result<()> {
    loop {
        let number = list(layout).into_keys().next_back().unwrap_or_default() + 1;
        match copy.persist_noclobber(dir.join(format!("{number}.tar"))) {
            Ok(_) => return stead_files::sync_dir(dir),
            // Another load has taken the number.
            Err(refused) if refused.error.kind() == io::ErrorKind::AlreadyExists => copy = refused.file,
            Err(refused) => return Err(refused.error),
        }
    }
}

fn remove_replaced(layout: &Layout) -> Result<(), ClusterError> {
    let mut newer_names = BTreeSet::new();
    for path in list(layout).into_values().rev() {
        let Ok(archive) = Archive::from_path(&path, &layout.dir()) else { continue };
        let known = newer_names.len();
        newer_names.extend(archive.images.into_iter().map(|image| image.name));
        if newer_names.len() == known {
            stead_os::ignore_missing(fs::remove_file(&path)).map_err(ClusterError::file("remove", &path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::Architecture;

    fn archive(names: &[&str]) -> fs::File {
        let config = serde_json::json!({ "architecture": Architecture::HOST.name() });
        let manifest = serde_json::json!([{ "Config": "c.json", "RepoTags": names }]);
        let mut tar = tar::Builder::new(tempfile::tempfile().unwrap());
        for (path, text) in [("c.json", config.to_string()), ("manifest.json", manifest.to_string())] {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            tar.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[test]
    fn an_archive_is_kept_until_all_its_images_are_replaced() {
        let state = tempfile::tempdir().unwrap();
        let layout = Layout::new(state.path(), &"c".parse().unwrap());
        fs::create_dir_all(layout.dir()).unwrap();
        let load = |names: &[&str]| {
            add(&layout, stage(&layout, &archive(names)).unwrap()).unwrap();
            Vec::from_iter(list(&layout).into_keys())
        };
        assert_eq!(load(&["a:1", "b:1"]), [1]);
        assert_eq!(load(&["a:1"]), [1, 2]);
        assert_eq!(load(&["b:1"]), [2, 3]);
    }
}
