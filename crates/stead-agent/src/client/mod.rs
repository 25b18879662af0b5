//! Client for the agent API. Each [`Client`] talks to one node.
//!
//! This module defines the requests, and [`transport`] manages their connections. Reaching the node's network is left
//! to a [`Dial`] implementation.

mod transport;
mod upload;

use crate::{
    error::ClientError,
    exec::{ExecInput, ExecSession},
    frame,
    frame::{Frame, FrameError},
    query, tls,
    tls::Identity,
};
use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use hyper::{
    Request, StatusCode,
    body::{Body as _, Incoming},
    header,
};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use std::{
    collections::BTreeMap,
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use stead_core::NodeName;
use stead_spec::{
    agent::{
        Access, AccessRequest, EngineStatus, ExecRequest, FaultOutcome, FaultRequest, InstallKeysRequest,
        InstanceStatus, JoinRequest, JoinTokenRequest, NewKeysRequest, NodeStatus, Readiness,
        ReconcileReport, ReconcileRequest, RemoveMemberRequest, RenewalRequest, ResetRequest,
        RestoreMemberRequest, ResumeRequest, StopRequest, Token, WipeRequest, WipeStatus,
    },
    node::SharedRoute,
};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;
use transport::{Closing, Sender, empty};

pub type DialFuture<'a> = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send + 'a>>;

/// Opens TCP connections to nodes, e.g. from another network namespace.
pub trait Dial: Send + Sync {
    /// Connects to `address`. The caller applies the timeout.
    fn dial(&self, address: SocketAddr) -> DialFuture<'_>;

    /// How much longer than a direct connection this one may take to carry its first byte.
    fn setup_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Connects from the current network namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct DirectDialer;

impl Dial for DirectDialer {
    fn dial(&self, address: SocketAddr) -> DialFuture<'_> {
        Box::pin(TcpStream::connect(address))
    }
}

/// Longer than a node allows itself: 10 minutes to copy the database, and 5 to start its API server.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(20 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for the TCP connection and the TLS handshake.
    pub connect: Duration,
    /// Timeout for the response to a short request, or for the headers of a streaming response.
    pub request: Duration,
    /// Timeout for engine operations, such as creating a token or joining and removing members.
    pub engine: Duration,
    /// Timeout for the response to `put_files`, counted from the end of the upload.
    pub unpack: Duration,
    /// How long a command or a file transfer waits for a node that already runs as many as it can.
    pub busy: Duration,
}

impl Default for Timeouts {
    /// The engine and unpack timeouts are long because emulated nodes are slow.
    fn default() -> Self {
        let engine = Duration::from_secs(180);
        Self {
            connect: Duration::from_secs(3),
            request: Duration::from_secs(10),
            engine,
            unpack: engine,
            busy: engine,
        }
    }
}

/// Client for one node's agent. Clones share the idle connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    timeouts: Timeouts,
    /// See [`Client::rejecting`].
    revoked: Arc<BTreeMap<NodeName, u64>>,
}

struct Inner {
    node: NodeName,
    address: SocketAddr,
    name: ServerName<'static>,
    tls: TlsConnector,
    dialer: Arc<dyn Dial>,
    idle: Mutex<Vec<Sender>>,
    /// See [`Client::certificate_expiry`]. 0 before the first connection.
    expires_s: AtomicU64,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("node", &self.inner.node)
            .field("address", &self.inner.address)
            .finish_non_exhaustive()
    }
}

/// A streaming response body: log output or a tar archive.
#[derive(Debug)]
pub struct Chunks {
    operation: &'static str,
    client: Client,
    body: Incoming,
}

impl Chunks {
    /// Returns the next chunk, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// Returns [`ClientError::Unreachable`] if the stream is truncated.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, ClientError> {
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await.transpose()
    }
}

impl Stream for Chunks {
    type Item = Result<Bytes, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => return Poll::Ready(None),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Poll::Ready(Some(Ok(data)));
                    }
                }
                Some(Err(error)) => {
                    return Poll::Ready(Some(Err(self.client.transport_error(self.operation, error))));
                }
            }
        }
    }
}

/// Returns a function that recognises an agent without the route.
fn or_unsupported(operation: &'static str) -> impl FnOnce(ClientError) -> ClientError {
    move |error| match error {
        ClientError::Status { code: 404, node, .. } => ClientError::Unsupported { operation, node },
        other => other,
    }
}

impl Client {
    /// Creates a client for `node` at `address`. The client connects on the first request.
    pub fn new(
        identity: &Identity,
        node: &NodeName,
        address: SocketAddr,
        dialer: Arc<dyn Dial>,
    ) -> Result<Self, ClientError> {
        let fail = |source| ClientError::Identity { node: node.clone(), source };
        let config = tls::client_config(identity).map_err(fail)?;
        Ok(Self {
            inner: Arc::new(Inner {
                node: node.clone(),
                address,
                name: tls::server_name(node).map_err(fail)?,
                tls: TlsConnector::from(config),
                dialer,
                idle: Mutex::default(),
                expires_s: AtomicU64::new(0),
            }),
            timeouts: Timeouts::default(),
            revoked: Arc::default(),
        })
    }
    /// Makes the client reject each of these nodes' certificates that was valid at the given Unix time, or earlier.
    pub fn rejecting(self, revoked: BTreeMap<NodeName, u64>) -> Self {
        Self { revoked: Arc::new(revoked), ..self }
    }
    /// Creates a client for another node of the same cluster. This reuses the identity and the dialer, so it is cheaper
    /// than [`Client::new`].
    pub fn for_node(&self, node: &NodeName, address: SocketAddr) -> Result<Self, ClientError> {
        let name =
            tls::server_name(node).map_err(|source| ClientError::Identity { node: node.clone(), source })?;
        let (tls, dialer) = (self.inner.tls.clone(), Arc::clone(&self.inner.dialer));
        let inner = Inner {
            node: node.clone(),
            address,
            name,
            tls,
            dialer,
            idle: Mutex::default(),
            expires_s: AtomicU64::new(0),
        };
        Ok(Self { inner: Arc::new(inner), ..self.clone() })
    }
    /// Returns a client that shares this client's connections but uses different timeouts.
    pub fn with_timeouts(&self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self.clone() }
    }
    pub fn node(&self) -> &NodeName {
        &self.inner.node
    }

    /// Returns when the certificate that the node presented on the latest connection expires, in Unix seconds.
    pub fn certificate_expiry(&self) -> Option<u64> {
        Some(self.inner.expires_s.load(Ordering::Relaxed)).filter(|expires_s| *expires_s > 0)
    }

    /// Returns `None` if a request takes longer than `limit` plus the [setup time](Dial::setup_time) of a connection.
    pub async fn within<T>(&self, limit: Duration, request: impl Future<Output = T>) -> Option<T> {
        let mut request = pin!(request);
        match timeout(limit, &mut request).await {
            Ok(response) => Some(response),
            Err(_) => timeout(self.inner.dialer.setup_time(), request).await.ok(),
        }
    }

    /// Returns the node's status as the agent last observed it.
    pub async fn status(&self) -> Result<NodeStatus, ClientError> {
        self.get("read status", "/v1/status").await
    }

    /// Streams a service's log, or the node's own log if `service` is `None`.
    ///
    /// `tail` limits the output to the last N lines. With `follow`, the stream stays open until it is dropped.
    ///
    /// # Errors
    /// The agent responds with 404 for an unknown service, and lists the existing services in the hint.
    pub async fn logs(
        &self,
        service: Option<&str>,
        tail: Option<u64>,
        follow: bool,
    ) -> Result<Chunks, ClientError> {
        let mut target =
            format!("/v1/logs?service={}&follow={follow}", query::encode(service.unwrap_or("node")));
        if let Some(lines) = tail {
            target.push_str(&format!("&tail={lines}"));
        }
        self.stream("read logs", &target).await
    }

    /// Starts a command on the node.
    ///
    /// A command that cannot be executed is not an error: it exits with code 126 or 127.
    ///
    /// # Errors
    /// Returns [`ClientError::TooLong`] if the request does not fit in one frame.
    pub async fn exec(&self, request: &ExecRequest) -> Result<ExecSession, ClientError> {
        let operation = "run a command";
        // Log only the program name, because the arguments may come from the user and contain secrets.
        tracing::debug!("{}: running {}", self.node(), request.command.first().map_or("", String::as_str));
        let first = Frame::Request(request.clone());
        // Check the size before connecting, so that the node does not wait for a frame that never arrives.
        if let Err(FrameError::TooLong { length }) = frame::encode(&first, &mut BytesMut::new()) {
            return Err(ClientError::TooLong { operation, node: self.node().clone(), length });
        }
        let request = || async {
            let head = Request::post("/v1/exec")
                .header(header::CONNECTION, "upgrade")
                .header(header::UPGRADE, "stead-exec");
            let upgrade = self.build(operation, head, empty())?;
            let mut sender = self.connect_closing(operation, Closing::Abort).await?;
            self.send(operation, &mut sender, upgrade, self.timeouts.request).await
        };
        let response = self.when_free(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(
                self.protocol(operation, format!("expected HTTP status 101, got {}", response.status()))
            );
        }
        let upgraded =
            hyper::upgrade::on(response).await.map_err(|error| self.transport_error(operation, error))?;
        let mut session = ExecSession::new(TokioIo::new(upgraded));
        let input: &mut ExecInput = session.input();
        input.send(&first).await.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => self.protocol(operation, error),
            _ => self.unreachable(operation, error),
        })?;
        Ok(session)
    }

    /// Streams a tar archive of the file or directory at `path`. The top-level entry is named after the last component
    /// of `path`.
    ///
    /// # Errors
    /// The agent responds with 404 if the path does not exist.
    pub async fn get_files_stream(&self, path: &str) -> Result<Chunks, ClientError> {
        let target = format!("/v1/files?path={}", query::encode(path));
        self.when_free(|| self.stream("read files", &target)).await
    }

    /// Writes a tar archive of the file or directory at `path` to `writer`, and returns its size in bytes.
    ///
    /// # Errors
    /// Returns [`ClientError::Local`] if `writer` fails.
    pub async fn get_files(
        &self,
        path: &str,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<u64, ClientError> {
        let local =
            |source| ClientError::Local { operation: "read files", node: self.node().clone(), source };
        let mut chunks = self.get_files_stream(path).await?;
        let mut total = 0;
        while let Some(chunk) = chunks.next_chunk().await? {
            writer.write_all(&chunk).await.map_err(local)?;
            total += chunk.len() as u64;
        }
        writer.flush().await.map_err(local)?;
        Ok(total)
    }

    /// Returns whether `path` is a directory or a symlink to one. Returns false if the path does not exist.
    pub async fn is_directory(&self, path: &str) -> Result<bool, ClientError> {
        // "PATH/." resolves only for directories. Dropping the stream makes the node stop packing immediately.
        match self.get_files_stream(&format!("{}/.", path.trim_end_matches('/'))).await {
            Ok(_) => Ok(true),
            Err(ClientError::Status { code: 400 | 404, .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Injects a fault into the node, or ends one.
    pub async fn fault(&self, request: &FaultRequest) -> Result<FaultOutcome, ClientError> {
        let operation = "change a fault";
        self.post(operation, "/v1/fault", request, self.timeouts.request).await.map_err(|error| match error {
            // The agent has the route, but not this kind of fault.
            ClientError::Status { code: 400, node, body, .. } if body.error.contains("unknown variant") => {
                ClientError::Unsupported { operation, node }
            }
            other => or_unsupported(operation)(other),
        })
    }
    /// Sets a VM's clock, and reseeds its random number generator.
    pub async fn resume(&self, request: &ResumeRequest) -> Result<(), ClientError> {
        let operation = "resume from a snapshot";
        self.post_empty(operation, "/v1/resume", request, self.timeouts.request)
            .await
            .map_err(or_unsupported(operation))
    }
    /// Replaces the topology's routes. Requires a node whose status has `routes`.
    pub async fn set_routes(&self, routes: &[SharedRoute]) -> Result<(), ClientError> {
        self.post_empty("set the routes", "/v1/routes", &routes, self.timeouts.request).await
    }

    /// Makes the node use a renewed certificate for new connections.
    pub async fn renew_certificate(&self, request: &RenewalRequest) -> Result<(), ClientError> {
        self.post_empty("renew the certificate", "/v1/certificate", request, self.timeouts.unpack).await
    }

    /// Queries the engine's current status. In contrast, [`Self::status`] returns the last observed status.
    ///
    /// # Errors
    /// The agent responds with 404 if the node has no engine.
    pub async fn engine(&self) -> Result<EngineStatus, ClientError> {
        self.get("read the engine status", "/v1/engine").await
    }
    /// Creates a one-time join token for a new member.
    ///
    /// # Errors
    /// Like all engine operations, fails with status 502 if the engine rejects the request.
    pub async fn join_token(&self, request: &JoinTokenRequest) -> Result<Token, ClientError> {
        if request.replaces {
            self.require_current_protocol("replace a member").await?;
        }
        self.post("create a join token", "/v1/engine/join-token", request, self.timeouts.engine).await
    }
    /// Joins the node to a cluster, and waits until it is a member.
    pub async fn join(&self, request: &JoinRequest) -> Result<EngineStatus, ClientError> {
        self.post("join the cluster", "/v1/engine/join", request, self.timeouts.engine).await
    }
    /// Returns the settings that the engine's standard client (such as `incus` or `kubectl`) needs, and makes the
    /// engine trust that client's certificate.
    pub async fn access(&self, request: &AccessRequest) -> Result<Access, ClientError> {
        self.post("get engine credentials", "/v1/engine/access", request, self.timeouts.engine).await
    }
    /// Removes another member from the engine's cluster.
    pub async fn remove_member(&self, request: &RemoveMemberRequest) -> Result<(), ClientError> {
        self.require_current_protocol("remove a member").await?;
        self.post_empty("remove a member", "/v1/engine/remove", request, self.timeouts.engine).await
    }
    /// Returns the reasons why removing a member would lose data. Changes nothing.
    ///
    /// # Errors
    /// The agent of an older image responds with 404.
    pub async fn check_removal(&self, request: &RemoveMemberRequest) -> Result<Vec<String>, ClientError> {
        self.post("check a member", "/v1/engine/check-removal", request, self.timeouts.engine).await
    }
    /// Restores a member after an interrupted removal.
    pub async fn restore_member(&self, request: &RestoreMemberRequest) -> Result<(), ClientError> {
        self.post_empty("restore a member", "/v1/engine/restore", request, self.timeouts.engine).await
    }
    /// Makes the engine write a cluster backup to [`stead_spec::agent::BACKUP`] in the engine's state directory.
    pub async fn back_up(&self) -> Result<(), ClientError> {
        self.post_empty("create a backup", "/v1/engine/backup", &(), BACKUP_TIMEOUT).await
    }
    /// Resets the node's cluster membership, or recreates its cluster from a backup.
    pub async fn reset(&self, request: &ResetRequest) -> Result<(), ClientError> {
        let limit = if request.from_backup { BACKUP_TIMEOUT } else { self.timeouts.engine };
        self.post_empty("reset the engine", "/v1/engine/reset", request, limit).await
    }
    /// Makes a Kubernetes control plane generate new keys. Returns each member's token for [`Self::install_keys`].
    pub async fn new_keys(&self, request: &NewKeysRequest) -> Result<BTreeMap<NodeName, Token>, ClientError> {
        self.post("generate new keys", "/v1/engine/new-keys", request, self.timeouts.engine).await
    }
    /// Performs one stage of replacing the Kubernetes keys, and waits until the member is online again.
    pub async fn install_keys(&self, request: &InstallKeysRequest) -> Result<(), ClientError> {
        self.post_empty("install new keys", "/v1/engine/install-keys", request, BACKUP_TIMEOUT).await
    }
    /// Stops the node's workloads until its next boot. Call this on every node before shutting any of them down.
    pub async fn stop_workloads(&self) -> Result<(), ClientError> {
        self.post_empty("stop the workloads", "/v1/engine/rest", &(), self.timeouts.engine).await
    }
    /// Stops the services of an Incus or LXD node until its next boot, and returns once they have exited. The node stays
    /// on the network.
    ///
    /// # Errors
    /// Fails for other engines. The agent of an older image responds with 404.
    pub async fn stop_services(&self, request: &StopRequest) -> Result<(), ClientError> {
        self.post_empty("stop the services", "/v1/engine/stop-services", request, self.timeouts.engine).await
    }
    /// Makes a Kubernetes control plane apply the built-in add-ons and the request.
    ///
    /// # Errors
    /// The agent of an older image responds with 404, as it does for [`Self::readiness`].
    pub async fn reconcile(&self, request: &ReconcileRequest) -> Result<ReconcileReport, ClientError> {
        self.post("apply the manifests", "/v1/engine/reconcile", request, self.timeouts.engine).await
    }
    /// Checks whether a Kubernetes node can run workloads.
    pub async fn readiness(&self) -> Result<Readiness, ClientError> {
        self.get("check the readiness", "/v1/engine/readiness").await
    }
    /// Lists the instances on all cluster members.
    pub async fn instances(&self) -> Result<Vec<InstanceStatus>, ClientError> {
        self.get("list instances", "/v1/engine/instances").await
    }
    /// Lists the disks of a server, and the progress of wiping them.
    pub async fn wipe_status(&self) -> Result<WipeStatus, ClientError> {
        self.get("read the disks to wipe", "/v1/wipe").await
    }
    /// Starts wiping a server's disks, unless that has already started.
    pub async fn wipe(&self, request: &WipeRequest) -> Result<(), ClientError> {
        self.post_empty("wipe the disks", "/v1/wipe", request, self.timeouts.request).await
    }
    /// Reboots the node. Returns as soon as the reboot has started.
    pub async fn reboot(&self, request: &StopRequest) -> Result<(), ClientError> {
        self.post_empty("reboot", "/v1/reboot", request, self.timeouts.request).await
    }
    /// Shuts the node down. Returns as soon as the shutdown has started.
    pub async fn shutdown(&self, request: &StopRequest) -> Result<(), ClientError> {
        self.post_empty("shut down", "/v1/shutdown", request, self.timeouts.request).await
    }
}
