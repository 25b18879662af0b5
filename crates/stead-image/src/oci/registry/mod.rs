//! A client for the OCI distribution specification. It transfers single blobs and manifests; [`crate::transfer`]
//! decides which.
//!
//! | modules | job |
//! |---|---|
//! | `upload`, `download` | the endpoints of the specification |
//! | `auth`, `challenge`, `credentials`, `login` | passwords and tokens |
//! | `http`, `tls`, `location` | connections and URLs |
//! | `access`, `config`, `files` | the configuration that is shared with skopeo, podman and Docker |

mod access;
mod auth;
mod challenge;
mod config;
mod credentials;
mod download;
mod error;
mod files;
mod http;
mod location;
mod login;
#[cfg(test)]
mod tests;
mod tls;
mod upload;

pub(crate) use self::config::{Config, Endpoint};
pub use self::{access::Access, error::RegistryError, login::find_login, tls::read_ca};
pub use stead_http::forward_proxy::Proxies;
use stead_http::forward_proxy::Server;

use self::{
    auth::Auth,
    error::Result,
    http::{Client, Request, Response},
    tls::Tls,
};
use ::http::{StatusCode, header};
use stead_spec::container_runtime;
use url::Url;

const MAX_REDIRECTS: usize = 10;
/// Size limit for a token or a list of errors.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

/// The access that a client requests to a repository.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Action {
    Pull,
    Push,
}

/// A blocking client for one repository in a registry.
pub(crate) struct Registry {
    client: Client,
    server: Server,
    /// `https://HOST/v2/PATH/`.
    base: Url,
    /// The repository, as `registry/path`.
    repository: String,
    /// Whether the registry may refer from HTTPS to HTTP.
    insecure: bool,
    auth: Auth,
    /// For a mirror, the registry that it stands in for. It is sent as `?ns=`, as containerd does.
    namespace: Option<String>,
}

/// Opens a connection with the request that the distribution specification has for that. Any status will do.
fn ping(client: &mut Client, base: &Url) -> Result<()> {
    let mut url = base.clone();
    url.set_path("/v2/");
    let mut response = client.send(&Request::new(::http::Method::GET, url), None)?;
    let _ = client.read(&mut response, MAX_RESPONSE_BYTES);
    Ok(())
}

impl Registry {
    /// Connects to a registry. Only an insecure registry or one on localhost may fall back to HTTP.
    pub fn open(endpoint: &Endpoint, action: Action, access: &Access, config: &Config) -> Result<Self> {
        let repository = endpoint.reference.repository.clone();
        let (name, path) = repository.split_once('/').unwrap_or((&repository, ""));
        let insecure = access.insecure || endpoint.insecure;
        let tls = Tls::new(&access.certificates, &access.certificate_dirs(name), insecure)?;
        let mut client = Client::new(tls, access.proxies.clone())?;
        // Docker Hub's API host differs from its name in image references, and its official images are in `library`.
        let (host, path) = match name {
            "docker.io" if !path.contains('/') => ("registry-1.docker.io", format!("library/{path}")),
            "docker.io" => ("registry-1.docker.io", path.to_owned()),
            _ => (name, path.to_owned()),
        };
        let at = |scheme: &str| {
            let base = Url::parse(&format!("{scheme}://{host}/v2/{path}/")).ok();
            base.and_then(|base| Some((Server::of(&base)?, base))).ok_or_else(|| RegistryError::Protocol {
                registry: host.to_owned(),
                detail: "invalid registry address".to_owned(),
            })
        };
        let (mut server, mut base) = at(if access.plain_http { "http" } else { "https" })?;
        if let Err(error) = ping(&mut client, &base) {
            let may_use_http = server.is_tls && (insecure || server.is_local());
            if !may_use_http || !matches!(error, RegistryError::NotTls { .. } | RegistryError::Connect { .. })
            {
                return Err(error);
            }
            (server, base) = at("http")?;
            ping(&mut client, &base)?;
        }
        let actions = match action {
            Action::Pull => "pull",
            Action::Push => "pull,push",
        };
        let scope = format!("repository:{path}:{actions}");
        let auth = Auth::new(access.credentials.clone(), config.credential_helpers.clone(), scope);
        Ok(Self { client, server, base, repository, insecure, auth, namespace: None })
    }

    /// Returns a client that pulls the repository `path` from an endpoint of a node's runtime. The host's own registry
    /// configuration is not used.
    pub fn for_endpoint(
        endpoint: &container_runtime::Endpoint,
        path: &str,
        namespace: Option<&str>,
        login: Option<&container_runtime::Credentials>,
        proxies: Proxies,
    ) -> Result<Self> {
        let (name, insecure) = (endpoint.url.authority(), endpoint.insecure);
        let base = Url::parse(&format!("{}/{path}/", endpoint.url)).ok();
        let Some((server, base)) = base.and_then(|base| Some((Server::of(&base)?, base))) else {
            return Err(RegistryError::Protocol {
                registry: name,
                detail: "invalid registry address".to_owned(),
            });
        };
        let tls = Tls::with_pem(endpoint.ca_pem.as_deref().unwrap_or_default(), insecure);
        // In `/v2/PROJECT`, the project is a part of the repository's name.
        let full_path = base.path().split_once("/v2/").map_or(path, |(_, rest)| rest.trim_end_matches('/'));
        let auth = Auth::fixed(login.map(login::to_credentials), format!("repository:{full_path}:pull"));
        let (repository, namespace) = (format!("{name}/{path}"), namespace.map(str::to_owned));
        Ok(Self { client: Client::new(tls, proxies)?, server, base, repository, insecure, auth, namespace })
    }

    /// Returns a client for another thread, with the same credentials and its own connections.
    pub fn fork(&self) -> Result<Self> {
        Ok(Self {
            client: self.client.fork()?,
            server: self.server.clone(),
            base: self.base.clone(),
            repository: self.repository.clone(),
            insecure: self.insecure,
            auth: self.auth.clone(),
            namespace: self.namespace.clone(),
        })
    }

    /// Returns the registry's host as written in the image reference.
    fn name(&self) -> String {
        self.repository.split('/').next().unwrap_or_default().to_owned()
    }

    fn url(&self, path: &str) -> Result<Url> {
        let mut url =
            self.base.join(path).map_err(|_| self.protocol_error("invalid repository name or tag"))?;
        if let Some(namespace) = &self.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        Ok(url)
    }

    fn protocol_error(&self, what: &str) -> RegistryError {
        RegistryError::Protocol { registry: self.name(), detail: what.to_owned() }
    }

    /// Sends a request, follows redirects, and authenticates if the registry responds with 401.
    fn request(&mut self, request: Request<'_>) -> Result<Response> {
        self.follow(request, |registry, request| {
            // Never send credentials to another server or answer its challenges. Storage URLs carry a signature.
            if Server::of(&request.url).as_ref() != Some(&registry.server) {
                return registry.client.send(request, None);
            }
            let authorization = registry.authorization()?;
            let response = registry.client.send(request, authorization.as_ref())?;
            if response.status != StatusCode::UNAUTHORIZED || !registry.authorize(&response)? {
                return Ok(response);
            }
            registry.discard(response);
            let authorization = registry.authorization()?;
            registry.client.send(request, authorization.as_ref())
        })
    }

    /// Calls `send` for a request and for each redirect. The method and the body do not change.
    fn follow(
        &mut self,
        mut request: Request<'_>,
        send: impl Fn(&mut Self, &Request<'_>) -> Result<Response>,
    ) -> Result<Response> {
        for _ in 0..=MAX_REDIRECTS {
            let response = send(self, &request)?;
            match response.status.as_u16() {
                301 | 302 | 307 | 308 => {}
                303 if request.method.is_safe() => {}
                _ => return Ok(response),
            }
            let to = response
                .header(header::LOCATION)
                .and_then(|to| location::resolve(&request.url, to, self.insecure));
            let unusable =
                || self.protocol_error("a redirect has no valid location, or leads from HTTPS to HTTP");
            request.url = to.ok_or_else(unusable)?;
            self.discard(response);
        }
        Err(self.protocol_error(&format!("more than {MAX_REDIRECTS} redirects")))
    }

    /// Reads and drops a response body, so that the connection can be reused.
    fn discard(&mut self, mut response: Response) {
        let _ = self.client.read(&mut response, MAX_RESPONSE_BYTES);
    }

    /// Returns the body of a successful response. `what` names the request in errors.
    fn finish(&mut self, mut response: Response, what: &'static str) -> Result<Vec<u8>> {
        if !response.status.is_success() {
            return Err(self.rejection(response, what));
        }
        let body = self.client.read(&mut response, MAX_RESPONSE_BYTES)?;
        body.ok_or_else(|| self.protocol_error(&format!("the response to {what} is too large")))
    }

    fn rejection(&mut self, mut response: Response, what: &'static str) -> RegistryError {
        let body = self.client.read(&mut response, MAX_RESPONSE_BYTES).ok().flatten().unwrap_or_default();
        RegistryError::Rejected {
            registry: if response.server == self.server {
                self.name()
            } else {
                format!("{} (at {})", self.name(), response.server)
            },
            request: what,
            status: response.status.as_u16(),
            reason: error::reason(response.status, &body),
            retry_after_s: response.header(header::RETRY_AFTER).and_then(|seconds| seconds.parse().ok()),
        }
    }
}
