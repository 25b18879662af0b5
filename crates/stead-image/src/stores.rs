//! The image stores that one user sees.
//!
//! Root has one store, whose built-in images every user of the host can read. A rootless user also has a store of their own, which
//! receives the images that they build, pull or import. A name in the user's store hides the same name in the shared one.

use crate::{ImageError, ImageSummary, Result, Store, migrate, store::Pins};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use stead_core::{Digest, ImageName};

/// The locations of the shared store and of the user's own store. For root they are the same.
#[derive(Debug, Clone)]
pub struct Stores {
    shared: PathBuf,
    own: PathBuf,
    pins: Pins,
}

impl Stores {
    /// Returns the stores in the host's state directory and in the user's state directory.
    pub fn new(state_dir: &Path, user_dir: &Path) -> Self {
        Self { shared: state_dir.join("images"), own: user_dir.join("images"), pins: Pins::default() }
    }

    pub fn with_pins(self, pins: &Pins) -> Self {
        Self { pins: Pins::clone(pins), ..self }
    }

    /// Opens the store that this user writes to, creating it if necessary.
    pub fn own(&self) -> Result<Store> {
        let store = Store::open(&self.own)?;
        migrate::store(&store)?;
        Ok(store.with_pins(&self.pins))
    }

    /// Opens the shared store, unless it is the user's own store or root has not created it.
    pub fn shared(&self) -> Result<Option<Store>> {
        let exists = self.shared != self.own && self.shared.join("locks").is_dir();
        exists.then(|| Ok(Store::open(&self.shared)?.with_pins(&self.pins))).transpose()
    }

    /// Opens the store that has the image `name`. If neither has it, opens the user's own.
    pub fn of(&self, name: &ImageName) -> Result<Store> {
        let own = self.own()?;
        if has(&own, name) {
            return Ok(own);
        }
        Ok(self.shared()?.filter(|shared| has(shared, name)).unwrap_or(own))
    }

    /// Returns whether either store has the image `name`, even a damaged one.
    pub fn contains(&self, name: &ImageName) -> Result<bool> {
        Ok(has(&self.of(name)?, name))
    }

    /// Opens the user's own store after copying `image` into it, so that running machines do not depend on the shared
    /// store.
    pub fn own_copy(&self, image: &Digest) -> Result<Store> {
        let own = self.own()?;
        if let Some(shared) = self.shared()? {
            own.import_from(&shared, image)?;
        }
        Ok(own)
    }

    /// Returns every visible image name in order, with its summary or the error from reading its manifest.
    pub fn summaries(&self) -> Result<Vec<(ImageName, Result<ImageSummary>)>> {
        let mut all = BTreeMap::new();
        for store in self.shared()?.into_iter().chain([self.own()?]) {
            all.extend(store.summaries()?);
        }
        Ok(all.into_iter().collect())
    }

    /// Returns the visible images that can be read, sorted by name.
    pub fn readable(&self) -> Result<Vec<ImageSummary>> {
        Ok(self.summaries()?.into_iter().filter_map(|(_, summary)| summary.ok()).collect())
    }
}

fn has(store: &Store, name: &ImageName) -> bool {
    !matches!(store.manifest(name), Err(ImageError::NoImage { .. }))
}
