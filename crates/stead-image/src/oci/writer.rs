//! Writes container images as OCI layout tar archives that `docker load` also accepts.

use super::Image;
use crate::{
    archive::{
        merge::{Merged, Source},
        squashfs::EPOCH,
        tarball::{Entry, Kind, Writer},
    },
    digest,
    digest::HashWriter,
    error::{ImageError, IoContext, Result},
    secrets,
    store::{Scratch, Store},
};
use serde_json::{Value, json};
use std::{fs::File, io, io::BufWriter, path::PathBuf};
use stead_core::{Architecture, Bytes, Digest};
use stead_spec::{Artifact, manifest::ContainerImage, recipe::ContainerConfig};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// Media type suffix for images that are distributed. Every runtime and registry supports gzip.
const GZIP: &str = "+gzip";
/// [`EPOCH`] in RFC 3339 format.
const CREATED: &str = "2025-01-01T00:00:00Z";

/// Returns the OCI image configuration.
pub(crate) fn config(container: &ContainerConfig, architecture: Architecture, diff_ids: &[Digest]) -> Value {
    let mut environment: Vec<String> = Vec::new();
    if !container.environment.contains_key("PATH") {
        environment.push("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".into());
    }
    environment.extend(container.environment.iter().map(|(name, value)| format!("{name}={value}")));
    let mut inner = json!({ "Env": environment });
    let keys = [("Entrypoint", &container.entrypoint), ("Cmd", &container.command)];
    for (key, words) in keys.into_iter().filter(|(_, words)| !words.is_empty()) {
        inner[key] = json!(words);
    }
    for (key, value) in [("User", &container.user), ("WorkingDir", &container.working_directory)] {
        if let Some(value) = value {
            inner[key] = json!(value);
        }
    }
    if let Some(signal) = &container.stop_signal {
        inner["StopSignal"] = json!(signal);
    }
    json!({
        "created": CREATED,
        "architecture": architecture,
        "os": "linux",
        "config": inner,
        "rootfs": { "type": "layers", "diff_ids": diff_ids.iter().map(Digest::as_str).collect::<Vec<_>>() },
        "history": diff_ids.iter().map(|_| json!({ "created": CREATED, "created_by": "stead image build" })).collect::<Vec<_>>(),
    })
}

/// A file in the OCI layout.
struct LayoutFile {
    path: String,
    bytes: Contents,
}

enum Contents {
    Memory(Vec<u8>),
    File(PathBuf, u64),
}

/// A layer that has been written to a scratch file.
pub(crate) struct Layer {
    pub media_type: String,
    pub artifact: Artifact,
    pub path: PathBuf,
}

/// Rewrites an image with uncompressed layers, which a runtime unpacks faster. The manifest changes, but the
/// configuration does not, so the Docker image ID stays the same.
///
/// # Errors
/// Fails if a layer does not match its diff ID.
pub(crate) fn repack(
    store: &Store,
    scratch: &Scratch,
    architecture: Architecture,
    image: Image,
    names: Vec<String>,
) -> Result<ContainerImage> {
    let mut layers = Vec::new();
    for (n, (layer, diff_id)) in image.layers.iter().enumerate() {
        let path = scratch.path(&format!("layer-{n}.tar"));
        let mut file = HashWriter::new(File::create(&path).at("create", &path)?);
        io::copy(&mut layer.decompressed()?, &mut file).at("write", &path)?;
        let (_, digest, size) = file.finish();
        if digest != *diff_id {
            let reason = format!("layer has digest {digest}, expected {diff_id}");
            return Err(ImageError::input(names.join(" "), reason));
        }
        let artifact = Artifact { digest, size: Bytes(size) };
        layers.push(Layer { media_type: LAYER.to_owned(), artifact, path });
    }
    write_image(store, scratch, architecture, image.config, layers, names)
}

/// Writes an OCI layout archive that contains a single image.
pub(crate) fn write_image(
    store: &Store,
    scratch: &Scratch,
    architecture: Architecture,
    config: Vec<u8>,
    layers: Vec<Layer>,
    names: Vec<String>,
) -> Result<ContainerImage> {
    let config_digest = digest::of_bytes(&config);
    let manifest = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": { "mediaType": CONFIG, "digest": config_digest.as_str(), "size": config.len() },
        "layers": layers.iter().map(|layer| json!({
            "mediaType": layer.media_type,
            "digest": layer.artifact.digest.as_str(),
            "size": layer.artifact.size.0,
        })).collect::<Vec<_>>(),
    }))
    .expect("plain data");
    write_archive(store, scratch, architecture, (manifest, MANIFEST), config, layers, names)
}

/// Like [`write_image`], for an image that already has a manifest.
pub(crate) fn write_archive(
    store: &Store,
    scratch: &Scratch,
    architecture: Architecture,
    (manifest, media_type): (Vec<u8>, &str),
    config: Vec<u8>,
    layers: Vec<Layer>,
    names: Vec<String>,
) -> Result<ContainerImage> {
    let (config_digest, manifest_digest) = (digest::of_bytes(&config), digest::of_bytes(&manifest));
    let index = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": names.iter().map(|name| json!({
            "mediaType": media_type,
            "digest": manifest_digest.as_str(),
            "size": manifest.len(),
            "platform": { "architecture": architecture, "os": "linux" },
            // containerd reads the first annotation; the OCI specification defines the second.
            "annotations": {
                "io.containerd.image.name": name,
                "org.opencontainers.image.ref.name": name.rsplit_once(':').map_or("latest", |(_, tag)| tag),
            },
        })).collect::<Vec<_>>(),
    }))
    .expect("plain data");
    let blob = |digest: &Digest| format!("blobs/sha256/{}", digest.hex());
    // `RepoTags` in a Docker archive cannot contain digests.
    let tags: Vec<&String> = names.iter().filter(|name| !name.contains('@')).collect();
    let docker = serde_json::to_vec(&json!([{
        "Config": blob(&config_digest),
        "RepoTags": tags,
        "Layers": layers.iter().map(|layer| blob(&layer.artifact.digest)).collect::<Vec<_>>(),
    }]))
    .expect("plain data");
    let memory = |path: String, bytes: Vec<u8>| LayoutFile { path, bytes: Contents::Memory(bytes) };
    let mut blobs = vec![memory(blob(&config_digest), config), memory(blob(&manifest_digest), manifest)];
    blobs.extend(layers.into_iter().map(|layer| LayoutFile {
        path: blob(&layer.artifact.digest),
        bytes: Contents::File(layer.path, layer.artifact.size.0),
    }));
    blobs.sort_by(|a, b| a.path.cmp(&b.path));
    // Some builders repeat an empty layer.
    blobs.dedup_by(|a, b| a.path == b.path);
    let mut parts = vec![
        memory("oci-layout".into(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()),
        memory("index.json".into(), index),
        memory("manifest.json".into(), docker),
    ];
    parts.extend(blobs);
    let archive = write_layout(store, scratch, &parts)?;
    Ok(ContainerImage { archive, manifest: manifest_digest, names })
}

/// Writes the root filesystem as a layer. Returns the diff ID (the digest of the uncompressed tar) and the layer.
pub(crate) fn write_layer(
    path: PathBuf,
    uncompressed: bool,
    merged: &Merged,
    sources: &[Source],
    warnings: &mut Vec<String>,
) -> Result<(Digest, Layer)> {
    let file = BufWriter::with_capacity(256 << 10, File::create(&path).at("create", &path)?);
    let file = HashWriter::new(file);
    let (diff_id, (file, digest, size), compression) = if uncompressed {
        let written = write_root(file, merged, sources, warnings)?.finish();
        (written.1.clone(), written, "")
    } else {
        // flate2 leaves the gzip timestamp at zero, so the output is reproducible.
        let gzip = HashWriter::new(flate2::write::GzEncoder::new(file, flate2::Compression::default()));
        let (gzip, diff_id, _) = write_root(gzip, merged, sources, warnings)?.finish();
        (diff_id, gzip.finish().at("write", &path)?.finish(), GZIP)
    };
    file.into_inner().map_err(io::IntoInnerError::into_error).at("write", &path)?;
    let artifact = Artifact { digest, size: Bytes(size) };
    Ok((diff_id, Layer { media_type: format!("{LAYER}{compression}"), artifact, path }))
}

fn write_root<W: io::Write>(
    to: W,
    merged: &Merged,
    sources: &[Source],
    warnings: &mut Vec<String>,
) -> Result<W> {
    let mut out = Writer::new(to, EPOCH, "");
    merged.write(sources, &mut |entry, data| {
        secrets::inspect(entry, data, warnings, &mut |entry, data| out.put(entry, data))
    })?;
    out.finish().at("write", "the root filesystem")
}

fn write_layout(store: &Store, scratch: &Scratch, parts: &[LayoutFile]) -> Result<Artifact> {
    let path = scratch.path("container.tar");
    let file = BufWriter::with_capacity(256 << 10, File::create(&path).at("create", &path)?);
    let mut out = Writer::new(file, EPOCH, "");
    for directory in ["blobs", "blobs/sha256"] {
        out.put(&Entry::directory(directory.as_bytes(), 0o755), &mut io::empty()).at("write", &path)?;
    }
    for part in parts {
        let entry = |len| Entry { kind: Kind::File(len), ..Entry::directory(part.path.as_bytes(), 0o644) };
        match &part.bytes {
            Contents::Memory(bytes) => out.put(&entry(bytes.len() as u64), &mut &bytes[..]),
            Contents::File(file, len) => out.put(&entry(*len), &mut File::open(file).at("open", file)?),
        }
        .at("write", &path)?;
    }
    let file = out.finish().at("write", &path)?;
    file.into_inner().map_err(io::IntoInnerError::into_error).at("write", &path)?;
    store.adopt(&path)
}
