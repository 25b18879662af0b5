//! The async client, which sends requests and parses the responses.
//!
//! Every method can return the errors of [`Client::send`]. Methods that wait for an operation can also return the
//! errors of [`Client::wait`]. Each method documents only its additional errors.

mod cluster;
mod cluster_group;
mod disks;
mod files;
mod identity;
mod images;
mod instances;
mod migration;
mod operations;
mod server;
mod shared_reads;
mod storage;

pub use images::fingerprint as image_fingerprint;

pub use crate::transport::Download;
pub use files::{FileKind, FileStat};
pub use images::CopySource;
pub use instances::MoveOutcome;
pub use operations::Operation;
pub use server::PingResponse;

use crate::{
    Dialect, ETag, Error, Feature, Request, Tagged, envelope,
    envelope::Envelope,
    requests,
    transport::{Endpoint, Response, Transport},
    types::{OperationStatus, Server},
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shared_reads::SharedReads;
use std::{sync::Arc, time::Duration};
use tokio::sync::Mutex;

/// Timeout for ordinary operations, such as forming a cluster, creating a pool or starting an instance.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for operations that transfer data, such as copies, moves and evacuations.
pub use crate::request::TRANSFER_TIMEOUT;

/// A client for one server, or for a cluster through one of its members. Clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
    shared_reads: Option<Arc<SharedReads>>,
}

#[derive(Debug)]
struct Inner {
    transport: Transport,
    dialect: Dialect,
    /// The cached response to `GET /1.0`, and the number of lost connections at the time it was fetched.
    server: Mutex<Option<(u64, Arc<Server>)>>,
}

impl Client {
    /// Creates a client. The client connects on the first request.
    ///
    /// # Errors
    /// Fails if the TLS identity is invalid.
    pub fn new(dialect: Dialect, endpoint: Endpoint) -> Result<Self, Error> {
        let transport = Transport::new(endpoint)?;
        Ok(Self {
            inner: Arc::new(Inner { transport, dialect, server: Mutex::new(None) }),
            shared_reads: None,
        })
    }
    /// Returns a client whose concurrent, identical reads share one request. A reply can then be slightly older than its
    /// read, so use this only where nothing is changed.
    #[must_use]
    pub fn sharing_reads(&self) -> Self {
        Self { shared_reads: Some(Arc::default()), ..self.clone() }
    }
    /// Connects to a server and detects whether it runs Incus or LXD.
    pub async fn discover(endpoint: Endpoint) -> Result<Self, Error> {
        let client = Self::new(Dialect::Incus, endpoint.clone())?;
        let server = client.server_info().await?;
        let dialect = match server.environment.server.as_str() {
            "lxd" => Dialect::Lxd,
            "incus" => Dialect::Incus,
            // The server does not reveal its name to untrusted clients, so detect Incus by an API extension that it
            // renamed when it forked from LXD.
            _ if server.has("dev_incus_events") => Dialect::Incus,
            _ => Dialect::Lxd,
        };
        if dialect == Dialect::Incus { Ok(client) } else { Self::new(dialect, endpoint) }
    }
    /// Returns the engine that this client talks to.
    pub fn dialect(&self) -> Dialect {
        self.inner.dialect
    }
    /// Returns the server's endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        self.inner.transport.endpoint()
    }
    pub(crate) fn transport(&self) -> &Transport {
        &self.inner.transport
    }

    /// Sends a request, and returns the response envelope and its ETag.
    ///
    /// # Errors
    /// - A transport error if the connection fails, the request times out or the response is too large.
    /// - [`Error::Extension`] or [`Error::Never`] if the server does not support a required feature.
    /// - [`Error::Changed`] if the object no longer matches the request's ETag.
    /// - [`Error::Api`] if the server rejects the request for another reason.
    pub async fn send(&self, request: &Request) -> Result<(Envelope, Option<ETag>), Error> {
        self.check_features(request).await?;
        let send = async {
            let response = self.inner.transport.send(request).await?;
            let etag = response.header(http::header::ETAG).map(ETag::new);
            Ok((parse_envelope(request, &response)?, etag))
        };
        match &self.shared_reads {
            Some(reads) if request.method() == http::Method::GET => Box::pin(reads.read(request, send)).await,
            _ => send.await,
        }
    }
    /// Fails if the server does not support a feature that the request requires.
    pub(crate) async fn check_features(&self, request: &Request) -> Result<(), Error> {
        for feature in request.needed() {
            self.require(*feature).await?;
        }
        Ok(())
    }

    /// Sends a request, and returns the response as `T` together with its ETag.
    ///
    /// # Errors
    /// Returns [`Error::Shape`] if the response is not a `T`, and [`Error::NoETag`] if it has no ETag.
    pub async fn fetch_tagged<T: DeserializeOwned>(&self, request: &Request) -> Result<Tagged<T>, Error> {
        let (envelope, etag) = self.send(request).await?;
        let etag = etag.ok_or_else(|| Error::NoETag { request: request.to_string() })?;
        Ok(Tagged { value: decode(request, into_metadata(envelope))?, etag })
    }
    /// Sends a request and returns the response as `T`.
    ///
    /// # Errors
    /// Returns [`Error::Shape`] if the response is not a `T`.
    pub async fn fetch<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Error> {
        decode(request, into_metadata(self.send(request).await?.0))
    }
    /// Sends a request and returns the response as a list. `null`, which Go writes for an empty list, is accepted.
    pub async fn list<T: DeserializeOwned>(&self, request: &Request) -> Result<Vec<T>, Error> {
        Ok(self.fetch::<Option<Vec<T>>>(request).await?.unwrap_or_default())
    }
    /// Sends a request without waiting for it to complete. Returns the background operation, if the server started one.
    pub async fn begin(&self, request: &Request) -> Result<Option<Operation>, Error> {
        Ok(match self.send(request).await?.0 {
            Envelope::Async { operation, metadata } => {
                Some(Operation { request: request.to_string(), path: operation, begun: metadata })
            }
            _ => None,
        })
    }
    /// Sends a request that must start a background operation. Returns the operation and its initial state.
    pub(crate) async fn start_operation(
        &self,
        request: &Request,
    ) -> Result<(Operation, OperationStatus), Error> {
        let (operation, metadata) = match self.send(request).await?.0 {
            Envelope::Async { operation, metadata } => (operation, metadata),
            _ => {
                let source = envelope::EnvelopeError::NoOperation;
                return Err(Error::Envelope { request: request.to_string(), source });
            }
        };
        let status = decode(request, metadata.clone())?;
        Ok((Operation { request: request.to_string(), path: operation, begun: metadata }, status))
    }
    /// Sends a request, and waits for the background operation if the server starts one.
    pub async fn run(&self, request: &Request, timeout: Duration) -> Result<Option<OperationStatus>, Error> {
        match self.begin(request).await? {
            Some(operation) => self.wait(&operation, timeout).await.map(Some),
            None => Ok(None),
        }
    }

    /// Sends a request whose response is not a JSON envelope, and returns the raw response.
    pub(crate) async fn raw(&self, request: &Request) -> Result<Response, Error> {
        self.check_features(request).await?;
        let response = self.inner.transport.send(request).await?;
        if response.status.is_success() { Ok(response) } else { Err(response_error(request, &response)) }
    }

    /// Returns the server's version, extensions and environment. The result is cached until a connection is lost,
    /// because a lost connection may mean that the server was upgraded.
    pub async fn server_info(&self) -> Result<Arc<Server>, Error> {
        let losses = self.inner.transport.losses();
        let mut cached = self.inner.server.lock().await;
        if let Some((cached_losses, server)) = &*cached
            && *cached_losses == losses
        {
            return Ok(Arc::clone(server));
        }
        let server = Arc::new(self.fetch_unchecked(&requests::server::get()).await?);
        *cached = Some((self.inner.transport.losses(), Arc::clone(&server)));
        Ok(server)
    }
    pub(crate) async fn invalidate_server_info(&self) {
        *self.inner.server.lock().await = None;
    }
    /// Like [`Self::fetch`], but skips the feature check. The feature check itself uses this method to fetch the
    /// server's extensions.
    async fn fetch_unchecked<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Error> {
        let response = self.inner.transport.send(request).await?;
        decode(request, into_metadata(parse_envelope(request, &response)?))
    }
    /// Returns whether the server supports `feature`.
    pub async fn has(&self, feature: Feature) -> Result<bool, Error> {
        match feature.extension(self.inner.dialect) {
            Some(extension) => Ok(self.server_info().await?.has(extension)),
            None => Ok(false),
        }
    }
    /// Checks that the server supports `feature`.
    ///
    /// # Errors
    /// Returns [`Error::Extension`] if the server is too old, and [`Error::Never`] if no version of its engine has the
    /// feature.
    pub async fn require(&self, feature: Feature) -> Result<(), Error> {
        let Some(extension) = feature.extension(self.inner.dialect) else {
            return Err(Error::Never { feature, dialect: self.inner.dialect });
        };
        if self.server_info().await?.has(extension) {
            Ok(())
        } else {
            Err(Error::Extension { feature, extension, endpoint: self.endpoint().to_string() })
        }
    }
}

/// Returns the error for a server that has no network address.
fn not_listening(client: &Client) -> Error {
    Error::Refused { subject: client.endpoint().to_string(), why: "does not listen on the network" }
}

fn into_metadata(envelope: Envelope) -> Value {
    match envelope {
        Envelope::Sync(metadata) | Envelope::Async { metadata, .. } => metadata,
        Envelope::Error { .. } => Value::Null,
    }
}

fn parse_envelope(request: &Request, response: &Response) -> Result<Envelope, Error> {
    match envelope::parse(&response.body) {
        Ok(Envelope::Error { .. }) => Err(response_error(request, response)),
        Ok(envelope) => Ok(envelope),
        Err(source) if response.status.is_success() => {
            Err(Error::Envelope { request: request.to_string(), source })
        }
        Err(_) => Err(response_error(request, response)),
    }
}

/// Converts an unsuccessful response into an error.
pub(crate) fn response_error(request: &Request, response: &Response) -> Error {
    let (code, message) = match envelope::parse(&response.body) {
        Ok(Envelope::Error { code, message }) if code != 0 => (code, message),
        Ok(Envelope::Error { message, .. }) => (response.status.as_u16(), message),
        _ => (
            response.status.as_u16(),
            response.status.canonical_reason().unwrap_or("no reason given").to_owned(),
        ),
    };
    match code {
        412 => Error::Changed { request: request.to_string() },
        _ => Error::Api { request: request.to_string(), code, message },
    }
}

pub(crate) fn decode<T: DeserializeOwned>(request: &Request, value: Value) -> Result<T, Error> {
    serde_json::from_value(value).map_err(|source| Error::Shape { request: request.to_string(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::StoragePool;

    #[test]
    fn null_is_an_empty_list() {
        let r = Request::get("/1.0/storage-pools");
        assert_eq!(decode::<Option<Vec<StoragePool>>>(&r, Value::Null).unwrap(), None);
        let pool = serde_json::json!([{ "name": "p", "driver": "dir", "config": null, "used_by": null }]);
        assert_eq!(decode::<Vec<StoragePool>>(&r, pool).unwrap()[0].used_by, Vec::<String>::new());
    }

    #[test]
    fn failed_precondition_has_its_own_error() {
        let response = |code: u16| Response {
            status: http::StatusCode::from_u16(code).unwrap(),
            headers: http::HeaderMap::new(),
            body: format!(r#"{{"type":"error","error":"E","error_code":{code}}}"#).into(),
        };
        let r = Request::get("/1.0/x");
        assert!(matches!(response_error(&r, &response(412)), Error::Changed { .. }));
        assert!(response_error(&r, &response(404)).is_not_found());
        // A response from a proxy or from a panicking server has no JSON envelope.
        let bare = Response { body: "<html>".into(), ..response(502) };
        assert_eq!(response_error(&r, &bare).to_string(), "GET /1.0/x failed (502): Bad Gateway");
    }
}
