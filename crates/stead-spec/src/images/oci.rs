//! Container images that are preloaded on nodes. A recipe or cluster file lists them, and the node imports them at boot
//! without a registry.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_untagged::UntaggedEnumVisitor;
use std::fmt;
use stead_core::{KeyError, ParseError};

/// The directory on a node that holds image archives. The container runtime imports them at boot, in name order.
pub const IMPORT_DIR: &str = "/usr/lib/stead/containers";

/// A container image to preload. Set exactly one of `recipe`, `oci` and `registry`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageSource {
    /// The path of a recipe with `kind: container`, relative to this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipe: Option<String>,
    /// An OCI image layout (a directory or tar archive), or an archive from `docker save`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oci: Option<OciBase>,
    /// An image reference with a tag or digest, such as `registry.example/app:1.2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<String>,
    /// The name to import the image as. Not valid with `recipe`. Required if an archive has no fully qualified name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

impl ImageSource {
    /// Returns a label for this image in progress output and error messages.
    pub fn label(&self) -> &str {
        let oci = self.oci.as_ref().map(|o| o.path.as_str());
        self.name
            .as_deref()
            .or(self.registry.as_deref())
            .or(self.recipe.as_deref())
            .or(oci)
            .unwrap_or_default()
    }

    /// Validates the combination of keys.
    fn check(&self) -> Result<(), KeyError> {
        let sources = [self.recipe.is_some(), self.oci.is_some(), self.registry.is_some()];
        if sources.iter().filter(|w| **w).count() != 1 {
            return Err(KeyError::new("", "set exactly one of `recipe`, `oci` and `registry`"));
        }
        if self.oci.as_ref().and_then(|o| o.reference.as_ref()).is_some_and(String::is_empty) {
            return Err(KeyError::new("oci.ref", "the value is empty; expected a tag or digest"));
        }
        if let Some(name) = &self.registry {
            name.parse::<Reference>().map_err(|reason| KeyError::new("registry", reason))?;
        }
        if let Some(name) = &self.name {
            if self.recipe.is_some() {
                return Err(KeyError::new(
                    "name",
                    "`name` is not valid with `recipe`; set `container.names` in that recipe",
                ));
            }
            match name.parse::<Reference>() {
                Ok(reference) if reference.digest.is_none() => {}
                Ok(_) => return Err(KeyError::new("name", format!("{name:?} must not include a digest"))),
                Err(reason) => return Err(KeyError::new("name", reason)),
            }
        }
        Ok(())
    }
}

/// Validates each source. The error is a key path, such as `images[2].registry`, and a message.
pub fn check_all(images: &[ImageSource]) -> Result<(), KeyError> {
    images.iter().enumerate().try_for_each(|(n, image)| {
        image.check().map_err(|KeyError { key, reason }| {
            let dot = if key.is_empty() { "" } else { "." };
            KeyError::new(format!("images[{n}]{dot}{key}"), reason)
        })
    })
}

/// An OCI image: a path, and optionally a reference that selects one of several images.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct OciBase {
    /// The directory or tar archive that contains the OCI layout.
    pub path: String,
    /// A tag, or the digest of a manifest or index. Required if the layout has several images for this architecture.
    #[serde(rename = "ref", skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
}

impl<'de> Deserialize<'de> for OciBase {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("the path of an OCI layout, or a mapping with `path` and `ref`")
            .string(|path| Ok(Self { path: path.to_owned(), reference: None }))
            .map(|keys| {
                let OciKeys { path, reference } = keys.deserialize()?;
                Ok(Self { path, reference })
            })
            .deserialize(deserializer)
    }
}

/// An OCI layout and the image to select from it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OciKeys {
    /// The directory or tar archive that contains the OCI layout.
    path: String,
    /// A tag, or the digest of a manifest or index. Required if the layout has several images for this architecture.
    #[serde(default, rename = "ref")]
    reference: Option<String>,
}

impl JsonSchema for OciBase {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "OciBase".into()
    }
    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let keys = generator.subschema_for::<OciKeys>();
        schemars::json_schema!({
            "description": "An OCI image: a path, or a mapping with a path and a reference that selects one of several images.",
            "anyOf": [{ "type": "string" }, keys]
        })
    }
}

/// A fully qualified container image reference. `nginx:1.27` is normalized to `docker.io/library/nginx:1.27`.
///
/// ```
/// let name: stead_spec::oci::Reference = "nginx:1.27".parse().unwrap();
/// assert_eq!(name.to_string(), "docker.io/library/nginx:1.27");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reference {
    /// The registry and path, such as `docker.io/library/nginx`.
    pub repository: String,
    pub tag: Option<String>,
    pub digest: Option<stead_core::Digest>,
}

impl Reference {
    /// Returns the names that a runtime uses for the image: one with the tag and one with the digest.
    pub fn names(&self) -> Vec<String> {
        let tag = self.tag.iter().map(|tag| format!("{}:{tag}", self.repository));
        tag.chain(self.digest.iter().map(|digest| format!("{}@{digest}", self.repository))).collect()
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

impl std::str::FromStr for Reference {
    type Err = ParseError;
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid =
            || ParseError(format!("{text:?} is not a valid image reference; expected registry/name:tag"));
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest.parse().map_err(|_| invalid())?)),
            None => (text, None),
        };
        let (path, tag) = match rest.rsplit_once(':') {
            Some((path, tag)) if !tag.contains('/') => (path, Some(tag.to_owned())),
            _ => (rest, None),
        };
        if tag.is_none() && digest.is_none() {
            return Err(ParseError(format!("{text:?} has no tag; expected registry/name:tag")));
        }
        // As in other runtimes, the first component is a registry if it looks like a hostname.
        let repository = match path.split_once('/') {
            Some(("docker.io", name)) if !name.contains('/') => format!("docker.io/library/{name}"),
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => path.to_owned(),
            Some(_) => format!("docker.io/{path}"),
            None => format!("docker.io/library/{path}"),
        };
        let (host, components) = repository.split_once('/').ok_or_else(invalid)?;
        let (host, port) = host.split_once(':').unwrap_or((host, "0"));
        let word = |part: &str, more: &[u8]| {
            part.starts_with(|c: char| c.is_ascii_alphanumeric())
                && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || more.contains(&b))
        };
        let tagged = |tag: &String| {
            !tag.is_empty()
                && !tag.starts_with(['.', '-'])
                && tag.len() <= 128
                && tag.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        };
        let valid = repository.len() <= 255
            && word(host, b"-.")
            && port.parse::<u16>().is_ok()
            && components.split('/').all(|part| word(part, b"-._"))
            && tag.as_ref().is_none_or(tagged);
        if valid { Ok(Self { repository, tag, digest }) } else { Err(invalid()) }
    }
}

/// Returns the image names in an archive's `index.json` (OCI) or `manifest.json` (Docker).
pub fn archive_names(document: &serde_json::Value) -> Vec<String> {
    let docker =
        document.as_array().into_iter().flatten().filter_map(|image| image["RepoTags"].as_array()).flatten();
    let manifests = document["manifests"].as_array().into_iter().flatten();
    let oci = manifests.filter_map(|manifest| {
        let annotations = &manifest["annotations"];
        annotations.get("io.containerd.image.name").or(annotations.get("org.opencontainers.image.ref.name"))
    });
    docker.chain(oci).filter_map(|name| Some(name.as_str()?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Recipe;
    use proptest::prelude::*;

    const HASH: &str = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn references_are_normalized_like_other_runtimes() {
        let full = |text: &str| text.parse::<Reference>().map(|r| r.names().join(" "));
        for (text, expected) in [
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("bitnami/nginx:1", "docker.io/bitnami/nginx:1"),
            ("localhost/pause:1", "localhost/pause:1"),
            ("localhost:5000/a/b_c:V1.0", "localhost:5000/a/b_c:V1.0"),
            ("registry.example/a:1", "registry.example/a:1"),
        ] {
            assert_eq!(full(text).unwrap(), expected);
        }
        assert_eq!(full(&format!("a.b/c:1@{HASH}")).unwrap(), format!("a.b/c:1 a.b/c@{HASH}"));
        for bad in [
            "",
            "a",
            "a.b/c",
            ":1",
            "a:",
            "A:1",
            "a.b/C:1",
            "a.b//c:1",
            "a.b:x/c:1",
            "a/-b:1",
            "a:1@sha256:0",
            "a b:1",
        ] {
            assert!(full(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn image_needs_one_source_and_errors_name_the_key() {
        let read = |images: &str| {
            let yaml = format!("name: x\nbase: {{tar: b}}\nimages:\n- recipe: pause.yaml\n- {images}\n");
            Recipe::from_yaml("r.yaml", &yaml).map(|r| r.images).map_err(|e| e.to_string())
        };
        let images = read("{oci: {path: layout, ref: v1}, name: \"app:1\"}").unwrap();
        assert_eq!((images[0].label(), images[1].label()), ("pause.yaml", "app:1"));
        for (source, expected) in [
            ("{}", "r.yaml:5: images[1]: set exactly one of"),
            ("{recipe: a, oci: b}", "r.yaml:5: images[1]: set exactly one of"),
            ("{registry: nginx}", "r.yaml:5: images[1].registry: \"nginx\" has no tag"),
            ("{recipe: a, name: \"a:1\"}", "r.yaml:5: images[1].name: `name` is not valid with `recipe`"),
            ("{oci: a, name: A}", "images[1].name: \"A\" has no tag"),
            ("{oci: {path: a, ref: \"\"}}", "images[1].oci.ref: the value is empty"),
            ("{file: a}", "file"),
        ] {
            let error = read(source).unwrap_err();
            assert!(error.contains(expected), "{source}: {error}");
        }
    }

    proptest! {
        /// Normalizing a reference twice gives the same result.
        #[test]
        fn normalization_is_idempotent(text in "[a-zA-Z0-9./:@_-]{0,40}") {
            if let Ok(reference) = text.parse::<Reference>() {
                prop_assert_eq!(reference.to_string().parse(), Ok(reference));
            }
        }
    }
}
