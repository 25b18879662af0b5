//! Sends a [`Request`] over HTTP/1.1 or opens a WebSocket, using a Unix socket or TLS.
//!
//! This module manages the connections. Interpreting the responses is left to the client.

mod streams;

pub use streams::Download;

use crate::{
    error::Error,
    request::{Body, Part, Request, Source},
    tls,
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use std::{
    fmt, io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::{self, Poll},
    time::Duration,
};
use stead_http::{client::Connection, dial, forward_proxy::Proxies};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::UnixStream,
    time::Instant,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{self, client::IntoClientRequest, protocol::WebSocketConfig},
};

/// Maximum number of idle connections. More than a few concurrent requests are rare.
const MAX_IDLE: usize = 4;
/// Maximum idle time before a connection is discarded. The engines close idle connections after tens of seconds. If the
/// async runtime was stalled, it may not yet have noticed that a connection is closed.
const MAX_IDLE_TIME: Duration = Duration::from_secs(10);
/// Chunk size for reading files, in bytes.
const CHUNK: usize = 128 * 1024;
/// The boundary string for multipart bodies. It is long enough that it will not occur in an image. It is constant so
/// that identical requests produce identical bytes.
const BOUNDARY: &str = "stead-8f1b6f0a7d3c4e52b9c1-4d0e9a6b3f7c2e58a1d4";

/// Maximum size of a WebSocket message. Events are a few KiB, and migrations send 4 MiB chunks.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Maximum size of an error response, which normally contains one or two sentences.
const MAX_ERROR_BYTES: u64 = 64 << 10;

/// A WebSocket over either a Unix socket or TLS.
pub(crate) type WebSocket = WebSocketStream<DrainingStream<Box<dyn Stream>>>;

/// The byte stream underlying a connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> Stream for S {}

/// A stream that discards writes after the peer has closed the connection, so that remaining data can still be read.
///
/// The WebSocket library replies to pings while it reads. The engine may send a ping, send its last output and then
/// close the connection. Without this wrapper, the reply to the ping would fail and that output would be lost.
#[derive(Debug)]
pub(crate) struct DrainingStream<S> {
    inner: S,
    /// Whether the stream is a Unix socket. On a Unix socket, a connection reset is reported only after all data has
    /// been read, so it can be treated as EOF. A TCP reset discards unread data, so it remains an error.
    is_unix: bool,
    hung_up: bool,
}

impl<S> DrainingStream<S> {
    fn new(inner: S, local: bool) -> Self {
        Self { inner, is_unix: local, hung_up: false }
    }

    /// Converts a write error caused by a closed peer into a success with the value `fallback`.
    fn ignore_hangup<T>(&mut self, result: Poll<io::Result<T>>, fallback: T) -> Poll<io::Result<T>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected};
        match result {
            Poll::Ready(Err(e)) if matches!(e.kind(), BrokenPipe | ConnectionReset | NotConnected) => {
                self.hung_up = true;
                Poll::Ready(Ok(fallback))
            }
            other => other,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DrainingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.inner).poll_read(cx, buffer) {
            Poll::Ready(Err(e)) if self.is_unix && e.kind() == io::ErrorKind::ConnectionReset => {
                Poll::Ready(Ok(()))
            }
            other => other,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for DrainingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.hung_up {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.ignore_hangup(written, bytes.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        if self.hung_up {
            return Poll::Ready(Ok(()));
        }
        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        self.ignore_hangup(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        if self.hung_up {
            return Poll::Ready(Ok(()));
        }
        let shut = Pin::new(&mut self.inner).poll_shutdown(cx);
        self.ignore_hangup(shut, ())
    }
}

/// The body of an outgoing request.
type OutBody = BoxBody<Bytes, io::Error>;

/// The address of an Incus or LXD server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// The path of a local Unix socket.
    Unix(PathBuf),
    /// HTTPS with a pinned server certificate.
    Https {
        /// The server's `address:port`.
        address: String,
        /// The SHA-256 fingerprint of the server's certificate, in hexadecimal. No other certificate is accepted.
        fingerprint: String,
        /// The client certificate. Without one, the server treats the client as untrusted.
        identity: Option<Identity>,
    },
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => path.display().fmt(f),
            Self::Https { address, .. } => write!(f, "https://{address}"),
        }
    }
}

/// A client certificate and its private key.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate, in PEM format.
    pub certificate_pem: String,
    /// The private key, in PEM format. `Debug` does not print it.
    pub key_pem: String,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(…)")
    }
}

/// A raw HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The HTTP status code.
    pub status: http::StatusCode,
    /// The response headers.
    pub headers: http::HeaderMap,
    /// The complete response body.
    pub body: Bytes,
}

impl Response {
    /// Returns the value of a header, if it is present and valid text.
    pub fn header(&self, name: impl http::header::AsHeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|v| v.to_str().ok())
    }
}

/// Sends requests to one endpoint, reusing connections.
pub struct Transport {
    endpoint: Endpoint,
    tls: Option<tokio_rustls::TlsConnector>,
    /// Idle connections, each with the time at which it became idle.
    idle: Mutex<Vec<(Instant, Connection<OutBody>)>>,
    losses: AtomicU64,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl Transport {
    /// Creates a transport. It connects on the first request.
    ///
    /// # Errors
    /// Fails if the TLS identity is invalid.
    pub fn new(endpoint: Endpoint) -> Result<Self, Error> {
        let tls = match &endpoint {
            Endpoint::Unix(_) => None,
            Endpoint::Https { fingerprint, identity, .. } => {
                let identity = identity.as_ref().map(|i| (i.certificate_pem.as_str(), i.key_pem.as_str()));
                Some(tokio_rustls::TlsConnector::from(Arc::new(tls::pinned(fingerprint, identity)?)))
            }
        };
        Ok(Self { endpoint, tls, idle: Mutex::new(Vec::new()), losses: AtomicU64::new(0) })
    }

    /// Returns the server's endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }
    /// Returns how many connections have failed or been lost. If two calls return the same count, the server did not
    /// restart between them.
    pub fn losses(&self) -> u64 {
        self.losses.load(Ordering::Relaxed)
    }

    /// Sends a request and reads the complete response.
    ///
    /// # Errors
    /// Returns [`Error::Timeout`] or [`Error::TooLong`] if the request's limits are exceeded, or a connection error.
    pub async fn send(&self, request: &Request) -> Result<Response, Error> {
        self.with_timeout(request, self.exchange(request, None)).await
    }

    /// Sends a request. If it succeeds, the response body is written atomically to a file. If the server responds with
    /// an error, the body is returned in the response instead.
    ///
    /// # Errors
    /// Returns the errors of [`Self::send`], and [`Error::Write`] if the file cannot be written.
    pub async fn download(&self, request: &Request, to: &Path) -> Result<Response, Error> {
        let mut partial = to.as_os_str().to_owned();
        partial.push(".part");
        let partial = PathBuf::from(partial);
        let failed = |source| Error::Write { path: to.display().to_string(), source };
        let response = self.with_timeout(request, self.exchange(request, Some(&partial))).await;
        match response {
            Ok(response) if response.status.is_success() => {
                tokio::fs::rename(&partial, to).await.map_err(failed)?;
                Ok(response)
            }
            other => {
                // Ignore the error, because the file may not have been created yet.
                let _ = tokio::fs::remove_file(&partial).await;
                other
            }
        }
    }

    async fn exchange(&self, request: &Request, to: Option<&Path>) -> Result<Response, Error> {
        let (connection, response) = self.send_head(request).await?;
        self.read_response(request, connection, response, to).await
    }

    async fn read_response(
        &self,
        request: &Request,
        connection: Connection<OutBody>,
        response: http::Response<hyper::body::Incoming>,
        to: Option<&Path>,
    ) -> Result<Response, Error> {
        let (status, headers) = (response.status(), response.headers().clone());
        let mut body = response.into_body();
        let response_body = match to {
            Some(path) if status.is_success() => {
                let failed = |source| Error::Write { path: path.display().to_string(), source };
                let mut file = tokio::fs::File::create(path).await.map_err(failed)?;
                let mut left = request.limit_bytes();
                while let Some(chunk) = self.next_chunk(request, &mut body, &mut left).await? {
                    file.write_all(&chunk).await.map_err(failed)?;
                }
                file.sync_all().await.map_err(failed)?;
                Bytes::new()
            }
            _ => {
                let mut buffer = Vec::new();
                // Read an error response even if it exceeds the request's size limit.
                let mut left = match status.is_success() {
                    true => request.limit_bytes(),
                    false => request.limit_bytes().max(MAX_ERROR_BYTES),
                };
                while let Some(chunk) = self.next_chunk(request, &mut body, &mut left).await? {
                    buffer.extend_from_slice(&chunk);
                }
                buffer.into()
            }
        };
        self.return_idle(connection);
        Ok(Response { status, headers, body: response_body })
    }

    /// Opens a WebSocket. If the server rejects the upgrade, the inner error is its response.
    pub(crate) async fn websocket(&self, request: &Request) -> Result<Result<WebSocket, Response>, Error> {
        // The query contains a secret, so log only the path.
        let path = request.path().split('?').next().unwrap_or_default();
        tracing::debug!("{}: opening WebSocket {path}", self.endpoint);
        self.with_timeout(request, async {
            let stream = self.connect().await.inspect_err(|_| self.record_loss())?;
            let websocket_error =
                |source| Error::WebSocket { request: request.to_string(), source: Box::new(source) };
            // The scheme only affects the handshake. The underlying stream already uses TLS where required.
            let http = format!("ws://{}{}", self.host(), request.path())
                .into_client_request()
                .map_err(websocket_error)?;
            let config = WebSocketConfig::default()
                .max_message_size(Some(MAX_MESSAGE_BYTES))
                .max_frame_size(Some(MAX_MESSAGE_BYTES));
            let stream = DrainingStream::new(stream, matches!(self.endpoint, Endpoint::Unix(_)));
            match tokio_tungstenite::client_async_with_config(http, stream, Some(config)).await {
                Ok((socket, _)) => Ok(Ok(socket)),
                Err(tungstenite::Error::Http(response)) => {
                    let (parts, body) = response.into_parts();
                    Ok(Err(Response {
                        status: parts.status,
                        headers: parts.headers,
                        body: body.unwrap_or_default().into(),
                    }))
                }
                Err(source) => {
                    self.record_loss();
                    Err(websocket_error(source))
                }
            }
        })
        .await
    }

    /// Sends a request that upgrades its connection, writes `message`, and waits until the server closes the connection.
    pub(crate) async fn await_close(&self, request: &Request, message: &[u8]) -> io::Result<()> {
        let (_connection, response) = self.send_head(request).await.map_err(io::Error::other)?;
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await.map_err(io::Error::other)?);
        stream.write_all(message).await?;
        stream.flush().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    }

    /// Opens a new connection that is not part of the pool.
    async fn connect(&self) -> Result<Box<dyn Stream>, Error> {
        let failed = |source| Error::Connect { endpoint: self.endpoint.to_string(), source };
        match &self.endpoint {
            Endpoint::Unix(path) => Ok(Box::new(UnixStream::connect(path).await.map_err(failed)?)),
            Endpoint::Https { address, .. } => {
                let proxies = Proxies::from_environment();
                let tcp = Box::pin(dial::connect_or_tunnel(address, &proxies)).await.map_err(failed)?;
                let Some(tls) = &self.tls else {
                    return Err(failed(io::Error::other("TLS is not configured for this endpoint")));
                };
                Ok(Box::new(tls.connect(tls::server_name(address), tcp).await.map_err(failed)?))
            }
        }
    }

    async fn with_timeout<T>(
        &self,
        request: &Request,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        match tokio::time::timeout(request.timeout(), work).await {
            Ok(done) => done,
            Err(_) => {
                self.record_loss();
                Err(Error::Timeout { request: request.to_string(), after: request.timeout() })
            }
        }
    }

    /// Sends a request and reads the response headers.
    ///
    /// If the server has just closed a reused connection, the request is retried on a new connection. A retry happens
    /// only if the request is a `GET` or if the server cannot have received it.
    async fn send_head(
        &self,
        request: &Request,
    ) -> Result<(Connection<OutBody>, http::Response<hyper::body::Incoming>), Error> {
        let broken = |source| {
            self.record_loss();
            Error::Http { request: request.to_string(), source }
        };
        while let Some(mut connection) = self.take_idle().await {
            match connection.try_send(self.to_http(request).await?).await {
                Ok(response) => return Ok((connection, response)),
                Err(mut e) => {
                    let unsent = e.take_message().is_some();
                    if !unsent && request.method() != http::Method::GET {
                        return Err(broken(e.into_error()));
                    }
                    self.record_loss();
                }
            }
        }
        let mut connection = self.open_connection().await?;
        let http = self.to_http(request).await?;
        let response = connection.send(http).await.map_err(broken)?;
        Ok((connection, response))
    }

    async fn open_connection(&self) -> Result<Connection<OutBody>, Error> {
        let stream = self.connect().await.inspect_err(|_| self.record_loss())?;
        Connection::open(&self.endpoint, stream).await.map_err(|source| {
            self.record_loss();
            Error::Connect { endpoint: self.endpoint.to_string(), source: io::Error::other(source) }
        })
    }

    /// Reads the next chunk of a response body. Fails if the chunk is larger than `left`, the number of bytes that the
    /// size limit still allows.
    async fn next_chunk(
        &self,
        request: &Request,
        body: &mut hyper::body::Incoming,
        left: &mut u64,
    ) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|source| {
                self.record_loss();
                Error::Http { request: request.to_string(), source }
            })?;
            let Ok(chunk) = frame.into_data() else { continue };
            *left = left.checked_sub(chunk.len() as u64).ok_or_else(|| Error::TooLong {
                request: request.to_string(),
                limit_bytes: request.limit_bytes(),
            })?;
            return Ok(Some(chunk));
        }
        Ok(None)
    }

    /// Takes a usable idle connection from the pool.
    async fn take_idle(&self) -> Option<Connection<OutBody>> {
        loop {
            let (since, mut connection) = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop()?;
            if since.elapsed() < MAX_IDLE_TIME && connection.ready().await.is_ok() {
                return Some(connection);
            }
            self.record_loss();
        }
    }
    fn return_idle(&self, connection: Connection<OutBody>) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < MAX_IDLE {
            idle.push((Instant::now(), connection));
        }
    }
    fn record_loss(&self) {
        self.losses.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the `Host` header value. The engines ignore it, but HTTP/1.1 requires one.
    fn host(&self) -> &str {
        match &self.endpoint {
            Endpoint::Unix(_) => "localhost",
            Endpoint::Https { address, .. } => address,
        }
    }

    async fn to_http(&self, request: &Request) -> Result<http::Request<OutBody>, Error> {
        let mut builder = http::Request::builder()
            .method(request.method().clone())
            .uri(request.path())
            .header(http::header::HOST, self.host())
            .header(http::header::USER_AGENT, concat!("stead/", env!("CARGO_PKG_VERSION")));
        if let Some(etag) = request.etag() {
            builder = builder.header(http::header::IF_MATCH, etag.as_str());
        }
        for (name, value) in request.headers() {
            builder = builder.header(*name, value);
        }
        let body = match request.body() {
            Body::None => full(Bytes::new()),
            Body::Json(value) => {
                builder = builder.header(http::header::CONTENT_TYPE, "application/json");
                full(Bytes::from(value.to_string()))
            }
            Body::Raw(source) => {
                builder = builder.header(http::header::CONTENT_TYPE, "application/octet-stream");
                let (length, body) = open(source).await?;
                builder = builder.header(http::header::CONTENT_LENGTH, length);
                body
            }
            Body::Multipart(parts) => {
                builder = builder
                    .header(http::header::CONTENT_TYPE, format!("multipart/form-data; boundary={BOUNDARY}"));
                multipart(parts).await?
            }
            Body::Again { file, content_type } => {
                builder = builder.header(http::header::CONTENT_TYPE, content_type);
                let (length, body) = open(&Source::File(file.clone())).await?;
                builder = builder.header(http::header::CONTENT_LENGTH, length);
                body
            }
        };
        builder.body(body).map_err(|source| Error::Request { request: request.to_string(), source })
    }
}

fn full(bytes: Bytes) -> OutBody {
    Full::new(bytes).map_err(|never| match never {}).boxed()
}

/// Returns the length of a source in bytes, and a body that streams it.
async fn open(source: &Source) -> Result<(u64, OutBody), Error> {
    match source {
        Source::Bytes(bytes) => Ok((bytes.len() as u64, full(bytes.clone()))),
        Source::File(path) => {
            let (length, chunks) = open_file(path).await?;
            Ok((length, BodyExt::boxed(StreamBody::new(chunks.map(|c| c.map(Frame::data))))))
        }
    }
}

async fn open_file(
    path: &Path,
) -> Result<(u64, impl futures_util::Stream<Item = io::Result<Bytes>> + Send + Sync + use<>), Error> {
    let failed = |source| Error::File { path: path.display().to_string(), source };
    let file = tokio::fs::File::open(path).await.map_err(failed)?;
    let length = file.metadata().await.map_err(failed)?.len();
    let chunks = stream::unfold(Some(file), |file| async {
        let mut file = file?;
        let mut buffer = bytes::BytesMut::with_capacity(CHUNK);
        match file.read_buf(&mut buffer).await {
            Ok(0) => None,
            Ok(_) => Some((Ok(buffer.freeze()), Some(file))),
            Err(e) => Some((Err(e), None)),
        }
    });
    Ok((length, SyncStream(Mutex::new(Box::pin(chunks)))))
}

/// Makes a stream `Sync`, as hyper's boxed body requires. The lock is never contended, because polling takes `&mut
/// self`.
struct SyncStream<S>(Mutex<Pin<Box<S>>>);

impl<S: futures_util::Stream> futures_util::Stream for SyncStream<S> {
    type Item = S::Item;
    fn poll_next(mut self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<Option<S::Item>> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll_next(context)
    }
}

async fn multipart(parts: &[Part]) -> Result<OutBody, Error> {
    let mut pieces: Vec<Pin<Box<dyn futures_util::Stream<Item = io::Result<Bytes>> + Send + Sync>>> =
        Vec::new();
    let text = |s: String| stream::iter([Ok(Bytes::from(s))]);
    for part in parts {
        pieces.push(Box::pin(text(part_head(part))));
        match &part.source {
            Source::Bytes(bytes) => pieces.push(Box::pin(stream::iter([Ok(bytes.clone())]))),
            Source::File(path) => pieces.push(Box::pin(open_file(path).await?.1)),
        }
        pieces.push(Box::pin(text("\r\n".into())));
    }
    pieces.push(Box::pin(text(format!("--{BOUNDARY}--\r\n"))));
    Ok(BodyExt::boxed(StreamBody::new(stream::iter(pieces).flatten().map(|c| c.map(Frame::data)))))
}

/// Formats the headers of a multipart part. Quotes, backslashes and newlines in the file name are replaced with `_`.
fn part_head(part: &Part) -> String {
    let name = part.file_name.replace(['"', '\\', '\r', '\n'], "_");
    format!(
        "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{}\"; filename=\"{name}\"\r\n\
         Content-Type: application/octet-stream\r\n\r\n",
        part.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::SinkExt;

    async fn bytes_of(body: OutBody) -> Vec<u8> {
        body.collect().await.unwrap().to_bytes().to_vec()
    }

    /// Covers the two cases in which the server closes the connection after a ping. If it closes before the client
    /// replies, the client's write fails. If it closes without reading the reply, the client's next read gets a
    /// connection reset.
    #[tokio::test]
    async fn output_after_a_ping_survives_a_hang_up() {
        use tokio_tungstenite::tungstenite::{Message, protocol::Role};
        for reads_before_close in [false, true] {
            let (ours, theirs) = UnixStream::pair().unwrap();
            let ours: Box<dyn Stream> = Box::new(ours);
            let mut client =
                WebSocket::from_raw_socket(DrainingStream::new(ours, true), Role::Client, None).await;
            let mut server = WebSocketStream::from_raw_socket(theirs, Role::Server, None).await;
            let ping = || Message::Ping(Bytes::from_static(b"still there?"));
            server.send(ping()).await.unwrap();
            server.send(Message::Binary(Bytes::from_static(b"first"))).await.unwrap();
            if reads_before_close {
                assert_eq!(client.next().await.unwrap().unwrap(), ping());
                assert_eq!(client.next().await.unwrap().unwrap(), Message::Binary("first".into()));
            }
            server.send(ping()).await.unwrap();
            server.send(Message::Binary(Bytes::from_static(b"last"))).await.unwrap();
            drop(server);
            let mut output = Vec::new();
            while let Some(message) = client.next().await {
                match message {
                    Ok(Message::Binary(bytes)) => output.extend_from_slice(&bytes),
                    Ok(Message::Ping(_)) => {}
                    Err(tungstenite::Error::Protocol(
                        tungstenite::error::ProtocolError::ResetWithoutClosingHandshake,
                    )) => break,
                    other => panic!("{other:?}"),
                }
            }
            let expected: &[u8] = if reads_before_close { b"last" } else { b"firstlast" };
            assert_eq!(output, expected);
            // Further writes are discarded.
            client.send(Message::Binary(Bytes::from_static(b"input"))).await.ok();
        }
    }

    #[tokio::test]
    async fn multipart_streams_files() {
        let file = std::env::temp_dir().join(format!("stead-incus-part-{}", std::process::id()));
        std::fs::write(&file, vec![7u8; CHUNK + 5]).unwrap();
        let body = multipart(&[
            Part {
                name: "metadata",
                file_name: "a\"b".into(),
                source: Source::Bytes(Bytes::from_static(b"META")),
            },
            Part { name: "rootfs", file_name: "r".into(), source: Source::File(file.clone()) },
        ])
        .await
        .unwrap();
        let bytes = bytes_of(body).await;
        std::fs::remove_file(&file).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        assert!(text.starts_with(&format!(
            "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"metadata\"; filename=\"a_b\"\r\n"
        )));
        assert!(text.contains("\r\n\r\nMETA\r\n--"));
        assert!(text.ends_with(&format!("\r\n--{BOUNDARY}--\r\n")));
        assert_eq!(bytes.iter().filter(|b| **b == 7).count(), CHUNK + 5);
    }

    #[tokio::test]
    async fn error_names_the_missing_socket() {
        let t = Transport::new(Endpoint::Unix("/nowhere/unix.socket".into())).unwrap();
        let e = t.send(&Request::get("/1.0")).await.unwrap_err();
        assert_eq!(e.to_string(), "cannot connect to /nowhere/unix.socket");
        assert!(e.is_unreachable());
    }

    /// Starts a server that responds to every request. Returns a counter of the connections that it has accepted.
    fn server(socket: &Path) -> Arc<AtomicU64> {
        use std::io::{BufRead, BufReader, Write};
        let listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let connections = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&connections);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                count.fetch_add(1, Ordering::Relaxed);
                std::thread::spawn(move || {
                    let mut out = stream.try_clone().unwrap();
                    for line in BufReader::new(stream).lines().map_while(Result::ok) {
                        if line.is_empty()
                            && out.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").is_err()
                        {
                            return;
                        }
                    }
                });
            }
        });
        connections
    }

    #[tokio::test]
    async fn connection_is_reused_until_it_has_been_idle_too_long() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("unix.socket");
        let connections = server(&socket);
        let t = Transport::new(Endpoint::Unix(socket)).unwrap();
        for _ in 0..3 {
            t.send(&Request::get("/1.0")).await.unwrap();
        }
        assert_eq!((connections.load(Ordering::Relaxed), t.losses()), (1, 0));
        for (since, _) in t.idle.lock().unwrap().iter_mut() {
            *since -= MAX_IDLE_TIME;
        }
        t.send(&Request::get("/1.0")).await.unwrap();
        // A connection that was idle for too long counts as lost, because the server may have restarted in the
        // meantime.
        assert_eq!((connections.load(Ordering::Relaxed), t.losses()), (2, 1));
    }

    #[test]
    fn debug_output_omits_the_key() {
        let i = Identity { certificate_pem: "C".into(), key_pem: "SECRET".into() };
        assert!(!format!("{i:?}").contains("SECRET"));
    }
}
