//! Controls which files of a store other users can read.
//!
//! Everything is private until [`Store::share`] names its image. A shared blob stays shared, because its content has
//! been disclosed. The `sharing` module decides which images are shared.

use super::{Store, artifacts};
use crate::error::{IoContext, Result};
use std::{
    collections::BTreeSet,
    fs,
    fs::{DirBuilder, Permissions},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_core::ImageName;
use stead_os::ignore_missing;

/// The mode of a new blob.
pub(super) const PRIVATE_BLOB: u32 = 0o400;
/// The mode of `stead-node`, which the users of a namespace node run from the store.
pub(super) const PROGRAM: u32 = 0o555;
const READABLE_BY_OTHERS: u32 = 0o044;
/// The directories that are created on demand.
const OPTIONAL_DIRS: [&str; 3] = ["kernels", "partial", "work"];

/// Returns the mode of a subdirectory. Other users cannot list digests, which would let them test guesses of a secret.
fn mode_of(sub: &str) -> u32 {
    match sub {
        "images" => 0o755,
        "blobs/sha256" | "tmp" => 0o711,
        _ => 0o700,
    }
}

/// Returns whether other users can read a file of a store. Files that are made from it must be as private.
pub(crate) fn is_shared(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|meta| meta.mode() & 0o004 != 0)
}

/// Changes the mode only if it differs, because that would copy a file on an overlay filesystem.
fn change_mode(path: &Path, change: impl Fn(u32) -> u32) -> Result<()> {
    let apply = |meta: fs::Metadata| match meta.mode() & 0o7777 {
        old if change(old) == old => Ok(()),
        old => fs::set_permissions(path, Permissions::from_mode(change(old))),
    };
    ignore_missing(fs::metadata(path).and_then(apply)).at("change the mode of", path)
}

impl Store {
    /// The file that marks a store whose files are private by default.
    pub(crate) const PRIVATE_MARKER: &str = "private";

    pub(super) fn create_dirs(&self) -> Result<()> {
        let create =
            |path: &Path, mode| DirBuilder::new().recursive(true).mode(mode).create(path).at("create", path);
        let is_new = !self.blob_dir().exists();
        create(&self.dir.join("blobs"), 0o755)?;
        if is_new {
            self.mark_private()?;
        }
        Self::SUBDIRS.iter().try_for_each(|sub| create(&self.dir.join(sub), mode_of(sub)))
    }

    fn mark_private(&self) -> Result<()> {
        let marker = self.dir.join(Self::PRIVATE_MARKER);
        fs::write(&marker, "").at("write", &marker)
    }

    /// Returns the files that a user needs for an image. The name is last, so that a visible image is complete.
    fn files_of(&self, name: &ImageName) -> Result<Vec<PathBuf>> {
        let (digest, manifest) = self.manifest(name)?;
        let blobs = artifacts(&manifest).into_iter().map(|(_, artifact)| self.blob(&artifact.digest));
        Ok(blobs.chain([self.blob(&digest), self.name_file(name)]).collect())
    }

    /// Lets every user of the host read an image.
    pub(crate) fn share(&self, name: &ImageName) -> Result<()> {
        self.files_of(name)?.iter().try_for_each(|file| change_mode(file, |mode| mode | READABLE_BY_OTHERS))
    }

    /// Returns whether every user of the host can read an image.
    pub(crate) fn is_shared(&self, name: &ImageName) -> bool {
        self.files_of(name).is_ok_and(|files| files.iter().all(|file| is_shared(file)))
    }

    /// Migrates a store in which everything is readable, so that only the images in `keep` are. The marker is written
    /// last, so an interrupted migration is repeated. Does nothing unless this user owns the store and can write to it.
    pub(crate) fn make_private(&self, keep: impl FnOnce() -> Result<Vec<ImageName>>) -> Result<()> {
        let is_done = || self.dir.join(Self::PRIVATE_MARKER).exists();
        let is_own = |meta: fs::Metadata| meta.uid() == rustix::process::geteuid().as_raw();
        let is_writable = || rustix::fs::access(&self.dir, rustix::fs::Access::WRITE_OK).is_ok();
        if is_done() || !fs::metadata(&self.dir).is_ok_and(is_own) || !is_writable() {
            return Ok(());
        }
        let _shared = self.lock_shared()?;
        let _once = self.lock(Self::PRIVATE_MARKER)?;
        if is_done() {
            return Ok(());
        }
        for sub in Self::SUBDIRS.into_iter().chain(OPTIONAL_DIRS) {
            change_mode(&self.dir.join(sub), |mode| mode & (mode_of(sub) | 0o7000))?;
        }
        let mut kept = BTreeSet::new();
        for name in keep()? {
            kept.extend(self.files_of(&name)?);
        }
        for sub in ["images", "blobs/sha256"] {
            for file in self.entries(sub)?.iter().map(|name| self.dir.join(sub).join(name)) {
                if !kept.contains(&file) {
                    change_mode(&file, |mode| if mode == PROGRAM { mode } else { mode & 0o700 })?;
                }
            }
        }
        self.mark_private()
    }
}
