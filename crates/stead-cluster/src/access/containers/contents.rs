//! Finds out which images an archive contains, and which names a node must give them.
//!
//! containerd stores an OCI image under the exact text of its annotation, whereas the kubelet asks for the normalised
//! name, or for the digest. It also imports an image for another platform without an error.

use serde_json::Value;
use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::{Path, PathBuf},
};
use stead_model::{Architecture, oci::Reference};

/// Size limits for one JSON document and for all of them. Larger files are taken to be layers.
const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
const MAX_TOTAL_BYTES: u64 = 64 << 20;

/// An image in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// The name that pods use.
    pub name: String,
    /// The name that containerd gives the image.
    pub(super) imported_as: String,
    /// The name with the image's digest, if the archive has one.
    pub(super) by_digest: Option<String>,
    /// The image's architectures, if none of them is that of the nodes.
    pub foreign: Vec<String>,
}

/// The JSON files of an archive, by path.
#[derive(Debug, Default)]
struct Documents(BTreeMap<PathBuf, Value>);

/// Reads an entire tar archive, and returns the images that have a name. Returns `None` if it has no image index.
pub(super) fn read(archive: impl Read) -> io::Result<Option<Vec<Image>>> {
    let (mut documents, mut budget) = (Documents::default(), MAX_TOTAL_BYTES);
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let (path, size) = (entry.path()?.into_owned(), entry.size());
        let mut bytes = Vec::new();
        let kept = if size <= MAX_DOCUMENT_BYTES.min(budget) { entry.read_to_end(&mut bytes)? } else { 0 };
        if kept as u64 + io::copy(&mut entry, &mut io::sink())? != size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Ok(document) = serde_json::from_slice(&bytes) {
            budget -= size;
            documents.0.insert(path.strip_prefix(".").unwrap_or(&path).to_owned(), document);
        }
    }
    Ok(documents.images(Architecture::HOST.name()))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Documents {
    fn get(&self, path: &str) -> &Value {
        self.0.get(Path::new(path)).unwrap_or(&Value::Null)
    }

    fn blob(&self, descriptor: &Value) -> &Value {
        self.get(&format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/")))
    }

    /// Like containerd, prefers the OCI layout if the archive has Docker's format too.
    fn images(&self, own: &str) -> Option<Vec<Image>> {
        let foreign = |configs: Vec<&Value>| {
            let all = configs.iter().filter_map(|config| config["architecture"].as_str());
            // Attestations have the architecture `unknown`.
            let all: Vec<String> = all.filter(|name| *name != "unknown").map(str::to_owned).collect();
            if all.iter().any(|name| name == own) { Vec::new() } else { all }
        };
        if self.get("oci-layout").is_object() {
            let image = |descriptor: &Value| {
                let annotations = &descriptor["annotations"];
                let name = annotations.get("io.containerd.image.name");
                let name = name.or(annotations.get("org.opencontainers.image.ref.name"))?.as_str()?;
                let reference: Reference = name.parse().ok()?;
                let digest = descriptor["digest"].as_str()?.parse().ok();
                let by_digest = Reference { tag: None, digest, ..reference.clone() };
                let top = self.blob(descriptor);
                let manifests = items(&top["manifests"]).map(|nested| self.blob(nested)).chain([top]);
                Some(Image {
                    name: reference.names().into_iter().next()?,
                    imported_as: name.to_owned(),
                    by_digest: by_digest.names().pop(),
                    foreign: foreign(manifests.map(|manifest| self.blob(&manifest["config"])).collect()),
                })
            };
            return Some(self.get("index.json")["manifests"].as_array()?.iter().filter_map(image).collect());
        }
        let mut images = Vec::new();
        for manifest in self.get("manifest.json").as_array()? {
            let config = self.get(manifest["Config"].as_str().unwrap_or_default());
            for reference in
                items(&manifest["RepoTags"]).filter_map(|tag| tag.as_str()?.parse::<Reference>().ok())
            {
                let name = reference.to_string();
                images.push(Image {
                    imported_as: name.clone(),
                    name,
                    by_digest: None,
                    foreign: foreign(vec![config]),
                });
            }
        }
        Some(images)
    }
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
            foreign: vec!["s390x".into()],
        };
        assert_eq!(read(&archive[..]).unwrap(), Some(vec![only]));
    }

    #[test]
    fn other_and_truncated_archives_are_recognised() {
        let archive = tar(&[
            ("c.json", json!({ "architecture": Architecture::HOST.name() })),
            ("manifest.json", json!([{ "Config": "c.json", "RepoTags": ["a/b:1"] }])),
        ]);
        let images = read(&archive[..]).unwrap().unwrap();
        assert_eq!((images[0].imported_as.as_str(), images[0].foreign.len()), ("docker.io/a/b:1", 0));
        assert!(read(&archive[..1540]).is_err());
        assert_eq!(read(&tar(&[("notes", json!("text"))])[..]).unwrap(), None);
    }
}
