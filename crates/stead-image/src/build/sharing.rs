//! Decides which images the other users of a host can read: only the unchanged built-in ones, because any other may
//! contain private files.

use crate::{
    Result, Store,
    build::plan::{
        Job,
        request::{BuildRequest, builtin_recipe},
    },
    store::stored_name,
};
use stead_core::{Architecture, ImageName};
use stead_spec::Manifest;

/// Shares an image if this release's built-in recipe of the same name, and the same files, have built it. A name proves
/// nothing, because any recipe can have it.
pub fn share_if_builtin(store: &Store, name: &ImageName) -> Result<()> {
    if !store.is_shared(name) && is_builtin(store, &store.manifest(name)?.1) {
        store.share(name)?;
    }
    Ok(())
}

pub(crate) fn is_builtin(store: &Store, image: &Manifest) -> bool {
    let (Some(_), Ok(architecture)) = (builtin_recipe(image.name.as_str()), image.architecture.parse())
    else {
        return false;
    };
    // The recipe's digest does not depend on `stead-node`, but observing a node image requires one.
    let stead_node = image.boot.as_ref().map(|boot| store.blob(&boot.stead_node.digest)).unwrap_or_default();
    let request = BuildRequest { architecture, ..BuildRequest::builtin(image.name.as_str(), stead_node) };
    carries_only_shared(store, image)
        && Job::observe(store, &request).is_ok_and(|job| job.recipe_digest == image.recipe)
}

/// A built-in recipe carries whichever image has the name, which may be a private one.
pub(crate) fn carries_only_shared(store: &Store, image: &Manifest) -> bool {
    carried(image).iter().all(|name| store.is_shared(name))
}

/// Returns the names in the store of the images that the built-in recipe of this image's name carries.
pub(crate) fn carried(image: &Manifest) -> Vec<ImageName> {
    let architecture = image.architecture.parse().unwrap_or(Architecture::HOST);
    let names = builtin_recipe(image.name.as_str()).into_iter().flat_map(|recipe| recipe.carries);
    names.map(|name| stored_name(&name, architecture).unwrap_or(name)).collect()
}
