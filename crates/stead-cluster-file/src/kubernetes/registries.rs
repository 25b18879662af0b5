//! The keys of a cluster file that control how nodes download images: `kubernetes.registries`,
//! `kubernetes.image_cache`, `kubernetes.runtime` and `http_proxy`.
//!
//! This module validates them and computes each registry's endpoints. It does not read the files that they name.

use super::{ClusterSpec, Kubernetes};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Not};
use stead_core::{HttpUrl, KeyError, http_proxy::ProxyChoice, text::check_count};
use stead_spec::{
    container_runtime::{ANY_REGISTRY, Endpoint, RegistrySpec, Runtime},
    kubernetes::Bootstrap,
};

const MAX_REGISTRIES: usize = 64;
const MAX_MIRRORS: usize = 8;
/// The value of `credentials` that stands for the host's Docker or podman login.
pub const HOST_LOGIN: &str = "host";
/// The registries that `image_cache` covers without an entry in `registries`.
const PUBLIC_REGISTRIES: [&str; 8] = [
    "docker.io",
    "gcr.io",
    "ghcr.io",
    "mcr.microsoft.com",
    "public.ecr.aws",
    "quay.io",
    "registry.gitlab.com",
    "registry.k8s.io",
];

/// How nodes pull from one registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct RegistryOptions {
    /// Mirrors to try in order before the registry itself. `/v2` is appended to a URL unless its path contains it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<HttpUrl>,
    /// A PEM file with CA certificates to trust for the registry and its mirrors. The path is relative to the cluster
    /// file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Where to find credentials for the registry and its mirrors: `host` for this host's Docker or podman login, or the
    /// path of a file in the format of Docker's `config.json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<String>,
    /// Whether to accept any certificate from the registry and its mirrors.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub insecure: bool,
    /// Whether the registry itself uses HTTP instead of HTTPS.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub plain_http: bool,
}

/// Returns the root of a registry's API, or `None` if `name` is not `HOST[:PORT]`.
pub fn registry_url(name: &str, plain_http: bool) -> Option<HttpUrl> {
    let host = if name == "docker.io" { "registry-1.docker.io" } else { name };
    let url: HttpUrl = format!("{}://{host}/v2", if plain_http { "http" } else { "https" }).parse().ok()?;
    (url.authority() == host).then_some(url)
}

/// Returns the root of a mirror's API.
pub fn mirror_url(mirror: &HttpUrl) -> HttpUrl {
    let mut url = mirror.clone();
    if !url.path.split('/').any(|part| part == "v2") {
        url.path += "/v2";
    }
    url
}

impl Kubernetes {
    /// Returns the endpoints of each registry, as seen from the host. `ca_files` maps the paths in `ca` to their
    /// contents. `is_internal` says whether only the nodes can reach a URL, which rules out the cache.
    pub fn registry_endpoints(
        &self,
        ca_files: &BTreeMap<String, String>,
        is_internal: impl Fn(&HttpUrl) -> bool,
    ) -> BTreeMap<String, RegistrySpec> {
        let endpoint = |url: HttpUrl, options: &RegistryOptions| {
            // A mirror can have an entry of its own.
            let own = self.registries.get(&url.authority());
            let ca = own.and_then(|own| own.ca.as_ref()).or(options.ca.as_ref());
            Endpoint {
                ca_pem: ca.and_then(|path| ca_files.get(path)).filter(|_| url.is_tls()).cloned(),
                insecure: url.is_tls() && (options.insecure || own.is_some_and(|own| own.insecure)),
                url,
            }
        };
        let public = PUBLIC_REGISTRIES.into_iter().filter(|_| self.image_cache);
        let default = RegistryOptions::default();
        let resolve = |name: &str| {
            let options = self.registries.get(name).unwrap_or(&default);
            let server = registry_url(name, options.plain_http).map(|url| endpoint(url, options));
            let mirrored =
                self.registries.get(ANY_REGISTRY).filter(|_| options.mirrors.is_empty()).unwrap_or(options);
            let mirrors = mirrored.mirrors.iter().map(|url| endpoint(mirror_url(url), mirrored)).collect();
            let mut spec = RegistrySpec { cached: false, mirrors, server };
            spec.cached =
                self.image_cache && spec.server.is_some() && !spec.endpoints().any(|e| is_internal(&e.url));
            (name.to_owned(), spec)
        };
        self.registries.keys().map(String::as_str).chain(public).map(resolve).collect()
    }
}

/// Returns the CA files, each with the path of its key.
pub(crate) fn ca_files(options: &Kubernetes) -> impl Iterator<Item = (String, String)> {
    let file = |(name, registry): (&String, &RegistryOptions)| {
        Some((format!("kubernetes.registries.{name}.ca"), registry.ca.clone()?))
    };
    options.registries.iter().filter_map(file)
}

pub fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    if let Some(ProxyChoice::Fixed(proxy)) = &spec.http_proxy {
        proxy.check()?;
    }
    let Some(options) = &spec.kubernetes else { return Ok(()) };
    check_count("kubernetes.registries", "registries", options.registries.len(), MAX_REGISTRIES)?;
    for (name, registry) in &options.registries {
        check_registry(name, registry, options)
            .map_err(|e| KeyError::new(format!("kubernetes.registries.{name}{}", e.key), e.reason))?;
    }
    if options.runtime == Runtime::Crio {
        check_crio(options)?;
    }
    Ok(())
}

/// The key of an error is relative to the registry's entry.
fn check_registry(name: &str, registry: &RegistryOptions, options: &Kubernetes) -> Result<(), KeyError> {
    let fail = |key: &str, reason: &str| Err(KeyError::new(key, reason));
    let server = registry_url(name, registry.plain_http);
    match &server {
        None if name != ANY_REGISTRY => {
            return fail("", "expected HOST[:PORT] in lower case as in image names, or \"*\"");
        }
        None if registry.mirrors.is_empty() || registry.plain_http => {
            return fail("", "\"*\" needs `mirrors`, and cannot have `plain_http`");
        }
        Some(_) if ["index.docker.io", "registry-1.docker.io"].contains(&name) => {
            return fail("", "Docker Hub is named docker.io");
        }
        Some(url) if url.is_loopback() && options.registry == Some(url.port()) => {
            return fail(
                "",
                "this is the cluster's own registry (`kubernetes.registry`), which needs no entry",
            );
        }
        Some(url) if url.is_loopback() && url.is_tls() && registry.mirrors.is_empty() => {
            return fail(
                "",
                "nodes reach a registry on the host's loopback address only with `plain_http: true`",
            );
        }
        _ => {}
    }
    check_count(".mirrors", "mirrors", registry.mirrors.len(), MAX_MIRRORS)?;
    for (at, url) in registry.mirrors.iter().enumerate() {
        let key = format!(".mirrors[{at}]");
        if url.is_socks() {
            return fail(&key, "the URL must start with http:// or https://");
        }
        if url.has_userinfo() {
            return fail(&key, "the URL must not contain a user name or password; use `credentials`");
        }
        if url.is_loopback() && url.is_tls() {
            return fail(&key, "nodes reach a mirror on the host's loopback address only with http://");
        }
        if registry.mirrors[..at].iter().any(|other| mirror_url(other) == mirror_url(url)) {
            return fail(&key, "the mirror is listed twice");
        }
    }
    let uses_tls = server.iter().chain(&registry.mirrors).any(HttpUrl::is_tls);
    for (key, is_set) in [(".ca", registry.ca.is_some()), (".insecure", registry.insecure)] {
        if is_set && !uses_tls {
            return fail(key, "this has no effect, because neither the registry nor a mirror uses HTTPS");
        }
    }
    if registry.ca.is_some() && registry.insecure {
        return fail(".ca", "this has no effect with `insecure: true`");
    }
    if registry.credentials.as_ref().is_some_and(|text| text.contains(':') && !text.contains('/')) {
        return fail(
            ".credentials",
            "expected `host` or the path of an auth file, not a user name and password",
        );
    }
    match [(".ca", &registry.ca), (".credentials", &registry.credentials)]
        .iter()
        .find(|(_, v)| v.as_deref() == Some(""))
    {
        Some((key, _)) => fail(key, "the path is empty"),
        None => Ok(()),
    }
}

fn check_crio(options: &Kubernetes) -> Result<(), KeyError> {
    let unsupported = |key: &str, what: &str| {
        Err(KeyError::new(
            format!("kubernetes.{key}"),
            format!("{what} is not supported with `runtime: crio`"),
        ))
    };
    for (key, what, is_used) in [
        ("bootstrap", "kubeadm", options.bootstrap == Bootstrap::Kubeadm),
        ("registry", "the cluster's own registry", options.registry.is_some()),
        ("image_cache", "the cache", options.image_cache),
        ("registries.*", "a mirror for all registries", options.registries.contains_key(ANY_REGISTRY)),
    ] {
        if is_used {
            return unsupported(key, what);
        }
    }
    for (name, registry) in &options.registries {
        let is_below_v2 = |url: &HttpUrl| mirror_url(url).path.split('/').nth(1) == Some("v2");
        if let Some(at) = registry.mirrors.iter().position(|url| !is_below_v2(url)) {
            return unsupported(
                &format!("registries.{name}.mirrors[{at}]"),
                "a path that does not start with /v2",
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(keys: &str) -> Result<ClusterSpec, String> {
        ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\nnodes: 1\n{keys}\n"))
            .map_err(|e| e.to_string())
    }

    #[test]
    fn endpoints_follow_the_entries() {
        let spec = read(
            "kubernetes:\n  image_cache: true\n  registries:\n    '*': {mirrors: ['http://all.example']}\n    \
             docker.io: {mirrors: ['https://a.example/v2/hub/', 'https://b.example/api'], ca: hub.crt}\n    \
             b.example: {ca: b.crt}\n    node1.demo:5000: {plain_http: true}",
        );
        let files = ["hub.crt", "b.crt"].map(|name| (name.to_owned(), name.to_owned())).into();
        let all =
            spec.unwrap().kubernetes.unwrap().registry_endpoints(&files, |url| url.host.ends_with(".demo"));
        let show = |name: &str| {
            let one = |e: &Endpoint| format!("{} {}", e.url, e.ca_pem.as_deref().unwrap_or("-"));
            (all[name].cached, all[name].endpoints().map(one).collect::<Vec<_>>().join(", "))
        };
        let hub = "https://a.example/v2/hub hub.crt, https://b.example/api/v2 b.crt, https://registry-1.docker.io/v2 hub.crt";
        assert_eq!(show("docker.io"), (true, hub.to_owned()));
        assert_eq!(show("quay.io"), (true, "http://all.example/v2 -, https://quay.io/v2 -".to_owned()));
        assert_eq!(show("*"), (false, "http://all.example/v2 -".to_owned()));
        assert!(!show("node1.demo:5000").0);
    }

    #[test]
    fn errors_name_the_line_and_never_a_password() {
        let entry = |text: &str| format!("kubernetes:\n  registries:\n    {text}");
        for (yaml, line, expected) in [
            (entry("https://a.example: {}"), 6, "expected HOST[:PORT]"),
            (entry("a.example/team: {}"), 6, "expected HOST[:PORT]"),
            (entry("index.docker.io: {}"), 6, "is named docker.io"),
            (entry("'*': {ca: a}"), 6, "needs `mirrors`"),
            (entry("localhost:5000: {}"), 6, "plain_http: true"),
            (entry("a.example:\n      mirrors:\n      - m.example"), 8, "must start with http://"),
            (entry("a.example:\n      mirrors:\n      - http://u:hunter2@m"), 8, "use `credentials`"),
            (entry("a.example:\n      mirrors:\n      - https://localhost"), 8, "only with http://"),
            (entry("a.example:\n      mirrors:\n      - http://m\n      - http://m/v2"), 9, "listed twice"),
            (entry("a.example:\n      plain_http: true\n      ca: a"), 8, "has no effect"),
            (entry("a.example:\n      credentials: ''"), 7, "the path is empty"),
            (entry("a.example:\n      mirror: []"), 7, "did you mean \"mirrors\""),
            (
                "kubernetes:\n  runtime: crio\n  image_cache: true".into(),
                6,
                "not supported with `runtime: crio`",
            ),
            ("http_proxy: http://u:hunter2@p".into(), 4, "expected a mapping"),
            ("http_proxy: off".into(), 4, "none"),
            ("http_proxy: {}".into(), 4, "set `http` or `https`"),
            ("http_proxy: {http: 'ftp://u:hunter2@p'}".into(), 4, "must start with http://"),
            ("http_proxy:\n  http: p\n  no_proxy:\n  - a,b".into(), 7, "not a single domain"),
        ] {
            let message = read(&yaml).expect_err(&yaml);
            let is_right = message.starts_with(&format!("c.yaml:{line}")) && message.contains(expected);
            assert!(is_right && !message.contains("hunter2"), "{yaml}\n{message}");
        }
    }
}
