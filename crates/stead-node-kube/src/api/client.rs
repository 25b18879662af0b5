//! A small JSON-over-HTTPS client for the Kubernetes API and etcd's gRPC gateway.
//!
//! It handles connections, timeouts and errors, and decodes responses into the caller's types. The caller provides paths
//! and request bodies. A full client library would be larger than the rest of `stead-node`.

use super::objects::{List, Object, decode};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request, Response, body::Incoming, header};
use rustls_pki_types::ServerName;
use serde::{Deserialize, de::DeserializeOwned};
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

/// The body of an error response. etcd's gateway may use `error`.
#[derive(Default, Deserialize)]
struct ErrorBody {
    message: Option<String>,
    error: Option<String>,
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

    /// Reads a resource.
    pub async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T, ApiError> {
        Ok(decode(&self.call(Method::GET, path, None, "").await?))
    }

    /// Reads the items of a collection.
    pub async fn list<T: DeserializeOwned + Default>(&self, path: &str) -> Result<Vec<T>, ApiError> {
        Ok(self.get::<List<T>>(path).await?.items)
    }

    /// Reads plain text, such as a pod's log.
    pub async fn get_text(&self, path: &str) -> Result<String, ApiError> {
        let response: Value = self.get(path).await?;
        Ok(response.as_str().map_or_else(|| response.to_string(), str::to_owned))
    }

    /// Creates a resource or invokes an action. Use `()` to ignore the response.
    pub async fn post<T: DeserializeOwned + Default>(
        &self,
        path: &str,
        document: &Value,
    ) -> Result<T, ApiError> {
        Ok(decode(&self.call(Method::POST, path, Some(document), "application/json").await?))
    }

    /// Replaces a resource.
    pub async fn put(&self, path: &str, document: &Value) -> Result<(), ApiError> {
        self.call(Method::PUT, path, Some(document), "application/json").await.map(drop)
    }

    /// Patches a resource. [`Patch::Apply`] creates it if it is missing.
    pub async fn patch(&self, path: &str, patch: Patch, document: &Value) -> Result<(), ApiError> {
        let (path, media) = match patch {
            Patch::Merge => (path.to_owned(), "application/merge-patch+json"),
            Patch::Apply => {
                (format!("{path}?fieldManager={FIELD_MANAGER}&force=true"), "application/apply-patch+yaml")
            }
        };
        self.call(Method::PATCH, &path, Some(document), media).await.map(drop)
    }

    /// Deletes a resource.
    pub async fn delete(&self, path: &str) -> Result<(), ApiError> {
        self.call(Method::DELETE, path, None, "").await.map(drop)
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
        let body: ErrorBody = decode(&document);
        let reported = body.message.or(body.error);
        let message =
            reported.unwrap_or_else(|| String::from_utf8_lossy(&text).trim().chars().take(300).collect());
        let (method, path) = (method.clone(), path.to_owned());
        Err(ApiError::Status { method, path, code: code.as_u16(), message })
    }

    /// Lists and watches a collection forever, retrying on errors. Calls `on_change` with all items initially and after
    /// each change. `selector` is a query such as `fieldSelector=…`, or empty.
    pub async fn list_and_watch<T: DeserializeOwned + Default>(
        &self,
        list: &str,
        selector: &str,
        mut on_change: impl FnMut(&[T]) + Send,
    ) {
        let path = if selector.is_empty() { list.to_owned() } else { format!("{list}?{selector}") };
        loop {
            let listed = self.call(Method::GET, &path, None, "").await.map(|list| Items::new(&list));
            if let Ok(mut items) = listed {
                on_change(&items.all);
                // Returns when the server closes the watch or the resource version has expired.
                let _ = self.watch(list, selector, &mut items, &mut on_change).await;
            }
            sleep(WATCH_RETRY_INTERVAL).await;
        }
    }

    async fn watch<T: DeserializeOwned + Default>(
        &self,
        list: &str,
        selector: &str,
        items: &mut Items<T>,
        on_change: &mut (impl FnMut(&[T]) + Send),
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
                on_change(&items.all);
            }
        }
        Ok(())
    }
}

#[derive(Deserialize)]
struct WatchEvent {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    object: Value,
}

/// The current contents of a watched collection.
struct Items<T> {
    version: String,
    all: Vec<T>,
    /// The UID of each item in `all`.
    uids: Vec<String>,
}

impl<T: DeserializeOwned + Default> Items<T> {
    fn new(list: &Value) -> Self {
        let List::<Object> { metadata, items } = decode(list);
        Self {
            version: metadata.resource_version,
            all: decode::<List<T>>(list).items,
            uids: items.into_iter().map(|item| item.metadata.uid).collect(),
        }
    }

    /// Applies a watch event. Returns whether the items changed, or `None` if the watch must be restarted.
    fn apply_event(&mut self, line: &[u8]) -> Option<bool> {
        let WatchEvent { kind, object } = serde_json::from_slice(line).ok()?;
        let uid = decode::<Object>(&object).metadata.uid;
        match (kind.as_str(), self.uids.iter().position(|known| *known == uid)) {
            ("BOOKMARK", _) => return Some(false),
            ("DELETED", None) => {}
            ("DELETED", Some(at)) => {
                self.all.remove(at);
                self.uids.remove(at);
            }
            ("ADDED" | "MODIFIED", Some(at)) => self.all[at] = decode(&object),
            ("ADDED" | "MODIFIED", None) => {
                self.all.push(decode(&object));
                self.uids.push(uid);
            }
            // An ERROR event, usually because the resource version has expired.
            _ => return None,
        }
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_track_watch_events() {
        let list = r#"{"metadata":{"resourceVersion":"7"},"items":[{"metadata":{"uid":"a"},"n":1}]}"#;
        let mut items = Items::<Value>::new(&list.parse().unwrap());
        assert_eq!(items.version, "7");
        let event = |kind: &str, uid: &str, n: u32| {
            format!(r#"{{"type":"{kind}","object":{{"metadata":{{"uid":"{uid}"}},"n":{n}}}}}"#)
        };
        for (kind, uid, n, changed, now) in [
            ("ADDED", "b", 2, Some(true), "12"),
            ("MODIFIED", "a", 3, Some(true), "32"),
            ("BOOKMARK", "c", 4, Some(false), "32"),
            ("DELETED", "a", 3, Some(true), "2"),
            ("MODIFIED", "b", 5, Some(true), "5"),
            ("ERROR", "", 0, None, "5"),
        ] {
            assert_eq!(items.apply_event(event(kind, uid, n).as_bytes()), changed, "{kind} {uid}");
            assert_eq!(items.all.iter().map(|i| i["n"].to_string()).collect::<String>(), now, "{kind} {uid}");
        }
        assert_eq!(items.apply_event(b"half a li"), None);
    }
}
