//! The container runtime of a Kubernetes node, and how it reaches registries.
//!
//! These are the resolved settings in a node spec. The keys of the cluster file are in `cluster::registries`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, net::SocketAddr, ops::Not};
use stead_core::HttpUrl;

/// The key in `registries` that stands for every registry.
pub const ANY_REGISTRY: &str = "*";
/// The request header that carries [`CacheSpec::token`].
pub const CACHE_TOKEN_HEADER: &str = "x-stead-cache-token";
/// The file on a running node through which the host replaces [`RuntimeSpec::credentials`].
pub const CREDENTIALS_UPDATE: &str = "/run/stead/registry-credentials.json";
/// The containerd label that protects an image from the kubelet's garbage collection.
pub const PINNED_LABEL: &str = "io.cri-containerd.pinned";

/// A container runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// containerd, which `kubernetes-node` contains.
    #[default]
    Containerd,
    /// CRI-O. It needs an image that contains CRI-O and podman.
    Crio,
}

impl Runtime {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the name of the program and of its service.
    pub fn name(self) -> &'static str {
        match self {
            Self::Containerd => "containerd",
            Self::Crio => "crio",
        }
    }

    /// Returns the path of the CRI socket.
    pub fn socket(self) -> &'static str {
        match self {
            Self::Containerd => "/run/containerd/containerd.sock",
            Self::Crio => "/run/crio/crio.sock",
        }
    }

    /// Returns the command that imports an image archive from stdin. `is_plain` says that the archive is not compressed,
    /// and that all its images are for the node's architecture.
    pub fn import_command(self, is_plain: bool) -> Vec<String> {
        let words: &[&str] = match self {
            // `--local` is much faster, but accepts only plain archives.
            Self::Containerd if is_plain => {
                &["ctr", "--namespace=k8s.io", "images", "import", "--local", "-"]
            }
            Self::Containerd => &["ctr", "--namespace=k8s.io", "images", "import", "-"],
            // CRI-O has no import command, but it shares its storage with podman. podman does not sync layers, so a
            // power cut would leave their files empty.
            Self::Crio => &["sh", "-c", "podman load --quiet && sync --file-system /var/lib/kubelet"],
        };
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    /// Returns the commands that pin an imported image and give it exactly these names. podman needs none.
    pub fn naming_commands(self, imported_as: &str, names: &[&String]) -> Vec<Vec<String>> {
        let ctr = |words: &[&str]| {
            ["ctr", "--namespace=k8s.io", "images"]
                .iter()
                .chain(words)
                .map(|word| (*word).to_owned())
                .collect()
        };
        let added = names.iter().filter(|name| name.as_str() != imported_as);
        // `--local` copies the labels, so the new name is pinned too.
        let tags = added.map(|name| ctr(&["tag", "--local", "--force", imported_as, name]));
        // containerd cannot create containers from an image that has a name in short form.
        let is_kept = names.iter().any(|name| name.as_str() == imported_as);
        let pin = ctr(&["label", imported_as, &format!("{PINNED_LABEL}=pinned")]);
        let all = [pin].into_iter().chain(tags).chain((!is_kept).then(|| ctr(&["remove", imported_as])));
        if self == Self::Containerd { all.collect() } else { Vec::new() }
    }
}

/// The settings of a node's container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct RuntimeSpec {
    /// The runtime to start.
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub kind: Runtime,
    /// Where to pull from, keyed by the registry in an image's name, or by `*` for all other registries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub registries: BTreeMap<String, RegistrySpec>,
    /// Credentials, keyed by the `HOST[:PORT]` of an endpoint.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub credentials: BTreeMap<String, Credentials>,
    /// The host's pull-through cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheSpec>,
}

impl RuntimeSpec {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The endpoints of one registry, in the order in which they are tried: the cache, the mirrors, the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RegistrySpec {
    /// Whether to try the cache first.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub cached: bool,
    /// The mirrors, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Endpoint>,
    /// The registry itself. Omitted for `*`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<Endpoint>,
}

impl RegistrySpec {
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.mirrors.iter().chain(&self.server)
    }
}

/// A registry or a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// The root of the distribution API, such as `https://quay.io/v2`.
    pub url: HttpUrl,
    /// CA certificates to trust in addition to the system's, in PEM format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
    /// Whether to accept any certificate.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub insecure: bool,
}

/// A user name with a password, or an identity token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// The user name. Empty with an identity token.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// The password. Keep it secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub password: String,
    /// An OAuth2 refresh token. Keep it secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub identity_token: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// How a node reaches the host's pull-through cache.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CacheSpec {
    /// The cache's address on the cluster's first network.
    pub address: SocketAddr,
    /// The secret that the cache requires. It prevents pods from pulling with the cluster's credentials.
    pub token: String,
}

impl fmt::Debug for CacheSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheSpec").field("address", &self.address).finish_non_exhaustive()
    }
}
