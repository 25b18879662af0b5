//! Connection handling for the agent client: timeouts, connection reuse and error classification.
//!
//! Short read-only requests reuse idle connections. Requests that stream or change state open a new connection.

use super::{Chunks, Client, Inner};
use crate::error::{ClientError, find};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, header};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    error::Error as StdError,
    io,
    ops::Range,
    sync::{PoisonError, atomic::Ordering},
    time::{Duration, Instant},
};
use stead_http::{
    client::{Connection, read_body},
    proxy::set_keepalive,
};
use stead_spec::agent::{ErrorBody, FIRST_PROTOCOL, PROTOCOL, PROTOCOL_HEADER};
use tokio::{
    io::BufReader,
    net::TcpStream,
    time::{sleep, timeout},
};

/// Maximum size of a JSON response, in bytes. A node status with 500 timeline events is about 50 KiB, and the instance
/// list of a large cluster can reach a few MiB.
const MAX_RESPONSE: usize = 16 << 20;
/// Maximum number of idle connections: one for a poller and one for other requests.
const MAX_IDLE: usize = 2;
/// The error with which every agent answers a request for a route that it does not have.
const NO_ROUTE: &str = "no such path in the agent API";
/// Response timeout on a reused connection. It is short because the node may be gone, and a retry is cheap.
const REUSED_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a busy node is asked again. It grows with the time that has been waited.
const BUSY_PAUSE: Range<Duration> = Duration::from_millis(20)..Duration::from_secs(1);

/// How a connection closes when it is dropped or this process is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Closing {
    /// Closes after all sent data has been delivered.
    Orderly,
    /// Resets the connection immediately. `exec` needs this: if the command does not read its standard input, the node
    /// stops reading too, and never sees a FIN that is queued behind unsent data.
    Abort,
}

pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;
pub(super) type Sender = Connection<Body>;

impl Client {
    /// Sends a short read-only request, reusing an idle connection if one is available.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        target: &str,
    ) -> Result<T, ClientError> {
        let time_limit = self.timeouts.request;
        if let Some(mut sender) = self.take_idle() {
            let request = self.build(operation, Request::get(target), empty())?;
            match self.fetch(operation, &mut sender, request, time_limit.min(REUSED_TIMEOUT)).await {
                Ok(value) => {
                    self.return_idle(sender);
                    return Ok(value);
                }
                // The node may have closed the connection or rebooted. Retry on a new connection.
                Err(error) if error.is_unreachable() => {}
                Err(error) => return Err(error),
            }
        }
        let request = self.build(operation, Request::get(target), empty())?;
        let mut sender = self.connect(operation).await?;
        let value = self.fetch(operation, &mut sender, request, time_limit).await?;
        self.return_idle(sender);
        Ok(value)
    }

    pub(super) async fn post<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        target: &str,
        message: &impl Serialize,
        time_limit: Duration,
    ) -> Result<T, ClientError> {
        let request = self.build_post(operation, target, message)?;
        let mut sender = self.connect(operation).await?;
        self.fetch(operation, &mut sender, request, time_limit).await
    }

    pub(super) async fn post_empty(
        &self,
        operation: &'static str,
        target: &str,
        message: &impl Serialize,
        time_limit: Duration,
    ) -> Result<(), ClientError> {
        let request = self.build_post(operation, target, message)?;
        let mut sender = self.connect(operation).await?;
        self.send(operation, &mut sender, request, time_limit).await.map(drop)
    }

    pub(super) async fn stream(&self, operation: &'static str, target: &str) -> Result<Chunks, ClientError> {
        let request = self.build(operation, Request::get(target), empty())?;
        let mut sender = self.connect(operation).await?;
        let response = self.send(operation, &mut sender, request, self.timeouts.request).await?;
        Ok(Chunks { operation, client: self.clone(), body: response.into_body() })
    }

    /// Repeats a request while the node refuses it for being busy. No connection is held in between, because their number is
    /// limited too.
    pub(super) async fn when_free<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, ClientError> {
        let began = Instant::now();
        loop {
            match Box::pin(request()).await {
                Err(ClientError::Status { code: 503, body, .. }) if began.elapsed() < self.timeouts.busy => {
                    tracing::debug!("{}: waiting, because {}", self.node(), body.error);
                    sleep((began.elapsed() / 4).clamp(BUSY_PAUSE.start, BUSY_PAUSE.end)).await;
                }
                result => return result,
            }
        }
    }

    /// Fails if the agent has an earlier protocol, in which it would ignore the options that protect a member's instances.
    pub(super) async fn require_current_protocol(&self, operation: &'static str) -> Result<(), ClientError> {
        let request = self.build(operation, Request::get("/v1/status"), empty())?;
        let mut sender = self.connect(operation).await?;
        let response = self.send(operation, &mut sender, request, self.timeouts.request).await?;
        if protocol_of(response.headers()) < PROTOCOL {
            return Err(ClientError::Unsupported { operation, node: self.node().clone() });
        }
        Ok(())
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.inner.idle.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(sender) = idle.pop() {
            if sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    fn return_idle(&self, sender: Sender) {
        let mut idle = self.inner.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < MAX_IDLE && !sender.is_closed() {
            idle.push(sender);
        }
    }

    pub(super) async fn connect(&self, operation: &'static str) -> Result<Sender, ClientError> {
        self.connect_closing(operation, Closing::Orderly).await
    }

    pub(super) async fn connect_closing(
        &self,
        operation: &'static str,
        closing: Closing,
    ) -> Result<Sender, ClientError> {
        let Inner { node, address, name, tls, dialer, expires_s, .. } = &*self.inner;
        let handshake = async {
            let tcp = dialer.dial(*address).await.map_err(|e| self.unreachable(operation, e))?;
            configure_socket(&tcp, closing).map_err(|e| self.unreachable(operation, e))?;
            let stream = tls
                .connect(name.clone(), BufReader::with_capacity(crate::tls::READ_BUFFER_BYTES, tcp))
                .await
                .map_err(|error| self.transport_error(operation, error))?;
            if let Some(validity) = stream.get_ref().1.peer_certificates().and_then(crate::tls::validity) {
                if self.revoked.get(node).is_some_and(|revoked_s| validity.start() <= revoked_s) {
                    let revoked = rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked);
                    return Err(self.transport_error(operation, revoked));
                }
                expires_s.store(*validity.end(), Ordering::Relaxed);
            }
            Connection::open(node, stream).await.map_err(|error| self.transport_error(operation, error))
        };
        self.within(self.timeouts.connect, Box::pin(handshake))
            .await
            .ok_or_else(|| self.unreachable(operation, io::ErrorKind::TimedOut.into()))?
    }

    /// Sends a request and decodes the JSON response.
    async fn fetch<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        sender: &mut Sender,
        request: Request<Body>,
        time_limit: Duration,
    ) -> Result<T, ClientError> {
        let exchange = async {
            let response = self.exchange(operation, sender, request).await?;
            let bytes = self.collect(operation, response.into_body()).await?;
            // Wait until the connection task has also seen the end of the response, so the connection can be reused.
            let _ = sender.ready().await;
            serde_json::from_slice(&bytes).map_err(|error| self.protocol(operation, error))
        };
        timeout(time_limit, exchange).await.unwrap_or_else(|_| Err(self.timed_out(operation, time_limit)))
    }

    pub(super) fn timed_out(&self, operation: &'static str, time_limit: Duration) -> ClientError {
        ClientError::Timeout { operation, node: self.node().clone(), time_limit }
    }

    /// Sends a request and waits for the response headers.
    pub(super) async fn send(
        &self,
        operation: &'static str,
        sender: &mut Sender,
        request: Request<Body>,
        time_limit: Duration,
    ) -> Result<Response<Incoming>, ClientError> {
        timeout(time_limit, self.exchange(operation, sender, request))
            .await
            .unwrap_or_else(|_| Err(self.timed_out(operation, time_limit)))
    }

    async fn exchange(
        &self,
        operation: &'static str,
        sender: &mut Sender,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        let response = sender.send(request).await.map_err(|error| self.transport_error(operation, error))?;
        self.check(operation, response).await
    }

    /// Converts a response with an error status or a newer protocol version into an error.
    pub(super) async fn check(
        &self,
        operation: &'static str,
        response: Response<Incoming>,
    ) -> Result<Response<Incoming>, ClientError> {
        // Check the version first, because a newer agent may use a different body format.
        let agent_version = protocol_of(response.headers());
        if agent_version > PROTOCOL {
            let node = self.node().clone();
            return Err(ClientError::Version { operation, node, agent_version, client_version: PROTOCOL });
        }
        let code = response.status();
        if code.is_success() || code == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        let bytes = self.collect(operation, response.into_body()).await?;
        let body = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| ErrorBody { error: format!("HTTP status {code}"), hint: None });
        if code == StatusCode::NOT_FOUND && body.error == NO_ROUTE {
            return Err(ClientError::Unsupported { operation, node: self.node().clone() });
        }
        Err(ClientError::Status { operation, node: self.node().clone(), code: code.as_u16(), body })
    }

    async fn collect(&self, operation: &'static str, body: Incoming) -> Result<Bytes, ClientError> {
        read_body(body, MAX_RESPONSE).await.map_err(|error| match error.downcast::<hyper::Error>() {
            Ok(error) => self.transport_error(operation, error),
            Err(too_large) => self.protocol(operation, too_large),
        })
    }

    pub(super) fn build(
        &self,
        operation: &'static str,
        head: http::request::Builder,
        body: Body,
    ) -> Result<Request<Body>, ClientError> {
        head.header(header::HOST, self.inner.node.as_str())
            .header(PROTOCOL_HEADER, PROTOCOL)
            .body(body)
            .map_err(|error| self.protocol(operation, error))
    }

    fn build_post(
        &self,
        operation: &'static str,
        target: &str,
        message: &impl Serialize,
    ) -> Result<Request<Body>, ClientError> {
        let json = serde_json::to_vec(message).map_err(|error| self.protocol(operation, error))?;
        let head = Request::builder()
            .method(Method::POST)
            .uri(target)
            .header(header::CONTENT_TYPE, "application/json");
        self.build(operation, head, Full::from(json).map_err(|never| match never {}).boxed_unsync())
    }

    pub(super) fn protocol(
        &self,
        operation: &'static str,
        source: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> ClientError {
        ClientError::Protocol { operation, node: self.node().clone(), source: source.into() }
    }

    pub(super) fn unreachable(&self, operation: &'static str, source: io::Error) -> ClientError {
        let Inner { node, address, .. } = &*self.inner;
        ClientError::Unreachable { operation, node: node.clone(), address: *address, source }
    }

    /// Classifies a transport failure as a TLS, connection or protocol error.
    ///
    /// With TLS 1.3, the node rejects a client certificate only after the client has finished its handshake. Any later
    /// read can therefore return a TLS error.
    pub(super) fn transport_error(
        &self,
        operation: &'static str,
        error: impl StdError + Send + Sync + 'static,
    ) -> ClientError {
        let Inner { node, address, .. } = &*self.inner;
        if let Some(tls) = find::<rustls::Error>(&error) {
            return ClientError::Tls {
                operation,
                node: node.clone(),
                address: *address,
                source: Box::new(tls.clone()),
            };
        }
        if let Some(io) = find::<io::Error>(&error) {
            return self.unreachable(operation, io::Error::new(io.kind(), error));
        }
        match find::<hyper::Error>(&error) {
            Some(http) if http.is_parse() || http.is_user() => self.protocol(operation, error),
            _ => self.unreachable(operation, io::Error::new(io::ErrorKind::ConnectionReset, error)),
        }
    }
}

/// Returns the protocol version announced in the headers.
fn protocol_of(headers: &http::HeaderMap) -> u32 {
    let value = headers.get(PROTOCOL_HEADER).and_then(|v| v.to_str().ok());
    value.and_then(|v| v.parse().ok()).unwrap_or(FIRST_PROTOCOL)
}

fn configure_socket(tcp: &TcpStream, closing: Closing) -> io::Result<()> {
    // Disable Nagle's algorithm, which would delay small requests and keystrokes.
    tcp.set_nodelay(true)?;
    // A killed VM does not close its connections. Keepalive probes detect this after 30 seconds.
    set_keepalive(tcp, Duration::from_secs(15), Duration::from_secs(5), 3)?;
    if closing == Closing::Abort {
        tcp.set_zero_linger()?;
    }
    Ok(())
}

pub(super) fn empty() -> Body {
    Full::default().map_err(|never| match never {}).boxed_unsync()
}
