//! Converts the image stores of earlier releases.

use crate::{
    Result, Store,
    build::sharing::{carried, is_builtin},
};
use stead_core::ImageName;

/// Makes all but the built-in images private. Until 0.4.0, every user of the host could read all images.
pub(crate) fn store(store: &Store) -> Result<()> {
    store.make_private(|| {
        let images = store.summaries()?.into_iter().filter_map(|(_, summary)| summary.ok());
        let mut builtin: Vec<_> = images.filter(|image| is_builtin(store, &image.manifest)).collect();
        let names: Vec<ImageName> = builtin.iter().map(|image| image.name.clone()).collect();
        builtin.retain(|image| carried(&image.manifest).iter().all(|name| names.contains(name)));
        Ok(builtin.into_iter().map(|image| image.name).collect())
    })
}
