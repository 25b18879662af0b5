//! The `kernel.source` key of a recipe.

use crate::programs::check_url;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_untagged::UntaggedEnumVisitor;
use stead_core::{Digest, KeyError};

/// The source code of a kernel: a path, or a mapping with `url` and `sha256`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum KernelSource {
    /// The path of a source tree or a tarball.
    Path(String),
    /// A tarball to download.
    Download(KernelDownload),
}

/// A kernel source tarball to download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KernelDownload {
    /// The HTTPS URL of the tarball.
    pub url: String,
    /// The SHA-256 checksum of the tarball, as 64 lowercase hexadecimal digits.
    pub sha256: String,
}

impl<'de> Deserialize<'de> for KernelSource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("the path of a source tree or tarball, or a mapping with `url` and `sha256`")
            .string(|path| Ok(Self::Path(path.to_owned())))
            .map(|download| download.deserialize().map(Self::Download))
            .deserialize(deserializer)
    }
}

impl KernelSource {
    /// Returns whether `location` is a URL rather than a path.
    pub fn is_url(location: &str) -> bool {
        location.contains("://")
    }

    /// Returns the path, unless the source is downloaded.
    pub(crate) fn path_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Path(path) => Some(path),
            Self::Download(_) => None,
        }
    }

    pub fn check(&self) -> Result<(), KeyError> {
        match self {
            Self::Path(path) if path.is_empty() => Err(KeyError::new("kernel.source", "the path is empty")),
            Self::Path(path) if Self::is_url(path) => Err(KeyError::new(
                "kernel.source",
                "a download requires a checksum: write `source: {url: URL, sha256: CHECKSUM}`",
            )),
            Self::Path(_) => Ok(()),
            Self::Download(download) => download.digest().map(drop),
        }
    }
}

impl KernelDownload {
    /// Returns the digest that the tarball must have.
    ///
    /// # Errors
    /// Fails if the URL or the checksum is invalid.
    pub fn digest(&self) -> Result<Digest, KeyError> {
        check_url(&self.url).map_err(|e| KeyError::new("kernel.source.url", e.to_string()))?;
        format!("sha256:{}", self.sha256).parse().map_err(|_| {
            let reason = format!("{:?} is not 64 lowercase hexadecimal digits", self.sha256);
            KeyError::new("kernel.source.sha256", reason)
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::{Recipe, recipe_file::RecipeFile};

    fn recipe(kernel: &str) -> Result<Recipe, String> {
        let yaml = format!("name: r\nbase: {{tar: b}}\nkernel: {kernel}\n");
        Recipe::from_yaml("r.yaml", &yaml).map_err(|e| e.to_string())
    }

    #[test]
    fn invalid_sources_name_their_key() {
        let sum = "0".repeat(64);
        recipe(&format!("{{build: full, source: {{url: 'https://h/l.tar.xz', sha256: {sum}}}}}")).unwrap();
        for (kernel, expected) in [
            ("{package: k, source: linux}", "kernel.source: requires `build`"),
            ("{package: k, patches: [a]}", "kernel.patches: requires `build`"),
            ("{build: full, source: ''}", "kernel.source: the path is empty"),
            ("{build: full, source: 'https://h/l'}", "kernel.source: a download requires a checksum"),
            ("{build: full, source: {url: 'https://h/l'}}", "sha256"),
            (
                "{build: full, source: {url: 'https://h/l', sha256: AB}}",
                "kernel.source.sha256: \"AB\" is not",
            ),
            ("{build: full, source: {url: 'http://h/l', sha256: AB}}", "must start with https://"),
        ] {
            let error = recipe(kernel).unwrap_err();
            assert!(error.starts_with("r.yaml:3") && error.contains(expected), "{kernel}: {error}");
        }
    }

    #[test]
    fn source_and_patches_are_inherited_by_a_kernel_that_is_built() {
        for (child, expected) in [
            ("{patches: [b]}", "{build: full, source: s, patches: [a, b]}"),
            ("{source: t}", "{build: full, source: t, patches: [a]}"),
            ("{build: minimal}", "{build: minimal, source: s, patches: [a]}"),
            ("{package: k}", "{package: k}"),
        ] {
            let parent = recipe("{build: full, source: s, patches: [a]}").unwrap();
            let yaml = format!("name: r\nextends: p\nkernel: {child}\n");
            let merged = RecipeFile::parse("c.yaml", &yaml).unwrap().resolve(Some(parent)).unwrap();
            assert_eq!(merged, recipe(expected).unwrap(), "{child}");
        }
    }

    /// The serialised recipe is part of an image's cache key.
    #[test]
    fn unused_keys_are_not_serialised() {
        let json = serde_json::to_string(&recipe("{build: full}").unwrap().kernel).unwrap();
        assert!(!json.contains("source") && !json.contains("patches"), "{json}");
    }
}
