//! Selects one image from an OCI index or the manifest of a `docker save` archive. The caller supplies the documents.
//!
//! An image matches if its configuration specifies the requested platform and its index entry does not specify a
//! different platform. If no image or more than one image matches, the error lists the available images.

use crate::{
    digest,
    error::{ImageError, Result},
};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

/// Maximum number of layers in an image. Docker's limit is 127.
pub(crate) const MAX_LAYERS: usize = 512;
/// Maximum nesting depth of indexes.
pub(crate) const MAX_NESTING: u32 = 4;
/// Maximum number of manifests to read while searching for an image.
const MAX_MANIFESTS: u32 = 1000;
/// Maximum number of images to list in an error message.
const MAX_LISTED: usize = 12;

/// An OCI content descriptor, which references an index, manifest, configuration or layer.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    pub digest: String,
    pub size: u64,
    #[serde(default)]
    pub(crate) media_type: String,
    #[serde(default)]
    pub(crate) platform: Option<Platform>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) annotations: BTreeMap<String, String>,
    #[serde(default)]
    artifact_type: Option<String>,
}

/// The platform of an image, as given in an index or a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Platform {
    /// For example `linux`.
    #[serde(default)]
    pub os: String,
    /// For example `amd64`.
    #[serde(default)]
    pub architecture: String,
    /// For example `v8`. Empty for the default variant.
    #[serde(default)]
    pub variant: String,
}

impl Platform {
    /// Converts the OS and architecture to the names that Go uses, and drops the default variant.
    pub(crate) fn normalized(&self) -> Self {
        let architecture = match self.architecture.to_ascii_lowercase().as_str() {
            "x86_64" | "x86-64" => "amd64".to_owned(),
            "aarch64" => "arm64".to_owned(),
            other => other.to_owned(),
        };
        let is_default =
            matches!((architecture.as_str(), self.variant.as_str()), ("amd64", "v1") | ("arm64", "v8"));
        let variant = if is_default { String::new() } else { self.variant.clone() };
        Self { os: self.os.to_ascii_lowercase(), architecture, variant }
    }
    pub(crate) fn is_empty(&self) -> bool {
        self.os.is_empty() && self.architecture.is_empty()
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        if self.variant.is_empty() { Ok(()) } else { write!(f, "/{}", self.variant) }
    }
}

/// An index or a manifest, distinguished by its fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    #[serde(default)]
    pub media_type: String,
    pub manifests: Option<Vec<Descriptor>>,
    pub config: Option<Descriptor>,
    pub layers: Option<Vec<Descriptor>>,
    artifact_type: Option<String>,
    subject: Option<serde::de::IgnoredAny>,
}

/// The fields of an image configuration that are needed to select an image.
#[derive(Debug, Default, Deserialize)]
struct Config {
    #[serde(flatten)]
    platform: Platform,
    #[serde(default)]
    rootfs: RootFs,
}

#[derive(Debug, Default, Deserialize)]
struct RootFs {
    #[serde(default, deserialize_with = "or_default")]
    diff_ids: Vec<String>,
}

/// Deserializes `null` as the default value, because Go encodes empty slices and maps that way.
pub(super) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    value: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

/// An image found in a layout.
#[derive(Debug)]
struct Candidate {
    /// Digest of the manifest, or of the configuration in a Docker archive.
    digest: String,
    /// Every reference that selects this image: its tags, its digest, and the digests of enclosing indexes.
    names: BTreeSet<String>,
    tags: BTreeSet<String>,
    /// The platform according to the index.
    indexed: Option<Platform>,
    config: Config,
    config_part: BlobRef,
    layers: Vec<BlobRef>,
}

/// The image that [`choose`] selected.
#[derive(Debug)]
pub struct Selected {
    /// Digest of the manifest, or of the configuration in a Docker archive.
    pub digest: String,
    /// Bare tags or fully qualified references.
    pub tags: BTreeSet<String>,
    pub config: BlobRef,
    /// Digests of the uncompressed layers, from the configuration. Empty if it lists none.
    pub diff_ids: Vec<String>,
    /// The layers, lowest first.
    pub layers: Vec<BlobRef>,
}

/// The location of a configuration or layer within a layout.
#[derive(Debug, Clone)]
pub enum BlobRef {
    /// A blob in an OCI layout.
    Blob(Descriptor),
    /// A file name in a Docker archive, and the digest of the file's uncompressed contents.
    File(String, String),
}

#[derive(Debug, thiserror::Error)]
enum PlatformError {
    #[error("no platform specified")]
    Missing,
    #[error("{} in the configuration, but {} in the index", .0[0], .0[1])]
    Conflict(Box<[Platform; 2]>),
}

impl Candidate {
    /// Returns the image's platform, combining its configuration and its index entry.
    fn platform(&self) -> Result<Platform, PlatformError> {
        let config = self.config.platform.normalized();
        let Some(indexed) = self.indexed.as_ref().map(Platform::normalized).filter(|p| !p.is_empty()) else {
            return if config.is_empty() { Err(PlatformError::Missing) } else { Ok(config) };
        };
        if config.is_empty() {
            return Ok(indexed);
        }
        let differ = |a: &str, b: &str| !a.is_empty() && !b.is_empty() && a != b;
        if differ(&config.os, &indexed.os)
            || differ(&config.architecture, &indexed.architecture)
            || differ(&config.variant, &indexed.variant)
        {
            return Err(PlatformError::Conflict(Box::new([config, indexed])));
        }
        let or = |a: String, b: String| if a.is_empty() { b } else { a };
        Ok(Platform {
            os: or(config.os, indexed.os),
            architecture: or(config.architecture, indexed.architecture),
            variant: or(config.variant, indexed.variant),
        })
    }

    fn describe(&self) -> String {
        let platform = self.platform().map_or_else(|e| e.to_string(), |p| p.to_string());
        let tags: Vec<String> = self.tags.iter().map(|t| format!("{t:?}")).collect();
        if tags.is_empty() {
            // Show the full digest, because it is the only way to select this image.
            return format!("{} ({platform})", self.digest);
        }
        let digest: String = self.digest.chars().take(19).collect();
        format!("{} ({platform}, {digest})", tags.join(" "))
    }
}

fn list(candidates: &[Candidate]) -> String {
    let mut shown: Vec<String> = candidates.iter().take(MAX_LISTED).map(Candidate::describe).collect();
    if candidates.len() > MAX_LISTED {
        shown.push(format!("and {} more", candidates.len() - MAX_LISTED));
    }
    if shown.is_empty() { "none".to_owned() } else { shown.join(", ") }
}

/// Criteria for selecting one image from a layout.
#[derive(Debug, Clone)]
pub struct Selector {
    /// The architecture in Go's naming. The operating system is always Linux.
    pub architecture: String,
    /// A tag, or the digest of a manifest or index.
    pub reference: Option<String>,
}

/// Reads and verifies the JSON document that a descriptor references. Returns `None` if the blob is missing.
type ReadBlob<'a> = dyn Fn(&Descriptor) -> Result<Option<Vec<u8>>> + 'a;

/// Selects the matching image from an OCI index.
///
/// # Errors
/// Fails if a document is malformed, or if no image or more than one image matches. The error does not include the
/// layout's path.
pub fn choose(index: &[u8], selector: &Selector, read: &ReadBlob<'_>) -> Result<Selected, ImageError> {
    let mut candidates = Vec::new();
    let mut walk = Walk { read, remaining: Cell::new(MAX_MANIFESTS), absent: Vec::new() };
    let document: Document = parse(index, "the index")?;
    let manifests = document.manifests.ok_or_else(|| invalid("index.json lists no manifests"))?;
    walk.index(&manifests, &Ancestry::default(), &mut candidates)?;
    pick(candidates, selector).map_err(|e| match e {
        ImageError::Input { subject, reason } if !walk.absent.is_empty() => ImageError::input(
            subject,
            format!("{reason}; listed in the index but missing from the layout: {}", walk.absent.join(", ")),
        ),
        other => other,
    })
}

pub(super) fn invalid(reason: impl ToString) -> ImageError {
    ImageError::input("layout", reason.to_string())
}

pub(super) fn missing(blob: &Descriptor) -> ImageError {
    invalid(format!("blob {:?} is missing", blob.digest))
}

pub(super) fn parse<T: DeserializeOwned>(json: &[u8], what: &str) -> Result<T> {
    serde_json::from_slice(json).map_err(|e| invalid(format!("cannot parse {what}: {e}")))
}

struct Walk<'a> {
    read: &'a ReadBlob<'a>,
    remaining: Cell<u32>,
    /// Manifests that an index lists but the layout lacks. A single-platform export omits the other platforms.
    absent: Vec<String>,
}

/// The names and nesting depth that a manifest inherits from the indexes above it.
#[derive(Debug, Clone, Default)]
struct Ancestry {
    names: BTreeSet<String>,
    tags: BTreeSet<String>,
    depth: u32,
}

pub(crate) const INDEX_TYPES: [&str; 2] =
    ["application/vnd.oci.image.index.v1+json", "application/vnd.docker.distribution.manifest.list.v2+json"];
pub(crate) const MANIFEST_TYPES: [&str; 2] =
    ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];
pub(crate) const CONFIG_TYPES: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];

impl Walk<'_> {
    fn index(
        &mut self,
        manifests: &[Descriptor],
        above: &Ancestry,
        candidates: &mut Vec<Candidate>,
    ) -> Result<()> {
        if above.depth >= MAX_NESTING {
            return Err(invalid(format!("indexes are nested deeper than {MAX_NESTING}")));
        }
        for descriptor in manifests {
            if is_attachment(descriptor) {
                continue;
            }
            let left = self.remaining.get();
            self.remaining.set(
                left.checked_sub(1).ok_or_else(|| {
                    invalid(format!("the layout lists more than {MAX_MANIFESTS} manifests"))
                })?,
            );
            let mut found = above.clone();
            found.depth += 1;
            found.names.insert(descriptor.digest.clone());
            // Only the top-level index assigns tags.
            if above.depth == 0 {
                for key in ["org.opencontainers.image.ref.name", "io.containerd.image.name"] {
                    found.tags.extend(descriptor.annotations.get(key).filter(|t| !t.is_empty()).cloned());
                }
                found.names.extend(found.tags.iter().cloned());
            }
            self.manifest(descriptor, found, candidates)?;
        }
        Ok(())
    }

    fn manifest(
        &mut self,
        descriptor: &Descriptor,
        found: Ancestry,
        candidates: &mut Vec<Candidate>,
    ) -> Result<()> {
        let what = format!("manifest {}", descriptor.digest);
        let Some(json) = (self.read)(descriptor)? else {
            let platform = descriptor.platform.as_ref().map(|p| format!(" ({p})")).unwrap_or_default();
            self.absent.push(format!("{}{platform}", descriptor.digest));
            return Ok(());
        };
        let document: Document = parse(&json, &what)?;
        let declared = [&descriptor.media_type, &document.media_type];
        let is = |types: &[&str]| declared.iter().any(|t| types.contains(&t.as_str()));
        // Reject a document that some tools would read as an index and others as a manifest (a type confusion attack).
        if document.manifests.is_some() && document.layers.is_some()
            || is(&INDEX_TYPES) && is(&MANIFEST_TYPES)
            || document.manifests.is_some() && is(&MANIFEST_TYPES)
            || document.layers.is_some() && is(&INDEX_TYPES)
        {
            return Err(invalid(format!("{what} is both an index and a manifest")));
        }
        if let Some(manifests) = &document.manifests {
            return self.index(manifests, &found, candidates);
        }
        let (Some(layers), Some(config)) = (document.layers, document.config) else {
            return Err(invalid(format!("{what} has no layers or no configuration")));
        };
        // Signatures, attestations and Helm charts use the manifest format but are not images.
        let no_image = is_other_artifact(document.artifact_type.as_deref())
            || document.subject.is_some()
            || !(config.media_type.is_empty() || CONFIG_TYPES.contains(&config.media_type.as_str()))
            || (!layers.is_empty() && !layers.iter().any(|l| l.media_type.contains("tar")));
        if no_image {
            return Ok(());
        }
        let json = (self.read)(&config)?.ok_or_else(|| missing(&config))?;
        let parsed: Config = parse(&json, &format!("configuration {}", config.digest))?;
        candidates.push(Candidate {
            digest: descriptor.digest.clone(),
            names: found.names,
            tags: found.tags,
            indexed: descriptor.platform.clone(),
            config: parsed,
            config_part: BlobRef::Blob(config),
            layers: layers.into_iter().map(BlobRef::Blob).collect(),
        });
        Ok(())
    }
}

/// Returns whether an `artifactType` marks something other than a container image.
fn is_other_artifact(kind: Option<&str>) -> bool {
    kind.is_some_and(|t| !t.is_empty() && !CONFIG_TYPES.contains(&t))
}

/// Returns whether a descriptor references metadata about an image, such as an attestation.
fn is_attachment(descriptor: &Descriptor) -> bool {
    let known = |t: &str| t.is_empty() || INDEX_TYPES.contains(&t) || MANIFEST_TYPES.contains(&t);
    descriptor.annotations.contains_key("vnd.docker.reference.type")
        || is_other_artifact(descriptor.artifact_type.as_deref())
        || descriptor.platform.as_ref().is_some_and(|p| p.os == "unknown" && p.architecture == "unknown")
        || !known(&descriptor.media_type)
}

/// Returns the single candidate that matches the selector.
fn pick(mut candidates: Vec<Candidate>, selector: &Selector) -> Result<Selected> {
    // Merge entries that are different names for the same image.
    let mut seen: Vec<Candidate> = Vec::new();
    for candidate in candidates.drain(..) {
        let same = |o: &&mut Candidate| o.digest == candidate.digest && o.indexed == candidate.indexed;
        match seen.iter_mut().find(same) {
            Some(other) => {
                other.names.extend(candidate.names);
                other.tags.extend(candidate.tags);
            }
            None => seen.push(candidate),
        }
    }
    let everything = list(&seen);
    let platform =
        Platform { os: "linux".into(), architecture: selector.architecture.clone(), variant: String::new() };
    if let Some(reference) = &selector.reference {
        seen.retain(|o| o.names.contains(reference));
        if seen.is_empty() {
            return Err(invalid(format!("image {reference:?} not found; available images: {everything}")));
        }
    }
    let named = list(&seen);
    seen.retain(|candidate| {
        // A non-default CPU variant, such as amd64/v3, matches only when selected by digest.
        let by_digest = selector.reference.as_ref() == Some(&candidate.digest);
        candidate.platform().is_ok_and(|p| {
            let p = if by_digest { Platform { variant: String::new(), ..p } } else { p };
            p == platform
        })
    });
    let chosen = match (seen.pop(), seen.is_empty()) {
        (Some(only), true) => only,
        (None, _) => return Err(invalid(format!("no image for {platform}; available images: {named}"))),
        (Some(last), false) => {
            seen.push(last);
            let count = seen.len();
            return Err(invalid(format!(
                "found {count} images for {platform}; set \"ref\" to the tag or digest of one of them: {}",
                list(&seen)
            )));
        }
    };
    let (layers, ids) = (chosen.layers.len(), chosen.config.rootfs.diff_ids.len());
    if layers == 0 || layers > MAX_LAYERS {
        return Err(invalid(format!(
            "image {} has {layers} layers, expected 1 to {MAX_LAYERS}",
            chosen.describe()
        )));
    }
    if ids != 0 && ids != layers {
        return Err(invalid(format!(
            "image {} has {layers} layers in its manifest but {ids} in its configuration",
            chosen.describe()
        )));
    }
    Ok(Selected {
        digest: chosen.digest,
        tags: chosen.tags,
        config: chosen.config_part,
        diff_ids: chosen.config.rootfs.diff_ids,
        layers: chosen.layers,
    })
}

/// An entry in the `manifest.json` of a `docker save` archive.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    #[serde(default, deserialize_with = "or_default")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "or_default")]
    layers: Vec<String>,
}

/// Like [`choose`], for the `manifest.json` of a `docker save` archive.
pub fn choose_docker(
    manifest: &[u8],
    selector: &Selector,
    read: &dyn Fn(&str) -> Result<Vec<u8>>,
) -> Result<Selected> {
    let saved: Vec<DockerManifest> = parse(manifest, "manifest.json")?;
    if saved.len() > MAX_MANIFESTS as usize {
        return Err(invalid(format!("manifest.json lists more than {MAX_MANIFESTS} images")));
    }
    let mut candidates = Vec::new();
    for image in saved {
        let json = read(&image.config)?;
        let config: Config = parse(&json, &image.config)?;
        let ids = &config.rootfs.diff_ids;
        // The diff IDs are the only digests that a Docker archive has for its layers.
        if ids.len() != image.layers.len() {
            let counts = format!(
                "{} layers in manifest.json but {} in the configuration",
                image.layers.len(),
                ids.len()
            );
            return Err(invalid(format!("{}: {counts}", image.config)));
        }
        let tags: BTreeSet<String> = image.repo_tags.into_iter().collect();
        let digest = digest::of_bytes(&json).to_string();
        candidates.push(Candidate {
            names: tags.iter().cloned().chain([digest.clone()]).collect(),
            tags,
            config_part: BlobRef::File(image.config, digest.clone()),
            digest,
            indexed: None,
            layers: image
                .layers
                .iter()
                .cloned()
                .zip(ids.iter().cloned())
                .map(|(f, d)| BlobRef::File(f, d))
                .collect(),
            config,
        });
    }
    pick(candidates, selector)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::slice::from_ref;

    const MANIFEST: &str = MANIFEST_TYPES[0];
    const INDEX: &str = INDEX_TYPES[0];

    /// An in-memory blob store.
    #[derive(Default)]
    struct Blobs(std::cell::RefCell<BTreeMap<String, Vec<u8>>>);
    impl Blobs {
        fn put(&self, media: &str, value: &Value) -> Value {
            let bytes = value.to_string().into_bytes();
            let digest = digest::of_bytes(&bytes).to_string();
            let descriptor = json!({ "mediaType": media, "digest": digest, "size": bytes.len() });
            self.0.borrow_mut().insert(digest, bytes);
            descriptor
        }
        /// Adds an image with a single layer.
        fn image(&self, platform: &str, layer: &str) -> Value {
            let mut parts = platform.split('/');
            let mut next = || parts.next().unwrap_or("");
            let config = self.put(
                CONFIG_TYPES[0],
                &json!({ "os": next(), "architecture": next(), "variant": next(), "rootfs": { "diff_ids": [layer] } }),
            );
            let layer = json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": layer, "size": 1 });
            self.put(MANIFEST, &json!({ "schemaVersion": 2, "config": config, "layers": [layer] }))
        }
        fn index(&self, manifests: &[Value]) -> Value {
            self.put(INDEX, &json!({ "schemaVersion": 2, "manifests": manifests }))
        }
        fn choose(&self, manifests: &[Value], reference: Option<&str>) -> Result<String> {
            let selector = Selector { architecture: "amd64".into(), reference: reference.map(str::to_owned) };
            let index = json!({ "schemaVersion": 2, "manifests": manifests }).to_string();
            let read = |d: &Descriptor| Ok(self.0.borrow().get(&d.digest).cloned());
            match &choose(index.as_bytes(), &selector, &read)?.layers[..] {
                [BlobRef::Blob(d)] => Ok(d.digest.clone()),
                other => panic!("{other:?}"),
            }
        }
    }
    fn on(mut descriptor: Value, platform: &str) -> Value {
        let mut parts = platform.split('/');
        let mut next = || parts.next().unwrap_or("");
        descriptor["platform"] = json!({ "os": next(), "architecture": next(), "variant": next() });
        descriptor
    }
    fn tagged(mut descriptor: Value, tag: &str) -> Value {
        descriptor["annotations"] = json!({ "org.opencontainers.image.ref.name": tag });
        descriptor
    }

    #[test]
    fn host_platform_is_chosen_at_any_position() {
        let b = Blobs::default();
        let (amd, arm) = (b.image("linux/amd64", "amd"), b.image("linux/arm64", "arm"));
        let windows = b.image("windows/amd64", "win");
        assert_eq!(b.choose(from_ref(&amd), None).unwrap(), "amd");
        // The index may omit platforms, and may list other platforms first.
        assert_eq!(b.choose(&[windows.clone(), arm.clone(), amd.clone()], None).unwrap(), "amd");
        let listed = [
            on(windows.clone(), "windows/amd64"),
            on(arm.clone(), "linux/arm64/v8"),
            on(amd.clone(), "linux/amd64"),
        ];
        assert_eq!(b.choose(&listed, None).unwrap(), "amd");
        let nested = b.index(&[b.index(&listed), on(arm.clone(), "linux/arm64")]);
        assert_eq!(b.choose(from_ref(&nested), None).unwrap(), "amd");
        let deep = b.index(&[b.index(&[nested])]);
        assert!(b.choose(&[deep], None).unwrap_err().to_string().contains("nested deeper than 4"));
        // Architecture aliases and the default variant are accepted.
        assert_eq!(b.choose(&[b.image("Linux/x86_64/v1", "x")], None).unwrap(), "x");
        // Two tags for the same image are not ambiguous.
        assert_eq!(b.choose(&[tagged(amd.clone(), "a"), tagged(amd, "b")], None).unwrap(), "amd");
    }

    #[test]
    fn an_ambiguous_choice_is_refused_with_a_list() {
        let b = Blobs::default();
        let (one, two) =
            (tagged(b.image("linux/amd64", "1"), "one"), tagged(b.image("linux/amd64", "2"), "two"));
        let e = b.choose(&[one.clone(), two.clone()], None).unwrap_err().to_string();
        assert!(e.contains("found 2 images for linux/amd64; set \"ref\""), "{e}");
        assert!(e.contains("\"one\" (linux/amd64, sha256:") && e.contains("\"two\" ("), "{e}");
        assert_eq!(b.choose(&[one.clone(), two.clone()], Some("two")).unwrap(), "2");
        let digest = two["digest"].as_str().unwrap();
        assert_eq!(b.choose(&[one.clone(), two.clone()], Some(digest)).unwrap(), "2");
        let e = b.choose(&[one.clone(), two], Some("three")).unwrap_err().to_string();
        assert!(e.contains("image \"three\" not found; available images: \"one\" ("), "{e}");
        let e = b
            .choose(&[b.image("linux/arm64", "arm"), b.image("windows/amd64", "w")], None)
            .unwrap_err()
            .to_string();
        assert!(
            e.contains("no image for linux/amd64; available images: sha256:") && e.contains("windows/amd64"),
            "{e}"
        );
        // The index contradicts the configuration.
        let lying = on(b.image("linux/arm64", "arm"), "linux/amd64");
        let e = b.choose(from_ref(&lying), None).unwrap_err().to_string();
        assert!(e.contains("linux/arm64 in the configuration, but linux/amd64 in the index"), "{e}");
        let e = b.choose(&[on(b.image("linux/amd64", "1"), "linux/arm64")], None).unwrap_err().to_string();
        assert!(e.contains("linux/amd64 in the configuration, but linux/arm64 in the index"), "{e}");
        assert_eq!(b.choose(&[lying, one], None).unwrap(), "1");
        assert!(
            b.choose(&[b.image("", "1")], None).unwrap_err().to_string().contains("no platform specified")
        );
        assert!(b.choose(&[], None).unwrap_err().to_string().contains("available images: none"));
        // An image without a tag is listed by its digest.
        let (x, y) = (b.image("linux/amd64", "x"), b.image("linux/amd64", "y"));
        let e = b.choose(&[x.clone(), y], None).unwrap_err().to_string();
        assert!(e.contains(x["digest"].as_str().unwrap()), "{e}");
        // A non-default CPU variant can be selected only by digest.
        let v3 = tagged(b.image("linux/amd64/v3", "3"), "v3");
        assert!(b.choose(from_ref(&v3), Some("v3")).unwrap_err().to_string().contains("linux/amd64/v3"));
        assert_eq!(b.choose(from_ref(&v3), v3["digest"].as_str()).unwrap(), "3");
        assert_eq!(b.choose(&[v3, b.image("linux/amd64", "1")], None).unwrap(), "1");
    }

    #[test]
    fn attachments_of_images_are_skipped() {
        let b = Blobs::default();
        let amd = on(b.image("linux/amd64", "amd"), "linux/amd64");
        let in_toto = json!({ "mediaType": "application/vnd.in-toto+json", "digest": "x", "size": 1 });
        let config = b.put(CONFIG_TYPES[0], &json!({ "os": "linux", "architecture": "amd64" }));
        let attestation = json!({ "config": config, "layers": [in_toto] });
        let plain = b.put(MANIFEST, &attestation);
        let unknown = on(plain.clone(), "unknown/unknown");
        let mut marked = plain.clone();
        marked["annotations"] = json!({ "vnd.docker.reference.type": "attestation-manifest" });
        let empty = b.put("application/vnd.oci.empty.v1+json", &json!({}));
        let layer =
            json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": "x", "size": 1 });
        let chart = b.put(MANIFEST, &json!({ "config": empty, "layers": [layer] }));
        let artifact =
            b.put(MANIFEST, &json!({ "artifactType": "x/y", "config": config, "layers": [layer] }));
        let signature = b.put(MANIFEST, &json!({ "subject": amd, "config": config, "layers": [layer] }));
        let missing = json!({ "mediaType": "application/x-other+json", "digest": "sha256:0", "size": 1 });
        let others = [plain, unknown, marked, chart, artifact, signature, missing];
        let all: Vec<Value> = others.iter().cloned().chain([amd]).collect();
        assert_eq!(b.choose(&all, None).unwrap(), "amd");
        assert_eq!(b.choose(&[b.index(&all)], None).unwrap(), "amd");
        assert!(b.choose(&others, None).unwrap_err().to_string().contains("available images: none"));
    }

    #[test]
    fn other_platforms_may_be_absent() {
        let b = Blobs::default();
        let amd = on(b.image("linux/amd64", "amd"), "linux/amd64");
        let arm = on(
            json!({ "mediaType": MANIFEST, "digest": "sha256:0", "size": 1, "annotations": null }),
            "linux/arm64",
        );
        let index = b.index(&[arm.clone(), amd]);
        assert_eq!(b.choose(from_ref(&index), None).unwrap(), "amd");
        let e = b.choose(&[arm], None).unwrap_err().to_string();
        assert!(
            e.contains("none; listed in the index but missing from the layout: sha256:0 (linux/arm64)"),
            "{e}"
        );
    }

    #[test]
    fn a_document_that_is_index_and_manifest_is_refused() {
        let b = Blobs::default();
        let amd = b.image("linux/amd64", "amd");
        let config = b.put(CONFIG_TYPES[0], &json!({ "os": "linux", "architecture": "amd64" }));
        for two_faced in [
            b.put(MANIFEST, &json!({ "manifests": [amd], "config": config, "layers": [] })),
            b.put(INDEX, &json!({ "mediaType": MANIFEST, "manifests": [amd] })),
            b.put(INDEX, &json!({ "config": config, "layers": [] })),
        ] {
            assert!(
                b.choose(&[two_faced], None)
                    .unwrap_err()
                    .to_string()
                    .contains("both an index and a manifest")
            );
        }
        let counts = b.put(
            CONFIG_TYPES[0],
            &json!({ "os": "linux", "architecture": "amd64", "rootfs": { "diff_ids": ["a", "b"] } }),
        );
        let layer =
            json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": "x", "size": 1 });
        let manifest = b.put(MANIFEST, &json!({ "config": counts, "layers": [layer] }));
        assert!(
            b.choose(&[manifest], None)
                .unwrap_err()
                .to_string()
                .contains("has 1 layers in its manifest but 2 in its configuration")
        );
    }

    #[test]
    fn null_lists_are_empty() {
        // Go encodes empty lists as null.
        let saved: Vec<DockerManifest> =
            parse(br#"[{"Config":"c.json","RepoTags":null,"Layers":null}]"#, "").unwrap();
        assert!(saved[0].layers.is_empty() && saved[0].repo_tags.is_empty());
    }
}
