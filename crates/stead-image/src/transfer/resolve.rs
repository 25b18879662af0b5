//! Finds and validates the image behind an untrusted manifest or index, before any large blob is stored.

use super::{
    artifact,
    error::{Result, TransferError},
};
use crate::{
    digest,
    oci::{
        CONFIG_TYPES, Descriptor, Document, MANIFEST_TYPES, MAX_JSON_BYTES, MAX_LAYERS, MAX_NESTING, Platform,
    },
};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use stead_core::{
    Architecture, Bytes, Digest, ImageName,
    format::{self, FormatError, NewerFormat},
};
use stead_spec::{Artifact, Manifest, oci::Reference, recipe::RecipeKind};

/// Size limit for all blobs of an image together.
pub(super) const MAX_IMAGE_BYTES: u64 = 64 << 30;
const MAX_LABEL_BYTES: usize = 256;
const REFERENCE_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];

/// A registry or an archive. `manifest` and `config` return `None` for missing content, and need not verify it.
pub(super) trait Source {
    /// Returns whether an index's entries for one platform are forms of one image, as with gzip and zstd layers in a
    /// registry. In an archive they may be unrelated.
    fn lists_alternatives(&self) -> bool {
        false
    }
    fn manifest(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>>;
    fn config(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>>;
}

/// A validated image whose large blobs have yet to be stored.
pub(super) struct Resolved {
    /// The OCI manifest.
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
    /// The blobs other than the configuration, with their labels and without duplicates.
    pub blobs: Vec<(String, Artifact)>,
    pub content: Content,
    /// The name that the source suggests.
    pub name: Option<ImageName>,
    /// The container image reference in the index of an archive.
    pub reference: Option<Reference>,
}

pub(super) enum Content {
    /// An artifact. The configuration is this manifest.
    Stead(Box<Manifest>),
    /// An ordinary container image, with the media types of its manifest and layers.
    Container { media_type: String, layers: Vec<(String, Artifact)> },
}

/// Follows indexes from `root` to the image for the `wanted` architecture.
pub(super) fn resolve(
    origin: &str,
    root: Vec<u8>,
    wanted: Architecture,
    source: &mut dyn Source,
) -> Result<Resolved> {
    let (mut manifest, mut name, mut reference) = (root, None, None);
    for _ in 0..=MAX_NESTING {
        let document: Document = parse(origin, &manifest, "the manifest")?;
        match (document.manifests, document.config, document.layers) {
            (Some(entries), None, None) => {
                let entry = choose(origin, &entries, wanted, source.lists_alternatives())?;
                name = name.or_else(|| entry.annotations.get(artifact::NAME_ANNOTATION)?.parse().ok());
                let mut names = REFERENCE_ANNOTATIONS.iter().filter_map(|key| entry.annotations.get(*key));
                reference = reference.or_else(|| names.find_map(|name| name.parse().ok()));
                manifest = fetch(origin, entry, |blob| source.manifest(blob))?;
            }
            (None, Some(config), Some(layers)) => {
                let is_artifact = is_artifact(origin, &config.media_type)?;
                let config = fetch(origin, &config, |blob| source.config(blob))?;
                let layers =
                    layers.iter().map(|layer| Ok((layer.media_type.clone(), described(origin, layer)?)));
                let layers = layers.collect::<Result<Vec<_>>>()?;
                check_limits(origin, &layers)?;
                let (blobs, content) = match is_artifact {
                    true => stead_image(origin, wanted, &config, &layers)?,
                    false => container_image(origin, wanted, &config, document.media_type, layers)?,
                };
                if let Content::Stead(image) = &content {
                    name.get_or_insert_with(|| image.name.clone());
                }
                return Ok(Resolved { manifest, config, blobs, content, name, reference });
            }
            _ => {
                return Err(TransferError::invalid(
                    origin,
                    "the manifest is neither an OCI image manifest nor an index",
                ));
            }
        }
    }
    Err(TransferError::invalid(origin, format!("indexes are nested deeper than {MAX_NESTING}")))
}

/// Returns the last component of a repository, if it is a valid image name.
pub(super) fn repository_name(reference: &Reference) -> Option<ImageName> {
    reference.repository.rsplit('/').next()?.parse().ok()
}

fn parse<T: DeserializeOwned>(origin: &str, json: &[u8], what: &str) -> Result<T> {
    serde_json::from_slice(json)
        .map_err(|e| TransferError::invalid(origin, format!("cannot parse {what}: {e}")))
}

fn described(origin: &str, descriptor: &Descriptor) -> Result<Artifact> {
    let digest: Digest = descriptor.digest.parse().map_err(|e| TransferError::invalid(origin, e))?;
    Ok(Artifact { digest, size: Bytes(descriptor.size) })
}

/// Reads and verifies a JSON document.
fn fetch(
    origin: &str,
    descriptor: &Descriptor,
    read: impl FnOnce(&Artifact) -> Result<Option<Vec<u8>>>,
) -> Result<Vec<u8>> {
    let blob = described(origin, descriptor)?;
    if blob.size.0 > MAX_JSON_BYTES {
        let detail = format!("{} exceeds the limit of {} MiB", blob.digest, MAX_JSON_BYTES >> 20);
        return Err(TransferError::invalid(origin, detail));
    }
    match read(&blob)? {
        Some(bytes) if bytes.len() as u64 == blob.size.0 && digest::of_bytes(&bytes) == blob.digest => {
            Ok(bytes)
        }
        Some(_) => Err(TransferError::corrupt(origin, format!("{} does not match its digest", blob.digest))),
        None => Err(TransferError::corrupt(origin, format!("{} is missing", blob.digest))),
    }
}

fn is_for(wanted: Architecture, platform: &Platform) -> bool {
    let platform = platform.normalized();
    platform.os == "linux" && platform.architecture == wanted.name() && platform.variant.is_empty()
}

fn other_architecture(origin: &str, wanted: Architecture, found: &str) -> TransferError {
    TransferError::Architecture {
        origin: origin.to_owned(),
        found: found.escape_debug().take(200).collect(),
        wanted,
    }
}

/// Returns the entry of an index for an architecture. An entry without a platform is used only if no other matches.
fn choose<'a>(
    origin: &str,
    entries: &'a [Descriptor],
    wanted: Architecture,
    takes_first: bool,
) -> Result<&'a Descriptor> {
    let platform = |entry: &Descriptor| entry.platform.clone().filter(|platform| !platform.is_empty());
    let mut found: Vec<&Descriptor> =
        entries.iter().filter(|entry| platform(entry).is_some_and(|it| is_for(wanted, &it))).collect();
    if found.is_empty() {
        found = entries.iter().filter(|entry| platform(entry).is_none()).collect();
    }
    let digests: BTreeSet<&str> = found.iter().map(|entry| entry.digest.as_str()).collect();
    match digests.len() {
        1 => Ok(found[0]),
        2.. if takes_first => Ok(found[0]),
        0 if entries.is_empty() => Err(TransferError::invalid(origin, "the index lists no images")),
        0 => {
            // Attestations have the platform unknown/unknown.
            let others = entries.iter().filter_map(platform).filter(|platform| platform.os != "unknown");
            Err(other_architecture(
                origin,
                wanted,
                &others.map(|it| it.to_string()).collect::<Vec<_>>().join(", "),
            ))
        }
        count => Err(TransferError::invalid(
            origin,
            format!("the index lists {count} images for this host, expected one"),
        )),
    }
}

/// Returns whether a configuration's media type denotes a Stead artifact rather than a container image.
fn is_artifact(origin: &str, media_type: &str) -> Result<bool> {
    let version =
        media_type.strip_prefix(artifact::CONFIG_PREFIX).and_then(|rest| rest.strip_suffix("+json"));
    match version.and_then(|version| version.parse::<u64>().ok()) {
        Some(found) if found > artifact::VERSION.into() => {
            let source =
                NewerFormat::Version { format: "image artifact", found, supported: artifact::VERSION };
            Err(TransferError::Newer { origin: origin.to_owned(), source })
        }
        Some(_) => Ok(true),
        None if CONFIG_TYPES.contains(&media_type) => Ok(false),
        None => Err(TransferError::invalid(
            origin,
            format!("it is not an image, but an artifact of type {media_type:?}"),
        )),
    }
}

fn check_limits(origin: &str, layers: &[(String, Artifact)]) -> Result<()> {
    if layers.is_empty() || layers.len() > MAX_LAYERS {
        let detail = format!("the image has {} layers, expected 1 to {MAX_LAYERS}", layers.len());
        return Err(TransferError::invalid(origin, detail));
    }
    if layers.iter().fold(0, |sum: u64, (_, layer)| sum.saturating_add(layer.size.0)) > MAX_IMAGE_BYTES {
        let detail = format!("the image exceeds the limit of {} GiB", MAX_IMAGE_BYTES >> 30);
        return Err(TransferError::invalid(origin, detail));
    }
    Ok(())
}

type Parts = (Vec<(String, Artifact)>, Content);

fn stead_image(
    origin: &str,
    wanted: Architecture,
    config: &[u8],
    layers: &[(String, Artifact)],
) -> Result<Parts> {
    let image: Manifest = format::decode(config).map_err(|error| match error {
        FormatError::Newer(source) => TransferError::Newer { origin: origin.to_owned(), source },
        invalid => TransferError::invalid(origin, invalid),
    })?;
    if image.architecture != wanted.name() {
        return Err(other_architecture(origin, wanted, &format!("linux/{}", image.architecture)));
    }
    let parts = (
        image.boot.is_some() && !image.layers.is_empty(),
        image.instance.is_some(),
        image.container.is_some(),
    );
    let is_complete = match image.kind {
        RecipeKind::Node => parts == (true, false, false),
        RecipeKind::Instance => parts == (false, true, false),
        RecipeKind::Container => parts == (false, false, true),
    };
    if !is_complete || image.layers.len() > MAX_LAYERS {
        return Err(TransferError::invalid(origin, "the image's files do not match its kind"));
    }
    // The release becomes part of paths and command arguments.
    let release = image.boot.as_ref().and_then(|boot| boot.kernel_release.as_deref()).unwrap_or_default();
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"._+~-".contains(&byte);
    if release.len() > MAX_LABEL_BYTES || release.starts_with(['.', '-']) || !release.bytes().all(is_safe) {
        return Err(TransferError::invalid(origin, format!("invalid kernel release {release:?}")));
    }
    let mut names = image.layers.iter().map(|layer| &layer.name);
    if let Some(name) = names.find(|name| name.len() > MAX_LABEL_BYTES || name.contains(char::is_control)) {
        return Err(TransferError::invalid(origin, format!("invalid layer name {name:?}")));
    }
    for name in image.container.iter().flat_map(|container| &container.names) {
        name.parse::<Reference>().map_err(|e| TransferError::invalid(origin, e))?;
    }
    let files = artifact::files(&image);
    if let Some((label, _)) = files.iter().find(|(_, file)| !layers.iter().any(|(_, layer)| layer == file)) {
        return Err(TransferError::corrupt(origin, format!("the OCI manifest does not list {label}")));
    }
    Ok((files, Content::Stead(Box::new(image))))
}

fn container_image(
    origin: &str,
    wanted: Architecture,
    config: &[u8],
    media_type: String,
    layers: Vec<(String, Artifact)>,
) -> Result<Parts> {
    let platform: Platform = parse(origin, config, "the image configuration")?;
    if !is_for(wanted, &Platform { variant: String::new(), ..platform.clone() }) {
        return Err(other_architecture(origin, wanted, &platform.to_string()));
    }
    let mut blobs: Vec<(String, Artifact)> = Vec::new();
    for (_, layer) in &layers {
        if !blobs.iter().any(|(_, blob)| blob == layer) {
            blobs.push((format!("layer {}", layer.digest.short()), layer.clone()));
        }
    }
    let media_type = if media_type.is_empty() { MANIFEST_TYPES[0].to_owned() } else { media_type };
    Ok((blobs, Content::Container { media_type, layers }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::architecture;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    struct Blobs(Vec<Vec<u8>>);

    impl Source for Blobs {
        fn manifest(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
            Ok(self.0.iter().find(|bytes| digest::of_bytes(bytes) == blob.digest).cloned())
        }
        fn config(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
            self.manifest(blob)
        }
    }

    /// Resolves a two-platform index of a node image after replacing one value in the index, the OCI manifest or the
    /// image manifest.
    fn resolved(document: &str, pointer: &str, value: Value) -> Result<Resolved> {
        let encode = |name: &str, mut json: Value| {
            if name == document {
                *json.pointer_mut(pointer).unwrap() = value.clone();
            }
            json.to_string().into_bytes()
        };
        let file = digest::of_bytes(b"abc");
        let image = encode(
            "image",
            json!({
                "schema": 1, "name": "node", "kind": "node", "architecture": architecture(), "recipe": file, "packages": {},
                "layers": [{ "name": "base", "digest": file, "size": "3", "inputs": file }],
                "boot": { "kernel_release": "6.12+deb13", "stead_node": { "digest": file, "size": "3" } },
            }),
        );
        let kind = "application/vnd.stead.image.config.v1+json";
        let manifest = encode(
            "oci",
            json!({
                "config": { "mediaType": kind, "digest": digest::of_bytes(&image), "size": image.len() },
                "layers": [{ "digest": file, "size": 3 }],
            }),
        );
        let index = encode(
            "index",
            json!({ "manifests": [
            { "digest": file, "size": 3, "platform": { "os": "linux", "architecture": "s390x" } },
            {
                "digest": digest::of_bytes(&manifest), "size": manifest.len(),
                "platform": { "os": "linux", "architecture": architecture() },
            },
        ] }),
        );
        resolve("X", index, Architecture::HOST, &mut Blobs(vec![image, manifest]))
    }

    #[test]
    fn untrusted_documents_are_validated() {
        let good = resolved("", "", Value::Null).unwrap();
        assert_eq!((good.name.unwrap().as_str(), good.blobs.len()), ("node", 1));
        for (document, pointer, value, expected) in [
            ("image", "/name", json!("../x"), "cannot use X"),
            ("image", "/schema", json!(99), "image manifest was written by a newer Stead"),
            ("image", "/architecture", json!("mips"), "built for linux/mips"),
            ("image", "/kind", json!("instance"), "do not match its kind"),
            ("image", "/boot/kernel_release", json!("../../etc"), "invalid kernel release"),
            ("image", "/layers/0/name", json!("a\nb"), "invalid layer name"),
            ("image", "/layers/0/size", json!("4"), "does not list layer base"),
            ("oci", "/layers/0/digest", json!("sha256:../../x"), "invalid digest"),
            ("oci", "/layers/0/size", json!(u64::MAX), "limit of 64 GiB"),
            ("oci", "/config/size", json!(5 << 20), "limit of 4 MiB"),
            ("oci", "/config/size", json!(5), "does not match its digest"),
            (
                "oci",
                "/config/mediaType",
                json!("application/vnd.stead.image.config.v2+json"),
                "format version 2",
            ),
            ("oci", "/config/mediaType", json!("application/vnd.cncf.helm.config.v1+json"), "not an image"),
            (
                "index",
                "/manifests/1/platform/architecture",
                json!("mips"),
                "built for linux/s390x, linux/mips",
            ),
            ("index", "/manifests/0/platform/architecture", json!(architecture()), "lists 2 images"),
        ] {
            let error = stead_os::chain(&resolved(document, pointer, value).err().unwrap());
            assert!(error.contains(expected), "{document} {pointer}: {error}");
        }
    }

    proptest! {
        #[test]
        fn accepted_kernel_releases_are_single_path_components(release in "[a-c./ \\-]{1,6}") {
            if resolved("image", "/boot/kernel_release", json!(release)).is_ok() {
                prop_assert!(!release.contains(['/', ' ']) && !release.starts_with(['.', '-']));
            }
        }
    }
}
