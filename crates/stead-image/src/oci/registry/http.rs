//! A blocking HTTP/1.1 client for registries and their token and storage servers. It keeps one idle connection for
//! each server. Redirects, authentication and retries are left to the caller.

use super::{
    error::{RegistryError, Result},
    tls::Tls,
};
use crate::oci::Blob;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use rustls_pki_types::ServerName;
use std::{
    fs::File,
    future::Future,
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use stead_http::{
    client::Connection,
    dial,
    forward_proxy::{Proxies, Server},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    runtime::Runtime,
    time::timeout,
};
use url::{Position, Url};

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time without progress for a request that has a body. It is long because some registries move a large layer
/// to storage before they respond.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time without progress for a request without a body, and for a response body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: u64 = 256 << 10;

type Body = UnsyncBoxBody<Bytes, io::Error>;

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
    body: Incoming,
    connection: Option<Connection<Body>>,
}

impl Response {
    pub fn header(&self, name: impl header::AsHeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The client has its own runtime, so it must not be used or dropped on a thread that runs async code.
pub(super) struct Client {
    tls: Tls,
    proxies: Proxies,
    idle: Vec<(Server, Connection<Body>)>,
    has_had_response: bool,
    runtime: Runtime,
}

impl Client {
    pub fn new(tls: Tls, proxies: Proxies) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self {
            tls,
            proxies,
            idle: Vec::new(),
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

    /// Opens a connection and keeps it for the next request to `server`.
    pub fn connect(&mut self, server: &Server) -> Result<()> {
        self.idle.push((server.clone(), self.connection(server)?));
        Ok(())
    }

    fn connection(&self, server: &Server) -> Result<Connection<Body>> {
        self.runtime.block_on(async {
            let opened = timeout(CONNECT_TIMEOUT, self.open(server)).await;
            let timed_out = |_| RegistryError::Connect {
                server: server.to_string(),
                source: io::ErrorKind::TimedOut.into(),
            };
            let stream = opened.map_err(timed_out)??;
            let connection = Connection::open(server, stream).await.map_err(|e| self.lost(server, e))?;
            // Upload URLs can contain a secret.
            Ok(connection.hide_paths())
        })
    }

    async fn open(&self, server: &Server) -> Result<Box<dyn Stream>> {
        let proxy = self.proxies.select(server)?;
        let first = proxy.as_ref().map_or(server, |proxy| &proxy.server);
        let tcp = dial::connect(&first.host, first.port).await.map_err(|source| {
            let server = if proxy.is_some() { format!("proxy {first}") } else { first.to_string() };
            RegistryError::Connect { server, source }
        })?;
        let mut stream = self.secure(Box::new(tcp), first).await?;
        if let Some(proxy) = proxy.as_ref().filter(|_| server.is_tls) {
            proxy.tunnel(&mut stream, server).await.map_err(|source| RegistryError::Connect {
                server: format!("{server} through proxy {first}"),
                source,
            })?;
            stream = self.secure(stream, server).await?;
        }
        Ok(stream)
    }

    /// Starts TLS if the server uses it.
    async fn secure(&self, stream: Box<dyn Stream>, to: &Server) -> Result<Box<dyn Stream>> {
        if !to.is_tls {
            return Ok(stream);
        }
        let server = to.to_string();
        let name = match ServerName::try_from(to.host.clone()) {
            Ok(name) => name,
            Err(e) => return Err(RegistryError::Connect { server, source: io::Error::other(e) }),
        };
        match self.tls.connector.connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(source) => Err(match source.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidMessage(_)) => RegistryError::NotTls { server },
                Some(rustls::Error::AlertReceived(_)) if self.tls.was_certificate_requested() => {
                    RegistryError::ClientCertificate { server }
                }
                Some(error) => RegistryError::Tls { server, source: error.clone() },
                None => RegistryError::Connect { server, source },
            }),
        }
    }

    fn lost(&self, server: &Server, source: hyper::Error) -> RegistryError {
        // In TLS 1.3, the client completes its handshake before the server has checked the client's certificate.
        if !self.has_had_response && self.tls.was_certificate_requested() {
            return RegistryError::ClientCertificate { server: server.to_string() };
        }
        RegistryError::ConnectionLost { server: server.to_string(), source: source.into() }
    }

    /// Sends a request and returns as soon as the response's headers have arrived.
    pub fn send(&mut self, request: &Request<'_>, authorization: Option<&HeaderValue>) -> Result<Response> {
        let server = Server::of(&request.url).ok_or_else(|| invalid_url(&request.url))?;
        if let Some(at) = self.idle.iter().position(|(to, _)| *to == server) {
            let (_, connection) = self.idle.swap_remove(at);
            match self.send_on(connection, &server, request, authorization) {
                // The server may have closed the idle connection.
                Err(RegistryError::ConnectionLost { .. })
                    if !matches!(request.payload, Payload::Blob(..)) => {}
                other => return other,
            }
        }
        let connection = self.connection(&server)?;
        self.send_on(connection, &server, request, authorization)
    }

    fn send_on(
        &mut self,
        mut connection: Connection<Body>,
        server: &Server,
        request: &Request<'_>,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response> {
        let progress = Arc::new(AtomicU64::new(0));
        let message = self.encode(server, request, authorization, &progress)?;
        let limit = if matches!(request.payload, Payload::Empty) { RESPONSE_TIMEOUT } else { UPLOAD_TIMEOUT };
        let response =
            self.runtime.block_on(with_idle_timeout(server, &progress, limit, connection.send(message)))?;
        let (parts, body) = response.map_err(|e| self.lost(server, e))?.into_parts();
        self.has_had_response = true;
        let closes = parts.version < http::Version::HTTP_11
            || parts
                .headers
                .get(header::CONNECTION)
                .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"));
        // After an early response, the connection may still be sending the request.
        let is_early = matches!(request.payload, Payload::Blob(..)) && !parts.status.is_success();
        let connection = (!closes && !is_early).then_some(connection);
        let (url, server) = (request.url.clone(), server.clone());
        Ok(Response { status: parts.status, headers: parts.headers, url, server, body, connection })
    }

    fn encode(
        &self,
        server: &Server,
        request: &Request<'_>,
        authorization: Option<&HeaderValue>,
        progress: &Arc<AtomicU64>,
    ) -> Result<http::Request<Body>> {
        let url = &request.url;
        let (host, path) = (
            &url[Position::BeforeHost..Position::AfterPort],
            &url[Position::BeforePath..Position::AfterQuery],
        );
        let mut message = http::Request::builder()
            .method(&request.method)
            .header(header::HOST, host)
            .header(header::USER_AGENT, concat!("stead/", env!("CARGO_PKG_VERSION")));
        // Outside a tunnel, a proxy needs the whole URL.
        match self.proxies.select(server)?.filter(|_| !server.is_tls) {
            Some(proxy) => {
                message = message.uri(format!("http://{host}{path}"));
                if let Some(value) = proxy.authorization {
                    message = message.header(header::PROXY_AUTHORIZATION, value);
                }
            }
            None => message = message.uri(path),
        }
        if let Some(value) = authorization {
            message = message.header(header::AUTHORIZATION, value);
        }
        for (name, value) in &request.headers {
            message = message.header(name, value);
        }
        let message = match &request.payload {
            Payload::Empty if request.method.is_safe() => message.body(full(&[])),
            Payload::Empty => message.header(header::CONTENT_LENGTH, 0).body(full(&[])),
            Payload::Bytes(bytes, kind) => message.header(header::CONTENT_TYPE, *kind).body(full(bytes)),
            Payload::Blob(blob, report) => message
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, blob.size)
                .body(file(blob, Arc::clone(progress), Arc::clone(report))?),
        };
        message.map_err(|_| invalid_url(url))
    }

    /// Returns the next part of a response body. At its end, the connection is kept for reuse.
    pub fn chunk(&mut self, response: &mut Response) -> Result<Option<Bytes>> {
        loop {
            let unchanged = AtomicU64::new(0);
            let frame =
                with_idle_timeout(&response.server, &unchanged, RESPONSE_TIMEOUT, response.body.frame());
            let Some(frame) = self.runtime.block_on(frame)? else {
                self.idle.extend(
                    response.connection.take().map(|connection| (response.server.clone(), connection)),
                );
                return Ok(None);
            };
            if let Ok(data) = frame.map_err(|e| self.lost(&response.server, e))?.into_data() {
                return Ok(Some(data));
            }
        }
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

fn full(bytes: &[u8]) -> Body {
    Full::new(Bytes::copy_from_slice(bytes)).map_err(|never| match never {}).boxed_unsync()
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
        Ok(Frame::data(Bytes::from(chunk)))
    });
    Ok(StreamBody::new(stream::iter(chunks)).boxed_unsync())
}
