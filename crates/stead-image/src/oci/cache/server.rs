//! Serves the cache to containerd ("Pull" in the distribution specification). The query parameter `ns` names the
//! registry. After any error status, containerd tries the mirrors and the registry itself.

use super::{CacheError, CacheSettings, content::Repository};
use crate::{digest, oci::registry::RegistryError};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use std::{io, sync::Arc};
use stead_core::Digest;
use stead_http::server::{Limits, serve_connection};
use stead_os::{chain, note};
use stead_spec::container_runtime::CACHE_TOKEN_HEADER;
use tokio::{net::TcpStream, sync::mpsc, task::spawn_blocking};

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// What a request asks for.
#[derive(Debug, PartialEq, Eq)]
enum Target {
    Tag(String),
    Manifest(Digest),
    Blob(Digest),
}

/// Answers the requests of one connection.
pub async fn serve(settings: CacheSettings, stream: TcpStream) {
    let settings = Arc::new(settings);
    let _ = stream.set_nodelay(true);
    serve_connection(stream, Limits::default(), |request| respond(Arc::clone(&settings), request.map(drop)))
        .await;
}

async fn respond(settings: Arc<CacheSettings>, request: Request<()>) -> Response<Body> {
    // Compare hashes, so that the time taken reveals nothing about the token.
    let token = request.headers().get(CACHE_TOKEN_HEADER).map(|token| digest::of_bytes(token.as_bytes()));
    if token != Some(digest::of_bytes(settings.access.token.as_bytes())) {
        return failure(StatusCode::FORBIDDEN, "DENIED", "only the cluster's nodes may use the image cache");
    }
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return failure(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", "the image cache is read-only");
    }
    let namespace =
        request.uri().query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("ns="));
    let registry = percent_decode_str(namespace.unwrap_or_default()).decode_utf8_lossy().into_owned();
    let Some((path, target)) =
        parse(request.uri().path()).filter(|_| settings.registries.contains_key(&registry))
    else {
        return failure(StatusCode::NOT_FOUND, "NAME_UNKNOWN", "the image cache does not serve this name");
    };
    let name = format!("{registry}/{path}");
    let repository = Repository { settings, registry, path };
    let result = match target {
        Target::Tag(tag) => manifest(repository, move |repository| repository.resolve(&tag)).await,
        Target::Manifest(digest) => manifest(repository, move |_| Ok(digest)).await,
        Target::Blob(digest) => blob(repository, digest, request.method() == Method::HEAD).await,
    };
    result.unwrap_or_else(|error| {
        if !matches!(error, CacheError::NotFound) {
            note(format!("image cache: {name}: {}", chain(&error)));
        }
        let (status, code) = status_of(&error);
        failure(status, code, &chain(&error))
    })
}

/// Returns the status and error code for a failure. A registry's refusal is passed on, because containerd shows the
/// status to the user. Docker Hub, for example, answers 401 for a repository that does not exist.
fn status_of(error: &CacheError) -> (StatusCode, &'static str) {
    use RegistryError::{NoCredentials, Rejected};
    match error {
        CacheError::NotFound => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
        CacheError::Registry(NoCredentials { .. } | Rejected { status: 401, .. }) => {
            (StatusCode::UNAUTHORIZED, "UNAUTHORIZED")
        }
        CacheError::Registry(Rejected { status: 403, .. }) => (StatusCode::FORBIDDEN, "DENIED"),
        CacheError::Registry(Rejected { status: 429, .. }) => {
            (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS")
        }
        CacheError::Registry(Rejected { status: 400, .. }) => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
        _ => (StatusCode::BAD_GATEWAY, "UNAVAILABLE"),
    }
}

/// Splits `/v2/PATH/manifests/REFERENCE` or `/v2/PATH/blobs/DIGEST`. The parts are safe in a URL's path.
fn parse(path: &str) -> Option<(String, Target)> {
    let is_name = |name: &str| {
        !name.is_empty()
            && !name.starts_with('.')
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
    };
    let mut parts = path.strip_prefix("/v2/")?.rsplitn(3, '/');
    let (reference, kind, repository) = (parts.next()?, parts.next()?, parts.next()?);
    let target = match (kind, reference.parse()) {
        ("manifests", Ok(digest)) => Target::Manifest(digest),
        ("manifests", Err(_)) if is_name(reference) => Target::Tag(reference.to_owned()),
        ("blobs", Ok(digest)) => Target::Blob(digest),
        _ => return None,
    };
    repository.split('/').all(is_name).then(|| (repository.to_owned(), target))
}

async fn manifest(
    repository: Repository,
    resolve: impl FnOnce(&Repository) -> Result<Digest, CacheError> + Send + 'static,
) -> Result<Response<Body>, CacheError> {
    let find = move || resolve(&repository).and_then(|digest| Ok((repository.manifest(&digest)?, digest)));
    let (bytes, digest) = spawn_blocking(find).await.map_err(io::Error::other)??;
    let document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    // Only OCI documents may omit their media type.
    let media_type = document["mediaType"].as_str().unwrap_or(match document.get("manifests") {
        Some(_) => "application/vnd.oci.image.index.v1+json",
        None => "application/vnd.oci.image.manifest.v1+json",
    });
    let response = Response::builder()
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_LENGTH, bytes.len())
        .header("docker-content-digest", digest.as_str());
    Ok(response.body(full(bytes)).map_err(io::Error::other)?)
}

/// A `Range` header is ignored, which makes containerd skip the bytes that it already has.
async fn blob(repository: Repository, digest: Digest, is_head: bool) -> Result<Response<Body>, CacheError> {
    let mut response = Response::builder().header(header::CONTENT_TYPE, "application/octet-stream");
    match repository.blob_size(&digest) {
        Some(size) => response = response.header(header::CONTENT_LENGTH, size),
        None if is_head => return Err(CacheError::NotFound),
        None => {}
    }
    let (sender, mut chunks) = mpsc::channel(2);
    spawn_blocking(move || {
        if let Err(error) = repository.stream_blob(&digest, |chunk| sender.blocking_send(Ok(chunk)).is_ok()) {
            let _ = sender.blocking_send(Err(error));
        }
    });
    // An error before the first byte becomes the status. A later one closes the connection.
    let first = chunks.recv().await.transpose()?;
    let rest = stream::poll_fn(move |context| chunks.poll_recv(context));
    let frames =
        stream::iter(first.map(Ok)).chain(rest).map(|chunk| chunk.map(Frame::data).map_err(io::Error::other));
    Ok(response.body(StreamBody::new(frames).boxed_unsync()).map_err(io::Error::other)?)
}

fn full(bytes: Vec<u8>) -> Body {
    Full::new(Bytes::from(bytes)).map_err(|never| match never {}).boxed_unsync()
}

fn failure(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let document = json!({ "errors": [{ "code": code, "message": message }] });
    let mut response = Response::new(full(document.to_string().into_bytes()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_are_passed_to_a_registry() {
        let digest = digest::of_bytes(b"");
        assert_eq!(parse("/v2/a/blobs/manifests/1.0"), Some(("a/blobs".into(), Target::Tag("1.0".into()))));
        assert_eq!(parse(&format!("/v2/a/blobs/{digest}")), Some(("a".into(), Target::Blob(digest))));
        for path in [
            "/v2/",
            "/v2/manifests/1",
            "/v2/../a/manifests/1",
            "/v2/a/manifests/..",
            "/v2/a/blobs/1",
            "/v2/%2e/manifests/1",
        ] {
            assert_eq!(parse(path), None, "{path}");
        }
    }

    #[test]
    fn a_refusal_keeps_its_status() {
        let status = |error| status_of(&CacheError::Registry(error)).0.as_u16();
        let rejected = |status| RegistryError::Rejected {
            registry: "r".into(),
            request: "a manifest",
            status,
            reason: String::new(),
            retry_after_s: None,
        };
        assert_eq!([400, 401, 403, 429, 500].map(rejected).map(status), [400, 401, 403, 429, 502]);
        assert_eq!(status(RegistryError::NoCredentials { registry: "r".into() }), 401);
    }
}
