//! The [`Request`] type, a plain value that describes an API call without sending it.
//!
//! The fields of a request are private, so the only way to `PUT` an object is [`Request::put`]. That method requires
//! the [`ETag`] of the object version that is being replaced.

use crate::Feature;
use bytes::Bytes;
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{fmt, path::PathBuf, time::Duration};

/// Default request timeout.
///
/// Requests normally take well under a second. However, if the database leader loses power or network connectivity,
/// requests on every member stall for 35 s and then succeed. If the client gives up before then, its request may still
/// take effect. Without quorum, requests never complete; see [`crate::quorum`].
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(75);
/// Timeout for requests and operations that transfer data. A gigabit link carries about 10 TB in this time.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_hours(24);

/// Default response size limit. It is large enough for a list of 20,000 instances with their state, at 10 KiB per
/// instance.
pub const DEFAULT_LIMIT_BYTES: u64 = 256 << 20;

/// Identifies a version of an object. The server computes it from the fields that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ETag(String);

impl ETag {
    /// Wraps the value of an `ETag` header.
    pub fn new(header: impl Into<String>) -> Self {
        Self(header.into())
    }
    /// Returns the header value.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// An object together with the [`ETag`] that is needed to update it.
#[derive(Debug, Clone, PartialEq)]
pub struct Tagged<T> {
    /// The object that was read.
    pub value: T,
    /// The version that was read.
    pub etag: ETag,
}

/// An API request.
#[derive(Clone, PartialEq, Eq)]
pub struct Request {
    method: Method,
    path: String,
    body: Body,
    etag: Option<ETag>,
    headers: Vec<(&'static str, String)>,
    timeout: Duration,
    limit_bytes: u64,
    needs: Vec<Feature>,
}

/// The body of a request.
#[derive(Clone, PartialEq, Eq)]
pub enum Body {
    /// No body.
    None,
    /// A JSON document.
    Json(Value),
    /// Raw bytes, sent as `application/octet-stream`.
    Raw(Source),
    /// A `multipart/form-data` form.
    Multipart(Vec<Part>),
    /// A file downloaded from another server, sent with its original content type.
    Again {
        /// The downloaded file.
        file: PathBuf,
        /// The `Content-Type` of the download.
        content_type: String,
    },
}

/// One part of a multipart body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The form field name, such as `metadata` or `rootfs`.
    pub name: &'static str,
    /// The file name to send to the server.
    pub file_name: String,
    /// The part's contents.
    pub source: Source,
}

/// Where the bytes of a request body come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// Bytes in memory.
    Bytes(Bytes),
    /// A file that is streamed from disk.
    File(PathBuf),
}

impl Request {
    fn new(method: Method, path: impl Into<String>, body: Body) -> Self {
        Self {
            method,
            path: path.into(),
            body,
            etag: None,
            headers: Vec::new(),
            timeout: DEFAULT_TIMEOUT,
            limit_bytes: DEFAULT_LIMIT_BYTES,
            needs: Vec::new(),
        }
    }
    /// Creates a `GET` request.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, Body::None)
    }
    /// Creates a `PUT` request that replaces an object, provided that it still matches `etag`.
    pub fn put(path: impl Into<String>, body: &impl Serialize, etag: ETag) -> Self {
        Self { etag: Some(etag), ..Self::put_untagged(path, body) }
    }
    /// Creates a `PUT` request without an ETag, for actions that the API expresses as a `PUT`.
    pub(crate) fn put_untagged(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self::new(Method::PUT, path, Body::Json(json(body)))
    }
    /// Creates a `POST` request with a JSON body.
    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self::new(Method::POST, path, Body::Json(json(body)))
    }
    /// Creates a `POST` request with a binary body.
    pub fn upload(path: impl Into<String>, body: Body) -> Self {
        Self::new(Method::POST, path, body)
    }
    /// Creates a `PATCH` request, which changes only the keys in its JSON body.
    pub fn patch(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self::new(Method::PATCH, path, Body::Json(json(body)))
    }
    /// Creates a `DELETE` request.
    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, Body::None)
    }
    /// Makes the request conditional, so that the server rejects it if the object no longer matches `etag`.
    #[must_use]
    pub(crate) fn if_match(mut self, etag: Option<ETag>) -> Self {
        self.etag = etag;
        self
    }
    /// Sets the timeout for receiving the complete response.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
    /// Sets the response size limit.
    #[must_use]
    pub fn with_size_limit(mut self, limit_bytes: u64) -> Self {
        self.limit_bytes = limit_bytes;
        self
    }
    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
    /// Declares that the request requires a feature. If the server lacks it, the request is not sent and fails with
    /// [`Error::Extension`](crate::Error::Extension).
    #[must_use]
    pub fn needs(mut self, feature: Feature) -> Self {
        self.needs.push(feature);
        self
    }
    /// Calls [`Self::needs`] if `condition` is true.
    #[must_use]
    pub(crate) fn needs_if(self, condition: bool, feature: Feature) -> Self {
        if condition { self.needs(feature) } else { self }
    }
    /// Appends `key=value` to the query string, percent-encoding the value.
    #[must_use]
    pub fn query(mut self, key: &str, value: &str) -> Self {
        self.path.push(if self.path.contains('?') { '&' } else { '?' });
        self.path.push_str(key);
        self.path.push('=');
        self.path.push_str(&encode(value));
        self
    }
    /// Calls [`Self::query`] if `value` is set.
    #[must_use]
    pub(crate) fn query_if(self, key: &str, value: Option<&str>) -> Self {
        match value {
            Some(v) => self.query(key, v),
            None => self,
        }
    }

    /// Returns the HTTP method.
    pub fn method(&self) -> &Method {
        &self.method
    }
    /// Returns the percent-encoded path and query, such as `/1.0/instances?project=default`.
    pub fn path(&self) -> &str {
        &self.path
    }
    /// Returns the request body.
    pub fn body(&self) -> &Body {
        &self.body
    }
    /// Returns the ETag that is sent as `If-Match`. The server rejects the request if the object no longer matches it.
    pub fn etag(&self) -> Option<&ETag> {
        self.etag.as_ref()
    }
    /// Returns the additional headers as name-value pairs.
    pub fn headers(&self) -> &[(&'static str, String)] {
        &self.headers
    }
    /// Returns the timeout for receiving the complete response.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }
    /// Returns the response size limit, in bytes.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }
    /// Returns the features that the server must support.
    pub fn needed(&self) -> &[Feature] {
        &self.needs
    }
}

/// Converts a request body to JSON. This cannot fail for this crate's types, because all their map keys are strings.
fn json(body: &impl Serialize) -> Value {
    serde_json::to_value(body).unwrap_or(Value::Null)
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

/// Omits the body, which may contain tokens.
impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("method", &self.method)
            .field("path", &self.path)
            .field("etag", &self.etag)
            .finish_non_exhaustive()
    }
}

/// Percent-encodes a path segment or query value. Every character is encoded except the unreserved ones (RFC 3986,
/// section 2.3).
pub fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded_and_joined() {
        let r = Request::get("/1.0/instances").query("project", "a b&c").query("recursion", "2");
        assert_eq!(r.path, "/1.0/instances?project=a%20b%26c&recursion=2");
        assert_eq!(r.to_string(), "GET /1.0/instances?project=a%20b%26c&recursion=2");
    }

    #[test]
    fn debug_output_omits_the_body() {
        let r = Request::post("/1.0/x", &serde_json::json!({"cluster_token": "SECRET"}));
        assert!(!format!("{r:?}").contains("SECRET"));
    }
}
