//! The host's configuration file: settings that apply to every cluster and machine of a user.

use crate::oci::Reference;
use schemars::JsonSchema;
use serde::Deserialize;
use stead_core::{ImageName, ParseError, SpecError, text};

/// Stead's configuration, read from `/etc/stead/config.yaml` and `~/.config/stead/config.yaml`. A key in the user's file
/// overrides the same key in the host's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Where to pull missing built-in images from before building them, such as `registry.example.com/stead`. Stead pulls
    /// `REGISTRY/NAME:VERSION`, where VERSION is its own version. An empty value turns pulling off.
    /// `STEAD_IMAGE_REGISTRY` overrides this key.
    #[serde(default)]
    pub image_registry: Option<String>,
    /// The server to download Kubernetes releases from, as an `https://` or `file://` URL, or `http://` on loopback.
    /// Defaults to `https://dl.k8s.io`. `STEAD_KUBERNETES_MIRROR` overrides this key.
    #[serde(default)]
    pub kubernetes_mirror: Option<String>,
}

impl Config {
    /// Parses a configuration file. A file that has only comments is valid.
    pub fn from_yaml(file: &str, text: &str) -> Result<Self, SpecError> {
        let is_blank = |line: &str| matches!(line.trim(), "" | "---") || line.trim_start().starts_with('#');
        if text.split(['\n', '\r']).all(is_blank) { Ok(Self::default()) } else { text::from_yaml(file, text) }
    }
}

/// Returns the reference under which `registry` offers a built-in image for one version of Stead, or `None` if `registry`
/// is empty.
pub fn builtin_reference(
    registry: &str,
    name: &ImageName,
    version: &str,
) -> Result<Option<Reference>, ParseError> {
    let registry = registry.trim().trim_end_matches('/');
    if registry.is_empty() {
        return Ok(None);
    }
    if registry.contains('@') {
        return Err(ParseError(
            "the registry must not contain a password or digest; log in to it instead".to_owned(),
        ));
    }
    // A name without a host would resolve to Docker Hub, where it may belong to a stranger.
    let host = registry.split('/').next().unwrap_or_default();
    let reference = format!("{registry}/{name}:{version}").parse().ok();
    reference.filter(|_| host == "localhost" || host.contains(['.', ':'])).map(Some).ok_or_else(|| {
        ParseError(format!(
            "expected a registry host and an optional path, such as registry.example.com/stead, found {registry:?}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_comments_sets_nothing() {
        for text in ["", "# image_registry: example.com\n", "---\n\n"] {
            assert_eq!(Config::from_yaml("config.yaml", text).unwrap(), Config::default());
        }
    }

    #[test]
    fn an_unknown_key_is_reported_with_its_line() {
        let error =
            Config::from_yaml("config.yaml", "# comment\nimage_registy: x\n").unwrap_err().to_string();
        assert!(error.contains("config.yaml:2") && error.contains("image_registy"), "{error}");
    }

    #[test]
    fn a_registry_is_a_host_and_an_optional_path() {
        let of = |registry| builtin_reference(registry, &"base".parse().unwrap(), "1.2.3");
        assert_eq!(
            of("example.com:5000/stead/").unwrap().unwrap().to_string(),
            "example.com:5000/stead/base:1.2.3"
        );
        assert_eq!(of(" ").unwrap(), None);
        for invalid in
            ["stead", "https://example.com", "example.com/stead:1", "example.com/a b", "u:secret@example.com"]
        {
            assert!(!of(invalid).unwrap_err().to_string().contains("secret"), "{invalid}");
        }
    }
}
