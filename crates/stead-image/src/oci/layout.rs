//! Reads images from an OCI layout (a directory or tar) or a `docker save` archive, and verifies their digests.

use super::select::{
    BlobRef, Descriptor, Document, MANIFEST_TYPES, Selected, Selector, choose, choose_docker, invalid,
    missing, or_default, parse,
};
use crate::{
    archive::{
        compression::{Compression, decompressed},
        merge::Source,
        tarball::{TarPolicy, members::Members},
    },
    digest,
    error::{ImageError, IoContext, Result},
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::File,
    io::{BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};
use stead_core::Digest;
use stead_spec::{
    program::{HealthCheck, ImageSettings},
    recipe::ContainerConfig,
};

/// Size limit for an index, manifest or configuration. The distribution specification requires registries to accept 4
/// MiB.
pub(crate) const MAX_JSON_BYTES: u64 = 4 << 20;
/// Maximum number of files in a layout archive.
const MAX_ARCHIVE_FILES: usize = 100_000;

/// An image layout: a directory, or an archive indexed by the offset and length of each file.
pub(crate) enum Layout {
    Directory(PathBuf),
    Archive { path: PathBuf, files: BTreeMap<String, (u64, u64)>, links: BTreeMap<String, String> },
}

/// Returns the file whose hash identifies a layout: the archive itself, or the directory's `index.json` or
/// `manifest.json`.
pub fn key_file(path: &Path) -> Result<PathBuf> {
    if path.is_file() {
        return Ok(path.to_owned());
    }
    let found = ["index.json", "manifest.json"].map(|name| path.join(name)).into_iter().find(|f| f.exists());
    found.ok_or_else(|| {
        let reason = "not an OCI image layout: found neither index.json nor manifest.json";
        ImageError::input(path.display().to_string(), reason)
    })
}

/// Returns the layers of the matching image, lowest first, after verifying their digests.
///
/// # Errors
/// Fails if a file is missing, is malformed or does not match its digest. Also fails if no image or more than one image
/// matches.
pub fn layers(path: &Path, selector: &Selector) -> Result<Vec<Source>> {
    with_path(path, || {
        let layout = Layout::open(path)?;
        let layers = layout.choose(selector)?.layers;
        layers.iter().map(|layer| Ok(layout.layer(layer)?.source())).collect()
    })
}

/// Returns the runtime configuration of the matching image. Its `names` are left empty.
pub fn settings(path: &Path, selector: &Selector) -> Result<ImageSettings> {
    with_path(path, || {
        let layout = Layout::open(path)?;
        let chosen = layout.choose(selector)?;
        let Runtime { config } = parse(&layout.config(&chosen)?, "the image configuration")?;
        let set = |text: String| Some(text).filter(|text| !text.is_empty());
        let pair =
            |text: String| text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        let volumes = config.volumes.into_keys().collect();
        let ports = config
            .exposed_ports
            .keys()
            .filter_map(|port| port.trim_end_matches("/tcp").parse().ok())
            .collect();
        let Healthcheck { test, interval, timeout, start_period, start_interval, retries } =
            config.healthcheck;
        let micros = |nanos: i64| u64::try_from(nanos / 1000).ok().filter(|time| *time > 0);
        let health = HealthCheck {
            test,
            interval_us: micros(interval),
            timeout_us: micros(timeout),
            start_period_us: micros(start_period),
            start_interval_us: micros(start_interval),
            retries: u32::try_from(retries).ok().filter(|count| *count > 0),
        };
        let shell = config.shell;
        let config = ContainerConfig {
            names: Vec::new(),
            entrypoint: config.entrypoint,
            command: config.cmd,
            environment: config.env.into_iter().filter_map(pair).collect(),
            user: set(config.user),
            working_directory: set(config.working_dir),
            stop_signal: set(config.stop_signal),
        };
        Ok(ImageSettings { config, volumes, ports, health, shell })
    })
}

/// The runtime section of an image configuration.
#[derive(Deserialize)]
struct Runtime {
    #[serde(default, deserialize_with = "or_default")]
    config: RuntimeConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RuntimeConfig {
    #[serde(deserialize_with = "or_default")]
    entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    cmd: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    user: String,
    #[serde(deserialize_with = "or_default")]
    working_dir: String,
    #[serde(deserialize_with = "or_default")]
    stop_signal: String,
    #[serde(deserialize_with = "or_default")]
    volumes: BTreeMap<String, serde::de::IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, serde::de::IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    healthcheck: Healthcheck,
    #[serde(deserialize_with = "or_default")]
    shell: Vec<String>,
}

/// Times are in nanoseconds. A value of 0 means the default.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Healthcheck {
    #[serde(deserialize_with = "or_default")]
    test: Vec<String>,
    interval: i64,
    timeout: i64,
    start_period: i64,
    start_interval: i64,
    retries: i64,
}

/// An image's configuration and verified layers.
pub(crate) struct Image {
    /// Bare tags or fully qualified references.
    pub tags: BTreeSet<String>,
    /// The configuration, byte for byte.
    pub config: Vec<u8>,
    /// The layers with their diff IDs, lowest first.
    pub layers: Vec<(LayerFile, Digest)>,
}

/// A layer tar, optionally compressed, at an offset and length within a file.
pub(crate) struct LayerFile {
    name: String,
    path: PathBuf,
    range: (u64, u64),
}

impl LayerFile {
    fn source(self) -> Source {
        Source::Tar { path: self.path, range: Some(self.range), name: self.name, policy: TarPolicy::OCI }
    }

    /// Returns a reader for the uncompressed tar.
    pub fn decompressed(&self) -> Result<Box<dyn Read>> {
        let broken = |e| invalid(format!("cannot read {}: {e}", self.name));
        decompressed(open_range(&self.path, self.range.0, self.range.1)?).map_err(broken)
    }
}

/// Returns the matching image after verifying its digests. Fails if its configuration does not list the diff IDs.
pub(crate) fn image(path: &Path, selector: &Selector) -> Result<Image> {
    with_path(path, || {
        let layout = Layout::open(path)?;
        let chosen = layout.choose(selector)?;
        let config = layout.config(&chosen)?;
        if chosen.diff_ids.len() != chosen.layers.len() {
            return Err(invalid("the image configuration does not list the layers' diff IDs"));
        }
        let layer =
            |(layer, id): (&BlobRef, &String)| Ok((layout.layer(layer)?, id.parse().map_err(invalid)?));
        let layers = chosen.layers.iter().zip(&chosen.diff_ids).map(layer).collect::<Result<_>>()?;
        Ok(Image { tags: chosen.tags, config, layers })
    })
}

/// An image's manifest and blobs exactly as stored, for pushing to a registry.
#[derive(Debug)]
pub struct RawImage {
    pub manifest: Vec<u8>,
    /// The media type of the manifest.
    pub media_type: String,
    /// The manifest's digest.
    pub digest: Digest,
    /// The configuration and the layers, without duplicates.
    pub blobs: Vec<Blob>,
}

/// A blob's location within a file. Its digest has not been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    /// The expected digest.
    pub digest: Digest,
    pub size: u64,
    pub path: PathBuf,
    /// Offset of the blob in the file, in bytes.
    pub offset: u64,
}

/// Returns the matching image exactly as stored. Fails for legacy `docker save` archives, which have no OCI layout.
pub fn raw_image(path: &Path, selector: &Selector) -> Result<RawImage> {
    with_path(path, || {
        let layout = Layout::open(path)?;
        if layout.read("index.json")?.is_none() && layout.read("manifest.json")?.is_some() {
            return Err(invalid(
                "this is a legacy `docker save` archive without an OCI layout; push it with `skopeo copy \
                 docker-archive:FILE docker://…`",
            ));
        }
        let digest: Digest = layout.choose(selector)?.digest.parse().map_err(invalid)?;
        let name = format!("blobs/sha256/{}", digest.hex());
        let manifest = layout.read(&name)?.ok_or_else(|| invalid(format!("{name} is missing")))?;
        let document: Document = parse(&manifest, "the manifest")?;
        let mut blobs: Vec<Blob> = Vec::new();
        for part in document.config.iter().chain(document.layers.iter().flatten()) {
            let (digest, path, offset, size) = layout.locate(part)?.ok_or_else(|| missing(part))?;
            // Some builders repeat an empty layer.
            if !blobs.iter().any(|blob| blob.digest == digest) {
                blobs.push(Blob { digest, size, path, offset });
            }
        }
        let default = || MANIFEST_TYPES[0].to_owned();
        let media_type = Some(document.media_type).filter(|kind| !kind.is_empty()).unwrap_or_else(default);
        Ok(RawImage { manifest, media_type, digest, blobs })
    })
}

/// Runs `read` and adds the layout's path to its errors.
pub(crate) fn with_path<T>(path: &Path, read: impl FnOnce() -> Result<T>) -> Result<T> {
    read().map_err(|e| match e {
        ImageError::Input { subject, reason } if subject == "layout" => {
            ImageError::input(path.display().to_string(), reason)
        }
        other => other,
    })
}

impl Layout {
    /// Returns an image's configuration, byte for byte.
    fn config(&self, image: &Selected) -> Result<Vec<u8>> {
        match &image.config {
            BlobRef::Blob(descriptor) => self.blob(descriptor)?.ok_or_else(|| missing(descriptor)),
            BlobRef::File(name, _) => self.file(name),
        }
    }

    /// Opens a layout directory, or indexes a layout archive.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        if path.is_dir() {
            return Ok(Self::Directory(path.to_owned()));
        }
        let shown = path.display().to_string();
        let mut file = File::open(path).at("open", path)?;
        let mut magic = [0; 6];
        let n = file.read(&mut magic).at("read", path)?;
        if Compression::detect(&magic[..n]) != Compression::Plain {
            return Err(ImageError::input(shown, "the archive is compressed; decompress it first"));
        }
        file.seek(SeekFrom::Start(0)).at("read", path)?;
        let mut members = Members::new(BufReader::with_capacity(256 << 10, file));
        let (mut files, mut links) = (BTreeMap::new(), BTreeMap::new());
        let refused = |source| ImageError::Archive { archive: shown.clone(), source };
        while let Some(member) = members.advance().map_err(refused)? {
            let name = String::from_utf8_lossy(&member.name);
            let name = name.strip_prefix("./").unwrap_or(&name).to_owned();
            if let (true, Some(offset)) = (member.kind.is_file(), member.offset) {
                files.insert(name, (offset, member.size));
            } else if !member.link.is_empty() {
                let target = String::from_utf8_lossy(&member.link);
                // A hard link's target is relative to the archive root, and a symlink's to its own directory.
                let from = if member.kind.is_hard_link() { "" } else { &name };
                links.insert(name.clone(), resolve_link(from, &target));
            }
            if files.len() + links.len() > MAX_ARCHIVE_FILES {
                return Err(ImageError::input(
                    shown,
                    format!("the archive has more than {MAX_ARCHIVE_FILES} files"),
                ));
            }
        }
        members.finish(false, MAX_JSON_BYTES).map_err(refused)?;
        Ok(Self::Archive { path: path.to_owned(), files, links })
    }

    /// Extracts a layout archive into a directory.
    pub(crate) fn unpack(&self, to: &Path) -> Result<()> {
        let Self::Archive { path: archive, files, .. } = self else {
            return Err(invalid("the layout is already a directory"));
        };
        for (name, (offset, len)) in files {
            check_path(name)?;
            let path = to.join(name);
            let dir = path.parent().unwrap_or(to);
            fs::create_dir_all(dir).at("create", dir)?;
            let mut file = File::create(&path).at("create", &path)?;
            std::io::copy(&mut open_range(archive, *offset, *len)?, &mut file).at("write", &path)?;
        }
        Ok(())
    }

    /// Returns the (path, offset, length) of a file in the layout.
    fn find(&self, name: &str) -> Result<Option<(PathBuf, u64, u64)>> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(name);
                match fs::metadata(&path) {
                    Ok(meta) if meta.is_file() => Ok(Some((path, 0, meta.len()))),
                    Ok(_) => Ok(None),
                    Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
                    Err(e) => Err(e).at("stat", path),
                }
            }
            Self::Archive { path, files, links } => {
                // Docker stores a shared layer once and links to it from the other images.
                let name = links.get(name).map_or(name, String::as_str);
                Ok(files.get(name).map(|(offset, len)| (path.clone(), *offset, *len)))
            }
        }
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let Some((path, offset, len)) = self.find(name)? else { return Ok(None) };
        if len > MAX_JSON_BYTES {
            return Err(invalid(format!(
                "{name} has {len} bytes, which exceeds the limit of {MAX_JSON_BYTES}"
            )));
        }
        let mut bytes = Vec::new();
        open_range(&path, offset, len)?.read_to_end(&mut bytes).at("read", &path)?;
        Ok(Some(bytes))
    }

    fn choose(&self, selector: &Selector) -> Result<Selected> {
        if let Some(index) = self.read("index.json")? {
            choose(&index, selector, &|descriptor| self.blob(descriptor))
        } else if let Some(manifest) = self.read("manifest.json")? {
            choose_docker(&manifest, selector, &|name| self.file(name))
        } else {
            Err(invalid("not an OCI image layout: index.json is missing"))
        }
    }

    /// Reads a JSON document from a Docker archive.
    fn file(&self, name: &str) -> Result<Vec<u8>> {
        check_path(name)?;
        self.read(name)?.ok_or_else(|| invalid(format!("{name} is missing")))
    }

    /// Locates a blob and checks its size. Returns `None` if it is missing.
    fn locate(&self, descriptor: &Descriptor) -> Result<Option<(Digest, PathBuf, u64, u64)>> {
        let digest: Digest = descriptor.digest.parse().map_err(invalid)?;
        match self.find(&format!("blobs/sha256/{}", digest.hex()))? {
            Some((_, _, len)) if len != descriptor.size => Err(invalid(format!(
                "blob {:?} has {len} bytes, expected {}",
                descriptor.digest, descriptor.size
            ))),
            found => Ok(found.map(|(path, offset, len)| (digest, path, offset, len))),
        }
    }

    /// Reads and verifies an index, manifest or configuration. Returns `None` if it is missing.
    fn blob(&self, descriptor: &Descriptor) -> Result<Option<Vec<u8>>> {
        if descriptor.size > MAX_JSON_BYTES {
            let (size, digest) = (descriptor.size, &descriptor.digest);
            return Err(invalid(format!(
                "blob {digest:?} has {size} bytes, which exceeds the limit of {MAX_JSON_BYTES}"
            )));
        }
        let Some((digest, path, offset, len)) = self.locate(descriptor)? else { return Ok(None) };
        let mut bytes = Vec::new();
        open_range(&path, offset, len)?.read_to_end(&mut bytes).at("read", &path)?;
        let found = digest::of_bytes(&bytes);
        if found == digest {
            Ok(Some(bytes))
        } else {
            Err(invalid(format!("blob {digest} is corrupt: its contents have digest {found}")))
        }
    }

    fn layer(&self, layer: &BlobRef) -> Result<LayerFile> {
        let (name, path, part) = match layer {
            BlobRef::Blob(descriptor) => {
                let (digest, media) = (&descriptor.digest, &descriptor.media_type);
                if media.contains("encrypted") || !media.contains("tar") {
                    return Err(invalid(format!(
                        "layer {digest} has unsupported media type {media:?}; expected an unencrypted tar"
                    )));
                }
                let (digest, path, offset, len) =
                    self.locate(descriptor)?.ok_or_else(|| missing(descriptor))?;
                let found = digest::of_reader(open_range(&path, offset, len)?).at("read", &path)?.0;
                if found != digest {
                    return Err(invalid(format!(
                        "layer {digest} is corrupt: its contents have digest {found}"
                    )));
                }
                (format!("layer {digest}"), path, (offset, len))
            }
            BlobRef::File(name, expected) => {
                check_path(name)?;
                let (path, offset, len) =
                    self.find(name)?.ok_or_else(|| invalid(format!("layer {name} is missing")))?;
                let broken = |e| invalid(format!("cannot read layer {name}: {e}"));
                let plain = decompressed(open_range(&path, offset, len)?).map_err(broken)?;
                let found = digest::of_reader(plain).map_err(broken)?.0;
                if found.as_str() != expected {
                    return Err(invalid(format!("layer {name} has digest {found}, expected {expected}")));
                }
                (format!("layer {name}"), path, (offset, len))
            }
        };
        Ok(LayerFile { name, path, range: part })
    }
}

/// Opens a byte range of a file.
fn open_range(path: &Path, offset: u64, len: u64) -> Result<std::io::Take<File>> {
    let mut file = File::open(path).at("open", path)?;
    file.seek(SeekFrom::Start(offset)).at("read", path)?;
    Ok(file.take(len))
}

/// Rejects file names that would escape the layout.
fn check_path(name: &str) -> Result<()> {
    if name.is_empty() || name.starts_with('/') || name.split('/').any(|p| p == "..") || name.contains('\0') {
        return Err(invalid(format!("{name:?} is outside the layout")));
    }
    Ok(())
}

/// Resolves a symlink at `name` with the given `target` to a path within the archive.
fn resolve_link(name: &str, target: &str) -> String {
    let mut parts: Vec<&str> = name.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_links_resolve_within_the_archive() {
        assert_eq!(resolve_link("abc/layer.tar", "../def/layer.tar"), "def/layer.tar");
        assert_eq!(resolve_link("abc/layer.tar", "../../../x"), "x");
        assert!(check_path("../x").is_err() && check_path("/x").is_err() && check_path("a/b").is_ok());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("saved.tar");
        let mut archive = tar::Builder::new(File::create(&path).unwrap());
        let mut put = |kind: tar::EntryType, name: &str, target: &str, data: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(data.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(0);
            header.set_uid(0);
            header.set_gid(0);
            if target.is_empty() {
                archive.append_data(&mut header, name, data).unwrap();
            } else {
                archive.append_link(&mut header, name, target).unwrap();
            }
        };
        put(tar::EntryType::Regular, "1/layer.tar", "", b"data");
        put(tar::EntryType::Link, "2/layer.tar", "1/layer.tar", b"");
        put(tar::EntryType::Symlink, "3/layer.tar", "../1/layer.tar", b"");
        archive.finish().unwrap();
        let layout = Layout::open(&path).unwrap();
        for name in ["1/layer.tar", "2/layer.tar", "3/layer.tar"] {
            assert_eq!(layout.read(name).unwrap().unwrap(), b"data", "{name}");
        }
    }
}
