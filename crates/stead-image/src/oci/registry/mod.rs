//! Pushes container images to registries, following the OCI distribution specification.
//!
//! An image is pushed byte for byte ([`RawImage`]), so it keeps its digest. Blobs that the registry already has are
//! skipped. Like containerd, Stead uploads each blob in a single request and restarts the upload if the connection
//! breaks. Chunked uploads are not used, because some registries do not accept them and the most widely used registry
//! cannot resume an interrupted chunk.

mod challenge;
mod credentials;
mod error;
mod http;

pub use error::RegistryError;

use self::{
    challenge::Challenge,
    credentials::Credentials,
    http::{Client, Payload, Response, Server},
};
use crate::oci::{Blob, RawImage};
use ::http::{HeaderValue, Method, StatusCode, Uri, header};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, sync::Arc, time::Duration};
use stead_model::Digest;

/// Delays between retries, in seconds. Their total is long enough for a registry to restart.
const RETRY_DELAYS_S: [u64; 5] = [0, 1, 2, 4, 8];
/// Maximum length of a registry's error message, in characters.
const SHOWN_CHARS: usize = 500;

type Result<T, E = RegistryError> = std::result::Result<T, E>;

/// Options for connecting and authenticating to registries.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// PEM files with CA certificates to trust in addition to the system's.
    pub certificates: Vec<PathBuf>,
    /// Whether to use HTTP instead of HTTPS. Otherwise only a registry on localhost may fall back to HTTP.
    pub plain_http: bool,
    /// Auth files in the format of podman or Docker. The first one with matching credentials is used.
    pub credentials: Vec<PathBuf>,
}

/// Progress of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The number of bytes that have been uploaded or skipped so far.
    Progress(u64),
    /// A request failed with this error and will be retried.
    Retrying(String),
}

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pushed {
    /// The repository, as `registry/path`.
    pub repository: String,
    pub tag: String,
    /// Digest of the manifest. `REPOSITORY@DIGEST` is an immutable reference to the image.
    pub digest: Digest,
    /// Total size of the uploaded blobs.
    pub sent_bytes: u64,
    /// Total size of the blobs that the registry already had.
    pub kept_bytes: u64,
}

/// Pushes an image to `repository` under `tag`, retrying transient failures.
pub async fn push(
    image: &RawImage,
    repository: &str,
    tag: &str,
    access: &Access,
    report: Arc<dyn Fn(Event) + Send + Sync>,
) -> Result<Pushed> {
    let mut registry = Registry::open(repository, access, report).await?;
    let (mut sent_bytes, mut kept_bytes) = (0, 0);
    for blob in &image.blobs {
        match registry
            .with_retries(async |registry| registry.push_blob(blob, sent_bytes + kept_bytes).await)
            .await?
        {
            true => sent_bytes += blob.size,
            false => kept_bytes += blob.size,
        }
        (registry.report)(Event::Progress(sent_bytes + kept_bytes));
    }
    registry.with_retries(async |registry| registry.push_manifest(image, tag).await).await?;
    let (repository, tag, digest) = (repository.to_owned(), tag.to_owned(), image.digest.clone());
    Ok(Pushed { repository, tag, digest, sent_bytes, kept_bytes })
}

/// A client for one repository in a registry.
struct Registry<'a> {
    client: Client,
    server: Server,
    /// `https://HOST/v2/PATH`.
    base: String,
    /// The repository, as `registry/path`.
    repository: &'a str,
    access: &'a Access,
    authorization: Option<HeaderValue>,
    report: Arc<dyn Fn(Event) + Send + Sync>,
}

impl<'a> Registry<'a> {
    async fn open(
        repository: &'a str,
        access: &'a Access,
        report: Arc<dyn Fn(Event) + Send + Sync>,
    ) -> Result<Self> {
        let (host, path) = repository.split_once('/').unwrap_or((repository, ""));
        // Docker Hub's API host differs from its name in image references.
        let host = if host == "docker.io" { "registry-1.docker.io" } else { host };
        let mut client = Client::new(&access.certificates)?;
        let at = |scheme: &str| {
            let base = format!("{scheme}://{host}/v2/{path}");
            let server = base.parse().ok().and_then(|base| Server::from_uri(&base));
            let invalid = || RegistryError::Protocol {
                registry: host.to_owned(),
                detail: "invalid registry address".to_owned(),
            };
            Ok::<_, RegistryError>((server.ok_or_else(invalid)?, base))
        };
        let (mut server, mut base) = at(if access.plain_http { "http" } else { "https" })?;
        match client.connect(&server).await {
            Err(RegistryError::NotTls { .. }) if server.is_local() => {
                (server, base) = at("http")?;
                client.connect(&server).await?;
            }
            other => other?,
        }
        Ok(Self { client, server, base, repository, access, authorization: None, report })
    }

    /// Returns the registry's host as written in the image reference.
    fn name(&self) -> String {
        self.repository.split('/').next().unwrap_or_default().to_owned()
    }

    /// Runs `work`, retrying it after transient errors.
    async fn with_retries<T>(&mut self, mut work: impl AsyncFnMut(&mut Self) -> Result<T>) -> Result<T> {
        for pause in RETRY_DELAYS_S {
            match work(self).await {
                Err(e) if e.is_transient() => (self.report)(Event::Retrying(stead_os::chain(&e))),
                done => return done,
            }
            tokio::time::sleep(Duration::from_secs(pause)).await;
        }
        work(self).await
    }

    /// Uploads a blob unless the registry already has it, and returns whether it was uploaded. `before` is the number
    /// of bytes already counted for earlier blobs, for progress reports.
    async fn push_blob(&mut self, blob: &Blob, before: u64) -> Result<bool> {
        let url = self.url(&format!("/blobs/{}", blob.digest))?;
        // A redirect to blob storage also means that the blob exists. An error status is ignored here, because a HEAD
        // response has no body that explains it. The next request reports the error.
        let status = self.request(&Method::HEAD, &url, Payload::Empty).await?.status;
        if status.is_success() || status.is_redirection() {
            return Ok(false);
        }
        let begin = self.url("/blobs/uploads/")?;
        let response = self.request(&Method::POST, &begin, Payload::Empty).await?;
        self.check_status(&response, "an upload")?;
        let location =
            response.header(header::LOCATION).and_then(|location| upload_url(&begin, location, &blob.digest));
        let location =
            location.ok_or_else(|| self.protocol_error("the upload location is missing or unusable"))?;
        let report = Arc::clone(&self.report);
        let payload = Payload::Blob(blob, Arc::new(move |sent| report(Event::Progress(before + sent))));
        let response = self.request(&Method::PUT, &location, payload).await?;
        self.check_status(&response, "a blob")?;
        Ok(true)
    }

    /// Uploads the manifest, which completes the push.
    async fn push_manifest(&mut self, image: &RawImage, tag: &str) -> Result<()> {
        let url = self.url(&format!("/manifests/{tag}"))?;
        let payload = Payload::Bytes(&image.manifest, &image.media_type);
        let response = self.request(&Method::PUT, &url, payload).await?;
        self.check_status(&response, "the image manifest")
    }

    fn url(&self, path: &str) -> Result<Uri> {
        format!("{}{path}", self.base)
            .parse()
            .map_err(|_| self.protocol_error("invalid repository name or tag"))
    }

    fn protocol_error(&self, what: &str) -> RegistryError {
        RegistryError::Protocol { registry: self.name(), detail: what.to_owned() }
    }

    /// Sends a request. If the registry responds with 401, authenticates and sends it again.
    async fn request(&mut self, method: &Method, to: &Uri, payload: Payload<'_>) -> Result<Response> {
        // Never send registry credentials to another server. External storage URLs carry their own signature.
        let is_registry = Server::from_uri(to).as_ref() == Some(&self.server);
        let authorization = self.authorization.as_ref().filter(|_| is_registry);
        let response = self.client.send(method, to, payload.clone(), authorization).await?;
        if response.status != StatusCode::UNAUTHORIZED || !is_registry || !self.authorize(&response).await? {
            return Ok(response);
        }
        self.client.send(method, to, payload, self.authorization.as_ref()).await
    }

    /// Handles an authentication challenge. Returns whether there are new credentials to retry with.
    async fn authorize(&mut self, refusal: &Response) -> Result<bool> {
        let challenges = refusal.headers.get_all(header::WWW_AUTHENTICATE).iter();
        let mut known = challenges.filter_map(|value| Challenge::parse(value.to_str().ok()?));
        let Some(challenge) = known.next() else { return Ok(false) };
        let credentials = credentials::find(&self.access.credentials, self.repository)?;
        let value = match (challenge, credentials) {
            (Challenge::Bearer { realm, service }, credentials) => {
                format!("Bearer {}", self.token(&realm, service.as_deref(), credentials.as_ref()).await?)
            }
            // Do not retry, because the registry has already rejected this password. A rejected token is different: it
            // may simply have expired.
            (Challenge::Basic, _) if self.authorization.is_some() => return Ok(false),
            (Challenge::Basic, Some(Credentials::Password { user, password })) => basic(&user, &password),
            (Challenge::Basic, _) => return Err(RegistryError::NoCredentials { registry: self.name() }),
        };
        self.authorization =
            Some(secret(&value).ok_or_else(|| self.protocol_error("the token is not a valid header value"))?);
        Ok(true)
    }

    /// Requests a token with push access from the registry's token server.
    async fn token(
        &mut self,
        realm: &str,
        service: Option<&str>,
        credentials: Option<&Credentials>,
    ) -> Result<String> {
        let path = self.base.split_once("/v2/").map_or("", |(_, path)| path);
        let mut query = format!("scope={}", encoded(&format!("repository:{path}:pull,push")));
        if let Some(service) = service {
            query.push_str(&format!("&service={}", encoded(service)));
        }
        let server = realm.parse().ok().and_then(|realm| Server::from_uri(&realm));
        if !server.is_some_and(|server| server.is_tls || !self.server.is_tls) {
            return Err(self.protocol_error("the token server does not use TLS"));
        }
        let joint = if realm.contains('?') { '&' } else { '?' };
        let url = |text: String| text.parse().map_err(|_| self.protocol_error("invalid token server URL"));
        let response = match credentials {
            Some(Credentials::Refresh(token)) => {
                let form = format!(
                    "grant_type=refresh_token&client_id=stead&{query}&refresh_token={}",
                    encoded(token)
                );
                let payload = Payload::Bytes(form.as_bytes(), "application/x-www-form-urlencoded");
                let to = url(realm.to_owned())?;
                self.client.send(&Method::POST, &to, payload, None).await?
            }
            other => {
                let authorization = match other {
                    Some(Credentials::Password { user, password }) => secret(&basic(user, password)),
                    _ => None,
                };
                let to = url(format!("{realm}{joint}{query}"))?;
                self.client.send(&Method::GET, &to, Payload::Empty, authorization.as_ref()).await?
            }
        };
        self.check_status(&response, "the token request")?;
        let given: Token = serde_json::from_slice(&response.body).unwrap_or_default();
        given
            .token
            .or(given.access_token)
            .ok_or_else(|| self.protocol_error("the token response contains no token"))
    }

    fn check_status(&self, response: &Response, what: &'static str) -> Result<()> {
        if response.status.is_success() {
            return Ok(());
        }
        let (registry, status) = (self.name(), response.status.as_u16());
        Err(RegistryError::Rejected { registry, request: what, status, reason: reason(response) })
    }
}

/// Returns the upload URL for a blob. `location` is the `Location` header of the response to a request for the URL
/// `own`.
///
/// A registry behind a proxy may report its internal scheme and port, so only the path is used if the host is the same.
/// Returns `None` for a downgrade from HTTPS to HTTP on another host.
fn upload_url(own: &Uri, location: &str, digest: &Digest) -> Option<Uri> {
    let given: Uri = location.parse().ok()?;
    let path = given.path_and_query()?.as_str();
    let server = Server::from_uri(own)?;
    let (scheme, authority) = match Server::from_uri(&given).filter(|other| other.host != server.host) {
        None => (own.scheme_str()?, own.authority()?),
        Some(other) if other.is_tls || !server.is_tls => (given.scheme_str()?, given.authority()?),
        Some(_) => return None,
    };
    let joint = if path.contains('?') { '&' } else { '?' };
    format!("{scheme}://{authority}{path}{joint}digest={digest}").parse().ok()
}

/// A token server's response.
#[derive(Default, Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

/// A registry's error response.
#[derive(Default, Deserialize)]
struct ErrorResponse {
    #[serde(default)]
    errors: Vec<ErrorInfo>,
}

#[derive(Deserialize)]
struct ErrorInfo {
    #[serde(default)]
    code: String,
    #[serde(default)]
    message: String,
}

/// Extracts the registry's error message, truncated and without control characters.
fn reason(response: &Response) -> String {
    let refusal: ErrorResponse = serde_json::from_slice(&response.body).unwrap_or_default();
    let one = |reason: &ErrorInfo| match (reason.message.as_str(), reason.code.as_str()) {
        ("", code) => code.to_owned(),
        (message, "") => message.to_owned(),
        (message, code) => format!("{message} ({code})"),
    };
    let all: Vec<String> = refusal.errors.iter().map(one).filter(|text| !text.is_empty()).collect();
    let text = if all.is_empty() { format!("HTTP {}", response.status) } else { all.join("; ") };
    text.chars().filter(|letter| !letter.is_control()).take(SHOWN_CHARS).collect()
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

/// Returns a header value that is hidden from debug output.
fn secret(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Percent-encodes a query or form value.
fn encoded(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::{Request, Response};
    use bytes::Bytes;
    use http_body_util::{BodyExt as _, Full};
    use hyper::body::Incoming;
    use std::sync::Mutex;
    use stead_http::server::{Limits, accept_loop, serve_connection};
    use tokio::net::TcpListener;

    /// Starts a fake registry on loopback.
    ///
    /// The callback receives the number of identical earlier requests and the string `METHOD PATH AUTHORIZATION`. It
    /// returns a status, a header name and a header value. The header value is also sent as the body. `HERE` is
    /// replaced by the registry's address.
    async fn registry(
        answer: impl Fn(usize, &str) -> (u16, &'static str, &'static str) + Send + Sync + 'static,
    ) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = listener.local_addr().unwrap().to_string();
        let requests = Arc::new(Mutex::new(Vec::<String>::new()));
        let (log, here) = (Arc::clone(&requests), url.clone());
        let service = Arc::new(move |request: &Request<Incoming>| {
            let shown = request.headers().get("authorization").map_or("", |value| value.to_str().unwrap());
            let line = format!("{} {} {shown}", request.method(), request.uri());
            let mut log = log.lock().unwrap();
            let (status, header, text) = answer(log.iter().filter(|other| **other == line).count(), &line);
            log.push(line);
            let text = text.replace("HERE", &here);
            let response = Response::builder().status(status).header(header, &text);
            response.body(Full::new(Bytes::from(text))).unwrap()
        });
        let handler = move |request: Request<Incoming>| {
            let response = service(&request);
            async move {
                // Drain the body first, or a client that is still sending would miss the response.
                let _ = request.into_body().collect().await;
                response
            }
        };
        tokio::spawn(async move {
            let serve = move |stream, _| serve_connection(stream, Limits::default(), handler.clone());
            accept_loop(&listener, usize::MAX, serve).await
        });
        (url, requests)
    }

    /// Returns an image with one blob.
    fn image(dir: &std::path::Path) -> RawImage {
        let path = dir.join("blob");
        std::fs::write(&path, b"xxabc").unwrap();
        let digest = crate::digest::of_bytes(b"abc");
        let blobs = vec![Blob { digest: digest.clone(), size: 3, path, offset: 2 }];
        RawImage { manifest: b"{}".to_vec(), media_type: "a/b".into(), digest, blobs }
    }

    async fn pushed(url: &str, dir: &std::path::Path) -> Result<Pushed> {
        let file = dir.join("auth.json");
        let auth = STANDARD.encode("robot:secret");
        std::fs::write(&file, format!(r#"{{"auths":{{"{url}":{{"auth":"{auth}"}}}}}}"#)).unwrap();
        let access = Access { plain_http: true, credentials: vec![file], ..Access::default() };
        push(&image(dir), &format!("{url}/team/app"), "1", &access, Arc::new(|_| {})).await
    }

    #[tokio::test]
    async fn tokens_are_fetched_with_the_password_and_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let (url, requests) = registry(|before, line| {
            match (line.split_once(' ').unwrap().0, line.ends_with("Bearer good")) {
                ("GET", _) => (200, "x-token", r#"{"token":"good"}"#),
                ("HEAD", true) => (200, "x-there", "yes"),
                // The first PUT gets a 401, as if the token had expired.
                ("PUT", true) if before > 0 => (201, "x-made", "yes"),
                _ => (401, "www-authenticate", r#"Bearer realm="http://HERE/token",service="a b""#),
            }
        })
        .await;
        let pushed = pushed(&url, dir.path()).await.unwrap();
        assert_eq!((pushed.sent_bytes, pushed.kept_bytes), (0, 3));
        let blob = format!("HEAD /v2/team/app/blobs/{}", pushed.digest);
        let token = format!(
            "GET /token?scope=repository%3Ateam%2Fapp%3Apull%2Cpush&service=a%20b Basic {}",
            STANDARD.encode("robot:secret")
        );
        let manifest = "PUT /v2/team/app/manifests/1 Bearer good";
        let expected =
            [&format!("{blob} "), &token, &format!("{blob} Bearer good"), manifest, &token, manifest];
        assert_eq!(*requests.lock().unwrap(), expected);
    }

    #[tokio::test]
    async fn transient_errors_are_retried_and_rejections_keep_their_message() {
        let dir = tempfile::tempdir().unwrap();
        let (url, requests) = registry(|before, line| match line.split([' ', '?']).collect::<Vec<_>>()[..] {
            ["HEAD", ..] => (404, "x-there", "no"),
            ["POST", ..] => (202, "location", "/up/1?state=x"),
            ["PUT", "/up/1", ..] if before == 0 => (503, "x-busy", "yes"),
            ["PUT", "/up/1", ..] => (201, "x-made", "yes"),
            _ => (403, "x-why", "{\"errors\":[{\"code\":\"DENIED\",\"message\":\"only \\u001b[1mpigs\"}]}"),
        })
        .await;
        let error = pushed(&url, dir.path()).await.unwrap_err();
        let expected = format!("{url} rejected the image manifest: only [1mpigs (DENIED)");
        assert_eq!(error.to_string(), expected);
        assert_eq!(requests.lock().unwrap().len(), 7);
    }

    #[test]
    fn upload_url_follows_the_location_header() {
        let digest = crate::digest::of_bytes(b"abc");
        let own: Uri = "https://reg.example:5000/v2/a/blobs/uploads/".parse().unwrap();
        let to = |location: &str| {
            let uri = upload_url(&own, location, &digest)?.to_string();
            Some(uri.replace(digest.as_str(), "D"))
        };
        for (location, expected) in [
            ("/v2/a/1?state=x", Some("https://reg.example:5000/v2/a/1?state=x&digest=D")),
            ("https://reg.example:5000/up/1", Some("https://reg.example:5000/up/1?digest=D")),
            ("http://reg.example/up/1", Some("https://reg.example:5000/up/1?digest=D")),
            ("https://store.example/1", Some("https://store.example/1?digest=D")),
            ("http://store.example/1", None),
            ("ftp://x y", None),
        ] {
            assert_eq!(to(location).as_deref(), expected, "{location}");
        }
    }
}
