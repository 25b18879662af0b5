//! Finds out which images an archive contains, and which names a node must give them.
//!
//! containerd stores an OCI image under the exact text of its annotation, whereas the kubelet asks for the normalised
//! name, or for the digest. It also imports an image for another platform without an error.

use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read, Seek},
    path::{Path, PathBuf},
};
use stead_core::{Architecture, text::one_line};
use stead_files::archive::BoundedArchive;
use stead_spec::oci::Reference;

/// Size limits for one JSON document and for all of them. Larger files are taken to be layers.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
const MAX_TOTAL_BYTES: u64 = 64 << 20;
const MAX_FILES: usize = 100_000;
/// The limit for the entries of one index, and for the names in an archive.
const MAX_IMAGES: usize = 1000;
const MAX_NESTING: usize = 4;
/// The files that list an archive's images: that of the OCI layout, and Docker's.
const INDEXES: [&str; 2] = ["index.json", "manifest.json"];

/// An image in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// The name that pods use.
    pub name: String,
    /// The name that containerd gives the image.
    pub(super) imported_as: String,
    /// The name with the image's digest, if the archive has one.
    pub(super) by_digest: Option<String>,
    /// Whether the image has a variant for the nodes' platform.
    pub is_native: bool,
    /// Whether its index lists a variant that the archive lacks.
    pub(super) is_partial: bool,
}

/// The images of an archive.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// The images that have a name.
    pub named: Vec<Image>,
    /// One message for each image that pods cannot use.
    pub problems: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ContentsError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("there is no image index")]
    NoIndex,
    /// The archive has more than this.
    #[error("more than {0}")]
    Limit(String),
}

/// The JSON files of an archive, by path.
#[derive(Debug, Default)]
struct Documents(BTreeMap<PathBuf, Value>);

/// An entry of an archive's index.
struct Entry<'a> {
    name: Option<&'a str>,
    /// The descriptor of its manifest. Docker's format has none.
    descriptor: Option<&'a Value>,
    /// The digest or file name that identifies it in messages.
    id: &'a str,
    platforms: Platforms,
}

/// The platforms of the variants that an archive contains of one image.
#[derive(Debug, Clone, Default)]
struct Platforms {
    has_native: bool,
    /// Attestations have the platform `unknown/unknown`.
    has_attestation: bool,
    has_absent: bool,
    /// The first other platform, as `OS/ARCHITECTURE`.
    foreign: Option<String>,
}

impl Platforms {
    fn of_config(config: &Value) -> Self {
        let os = config["os"].as_str().unwrap_or("linux");
        match config["architecture"].as_str() {
            None => Self::default(),
            Some("unknown") => Self { has_attestation: true, ..Self::default() },
            Some(name) if os == "linux" && name == Architecture::HOST.name() => {
                Self { has_native: true, ..Self::default() }
            }
            Some(name) => Self { foreign: Some(format!("{os:.32}/{name:.32}")), ..Self::default() },
        }
    }

    fn union(self, other: Self) -> Self {
        Self {
            has_native: self.has_native || other.has_native,
            has_attestation: self.has_attestation || other.has_attestation,
            has_absent: self.has_absent || other.has_absent,
            foreign: self.foreign.or(other.foreign),
        }
    }
}

/// Reads an entire tar archive.
pub(super) fn read(archive: impl Read) -> Result<Contents, ContentsError> {
    read_entries(BoundedArchive::new(archive).entries()?, u64::MAX)
}

/// Like [`read`], for an uncompressed archive of `length` bytes. It skips the layers.
pub(super) fn read_seeking(archive: impl Read + Seek, length: u64) -> Result<Contents, ContentsError> {
    read_entries(BoundedArchive::new(archive).entries_with_seek()?, length)
}

fn read_entries<'a, R: Read + 'a>(
    entries: impl Iterator<Item = io::Result<tar::Entry<'a, R>>>,
    length: u64,
) -> Result<Contents, ContentsError> {
    let mut documents = Documents::default();
    let mut budget = MAX_TOTAL_BYTES;
    for (count, entry) in entries.enumerate() {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let path = path.strip_prefix(".").unwrap_or(&path);
        let size = entry.size();
        check_count(count + 1, MAX_FILES, "files")?;
        if size > MAX_DOCUMENT_BYTES && INDEXES.iter().any(|name| path == Path::new(name)) {
            return Err(ContentsError::Limit(format!(
                "{} MiB in {}",
                MAX_DOCUMENT_BYTES >> 20,
                path.display()
            )));
        }
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        if !is_sparse && entry.raw_file_position().saturating_add(size) > length {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let mut bytes = Vec::new();
        if size <= MAX_DOCUMENT_BYTES {
            entry.read_to_end(&mut bytes)?;
        }
        if let Ok(document) = serde_json::from_slice(&bytes) {
            let exceeded = || ContentsError::Limit(format!("{} MiB of JSON", MAX_TOTAL_BYTES >> 20));
            budget = budget.checked_sub(size + path.as_os_str().len() as u64).ok_or_else(exceeded)?;
            documents.0.insert(path.to_owned(), document);
        }
    }
    // Like containerd, prefer the OCI layout if the archive has Docker's format too.
    let entries = match documents.get("oci-layout").is_object() {
        true => documents.oci_entries()?,
        false => documents.docker_entries()?,
    };
    Ok(classify(&entries))
}

fn check_count(count: usize, limit: usize, what: &str) -> Result<(), ContentsError> {
    if count > limit { Err(ContentsError::Limit(format!("{limit} {what}"))) } else { Ok(()) }
}

impl Documents {
    fn get(&self, path: &str) -> &Value {
        self.0.get(Path::new(path)).unwrap_or(&Value::Null)
    }

    fn blob(&self, descriptor: &Value) -> &Value {
        self.get(&format!("blobs/{}", digest(descriptor).replace(':', "/")))
    }

    fn oci_entries(&self) -> Result<Vec<Entry<'_>>, ContentsError> {
        let descriptors = self.get("index.json")["manifests"].as_array().ok_or(ContentsError::NoIndex)?;
        check_count(descriptors.len(), MAX_IMAGES, "images")?;
        let mut known = BTreeMap::new();
        let mut entries = Vec::new();
        for descriptor in descriptors {
            let annotations = &descriptor["annotations"];
            let name = annotations.get("io.containerd.image.name");
            entries.push(Entry {
                name: name.or(annotations.get("org.opencontainers.image.ref.name")).and_then(Value::as_str),
                descriptor: Some(descriptor),
                id: digest(descriptor),
                platforms: self.platforms(descriptor, 0, &mut known)?,
            });
        }
        Ok(entries)
    }

    /// Follows a descriptor to its configurations. `known` has the earlier results, so that each blob is visited once.
    fn platforms<'a>(
        &'a self,
        descriptor: &'a Value,
        depth: usize,
        known: &mut BTreeMap<&'a str, Platforms>,
    ) -> Result<Platforms, ContentsError> {
        if let Some(platforms) = known.get(digest(descriptor)) {
            return Ok(platforms.clone());
        }
        check_count(depth, MAX_NESTING, "nested indexes")?;
        let blob = self.blob(descriptor);
        let mut platforms = Platforms::of_config(self.blob(&blob["config"]));
        platforms.has_absent = blob.is_null();
        for nested in blob["manifests"].as_array().into_iter().flatten() {
            platforms = platforms.union(self.platforms(nested, depth + 1, known)?);
        }
        known.insert(digest(descriptor), platforms.clone());
        Ok(platforms)
    }

    fn docker_entries(&self) -> Result<Vec<Entry<'_>>, ContentsError> {
        let mut entries = Vec::new();
        for manifest in self.get("manifest.json").as_array().ok_or(ContentsError::NoIndex)? {
            let id = manifest["Config"].as_str().unwrap_or_default();
            let platforms = Platforms::of_config(self.get(id));
            let tags = manifest["RepoTags"].as_array().filter(|tags| !tags.is_empty());
            let names = tags.map_or_else(|| vec![None], |tags| tags.iter().map(Value::as_str).collect());
            entries.extend(names.into_iter().map(|name| Entry {
                name,
                descriptor: None,
                id,
                platforms: platforms.clone(),
            }));
            check_count(entries.len(), MAX_IMAGES, "images")?;
        }
        Ok(entries)
    }
}

fn digest(descriptor: &Value) -> &str {
    descriptor["digest"].as_str().unwrap_or_default()
}

/// Decides which entries pods can use. As in containerd, the last entry with a name gets that name.
fn classify(entries: &[Entry<'_>]) -> Contents {
    let mut contents = Contents::default();
    let mut owners: BTreeMap<String, &str> = BTreeMap::new();
    let reference = |entry: &Entry<'_>| entry.name?.parse::<Reference>().ok();
    let named: BTreeSet<&str> =
        entries.iter().filter(|entry| reference(entry).is_some()).map(|entry| entry.id).collect();
    for entry in entries.iter().rev() {
        let Entry { id, platforms, .. } = entry;
        let mut report = |problem: String| contents.problems.push(one_line(problem));
        let Some(reference) = reference(entry) else {
            let is_attestation =
                platforms.has_attestation && !platforms.has_native && platforms.foreign.is_none();
            match entry.name {
                Some(name) => report(format!("\"{name:.300}\" is not a name of the form NAME:TAG")),
                None if is_attestation || named.contains(id) => {}
                None => report(format!("the image {id:.100} has no name")),
            }
            continue;
        };
        let name = reference.names().into_iter().next().unwrap_or_default();
        if let Some(owner) = owners.get(&name) {
            if owner != id {
                report(format!("the image {id:.100} loses the name {name} to a later image"));
            }
            continue;
        }
        // Without a configuration, the platform is unknown. The runtime then reports what is missing.
        let foreign = platforms.foreign.as_ref().filter(|_| !platforms.has_native);
        if let Some(platform) = foreign {
            report(format!("{name} is built for {platform}, but the nodes are linux/{}", Architecture::HOST));
        }
        owners.insert(name.clone(), *id);
        contents.named.push(match entry.descriptor {
            Some(descriptor) => Image {
                name,
                imported_as: entry.name.unwrap_or_default().to_owned(),
                by_digest: Reference { tag: None, digest: digest(descriptor).parse().ok(), ..reference }
                    .names()
                    .pop(),
                is_native: foreign.is_none(),
                is_partial: platforms.has_absent,
            },
            None => Image {
                imported_as: name.clone(),
                name,
                by_digest: None,
                is_native: foreign.is_none(),
                is_partial: platforms.has_absent,
            },
        });
    }
    contents.named.reverse();
    contents.problems.reverse();
    contents
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn tar(files: &[(&str, Value)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, document) in files {
            let (text, mut header) = (document.to_string(), tar::Header::new_gnu());
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn short_names_are_normalised_and_bare_tags_are_no_names() {
        let [manifest, config] = ["a", "b"].map(|digit| digit.repeat(64));
        let named = |name: &str| json!({ "digest": format!("sha256:{manifest}"), "annotations": { "org.opencontainers.image.ref.name": name } });
        let archive = tar(&[
            ("oci-layout", json!({})),
            ("./index.json", json!({ "manifests": [named("app:1"), named("v1")] })),
            (
                &format!("blobs/sha256/{manifest}"),
                json!({ "config": { "digest": format!("sha256:{config}") } }),
            ),
            (&format!("blobs/sha256/{config}"), json!({ "architecture": "s390x" })),
        ]);
        let only = Image {
            name: "docker.io/library/app:1".into(),
            imported_as: "app:1".into(),
            by_digest: Some(format!("docker.io/library/app@sha256:{manifest}")),
            is_native: false,
            is_partial: false,
        };
        let Contents { named, problems } = read(&archive[..]).unwrap();
        assert_eq!(named, [only]);
        assert!(problems[0].contains("is built for linux/s390x"), "{problems:?}");
        assert!(problems[1].contains("\"v1\" is not a name"), "{problems:?}");
    }

    #[test]
    fn other_and_truncated_archives_are_recognised() {
        let archive = tar(&[
            ("c.json", json!({ "architecture": Architecture::HOST.name() })),
            ("manifest.json", json!([{ "Config": "c.json", "RepoTags": ["a/b:1"] }])),
        ]);
        let images = read(&archive[..]).unwrap().named;
        assert_eq!((images[0].imported_as.as_str(), images[0].is_native), ("docker.io/a/b:1", true));
        let seeking = |length: usize| read_seeking(io::Cursor::new(&archive[..length]), length as u64);
        assert_eq!(seeking(archive.len()).unwrap().named, images);
        for truncated in [read(&archive[..1540]), seeking(1540)] {
            assert!(matches!(truncated, Err(ContentsError::Read(_))), "{truncated:?}");
        }
        assert!(matches!(read(&tar(&[("notes", json!("text"))])[..]), Err(ContentsError::NoIndex)));
    }

    #[test]
    fn an_endless_name_is_not_read_into_memory() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(1 << 30);
        header.set_cksum();
        let error = read(header.as_bytes().chain(io::repeat(b'x'))).unwrap_err();
        assert_eq!(error.to_string(), "a header is too large");
    }

    #[test]
    fn every_image_that_pods_cannot_use_is_reported() {
        let own = Architecture::HOST.name();
        let image = |config: &str, tags: Value| json!({ "Config": config, "RepoTags": tags });
        let images = json!([
            image("a.json", Value::Null),
            image("windows.json", json!(["win:1"])),
            image("b.json", json!(["app:1"])),
            image("c.json", json!(["app:1", "App:1"])),
        ]);
        let archive = tar(&[
            ("windows.json", json!({ "os": "windows", "architecture": own })),
            ("c.json", json!({ "os": "linux", "architecture": own })),
            ("manifest.json", images),
        ]);
        let Contents { named, problems } = read(&archive[..]).unwrap();
        assert_eq!(named.iter().map(|image| image.is_native).collect::<Vec<_>>(), [false, true]);
        let expected = ["a.json has no name", "built for windows/", "b.json loses the name", "App:1"];
        assert_eq!(problems.len(), expected.len(), "{problems:?}");
        assert!(problems.iter().zip(expected).all(|(problem, text)| problem.contains(text)), "{problems:?}");
    }

    #[test]
    fn nested_indexes_are_followed_up_to_a_limit() {
        let to = |blob: &str| json!({ "digest": format!("sha256:{blob}") });
        let archive = |innermost: Value| {
            let top = json!({ "digest": "sha256:a", "annotations": { "io.containerd.image.name": "app:1" } });
            tar(&[
                ("oci-layout", json!({})),
                ("index.json", json!({ "manifests": [top] })),
                ("blobs/sha256/a", json!({ "manifests": [to("b")] })),
                ("blobs/sha256/b", json!({ "manifests": [to("c")] })),
                ("blobs/sha256/c", innermost),
                ("blobs/sha256/d", json!({ "architecture": "s390x" })),
            ])
        };
        assert!(!read(&archive(json!({ "config": to("d") }))[..]).unwrap().named[0].is_native);
        let cycle = read(&archive(json!({ "manifests": [to("a")] }))[..]);
        assert!(matches!(cycle, Err(ContentsError::Limit(_))), "{cycle:?}");
    }
}
