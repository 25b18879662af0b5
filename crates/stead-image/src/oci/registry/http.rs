//! An HTTP/1.1 client for registries and their token and storage servers, with optional TLS. It keeps the last
//! connection open for reuse.

use super::error::RegistryError;
use crate::oci::Blob;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use std::{
    future::Future,
    io,
    io::SeekFrom,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use stead_files::input;
use stead_http::client::{Connection, read_body};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time without progress for a request that has a body. It is long because some registries move a large layer
/// to storage before they respond.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a request without a body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit for a certificate file. Distribution bundles are about 250 KiB.
const MAX_PEM_BYTES: u64 = 4 << 20;
const CHUNK_BYTES: usize = 256 << 10;
/// Size limit for a response body, which is a token or a list of errors.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// The scheme, host and port of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    pub is_tls: bool,
    /// A hostname or an IP address without brackets.
    pub host: String,
    port: Option<u16>,
}

impl Server {
    pub fn from_uri(address: &Uri) -> Option<Self> {
        let is_tls = match address.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let host = address.host()?.trim_matches(['[', ']']).to_owned();
        Some(Self { is_tls, host, port: address.port_u16() })
    }

    fn port(&self) -> u16 {
        self.port.unwrap_or(if self.is_tls { 443 } else { 80 })
    }

    /// Returns whether the host is `localhost` or a loopback address.
    pub fn is_local(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port())
    }
}

/// A request body.
#[derive(Clone)]
pub(super) enum Payload<'a> {
    Empty,
    /// The contents and their media type.
    Bytes(&'a [u8], &'a str),
    /// A blob streamed from a file. The callback receives the number of bytes read so far.
    Blob(&'a Blob, Arc<dyn Fn(u64) + Send + Sync>),
}

/// A response with its body fully read.
#[derive(Debug)]
pub(super) struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    pub fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Client {
    tls: TlsConnector,
    idle: Option<(Server, Connection<Body>)>,
}

impl Client {
    /// Creates a client that trusts the system CAs and the certificates in the given PEM files.
    pub fn new(ca_files: &[PathBuf]) -> Result<Self, RegistryError> {
        let mut roots = RootCertStore::empty();
        // Skip system certificates that cannot be read or parsed. If a skipped certificate was needed, the TLS
        // handshake fails with an error.
        let system = rustls_native_certs::load_native_certs();
        if let Some(error) = system.errors.first().filter(|_| system.certs.is_empty()) {
            stead_os::note(format!(
                "cannot load any system CA certificate (check SSL_CERT_FILE and SSL_CERT_DIR): {error}"
            ));
        }
        roots.add_parsable_certificates(system.certs);
        for path in ca_files {
            let found = certificates(path)?;
            if found.is_empty() {
                return Err(RegistryError::file(path, "the file contains no PEM certificate"));
            }
            for certificate in found {
                roots.add(certificate).map_err(|e| RegistryError::file(path, e))?;
            }
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring has the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self { tls: TlsConnector::from(Arc::new(config)), idle: None })
    }

    /// Opens a connection and keeps it for the next request to `server`.
    pub async fn connect(&mut self, server: &Server) -> Result<(), RegistryError> {
        self.idle = Some((server.clone(), self.connection(server).await?));
        Ok(())
    }

    async fn connection(&self, server: &Server) -> Result<Connection<Body>, RegistryError> {
        let opened = timeout(CONNECT_TIMEOUT, self.open(server)).await;
        let timed_out =
            |_| RegistryError::Connect { server: server.to_string(), source: io::ErrorKind::TimedOut.into() };
        let stream = opened.map_err(timed_out)??;
        let connection = Connection::open(server, stream).await.map_err(|e| connection_lost(server, e))?;
        // Upload URLs can contain a secret.
        Ok(connection.hide_paths())
    }

    async fn open(&self, server: &Server) -> Result<Box<dyn Stream>, RegistryError> {
        let refused = |source| RegistryError::Connect { server: server.to_string(), source };
        let tcp = TcpStream::connect((server.host.as_str(), server.port())).await.map_err(refused)?;
        let _ = tcp.set_nodelay(true);
        if !server.is_tls {
            return Ok(Box::new(tcp));
        }
        let name = ServerName::try_from(server.host.clone()).map_err(|e| refused(io::Error::other(e)))?;
        let stream = self.tls.connect(name, tcp).await.map_err(|source| {
            let server = server.to_string();
            match source.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidMessage(_)) => RegistryError::NotTls { server },
                Some(_) => RegistryError::Tls { server, source },
                None => RegistryError::Connect { server, source },
            }
        })?;
        Ok(Box::new(stream))
    }

    /// Sends a request and reads the entire response.
    pub async fn send(
        &mut self,
        method: &Method,
        to: &Uri,
        payload: Payload<'_>,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, RegistryError> {
        // Leave the path out of errors, because it may contain a secret.
        let registry = to.host().unwrap_or_default();
        let bad =
            |what: &str| RegistryError::Protocol { registry: registry.to_owned(), detail: what.to_owned() };
        let server = Server::from_uri(to).ok_or_else(|| bad("not an HTTP or HTTPS URL"))?;
        let progress = Arc::new(AtomicU64::new(0));
        let path = to.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::builder().method(method).uri(path);
        request = request.header(header::HOST, to.authority().map_or("", |host| host.as_str()));
        request = request.header(header::USER_AGENT, concat!("stead/", env!("CARGO_PKG_VERSION")));
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        let idle_timeout = if matches!(payload, Payload::Empty) { RESPONSE_TIMEOUT } else { UPLOAD_TIMEOUT };
        let request = match payload {
            Payload::Empty => request.header(header::CONTENT_LENGTH, 0).body(full(&[])),
            Payload::Bytes(bytes, kind) => request.header(header::CONTENT_TYPE, kind).body(full(bytes)),
            Payload::Blob(blob, report) => request
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .header(header::CONTENT_LENGTH, blob.size)
                .body(file(blob, Arc::clone(&progress), report).await?),
        };
        let request = request.map_err(|_| bad("invalid request URL"))?;
        let mut connection = match self.idle.take() {
            Some((to, connection)) if to == server && !connection.is_closed() => connection,
            _ => self.connection(&server).await?,
        };
        let response = with_idle_timeout(&server, &progress, idle_timeout, connection.send(request)).await?;
        let (parts, body) = response.map_err(|e| connection_lost(&server, e))?.into_parts();
        let body = with_idle_timeout(&server, &progress, idle_timeout, read_body(body, MAX_RESPONSE_BYTES));
        let body = body.await?.map_err(|e| connection_lost(&server, e))?;
        self.idle = Some((server, connection));
        Ok(Response { status: parts.status, headers: parts.headers, body })
    }
}

fn connection_lost(
    server: &Server,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> RegistryError {
    RegistryError::ConnectionLost { server: server.to_string(), source: source.into() }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    let bytes = input::read(path, MAX_PEM_BYTES).map_err(|e| RegistryError::file(path, e))?;
    // Text between the certificates may be in any encoding.
    let bytes = input::decode(bytes.clone()).map_or(bytes, String::into_bytes);
    let all = CertificateDer::pem_slice_iter(&bytes);
    all.collect::<Result<_, _>>().map_err(|e| RegistryError::file(path, e))
}

/// Runs `work`, and fails if the `progress` counter does not change for `idle_timeout`.
async fn with_idle_timeout<T>(
    server: &Server,
    progress: &AtomicU64,
    idle_timeout: Duration,
    work: impl Future<Output = T>,
) -> Result<T, RegistryError> {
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
async fn file(
    blob: &Blob,
    progress: Arc<AtomicU64>,
    report: Arc<dyn Fn(u64) + Send + Sync>,
) -> Result<Body, RegistryError> {
    let unreadable = |source: io::Error| RegistryError::file(&blob.path, source);
    let mut file = File::open(&blob.path).await.map_err(unreadable)?;
    file.seek(SeekFrom::Start(blob.offset)).await.map_err(unreadable)?;
    let chunks = stream::try_unfold(file.take(blob.size), move |mut file| {
        let (progress, report) = (Arc::clone(&progress), Arc::clone(&report));
        async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            let length = file.read_buf(&mut chunk).await? as u64;
            report(progress.fetch_add(length, Ordering::Relaxed) + length);
            Ok((length > 0).then(|| (Frame::data(chunk.freeze()), file)))
        }
    });
    Ok(StreamBody::new(chunks).boxed_unsync())
}
