//! A blocking HTTP client for registries and their token and storage servers: `reqwest`, with Stead's resolver, proxy rules
//! and TLS settings. Redirects, authentication and retries are left to the caller.

use super::{
    error::{RegistryError, Result},
    tls::Tls,
};
use crate::oci::Blob;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::{Body, dns};
use std::{
    error::Error,
    fs::File,
    future::Future,
    io, iter,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use stead_http::{
    forward_proxy::{Proxies, Server},
    resolve,
};
use tokio::{runtime::Runtime, time::timeout};
use url::Url;

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time without progress for a request that has a body. It is long because some registries move a large layer
/// to storage before they respond.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time without progress for a request without a body, and for a response body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: u64 = 256 << 10;

/// A request body.
#[derive(Clone)]
pub(super) enum Payload<'a> {
    Empty,
    /// The contents and their media type.
    Bytes(&'a [u8], &'a str),
    /// A blob streamed from a file. The callback receives the number of bytes read so far.
    Blob(&'a Blob, Arc<dyn Fn(u64) + Send + Sync>),
}

#[derive(Clone)]
pub(super) struct Request<'a> {
    pub method: Method,
    pub url: Url,
    pub headers: Vec<(header::HeaderName, String)>,
    pub payload: Payload<'a>,
}

impl Request<'_> {
    pub fn new(method: Method, url: Url) -> Self {
        Self { method, url, headers: Vec::new(), payload: Payload::Empty }
    }
}

/// A response whose body has not been read yet. Dropping it closes the connection.
pub(super) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The URL of the request.
    pub url: Url,
    pub server: Server,
    body: reqwest::Response,
}

impl Response {
    pub fn header(&self, name: impl header::AsHeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

struct Resolver;

impl dns::Resolve for Resolver {
    fn resolve(&self, name: dns::Name) -> dns::Resolving {
        Box::pin(
            async move { Ok(Box::new(resolve::lookup(name.as_str(), 0).await?.into_iter()) as dns::Addrs) },
        )
    }
}

/// The client has its own runtime, so it must not be used or dropped on a thread that runs async code.
pub(super) struct Client {
    http: reqwest::Client,
    tls: Tls,
    proxies: Proxies,
    has_had_response: bool,
    runtime: Runtime,
}

impl Client {
    pub fn new(tls: Tls, proxies: Proxies) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let rules = proxies.clone();
        let proxy = move |url: &Url| Some(rules.select(&Server::of(url)?).ok()??.url);
        let http = reqwest::Client::builder()
            .user_agent(concat!("stead/", env!("CARGO_PKG_VERSION")))
            .tls_backend_preconfigured(rustls::ClientConfig::clone(&tls.config))
            .dns_resolver(Resolver)
            .proxy(reqwest::Proxy::custom(proxy))
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .build();
        Ok(Self {
            http: http.map_err(|e| RegistryError::Runtime(io::Error::other(e)))?,
            tls,
            proxies,
            has_had_response: false,
            runtime: runtime.map_err(RegistryError::Runtime)?,
        })
    }

    /// Returns a client with the same settings and its own connections.
    pub fn fork(&self) -> Result<Self> {
        Ok(Self {
            has_had_response: self.has_had_response,
            ..Self::new(self.tls.clone(), self.proxies.clone())?
        })
    }

    /// Sends a request and returns as soon as the response's headers have arrived.
    pub fn send(&mut self, request: &Request<'_>, authorization: Option<&HeaderValue>) -> Result<Response> {
        // The runtime does not run between requests, so only the next request shows that the server has closed the connection.
        let may_repeat = self.has_had_response && !matches!(request.payload, Payload::Blob(..));
        match self.send_once(request, authorization) {
            Err(RegistryError::ConnectionLost { .. }) if may_repeat => self.send_once(request, authorization),
            result => result,
        }
    }

    fn send_once(&mut self, request: &Request<'_>, authorization: Option<&HeaderValue>) -> Result<Response> {
        let server = Server::of(&request.url).ok_or_else(|| invalid_url(&request.url))?;
        let proxy = self.proxies.select(&server)?.map(|proxy| proxy.server);
        let progress = Arc::new(AtomicU64::new(0));
        let message = self.encode(request, authorization, &progress)?;
        let limit = if matches!(request.payload, Payload::Empty) { RESPONSE_TIMEOUT } else { UPLOAD_TIMEOUT };
        let sent = with_idle_timeout(&server, &progress, limit, async { message.send().await });
        let body = self.runtime.block_on(sent)?.map_err(|e| self.explain(&server, proxy.as_ref(), e))?;
        // The path is left out, because an upload's URL can contain a secret.
        tracing::debug!("{} {server}: {}", request.method, body.status());
        self.has_had_response = true;
        Ok(Response {
            status: body.status(),
            headers: body.headers().clone(),
            url: request.url.clone(),
            server,
            body,
        })
    }

    fn encode(
        &self,
        request: &Request<'_>,
        authorization: Option<&HeaderValue>,
        progress: &Arc<AtomicU64>,
    ) -> Result<reqwest::RequestBuilder> {
        // reqwest would send the login of a URL that a registry has named.
        let mut url = request.url.clone();
        let _ = (url.set_username(""), url.set_password(None));
        let mut message =
            self.http.request(request.method.clone(), url).header(header::ACCEPT_ENCODING, "identity");
        if let Some(value) = authorization {
            message = message.header(header::AUTHORIZATION, value);
        }
        for (name, value) in &request.headers {
            message = message.header(name, value);
        }
        Ok(match &request.payload {
            Payload::Empty if request.method.is_safe() => message,
            Payload::Empty => message.header(header::CONTENT_LENGTH, 0),
            Payload::Bytes(bytes, kind) => message.header(header::CONTENT_TYPE, *kind).body(bytes.to_vec()),
            Payload::Blob(blob, report) => message
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, blob.size)
                .body(file(blob, Arc::clone(progress), Arc::clone(report))?),
        })
    }

    fn explain(&self, server: &Server, proxy: Option<&Server>, error: reqwest::Error) -> RegistryError {
        let name = server.to_string();
        let error = error.without_url();
        // In TLS 1.3, the client completes its handshake before the server has checked the client's certificate.
        let may_lack_certificate = !self.has_had_response && self.tls.was_certificate_requested();
        if !error.is_connect() {
            return match may_lack_certificate {
                true => RegistryError::ClientCertificate { server: name },
                false => RegistryError::ConnectionLost { server: name, source: root_cause(&error).into() },
            };
        }
        let tls_error = causes(&error).find_map(|cause| cause.downcast_ref::<rustls::Error>());
        match tls_error {
            Some(rustls::Error::InvalidMessage(_)) => RegistryError::NotTls { server: name },
            Some(rustls::Error::AlertReceived(_)) if may_lack_certificate => {
                RegistryError::ClientCertificate { server: name }
            }
            Some(source) => RegistryError::Tls { server: name, source: source.clone() },
            None => RegistryError::Connect {
                server: proxy.map_or(name, |proxy| format!("{server} through proxy {proxy}")),
                source: root_cause(&error),
            },
        }
    }

    /// Returns the next part of a response body. At its end, the connection is kept for reuse.
    pub fn chunk(&mut self, response: &mut Response) -> Result<Option<Bytes>> {
        let unchanged = AtomicU64::new(0);
        let chunk = with_idle_timeout(&response.server, &unchanged, RESPONSE_TIMEOUT, response.body.chunk());
        self.runtime.block_on(chunk)?.map_err(|e| self.explain(&response.server, None, e))
    }

    /// Reads a whole response body. Returns `None` if it has more than `limit` bytes.
    pub fn read(&mut self, response: &mut Response, limit: u64) -> Result<Option<Vec<u8>>> {
        let mut body = Vec::new();
        while let Some(chunk) = self.chunk(response)? {
            if (body.len() + chunk.len()) as u64 > limit {
                return Ok(None);
            }
            body.extend_from_slice(&chunk);
        }
        Ok(Some(body))
    }
}

/// Returns an error and its sources, including those that I/O errors wrap.
fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    iter::successors(Some(error as &(dyn Error + 'static)), |&cause| {
        match cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => cause.source(),
        }
    })
}

/// Returns the innermost error. The outer ones only name the layers of the client.
fn root_cause(error: &reqwest::Error) -> io::Error {
    let kind = causes(error).filter_map(|cause| cause.downcast_ref().map(io::Error::kind)).last();
    let text = causes(error).last().map(ToString::to_string).unwrap_or_default();
    io::Error::new(kind.unwrap_or(io::ErrorKind::Other), text)
}

/// The error omits the path, which may contain a secret.
fn invalid_url(url: &Url) -> RegistryError {
    let registry = url.host_str().unwrap_or_default().to_owned();
    RegistryError::Protocol { registry, detail: "invalid request URL".to_owned() }
}

/// Runs `work`, and fails if the `progress` counter does not change for `idle_timeout`.
async fn with_idle_timeout<T>(
    server: &Server,
    progress: &AtomicU64,
    idle_timeout: Duration,
    work: impl Future<Output = T>,
) -> Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        let before = progress.load(Ordering::Relaxed);
        match timeout(idle_timeout, &mut work).await {
            Ok(done) => return Ok(done),
            Err(_) if progress.load(Ordering::Relaxed) != before => {}
            Err(_) => {
                let (server, seconds) = (server.to_string(), idle_timeout.as_secs());
                return Err(RegistryError::TimedOut { server, seconds });
            }
        }
    }
}

/// Returns a body that streams a blob from its file.
fn file(blob: &Blob, progress: Arc<AtomicU64>, report: Arc<dyn Fn(u64) + Send + Sync>) -> Result<Body> {
    let unreadable = |source: io::Error| RegistryError::file(&blob.path, source);
    let file = File::open(&blob.path).map_err(unreadable)?;
    let (offset, size) = (blob.offset, blob.size);
    if file.metadata().map_err(unreadable)?.len() < offset.saturating_add(size) {
        return Err(RegistryError::file(&blob.path, "the file is truncated"));
    }
    let chunks = (0..size).step_by(CHUNK_BYTES as usize).map(move |at| -> io::Result<_> {
        let length = CHUNK_BYTES.min(size - at);
        let mut chunk = vec![0; length as usize];
        file.read_exact_at(&mut chunk, offset + at)?;
        progress.store(at + length, Ordering::Relaxed);
        report(at + length);
        Ok(chunk)
    });
    Ok(Body::wrap_stream(stream::iter(chunks)))
}
