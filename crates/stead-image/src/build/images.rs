//! Builds the layer of container images that nodes import at boot. Images come from recipes, OCI archives or
//! registries.
//!
//! Each image is stored as an OCI layout archive with uncompressed layers, because the node unpacks it on first boot
//! and the surrounding squashfs is already compressed. Pulls use skopeo, which honors the host's credentials, mirrors
//! and certificates.

use crate::{
    archive::{
        merge::{Merged, Source},
        tarball::{Entry, Kind},
    },
    build::{
        Builder, container,
        container::ContainerParts,
        plan::{BaseParts, BuildRequest, Job, architecture, existing},
    },
    digest::Key,
    error::{ImageError, Result},
    oci, overlay,
    overlay::LayerParts,
    store::{
        Scratch, Store,
        inputs::Inputs,
        steps::{Progress, Steps},
    },
    tools::{Canceller, SKOPEO},
};
use std::path::{Path, PathBuf};
use stead_model::{
    Digest,
    manifest::{ContainerImage, FlatArtifact, Layer},
    oci::{IMPORT_DIR, ImageSource, Reference},
    recipe::RecipeKind,
};
use stead_os::Program;

pub(crate) const LAYER: &str = "images";

/// An image source whose inputs have been resolved and hashed.
#[derive(Debug)]
pub(crate) struct Observed {
    /// Name of the step in the build plan.
    pub step: String,
    /// Human-readable description of the step.
    pub description: String,
    /// The command that the step runs, or empty if it runs none.
    pub argv: Vec<String>,
    /// Hash of everything the image depends on.
    pub inputs: Digest,
    origin: Origin,
}

#[derive(Debug)]
enum Origin {
    Recipe(Box<Job>),
    Archive { path: PathBuf, selector: oci::Selector, name: Option<String> },
    Registry(Reference),
}

/// Resolves an image source and computes its cache key.
pub(crate) fn observe(
    store: &Store,
    source: &ImageSource,
    base_dir: &Path,
    inputs: &mut Inputs,
) -> Result<Observed> {
    let mut key = Key::new("container-image-1");
    key.text(architecture());
    if let Some(recipe) = &source.recipe {
        let path = existing(base_dir, recipe, "images: recipe")?;
        let request = BuildRequest::new(&path, "");
        let nested = request.recipe()?;
        // Check the kind before resolving the nested recipe. Container recipes cannot have `images`, so this prevents
        // cycles.
        if nested.kind != RecipeKind::Container {
            let reason = "expected a recipe with \"kind: container\"";
            return Err(ImageError::input(path.display().to_string(), reason));
        }
        let mut job = Job::from_recipe(store, &request, nested)?;
        job.uncompressed = true;
        key.text("recipe").text(job.recipe_digest.as_str());
        return Ok(Observed {
            step: format!("image:{}", job.recipe.name),
            description: format!("build {recipe}"),
            argv: Vec::new(),
            inputs: key.digest(),
            origin: Origin::Recipe(Box::new(job)),
        });
    }
    let step = format!("image:{}", short_name(source.label()));
    if let Some(name) = &source.registry {
        let reference: Reference =
            name.parse().map_err(|reason: String| ImageError::input("images: registry", reason))?;
        key.text("registry").text(&reference.to_string());
        return Ok(Observed {
            step,
            description: format!("pull {reference}"),
            argv: pull(&reference, Path::new("LAYOUT")).argv(),
            inputs: key.digest(),
            origin: Origin::Registry(reference),
        });
    }
    let Some(oci) = &source.oci else {
        return Err(ImageError::input(
            "images",
            "specify exactly one of \"recipe\", \"oci\" and \"registry\"",
        ));
    };
    let path = existing(base_dir, &oci.path, "images: oci")?;
    key.text("oci").text(inputs.file(&oci::key_file(&path)?)?.as_str());
    key.text(oci.reference.as_deref().unwrap_or_default()).text(source.name.as_deref().unwrap_or_default());
    let selector =
        oci::Selector { architecture: architecture().to_owned(), reference: oci.reference.clone() };
    Ok(Observed {
        step,
        description: format!("import the image from {}", oci.path),
        argv: Vec::new(),
        inputs: key.digest(),
        origin: Origin::Archive { path, selector, name: source.name.clone() },
    })
}

/// Returns the skopeo command that copies an image into a new OCI layout directory.
fn pull(reference: &Reference, layout: &Path) -> Program {
    // skopeo rejects a reference with both a tag and a digest, so use the digest.
    let name = reference.names().pop().unwrap_or_default();
    let platform = ["--override-os", "linux", "--override-arch", architecture()];
    let copy = ["copy".to_owned(), "--quiet".to_owned(), format!("docker://{name}")];
    let args = platform.into_iter().map(str::to_owned).chain(copy);
    SKOPEO.program().args(args).arg(format!("oci:{}", layout.display()))
}

fn run_pull(reference: &Reference, run: &Program, stopper: &Canceller) -> Result<()> {
    let (status, stderr) = stopper.run(run, |_| Ok(()), |_| ())?;
    if status.success() { Ok(()) } else { Err(pull_error(reference, &String::from_utf8_lossy(&stderr))) }
}

impl Observed {
    /// Returns the image if it is in the cache.
    pub fn cached(&self, store: &Store) -> Option<ContainerImage> {
        let Origin::Recipe(job) = &self.origin else { return store.cached(&self.inputs) };
        let base: BaseParts = store.cached(&job.base_key)?;
        store.cached::<ContainerParts>(&job.rootfs_key(Some(&base))?).map(|parts| parts.image)
    }

    /// Imports the image from an archive or pulls it from a registry.
    fn import(&self, store: &Store, scratch: &Scratch, stopper: &Canceller) -> Result<ContainerImage> {
        let (path, selector, names) = match &self.origin {
            Origin::Archive { path, selector, name } => (path.clone(), selector.clone(), full_names(name)),
            Origin::Registry(reference) => {
                let layout = scratch.path("pulled");
                // skopeo stages layers in TMPDIR.
                run_pull(reference, &pull(reference, &layout).env("TMPDIR", scratch.dir()), stopper)?;
                let selector = oci::Selector { architecture: architecture().to_owned(), reference: None };
                (layout, selector, reference.names())
            }
            Origin::Recipe(_) => unreachable!("recipes are built, not imported"),
        };
        let image = oci::image(&path, &selector)?;
        let names = if names.is_empty() { full_names(&image.tags) } else { names };
        if names.is_empty() {
            let reason = "the image has no fully qualified name (registry/name:tag); set one with \"name\"";
            return Err(ImageError::input(path.display().to_string(), reason));
        }
        container::repack(store, scratch, image, names)
    }
}

/// Returns the tags that are valid image references, in normalized form. Tags in a layout are often bare, such as `v1`.
fn full_names<'a>(tags: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    tags.into_iter().filter_map(|tag| Some(tag.parse::<Reference>().ok()?.to_string())).collect()
}

/// Converts skopeo's stderr into an error.
fn pull_error(reference: &Reference, stderr: &str) -> ImageError {
    // `time="…" level=fatal msg="…"`
    let line =
        stderr.lines().rfind(|l| l.contains("level=fatal")).or(stderr.lines().last()).unwrap_or_default();
    let message = line.split_once("msg=").map_or(line, |(_, words)| words.trim_matches('"'));
    let missing = ["manifest unknown", "name unknown", "StatusCode: 404"].iter().any(|w| message.contains(w));
    ImageError::Download { url: reference.to_string(), detail: message.replace("\\\"", "\""), missing }
}

/// Returns the last component of a reference or path without its tag, digest or extension: `localhost/pause:1` gives
/// `pause`.
fn short_name(name: &str) -> String {
    let name = name.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let name = name.split(['@', ':']).next().unwrap_or_default();
    name.strip_suffix(".tar").unwrap_or(name).to_owned()
}

/// Builds or imports the images, and returns them with their cache keys. They run sequentially, because a single Go
/// build already uses all CPUs.
pub(crate) fn build_all(
    steps: &Steps<'_>,
    observed: &[Observed],
) -> Result<(Vec<ContainerImage>, Vec<Digest>)> {
    let (mut images, mut keys) = (Vec::new(), Vec::new());
    for source in observed {
        if let Origin::Recipe(job) = &source.origin {
            let run = Builder { store: steps.store, steps: steps.within(&source.step), job };
            steps.warn(&job.warnings);
            let (manifest, of_it) = run.container()?;
            images.extend(manifest.container);
            keys.extend(of_it);
            continue;
        }
        let anew = steps.refresh && matches!(source.origin, Origin::Registry(_));
        let blobs = |image: &ContainerImage| vec![image.archive.digest.clone()];
        images.push(steps.step(
            &source.step,
            &source.description,
            &source.inputs,
            anew,
            blobs,
            |scratch| source.import(steps.store, scratch, steps.canceller),
        )?);
        keys.push(source.inputs.clone());
    }
    Ok((images, keys))
}

/// Returns a file name for each image. The names sort in the order of the list.
fn files(prefix: &str, images: &[ContainerImage]) -> Vec<String> {
    let name = |(n, image): (usize, &ContainerImage)| {
        format!("{prefix}{n:02}-{}.tar", short_name(image.names.first().map_or("image", String::as_str)))
    };
    images.iter().enumerate().map(name).collect()
}

/// Returns the cache key of the layer that holds `images`.
pub(crate) fn layer_key(prefix: &str, images: &[ContainerImage]) -> Digest {
    let mut key = Key::new("container-images-1");
    for (name, image) in files(prefix, images).iter().zip(images) {
        key.text(name).text(image.archive.digest.as_str());
    }
    key.digest()
}

/// Packs the images into a layer. Their file names start with `prefix`.
pub(crate) fn layer(steps: &Steps<'_>, prefix: &str, images: &[ContainerImage]) -> Result<Layer> {
    let key = layer_key(prefix, images);
    let blobs = |parts: &LayerParts| vec![parts.artifact.digest.clone()];
    let packed = steps.step(LAYER, "all container images", &key, false, blobs, |scratch| {
        let entry = |(name, image): (String, &ContainerImage)| {
            let path = format!("{}/{name}", &IMPORT_DIR[1..]);
            let kind = Kind::File(image.archive.size.0);
            let entry = Entry { kind, ..Entry::directory(path.as_bytes(), 0o644) };
            (entry, Some(steps.store.blob(&image.archive.digest)))
        };
        let sources = [Source::Blobs(files(prefix, images).into_iter().zip(images).map(entry).collect())];
        let merged = Merged::new(&sources)?;
        crate::store::space::check(steps.store.dir(), merged.summary().bytes)?;
        overlay::pack(steps.store, scratch, LAYER, &merged, &sources)
    })?;
    steps.warn(&packed.warnings);
    let artifact = FlatArtifact { digest: packed.artifact.digest, size: packed.artifact.size };
    Ok(Layer { name: LAYER.to_owned(), artifact, inputs: key })
}

/// Builds a layer of container images for nodes to import at boot, or returns it from the cache. Also returns any
/// warnings.
///
/// Paths are relative to `base_dir`. Nodes import these images after the ones built into the node image. `note`
/// receives progress messages.
pub fn build_layer(
    store: &Store,
    images: &[ImageSource],
    base_dir: &Path,
    note: &(dyn Fn(&str) + Sync),
) -> Result<(Layer, Vec<String>)> {
    let _shared = store.lock_shared()?;
    let mut inputs = Inputs::open(store, &format!("images {}", base_dir.display()));
    let observed: Vec<Observed> =
        images.iter().map(|source| observe(store, source, base_dir, &mut inputs)).collect::<Result<_>>()?;
    inputs.save();
    let warnings = std::sync::Mutex::new(Vec::new());
    let emit = |event| match event {
        Progress::Started { what, .. } => note(&what),
        Progress::Note { text, .. } => note(&text),
        Progress::Warning { text } => {
            warnings.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(text);
        }
        Progress::Done(_) => {}
    };
    let stopper = Canceller::default();
    let steps = Steps::new(store, false, &emit, &stopper);
    let (built, _) = build_all(&steps, &observed)?;
    let layer = layer(&steps, "cluster-", &built)?;
    let mut warnings = warnings.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    warnings.sort();
    warnings.dedup();
    Ok((layer, warnings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{digest, testing::Server};
    use std::collections::BTreeMap;
    use stead_model::Failure;
    use stead_testkit::stead_test;

    #[test]
    fn files_are_named_by_number_and_image() {
        for (name, short) in [
            ("localhost/pause:1", "pause"),
            ("a.b:5000/c/d@sha256:0", "d"),
            ("../out/app.tar", "app"),
            ("layout/", "layout"),
        ] {
            assert_eq!(short_name(name), short);
        }
        let tags = ["v1", "app:v1", "r.test/app:v1"].map(str::to_owned);
        assert_eq!(full_names(&tags), ["docker.io/library/app:v1", "r.test/app:v1"]);
    }

    #[stead_test(files, programs("skopeo"))]
    fn images_are_pulled_from_registries() {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        header.set_mode(0o644);
        tar.append_data(&mut header, "hello", &b"x\n"[..]).unwrap();
        let layer = tar.into_inner().unwrap();
        let (layer_digest, ids) = (digest::of_bytes(&layer), [digest::of_bytes(&layer)]);
        let rootfs = serde_json::json!({ "type": "layers", "diff_ids": ids });
        let config = serde_json::json!({ "os": "linux", "architecture": architecture(), "rootfs": rootfs });
        let config = config.to_string().into_bytes();
        let config_digest = digest::of_bytes(&config);
        let manifest_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": manifest_type,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json", "digest": config_digest, "size": config.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": layer_digest, "size": layer.len(),
            }],
        });
        let manifest = manifest.to_string().into_bytes();
        let manifest_digest = digest::of_bytes(&manifest);
        let head = |kind: &str, body: &[u8]| {
            (
                format!("200 OK\r\nContent-Type: {kind}\r\nContent-Length: {}", body.len()),
                body.to_vec(),
                false,
            )
        };
        let blob = |digest: &Digest| format!("/v2/app/blobs/{digest}");
        let server = Server::start(BTreeMap::from([
            ("/v2/".to_owned(), head("text/plain", b"")),
            ("/v2/app/manifests/1".to_owned(), head(manifest_type, &manifest)),
            (format!("/v2/app/manifests/{manifest_digest}"), head(manifest_type, &manifest)),
            (blob(&config_digest), head("application/octet-stream", &config)),
            (blob(&layer_digest), head("application/octet-stream", &layer)),
        ]));
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let host = server.address.strip_prefix("https://").unwrap();
        let get = |name: &str| {
            let reference: Reference = format!("{host}/{name}").parse().unwrap();
            let scratch = store.scratch().unwrap();
            let layout = scratch.path("pulled");
            let run = pull(&reference, &layout)
                .env("TMPDIR", scratch.dir())
                .env("SSL_CERT_FILE", server.certificate.path())
                .env("no_proxy", "*");
            run_pull(&reference, &run, &Canceller::default())?;
            let selector = oci::Selector { architecture: architecture().to_owned(), reference: None };
            container::repack(&store, &scratch, oci::image(&layout, &selector)?, reference.names())
        };
        let by_tag = get("app:1").unwrap();
        assert_eq!(by_tag.names, [format!("{host}/app:1")]);
        let by_both = get(&format!("app:1@{manifest_digest}")).unwrap();
        assert_eq!(by_both.names[1], format!("{host}/app@{manifest_digest}"));
        assert_eq!(by_tag.manifest, by_both.manifest);
        let e = get("app:2").unwrap_err();
        assert!(e.is_bad_input(), "{e}");
    }
}
