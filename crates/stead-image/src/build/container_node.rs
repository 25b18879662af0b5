//! Builds a node image whose root filesystem is a container image.

use super::{
    build,
    images::build_all,
    plan::{images::observe, request::BuildRequest},
};
use crate::{
    Progress, Store,
    digest::{self, Key},
    error::{ImageError, Result},
    oci::{self, writer},
    store::{inputs::Inputs, steps},
};
use serde_json::json;
use std::path::{Path, PathBuf};
use stead_core::{Architecture, ImageName};
use stead_spec::{
    manifest::ContainerImage,
    oci::{ImageSource, Reference},
    program::NodeImage,
};

/// How much of a repository's name a node image's name has.
const MAX_STEM_BYTES: usize = 24;

/// Writes an image's archive to a path, or returns why it cannot.
pub type Export<'a> = Box<dyn FnOnce(&Path) -> std::result::Result<(), String> + Send + 'a>;

/// Where a container image is.
pub enum Origin<'a> {
    /// An OCI layout, or an archive of `docker save`.
    Path(PathBuf),
    /// A registry. The image is pulled only once, unless `refresh` is set.
    Registry { reference: Reference, refresh: bool },
    /// The store of a container engine. The image is exported only once for each `id`.
    Engine { id: String, export: Export<'a> },
}

/// The kernel for nodes that are VMs.
pub struct Kernel {
    pub image: ImageName,
    pub store: PathBuf,
}

/// `reference` is the user's name for the image, from which the node image gets its own.
pub fn build_node(
    store: &Store,
    reference: &str,
    origin: Origin<'_>,
    stead_node: &Path,
    kernel: Option<&Kernel>,
    progress: &mut dyn FnMut(Progress),
) -> Result<NodeImage> {
    // Keeps the collection of garbage from removing the archive before it has been unpacked.
    let _shared = store.lock_shared()?;
    let (path, identity) = match origin {
        Origin::Path(path) if !path.starts_with(store.dir()) => (path.clone(), path.display().to_string()),
        Origin::Path(path) => (path, reference.to_owned()),
        Origin::Registry { reference: full, refresh } => {
            (store.blob(&pull(store, &full, refresh, progress)?.archive.digest), reference.to_owned())
        }
        Origin::Engine { id, export } => (
            store.blob(&import(store, reference, &id, export, progress)?.archive.digest),
            reference.to_owned(),
        ),
    };
    let settings = oci::settings(&path, &native())?;
    let name = node_image_name(reference, &format!("{identity} {}", kernel.is_some()))?;
    // The image has no modprobe with which a VM could load these later.
    let modules = ["ext4", "virtiofs"];
    let recipe = json!({
        "name": name,
        "description": format!("The container image {reference}"),
        "base": { "oci": path },
        "kernel": kernel.map(|kernel| json!({ "image": kernel.image, "initrd_modules": modules })),
    });
    // The recipe's path is only the key for the cached digest of the archive.
    let mut request = BuildRequest::new(store.dir().join(format!("{name}.yaml")), stead_node);
    request.recipe_text = Some(recipe.to_string());
    request.kernels = kernel.map(|kernel| kernel.store.clone());
    build(store, &request, progress)?;
    Ok(NodeImage { name, settings })
}

fn native() -> oci::Selector {
    oci::Selector { architecture: Architecture::HOST.to_string(), reference: None }
}

fn pull(
    store: &Store,
    reference: &Reference,
    refresh: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<ContainerImage> {
    let source = ImageSource { recipe: None, oci: None, registry: Some(reference.to_string()), name: None };
    let mut inputs = Inputs::open(store, "container images");
    let observed = observe(store, &source, Architecture::HOST, Path::new("/"), &mut inputs)?;
    let (mut images, _) = steps::run(store, refresh, progress, |steps| build_all(&steps, &[observed]))?;
    Ok(images.remove(0))
}

fn import(
    store: &Store,
    reference: &str,
    id: &str,
    export: Export<'_>,
    progress: &mut dyn FnMut(Progress),
) -> Result<ContainerImage> {
    let mut key = Key::new("engine-image-1");
    key.text(id);
    let key = key.digest();
    let blobs = |image: &ContainerImage| vec![image.archive.digest.clone()];
    steps::run(store, false, progress, |steps| {
        steps.step("image", &format!("export {reference}"), &key, false, blobs, |scratch| {
            let archive = scratch.path("exported.tar");
            export(&archive).map_err(|reason| ImageError::Io {
                operation: "export",
                path: reference.into(),
                source: std::io::Error::other(reason),
            })?;
            let image = oci::image(&archive, &native())?;
            writer::repack(store, scratch, Architecture::HOST, image, vec![reference.to_owned()])
        })
    })
}

/// Returns a name such as `oci-postgres-1a2b3c4d`, which is the same for each build of one `identity`.
fn node_image_name(reference: &str, identity: &str) -> Result<ImageName> {
    let last = reference.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let stem =
        last.chars().take_while(|char| char.is_ascii_alphanumeric() || *char == '-').take(MAX_STEM_BYTES);
    let stem = stem.collect::<String>().to_ascii_lowercase();
    let digest = digest::of_bytes(identity.as_bytes());
    ImageName::new(format!("oci-{stem}-{}", &digest.hex()[..8]))
        .map_err(|e| ImageError::input(reference, e.to_string()))
}
