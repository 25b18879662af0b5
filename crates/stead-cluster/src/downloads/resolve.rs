//! Computes the nodes' download settings and the host's services for them. Has no side effects.

use super::{Downloads, NodeLocation, Remembered};
use crate::{domain, error::RequestError};
use ipnet::IpNet;
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};
use stead_cluster_file::{ClusterSpec, Network};
use stead_core::{
    HttpUrl, KeyError,
    http_proxy::{HttpProxy, ProxyChoice, ProxySource},
};
use stead_image::oci::cache::CacheSettings;
use stead_network::{HostService, ServiceTarget};
use stead_spec::container_runtime::{CacheSpec, Credentials, RuntimeSpec};

/// The cache's port on the host's address in the first network.
const CACHE_PORT: u16 = 8485;
/// dnsmasq listens on this port of the same address.
const DNS_PORT: u16 = 53;
const CACHE_KEY: &str = "kubernetes.image_cache";

pub(super) struct Inputs {
    /// The proxy in this command's environment.
    pub environment: Result<Option<HttpProxy>, KeyError>,
    /// Whether the cluster exists, and its previous file had no `http_proxy` key.
    pub followed_default: bool,
    /// The contents of the CA files, keyed by their paths in the cluster file.
    pub ca_files: BTreeMap<String, String>,
    pub credentials: BTreeMap<String, Credentials>,
    pub remembered: Remembered,
    pub is_kubernetes: bool,
    pub location: NodeLocation,
    pub cache_dir: PathBuf,
    pub settings_file: PathBuf,
    /// The cache's token, if the cluster does not have one yet.
    pub new_token: String,
}

fn invalid(key: &str, reason: String) -> RequestError {
    RequestError::Key { key: key.to_owned(), reason }
}

pub(super) fn resolve(
    spec: &ClusterSpec,
    inputs: Inputs,
    warn: &dyn Fn(String),
) -> Result<Downloads, RequestError> {
    let options = spec.kubernetes.clone().unwrap_or_default();
    let runtime = options.runtime.name();
    if let Some(at) = spec.services.iter().position(|service| inputs.is_kubernetes && service.name == runtime)
    {
        let reason =
            format!("the node starts {runtime} itself; configure it with `http_proxy` or with an overlay");
        return Err(invalid(&format!("services[{at}].name"), reason));
    }
    let internal = Internal::of(spec, inputs.is_kubernetes);
    let mut services = Services { spec, location: inputs.location, all: Vec::new() };
    let has_egress = spec.networks.iter().any(|network| network.nat);
    let is_reachable = |proxy: &HttpProxy| has_egress || proxy.urls().all(|url| internal.contains(url));

    let is_relevant = |proxy: &HttpProxy| options.image_cache || is_reachable(proxy);
    let environment_proxy = environment_proxy(spec, &inputs, is_relevant, warn)?;
    let host_proxy = match &spec.http_proxy {
        Some(ProxyChoice::Fixed(proxy)) => Some(HttpProxy::clone(proxy)),
        _ => environment_proxy.clone(),
    };
    let proxy = match (&host_proxy, &spec.http_proxy) {
        (None, _) => None,
        (Some(proxy), Some(_)) => Some(node_proxy(proxy, &internal, &mut services)?),
        // Without the key, the environment must neither give an isolated cluster egress nor make `up` fail.
        (Some(proxy), None) if !is_reachable(proxy) => None,
        (Some(proxy), None) => node_proxy(proxy, &internal, &mut services)
            .inspect_err(|e| warn(format!("the nodes do not use this host's proxy: {e}")))
            .ok(),
    };

    let mut registries = options.registry_endpoints(&inputs.ca_files, |url| internal.contains(url));
    let mut cache = None;
    if options.image_cache {
        if host_proxy.iter().flat_map(HttpProxy::urls).any(HttpUrl::is_socks) {
            return Err(invalid(
                CACHE_KEY,
                "the cache cannot use a SOCKS proxy; set `http_proxy`".to_owned(),
            ));
        }
        let target = ServiceTarget::ImageCache { settings: inputs.settings_file };
        let token = inputs.remembered.cache.map_or(inputs.new_token, |cache| cache.access.token);
        cache = Some(CacheSettings {
            dir: inputs.cache_dir,
            access: CacheSpec { address: services.add(CACHE_KEY, "the cache", CACHE_PORT, target)?, token },
            registries: registries.clone().into_iter().filter(|(_, registry)| registry.cached).collect(),
            credentials: inputs.credentials.clone(),
            proxy: host_proxy,
        });
    }
    let mut credentials = BTreeMap::new();
    for (name, registry) in &mut registries {
        for endpoint in registry.mirrors.iter_mut().chain(&mut registry.server) {
            let login = inputs.credentials.get(&endpoint.url.authority());
            // The only loopback URL with TLS is the server of a registry that has mirrors. It stays as it is.
            if !endpoint.url.is_tls() {
                endpoint.url = services.relay(&format!("kubernetes.registries.{name}"), &endpoint.url)?;
            }
            credentials.extend(login.map(|login| (endpoint.url.authority(), login.clone())));
        }
    }
    let access = cache.as_ref().map(|cache| cache.access.clone());
    Ok(Downloads {
        runtime: RuntimeSpec { kind: options.runtime, registries, credentials, cache: access },
        remembered: Remembered { environment_proxy, credentials: inputs.credentials, cache },
        services: services.all,
        proxy,
    })
}

/// Returns the proxy to take from the environment, now or from an earlier command. Without `http_proxy`, an existing
/// cluster keeps its proxy, because a change restarts every node.
fn environment_proxy(
    spec: &ClusterSpec,
    inputs: &Inputs,
    is_relevant: impl Fn(&HttpProxy) -> bool,
    warn: &dyn Fn(String),
) -> Result<Option<HttpProxy>, RequestError> {
    let previous = inputs.remembered.environment_proxy.clone();
    match (&spec.http_proxy, inputs.environment.clone()) {
        (Some(ProxyChoice::Fixed(_) | ProxyChoice::Source(ProxySource::None)), _) => Ok(None),
        (Some(ProxyChoice::Source(ProxySource::Environment)), current) => {
            Ok(current.map_err(|e| invalid("http_proxy", e.to_string()))?.or(previous))
        }
        (None, Err(e)) => {
            warn(format!("ignoring the proxy in the environment: {e}"));
            Ok(previous)
        }
        (None, Ok(current)) if inputs.followed_default => {
            if current != previous && current.as_ref().is_some_and(is_relevant) {
                warn(format!(
                    "cluster {} keeps its proxy settings, which differ from this environment; to apply these and \
                     restart the nodes, set `http_proxy: environment` in the cluster file",
                    spec.name
                ));
            }
            Ok(previous)
        }
        (None, Ok(current)) => Ok(current.or(previous)),
    }
}

/// Returns a proxy as the nodes see it.
fn node_proxy(
    proxy: &HttpProxy,
    internal: &Internal<'_>,
    services: &mut Services<'_>,
) -> Result<HttpProxy, RequestError> {
    let mut added = services.clone();
    let mut relay =
        |url: &Option<HttpUrl>| url.as_ref().map(|url| added.relay("http_proxy", url)).transpose();
    let (http, https) = (relay(&proxy.http)?, relay(&proxy.https)?);
    *services = added;
    let own = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter();
    let own = own.chain(internal.ranges.iter().map(IpNet::to_string));
    let own = own.chain(domain::proxy_exceptions(internal.cluster)).chain(internal.domains.iter().cloned());
    let own = own.filter(|entry| !proxy.no_proxy.contains(entry));
    Ok(HttpProxy { http, https, no_proxy: proxy.no_proxy.iter().cloned().chain(own).collect() })
}

/// The addresses and names that exist only inside the cluster.
struct Internal<'a> {
    cluster: &'a ClusterSpec,
    ranges: Vec<IpNet>,
    /// The domains of Services. Each starts with a dot.
    domains: Vec<String>,
}

impl<'a> Internal<'a> {
    fn of(spec: &'a ClusterSpec, kubernetes: bool) -> Self {
        let prefixes =
            |network: &Network| network.ipv4.map(IpNet::V4).into_iter().chain(network.ipv6.map(IpNet::V6));
        let mut ranges: Vec<IpNet> = spec.networks.iter().flat_map(prefixes).collect();
        let mut domains = Vec::new();
        let members = kubernetes.then(|| spec.kubernetes_nodes().ok()).flatten().unwrap_or_default();
        for member in members.into_iter().filter(|member| member.control_plane) {
            for domain in [".svc".to_owned(), format!(".{}", member.domain())] {
                if !domains.contains(&domain) {
                    domains.push(domain);
                }
            }
            ranges.extend(member.pod_cidrs.into_iter().chain(member.service_cidrs));
        }
        Self { cluster: spec, ranges: IpNet::aggregate(&ranges), domains }
    }

    fn contains(&self, url: &HttpUrl) -> bool {
        match url.address() {
            Some(address) => self.ranges.iter().any(|range| range.contains(&address)),
            None => {
                domain::is_own(self.cluster, &url.host)
                    || self.domains.iter().any(|domain| url.host.ends_with(domain))
            }
        }
    }
}

/// The services on the host's address in the first network.
#[derive(Clone)]
struct Services<'a> {
    spec: &'a ClusterSpec,
    location: NodeLocation,
    all: Vec<HostService>,
}

impl Services<'_> {
    fn add(
        &mut self,
        key: &str,
        what: &str,
        port: u16,
        target: ServiceTarget,
    ) -> Result<SocketAddr, RequestError> {
        let host =
            self.spec.networks.first().and_then(|network| network.host_addresses().first().map(IpNet::addr));
        let Some(host) = host.filter(|_| self.location == NodeLocation::ThisHost) else {
            return Err(invalid(key, format!("{what} is available only to nodes that run on this host")));
        };
        let service = HostService { listen: SocketAddr::new(host, port), target };
        let listen = service.listen;
        if !self.all.contains(&service) {
            if port == DNS_PORT || self.all.iter().any(|other| other.listen == listen) {
                return Err(invalid(
                    key,
                    format!("{what} needs {listen}, which another service already uses"),
                ));
            }
            self.all.push(service);
        }
        Ok(listen)
    }

    /// Returns the URL at which nodes reach `url`. A server on the host's loopback address gets a relay.
    fn relay(&mut self, key: &str, url: &HttpUrl) -> Result<HttpUrl, RequestError> {
        if !url.is_loopback() {
            return Ok(url.clone());
        }
        if url.is_tls() {
            return Err(invalid(key, format!("{url} cannot be relayed to the nodes, because it uses TLS")));
        }
        // `localhost` covers both spellings, so they share one relay.
        let host = if url.host == "127.0.0.1" { "localhost" } else { &url.host };
        let target = ServiceTarget::Loopback { host: host.to_owned(), port: url.port() };
        Ok(url.at(self.add(key, &url.to_string(), url.port(), target)?))
    }
}
