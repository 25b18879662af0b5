//! Container images that nodes import at boot: from recipes, archives and registries, together one layer.
//!
//! Each becomes the tar of an OCI layout with uncompressed layers, because a node unpacks it at its first boot; the
//! squashfs around them is compressed. skopeo speaks with registries: it knows the host's credentials, mirrors and
//! certificates.

use crate::{
    build::Run,
    container::{self, ContainerParts},
    digest::Key,
    error::{ImageError, Result},
    inputs::Inputs,
    merge::{Merged, Source},
    oci,
    overlay::{self, LayerParts},
    plan::{BaseParts, BuildRequest, Job, architecture, existing},
    steps::{Progress, Steps},
    store::{Scratch, Store},
    tarball::{Entry, Kind},
    tools::{SKOPEO, Stopper},
};
use std::path::{Path, PathBuf};
use stead_model::{
    Digest,
    images::{FOLDER, ImageSource, Reference},
    manifest::{ContainerImage, FlatArtifact, Layer},
    recipe::RecipeKind,
};
use stead_os::Program;

/// Name of the layer.
pub(crate) const LAYER: &str = "images";

/// A source that was looked at.
#[derive(Debug)]
pub(crate) struct Observed {
    /// Name of its step in the plan.
    pub step: String,
    /// What is done, for people.
    pub what: String,
    /// The program that is run, when there is one.
    pub argv: Vec<String>,
    /// Hash of everything the image depends on.
    pub inputs: Digest,
    way: Way,
}

#[derive(Debug)]
enum Way {
    Recipe(Box<Job>),
    Archive { path: PathBuf, wanted: oci::Wanted, name: Option<String> },
    Registry(Reference),
}

/// Looks at a source.
///
/// # Errors
/// Something it names is missing or malformed.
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
        // Checked before its contents are observed: container recipes have no `images`, so recipes cannot form a cycle.
        if nested.kind != RecipeKind::Container {
            let why = "is not a recipe with \"kind: container\"";
            return Err(ImageError::input(path.display().to_string(), why));
        }
        let mut job = Job::of(store, &request, nested)?;
        job.plain = true;
        key.text("recipe").text(job.recipe_digest.as_str());
        return Ok(Observed {
            step: format!("image:{}", job.recipe.name),
            what: format!("build {recipe}"),
            argv: Vec::new(),
            inputs: key.digest(),
            way: Way::Recipe(Box::new(job)),
        });
    }
    let step = format!("image:{}", short_name(source.label()));
    if let Some(name) = &source.registry {
        let reference: Reference =
            name.parse().map_err(|why: String| ImageError::input("images: registry", why))?;
        key.text("registry").text(&reference.to_string());
        return Ok(Observed {
            step,
            what: format!("pull {reference}"),
            argv: pull(&reference, Path::new("LAYOUT")).argv(),
            inputs: key.digest(),
            way: Way::Registry(reference),
        });
    }
    let Some(oci) = &source.oci else {
        return Err(ImageError::input("images", "needs exactly one of \"recipe\", \"oci\" and \"registry\""));
    };
    let path = existing(base_dir, &oci.path, "images: oci")?;
    key.text("oci").text(inputs.file(&oci::key_file(&path)?)?.as_str());
    key.text(oci.reference.as_deref().unwrap_or_default()).text(source.name.as_deref().unwrap_or_default());
    let wanted = oci::Wanted { architecture: architecture().to_owned(), reference: oci.reference.clone() };
    Ok(Observed {
        step,
        what: format!("take the image in {}", oci.path),
        argv: Vec::new(),
        inputs: key.digest(),
        way: Way::Archive { path, wanted, name: source.name.clone() },
    })
}

/// skopeo copying an image into the folder of a new layout.
fn pull(reference: &Reference, layout: &Path) -> Program {
    // An image cannot be asked for by tag and digest at once; the digest says more.
    let asked = reference.names().pop().unwrap_or_default();
    let platform = ["--override-os", "linux", "--override-arch", architecture()];
    let copy = ["copy".to_owned(), "--quiet".to_owned(), format!("docker://{asked}")];
    let args = platform.into_iter().map(str::to_owned).chain(copy);
    SKOPEO.program().args(args).arg(format!("oci:{}", layout.display()))
}

/// Runs skopeo.
fn run_pull(reference: &Reference, run: &Program, stopper: &Stopper) -> Result<()> {
    let (status, said) = stopper.run(run, |_| Ok(()), |_| ())?;
    if status.success() { Ok(()) } else { Err(not_pulled(reference, &String::from_utf8_lossy(&said))) }
}

impl Observed {
    /// The image, if it is cached.
    pub fn known(&self, store: &Store) -> Option<ContainerImage> {
        let Way::Recipe(job) = &self.way else { return store.cached(&self.inputs) };
        let base: BaseParts = store.cached(&job.base_key)?;
        store.cached::<ContainerParts>(&job.rootfs_key(Some(&base))?).map(|parts| parts.image)
    }

    /// Takes the image from an archive or a registry.
    fn make(&self, store: &Store, scratch: &Scratch, stopper: &Stopper) -> Result<ContainerImage> {
        let (path, wanted, names) = match &self.way {
            Way::Archive { path, wanted, name } => (path.clone(), wanted.clone(), full_names(name)),
            Way::Registry(reference) => {
                let layout = scratch.path("pulled");
                // skopeo keeps layers in its folder for temporary files.
                run_pull(reference, &pull(reference, &layout).env("TMPDIR", scratch.dir()), stopper)?;
                let wanted = oci::Wanted { architecture: architecture().to_owned(), reference: None };
                (layout, wanted, reference.names())
            }
            Way::Recipe(_) => unreachable!("a recipe is built"),
        };
        let image = oci::image(&path, &wanted)?;
        let names = if names.is_empty() { full_names(&image.tags) } else { names };
        if names.is_empty() {
            let why = "has no full name for its image (registry/name:tag): give it one with \"name\"";
            return Err(ImageError::input(path.display().to_string(), why));
        }
        container::repack(store, scratch, image, names)
    }
}

/// Names that are whole, as runtimes keep them. A layout's own tags are often only `v1`.
fn full_names<'a>(tags: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    tags.into_iter().filter_map(|tag| Some(tag.parse::<Reference>().ok()?.to_string())).collect()
}

/// What a failure of skopeo means.
fn not_pulled(reference: &Reference, said: &str) -> ImageError {
    // `time="…" level=fatal msg="…"`
    let line = said.lines().rfind(|l| l.contains("level=fatal")).or(said.lines().last()).unwrap_or_default();
    let message = line.split_once("msg=").map_or(line, |(_, words)| words.trim_matches('"'));
    let missing = ["manifest unknown", "name unknown", "StatusCode: 404"].iter().any(|w| message.contains(w));
    ImageError::Download { url: reference.to_string(), detail: message.replace("\\\"", "\""), missing }
}

/// The last part of a name or path, without tag, digest and extension: `pause` of `localhost/pause:1`.
fn short_name(name: &str) -> String {
    let name = name.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let name = name.split(['@', ':']).next().unwrap_or_default();
    name.strip_suffix(".tar").unwrap_or(name).to_owned()
}

/// The images, one after the other: a Go build takes all processors by itself. Also the keys they are cached by.
pub(crate) fn make(steps: &Steps<'_>, observed: &[Observed]) -> Result<(Vec<ContainerImage>, Vec<Digest>)> {
    let (mut images, mut keys) = (Vec::new(), Vec::new());
    for source in observed {
        if let Way::Recipe(job) = &source.way {
            let run = Run { store: steps.store, steps: steps.within(&source.step), job };
            steps.warn(&job.warnings);
            let (manifest, of_it) = run.container()?;
            images.extend(manifest.container);
            keys.extend(of_it);
            continue;
        }
        let anew = steps.refresh && matches!(source.way, Way::Registry(_));
        let blobs = |image: &ContainerImage| vec![image.archive.digest.clone()];
        images.push(steps.step(&source.step, &source.what, &source.inputs, anew, blobs, |scratch| {
            source.make(steps.store, scratch, steps.stopper)
        })?);
        keys.push(source.inputs.clone());
    }
    Ok((images, keys))
}

/// The file of each image, in the order in which they are listed.
fn files(prefix: &str, images: &[ContainerImage]) -> Vec<String> {
    let name = |(n, image): (usize, &ContainerImage)| {
        format!("{prefix}{n:02}-{}.tar", short_name(image.names.first().map_or("image", String::as_str)))
    };
    images.iter().enumerate().map(name).collect()
}

/// Key of the layer with these images.
pub(crate) fn layer_key(prefix: &str, images: &[ContainerImage]) -> Digest {
    let mut key = Key::new("container-images-1");
    for (name, image) in files(prefix, images).iter().zip(images) {
        key.text(name).text(image.archive.digest.as_str());
    }
    key.digest()
}

/// The layer with all images. Their files' names begin with `prefix`.
pub(crate) fn layer(steps: &Steps<'_>, prefix: &str, images: &[ContainerImage]) -> Result<Layer> {
    let key = layer_key(prefix, images);
    let blobs = |parts: &LayerParts| vec![parts.artifact.digest.clone()];
    let packed = steps.step(LAYER, "all container images", &key, false, blobs, |scratch| {
        let entry = |(name, image): (String, &ContainerImage)| {
            let path = format!("{}/{name}", &FOLDER[1..]);
            let kind = Kind::File(image.archive.size.0);
            let entry = Entry { kind, ..Entry::directory(path.as_bytes(), 0o644) };
            (entry, Some(steps.store.blob(&image.archive.digest)))
        };
        let sources = [Source::Blobs(files(prefix, images).into_iter().zip(images).map(entry).collect())];
        let merged = Merged::of(&sources)?;
        crate::space::check(steps.store.dir(), merged.summary().bytes)?;
        overlay::pack(steps.store, scratch, LAYER, &merged, &sources)
    })?;
    steps.warn(&packed.warnings);
    let artifact = FlatArtifact { digest: packed.artifact.digest, size: packed.artifact.size };
    Ok(Layer { name: LAYER.to_owned(), artifact, inputs: key })
}

/// The layer with these container images, for nodes that import them at boot: from the cache when nothing it depends on
/// has changed, else made now.
///
/// Paths are relative to `base_dir`. The images lie beside those of the node's own image and are imported after them.
/// `note` gets progress for people. Returns the layer and warnings for the user.
///
/// # Errors
/// An image is missing, refused or cannot be pulled or built.
pub fn build_layer(
    store: &Store,
    images: &[ImageSource],
    base_dir: &Path,
    note: &(dyn Fn(&str) + Sync),
) -> Result<(Layer, Vec<String>)> {
    let _shared = store.share()?;
    let mut inputs = Inputs::open(store, &format!("images {}", base_dir.display()));
    let observed: Vec<Observed> =
        images.iter().map(|source| observe(store, source, base_dir, &mut inputs)).collect::<Result<_>>()?;
    inputs.save();
    let warnings = std::sync::Mutex::new(Vec::new());
    let tell = |event| match event {
        Progress::Started { what, .. } => note(&what),
        Progress::Note { text, .. } => note(&text),
        Progress::Warning { text } => {
            warnings.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(text);
        }
        Progress::Done(_) => {}
    };
    let stopper = Stopper::default();
    let steps = Steps::new(store, false, &tell, &stopper);
    let (made, _) = make(&steps, &observed)?;
    let layer = layer(&steps, "cluster-", &made)?;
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
            run_pull(&reference, &run, &Stopper::default())?;
            let wanted = oci::Wanted { architecture: architecture().to_owned(), reference: None };
            container::repack(&store, &scratch, oci::image(&layout, &wanted)?, reference.names())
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
