//! The Kubernetes programs, their versions, and the servers that offer their releases.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{cmp::Ordering, fmt, net::IpAddr, str::FromStr};
use stead_core::ParseError;

pub const API_SERVER: &str = "kube-apiserver";
pub const KUBELET: &str = "kubelet";
pub const KUBEADM: &str = "kubeadm";
/// The components that only control planes run.
pub const CONTROL_PLANE: [&str; 3] = [API_SERVER, "kube-controller-manager", "kube-scheduler"];
/// The components that every node runs.
pub const NODE: [&str; 2] = [KUBELET, "kube-proxy"];
/// Every program that a node takes from Kubernetes, in the order in which they are upgraded.
pub const ALL: [&str; 7] =
    [API_SERVER, CONTROL_PLANE[1], CONTROL_PLANE[2], KUBELET, NODE[1], KUBEADM, "kubectl"];

/// The oldest minor version that nodes can configure.
pub const OLDEST_MINOR: u32 = 33;
/// Length limit for a version, in bytes.
pub const MAX_VERSION_BYTES: usize = 100;

/// A Kubernetes version, such as `1.34.3` or `v1.38.0-alpha.1`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct KubernetesVersion {
    minor: u32,
    patch: u32,
    /// The text between `-` and `+`, or empty.
    label: String,
    /// The text after `+`, or empty.
    build: String,
}

impl KubernetesVersion {
    pub fn minor(&self) -> u32 {
        self.minor
    }

    /// Returns the version without any suffix, such as `1.38.0` for `v1.38.0-alpha.1`.
    pub fn number(&self) -> String {
        format!("1.{}.{}", self.minor, self.patch)
    }

    /// Fails if the version is too old for Stead's nodes.
    pub fn check_supported(&self) -> Result<(), ParseError> {
        if self.minor >= OLDEST_MINOR {
            return Ok(());
        }
        Err(ParseError(format!(
            "Kubernetes {self} is not supported; the oldest supported version is 1.{OLDEST_MINOR}"
        )))
    }

    /// Fails unless the version is supported and has the form of an upstream release.
    pub fn check_release(&self) -> Result<(), ParseError> {
        let is_numbered = self.label.split_once('.').is_some_and(|(_, n)| number(n).is_some());
        if self.build.is_empty() && (self.label.is_empty() || self.is_pre_release() && is_numbered) {
            return self.check_supported();
        }
        Err(ParseError(format!(
            "{self} is not an upstream release, such as 1.34.3 or 1.35.0-rc.1; use `kubernetes.from` for other builds"
        )))
    }

    fn is_pre_release(&self) -> bool {
        ["alpha.", "beta.", "rc."].iter().any(|stage| self.label.starts_with(stage))
    }

    /// Returns the sort key. It follows semantic versioning, except that only alpha, beta and rc precede a release.
    /// Upstream's build scripts label later commits `v1.34.3-5+HASH`, and uncommitted changes `v1.34.3-dirty`.
    fn key(&self) -> impl Ord {
        let identifiers = self.label.split(['.', '-']).filter(|part| !part.is_empty());
        // `Ok` sorts before `Err`, so numbers precede words.
        let label: Vec<Result<u32, &str>> = identifiers.map(|part| number(part).ok_or(part)).collect();
        (self.minor, self.patch, !self.is_pre_release(), label, &self.label, &self.build)
    }
}

/// Parses a decimal number without a sign or leading zeros.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|n: &u32| n.to_string() == text)
}

impl Ord for KubernetesVersion {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for KubernetesVersion {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl FromStr for KubernetesVersion {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        fn split(text: &str, at: char) -> Option<(&str, String)> {
            let Some((rest, suffix)) = text.split_once(at) else { return Some((text, String::new())) };
            let is_word =
                |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
            suffix.split('.').all(is_word).then(|| (rest, suffix.to_owned()))
        }
        let parse = || {
            let (rest, build) = split(text.strip_prefix('v').unwrap_or(text), '+')?;
            let (rest, label) = split(rest, '-')?;
            let (minor, patch) = rest.strip_prefix("1.")?.split_once('.')?;
            Some(Self { minor: number(minor)?, patch: number(patch)?, label, build })
        };
        parse().filter(|_| text.len() <= MAX_VERSION_BYTES).ok_or_else(|| {
            let shown: String = text.chars().take(MAX_VERSION_BYTES).collect();
            ParseError(format!("expected a full Kubernetes version, such as 1.34.3, found {shown:?}"))
        })
    }
}

impl fmt::Display for KubernetesVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.number())?;
        let suffixes = [('-', &self.label), ('+', &self.build)];
        suffixes
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .try_for_each(|(sign, text)| write!(f, "{sign}{text}"))
    }
}

impl TryFrom<String> for KubernetesVersion {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}

impl From<KubernetesVersion> for String {
    fn from(version: KubernetesVersion) -> Self {
        version.to_string()
    }
}

/// The base URL of a server that has the layout of `https://dl.k8s.io`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror(String);

impl Mirror {
    /// Returns the URL of a release binary. The URL of its checksum has the additional suffix `.sha256`.
    pub fn url(
        &self,
        version: &KubernetesVersion,
        architecture: stead_core::Architecture,
        program: &str,
    ) -> String {
        format!("{}/release/{version}/bin/linux/{architecture}/{program}", self.0)
    }

    /// Returns the URL of a file in a GitHub release. A mirror other than upstream's has these files below `github.com`.
    pub fn github_url(&self, repository: &str, tag: &str, file: &str) -> String {
        let path = format!("github.com/{repository}/releases/download/{tag}/{file}");
        if *self == Self::default() { format!("https://{path}") } else { format!("{}/{path}", self.0) }
    }
}

impl Default for Mirror {
    fn default() -> Self {
        Self("https://dl.k8s.io".to_owned())
    }
}

impl fmt::Display for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Mirror {
    type Err = ParseError;

    /// The checksums come from the same server as the binaries, so the connection must be trustworthy. Errors do not
    /// quote the URL, because it may contain a password.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let refuse = |reason: &str| Err(ParseError(reason.to_owned()));
        let url = text.trim().trim_end_matches('/');
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let authority = rest.split('/').next().unwrap_or_default();
        if authority.contains('@') {
            return refuse("the URL must not contain a user or password; put them in ~/.netrc");
        }
        if url.contains(|c: char| c.is_whitespace() || c.is_control() || "?#\\".contains(c)) {
            return refuse("the URL must not contain spaces, a query or a fragment");
        }
        let host = match authority.strip_prefix('[') {
            Some(rest) => rest.split(']').next(),
            None => authority.split(':').next(),
        };
        let is_loopback =
            |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        match scheme {
            "https" if !authority.is_empty() => {}
            "http" if host.is_some_and(is_loopback) => {}
            "file" if rest.starts_with('/') => {}
            "http" => return refuse("http:// is allowed only for loopback addresses; use https://"),
            _ => return refuse("expected a URL such as https://dl.k8s.io or file:///srv/kubernetes"),
        }
        Ok(Self(url.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    fn version(text: &str) -> KubernetesVersion {
        text.parse().unwrap()
    }

    #[test]
    fn versions_of_a_checkout_sort_between_releases() {
        let sorted = [
            "1.37.2",
            "1.37.10",
            "1.38.0-alpha.0",
            "1.38.0-alpha.0.9+0a1b2c",
            "1.38.0-alpha.0.123+0a1b2c-dirty",
            "1.38.0-alpha.2",
            "1.38.0-alpha.10",
            "1.38.0-beta.0",
            "1.38.0-rc.1",
            "1.38.0",
            "1.38.0+checkout",
            "1.38.0-5+0a1b2c",
            "1.38.0-dirty",
            "1.38.1",
        ]
        .map(version);
        assert!(sorted.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn only_supported_releases_can_be_downloaded() {
        for valid in ["1.34.3", "v1.33.0", "1.38.0-rc.1"] {
            assert_eq!(version(valid).check_release(), Ok(()));
        }
        for bad in ["1.32.9", "1.34.3+k3s1", "1.34.3-dirty", "1.38.0-alpha.0.123"] {
            assert!(version(bad).check_release().is_err(), "{bad}");
        }
        for bad in
            ["1.34", "latest", "2.0.0", "1.34.03", "1.34.3-", "1.34.3-a/../b", "1.20.0.go", "1.+3.0", ""]
        {
            assert!(bad.parse::<KubernetesVersion>().is_err(), "{bad}");
        }
    }

    #[test]
    fn mirrors_need_a_trustworthy_connection() {
        let url = |mirror: Mirror| mirror.url(&version("1.34.3"), stead_core::Architecture::Arm64, KUBELET);
        assert_eq!(url(Mirror::default()), "https://dl.k8s.io/release/v1.34.3/bin/linux/arm64/kubelet");
        assert_eq!(url("file:///k/".parse().unwrap()), "file:///k/release/v1.34.3/bin/linux/arm64/kubelet");
        for valid in
            ["https://example.com/k8s", "http://127.0.0.1:80", "http://[::1]:80/k", "http://localhost"]
        {
            assert!(valid.parse::<Mirror>().is_ok(), "{valid}");
        }
        for bad in
            ["", "example.com", "http://example.com", "http://localhost.example.com", "https://u:secret@h"]
        {
            assert!(!bad.parse::<Mirror>().unwrap_err().to_string().contains("secret"), "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_parsed_version_prints_as_it_was_written(text in "v1\\.[0-9]{1,2}\\.[0-9]{1,2}[-+.a1é]{0,5}") {
            if let Ok(version) = text.parse::<KubernetesVersion>() {
                prop_assert_eq!(version.to_string(), text);
            }
        }
    }
}
