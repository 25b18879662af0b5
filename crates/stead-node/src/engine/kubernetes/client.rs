//! A small JSON-over-HTTPS client for the Kubernetes API and etcd's gRPC gateway.
//!
//! It handles connections, timeouts and errors, and leaves paths and documents to the caller. A full client library
//! would be larger than the rest of `stead-node`.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, Response, body::Incoming, header};
use rustls_pki_types::ServerName;
use serde_json::Value;
use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use stead_agent::{Identity, tls};
use stead_http::client::{Connection, read_body};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;

/// Timeout for connecting, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a response. A busy API server takes a second or two.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum response size, in bytes. It must fit the pod list of a large cluster.
const MAX_RESPONSE: usize = 64 << 20;
/// Maximum size of a watch event, in bytes. etcd rejects objects over 1.5 MiB.
const MAX_EVENT: usize = 4 << 20;
/// Watches are restarted after this many seconds, so that a dead server is eventually detected.
const WATCH_SECONDS: u32 = 240;
/// Delay before a watch is restarted.
const WATCH_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The name under which the API server records the fields that Stead has applied.
pub const FIELD_MANAGER: &str = "stead";

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The server responded with an error status.
    #[error("{method} {path}: {message} ({code})")]
    Status { method: Method, path: String, code: u16, message: String },
    #[error("no response from {address} to {method} {path}")]
    NoResponse {
        method: Method,
        path: String,
        address: SocketAddr,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("cannot load the client certificate for {0}")]
    Identity(SocketAddr, #[source] Box<dyn std::error::Error + Send + Sync>),
}

impl ApiError {
    /// Returns the HTTP status, if the server responded.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Status { code, .. } => Some(*code),
            _ => None,
        }
    }
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(404)
    }
}

/// The type of a patch request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patch {
    /// JSON merge patch: keys are replaced, and `null` removes a key.
    Merge,
    /// Server-side apply as the field manager `stead`. Conflicts with other field managers are overridden.
    Apply,
}

/// Loads the client identity. It is called for each connection, because certificates are renewed at run time.
pub type Credentials = fn() -> Result<Identity, (PathBuf, io::Error)>;

/// A client for one server. Clones share one idle connection.
#[derive(Clone)]
pub struct ApiClient {
    address: SocketAddr,
    credentials: Credentials,
    idle: Arc<Mutex<Option<Connection>>>,
}

impl std::fmt::Debug for ApiClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiClient({})", self.address)
    }
}

impl ApiClient {
    /// Creates a client. The server's certificate must be valid for `address`.
    pub fn new(address: SocketAddr, credentials: Credentials) -> Self {
        Self { address, credentials, idle: Arc::default() }
    }

    /// Reads a resource or a list.
    pub async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.call(Method::GET, path, None, "").await
    }

    /// Reads plain text, such as a pod's log.
    pub async fn get_text(&self, path: &str) -> Result<String, ApiError> {
        let response = self.get(path).await?;
        Ok(response.as_str().map_or_else(|| response.to_string(), str::to_owned))
    }

    /// Creates a resource or invokes an action.
    pub async fn post(&self, path: &str, document: &Value) -> Result<Value, ApiError> {
        self.call(Method::POST, path, Some(document), "application/json").await
    }

    /// Replaces a resource.
    pub async fn put(&self, path: &str, document: &Value) -> Result<Value, ApiError> {
        self.call(Method::PUT, path, Some(document), "application/json").await
    }

    /// Patches a resource. [`Patch::Apply`] creates it if it is missing.
    pub async fn patch(&self, path: &str, patch: Patch, document: &Value) -> Result<Value, ApiError> {
        match patch {
            Patch::Merge => {
                self.call(Method::PATCH, path, Some(document), "application/merge-patch+json").await
            }
            Patch::Apply => {
                let path = format!("{path}?fieldManager={FIELD_MANAGER}&force=true");
                self.call(Method::PATCH, &path, Some(document), "application/apply-patch+yaml").await
            }
        }
    }

    /// Deletes a resource.
    pub async fn delete(&self, path: &str) -> Result<Value, ApiError> {
        self.call(Method::DELETE, path, None, "").await
    }

    async fn call(
        &self,
        method: Method,
        path: &str,
        document: Option<&Value>,
        media: &str,
    ) -> Result<Value, ApiError> {
        let body = document.map(|d| Bytes::from(d.to_string())).unwrap_or_default();
        let pooled = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        let can_retry = pooled.is_some() && method == Method::GET;
        let exchange = async |connection: Option<Connection>| {
            let mut connection = match connection.filter(|s| !s.is_closed()) {
                Some(connection) => connection,
                None => self.connect(&method, path).await?,
            };
            let response = self.send(&mut connection, &method, path, body.clone(), media).await?;
            let value = self.read(response, &method, path).await?;
            *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
            Ok(value)
        };
        match exchange(pooled).await {
            // The server may have closed the idle connection.
            Err(ApiError::NoResponse { .. }) if can_retry => exchange(None).await,
            done => done,
        }
    }

    fn no_response(
        &self,
        method: &Method,
        path: &str,
    ) -> impl FnOnce(Box<dyn std::error::Error + Send + Sync>) -> ApiError + use<> {
        let (method, path, address) = (method.clone(), path.to_owned(), self.address);
        move |source| ApiError::NoResponse { method, path, address, source }
    }

    async fn connect(&self, method: &Method, path: &str) -> Result<Connection, ApiError> {
        let unusable = |e| ApiError::Identity(self.address, e);
        let identity =
            (self.credentials)().map_err(|(path, e)| unusable(format!("{}: {e}", path.display()).into()))?;
        let tls = TlsConnector::from(tls::client_config(&identity).map_err(|e| unusable(e.into()))?);
        let connecting = async {
            let tcp = TcpStream::connect(self.address).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::IpAddress(self.address.ip().into());
            let stream = tls.connect(name, tcp).await?;
            Connection::open(self.address, stream).await.map_err(io::Error::other)
        };
        let connected: Result<io::Result<Connection>, _> = timeout(CONNECT_TIMEOUT, connecting).await;
        connected
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|e| self.no_response(method, path)(e.into()))
    }

    async fn send(
        &self,
        connection: &mut Connection,
        method: &Method,
        path: &str,
        body: Bytes,
        media: &str,
    ) -> Result<Response<Incoming>, ApiError> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.address.to_string())
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, "stead-node");
        if !media.is_empty() {
            request = request.header(header::CONTENT_TYPE, media);
        }
        let request = request.body(Full::new(body)).map_err(|e| self.no_response(method, path)(e.into()))?;
        match timeout(RESPONSE_TIMEOUT, connection.send(request)).await {
            Ok(response) => response.map_err(|e| self.no_response(method, path)(e.into())),
            Err(elapsed) => Err(self.no_response(method, path)(elapsed.into())),
        }
    }

    /// Reads the response body as JSON. Returns other content, such as that of `/readyz`, as a string.
    async fn read(
        &self,
        response: Response<Incoming>,
        method: &Method,
        path: &str,
    ) -> Result<Value, ApiError> {
        let code = response.status();
        let collected = timeout(RESPONSE_TIMEOUT, read_body(response.into_body(), MAX_RESPONSE)).await;
        let text = match collected {
            Ok(body) => body.map_err(|e| self.no_response(method, path)(e.into()))?,
            Err(elapsed) => return Err(self.no_response(method, path)(elapsed.into())),
        };
        let document =
            serde_json::from_slice::<Value>(&text).unwrap_or_else(|_| String::from_utf8_lossy(&text).into());
        if code.is_success() {
            return Ok(document);
        }
        let reported = document["message"].as_str().or(document["error"].as_str()).map(str::to_owned);
        let message =
            reported.unwrap_or_else(|| String::from_utf8_lossy(&text).trim().chars().take(300).collect());
        let (method, path) = (method.clone(), path.to_owned());
        Err(ApiError::Status { method, path, code: code.as_u16(), message })
    }

    /// Lists and watches a collection forever, retrying on errors. Calls `on_change` with all items initially and after
    /// each change. `selector` is a query such as `fieldSelector=…`, or empty.
    pub async fn list_and_watch(&self, list: &str, selector: &str, mut on_change: impl FnMut(&Items) + Send) {
        loop {
            if let Ok(mut items) = self.list(list, selector).await {
                on_change(&items);
                // Returns when the server closes the watch or the resource version has expired.
                let _ = self.watch(list, selector, &mut items, &mut on_change).await;
            }
            sleep(WATCH_RETRY_INTERVAL).await;
        }
    }

    async fn list(&self, list: &str, selector: &str) -> Result<Items, ApiError> {
        let path = if selector.is_empty() { list.to_owned() } else { format!("{list}?{selector}") };
        let mut response = self.get(&path).await?;
        let version = response["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
        let all = match response["items"].take() {
            Value::Array(items) => items,
            _ => Vec::new(),
        };
        Ok(Items { version, all })
    }

    async fn watch(
        &self,
        list: &str,
        selector: &str,
        items: &mut Items,
        on_change: &mut (impl FnMut(&Items) + Send),
    ) -> Result<(), ApiError> {
        let and = if selector.is_empty() { "" } else { "&" };
        let version = &items.version;
        let path = format!(
            "{list}?watch=1&resourceVersion={version}&timeoutSeconds={WATCH_SECONDS}&allowWatchBookmarks=true{and}{selector}"
        );
        let method = Method::GET;
        let mut connection = self.connect(&method, &path).await?;
        let response = self.send(&mut connection, &method, &path, Bytes::new(), "").await?;
        if !response.status().is_success() {
            return self.read(response, &method, &path).await.map(drop);
        }
        let mut body = response.into_body();
        let mut text: Vec<u8> = Vec::new();
        let idle_timeout = Duration::from_secs(u64::from(WATCH_SECONDS) + 30);
        while let Ok(Some(frame)) = timeout(idle_timeout, body.frame()).await {
            let frame = frame.map_err(|e| self.no_response(&method, &path)(e.into()))?;
            text.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
            let mut changed = false;
            while let Some(end) = text.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                match items.apply_event(&line) {
                    Some(change) => changed |= change,
                    None => return Ok(()),
                }
            }
            if text.len() > MAX_EVENT {
                return Ok(());
            }
            if changed {
                on_change(items);
            }
        }
        Ok(())
    }
}

/// The current contents of a watched collection.
#[derive(Debug, Clone, Default)]
pub struct Items {
    version: String,
    pub all: Vec<Value>,
}

impl Items {
    /// Applies a watch event. Returns whether the items changed, or `None` if the watch must be restarted.
    fn apply_event(&mut self, line: &[u8]) -> Option<bool> {
        let mut event: Value = serde_json::from_slice(line).ok()?;
        let object = event["object"].take();
        let uid = object["metadata"]["uid"].as_str().map(str::to_owned);
        let is_same = |item: &Value| item["metadata"]["uid"].as_str() == uid.as_deref();
        match event["type"].as_str()? {
            "BOOKMARK" => Some(false),
            "DELETED" => {
                self.all.retain(|item| !is_same(item));
                Some(true)
            }
            "ADDED" | "MODIFIED" => {
                match self.all.iter_mut().find(|item| is_same(item)) {
                    Some(item) => *item = object,
                    None => self.all.push(object),
                }
                Some(true)
            }
            // An ERROR event, usually because the resource version has expired.
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_track_watch_events() {
        let mut items = Items::default();
        let event = |kind: &str, uid: &str, n: u32| {
            format!(r#"{{"type":"{kind}","object":{{"metadata":{{"uid":"{uid}"}},"n":{n}}}}}"#)
        };
        for (kind, uid, n, changed, now) in [
            ("ADDED", "a", 1, Some(true), "1"),
            ("ADDED", "b", 2, Some(true), "12"),
            ("MODIFIED", "a", 3, Some(true), "32"),
            ("BOOKMARK", "c", 4, Some(false), "32"),
            ("DELETED", "a", 3, Some(true), "2"),
            ("ERROR", "", 0, None, "2"),
        ] {
            assert_eq!(items.apply_event(event(kind, uid, n).as_bytes()), changed, "{kind} {uid}");
            assert_eq!(items.all.iter().map(|i| i["n"].to_string()).collect::<String>(), now, "{kind} {uid}");
        }
        assert_eq!(items.apply_event(b"half a li"), None);
    }
}
