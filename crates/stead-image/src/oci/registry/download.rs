//! Downloads manifests and blobs ("Pull" in the distribution specification). The caller verifies their digests.

use super::{
    Registry,
    error::{RegistryError, Result},
    http::{Request, Response},
};
use crate::oci::{INDEX_TYPES, MANIFEST_TYPES, MAX_JSON_BYTES};
use bytes::Bytes;
use http::{Method, StatusCode, header};
use stead_core::Digest;

/// A blob download in progress.
pub(crate) struct Download {
    /// The offset of the first byte in the blob. It is zero if the server did not accept the requested range.
    pub offset: u64,
    response: Response,
}

impl Download {
    /// Fails with a transient error unless the response stated that it contains the whole blob. Without a length, a
    /// broken connection looks like the end of the body, and a server may return less than the requested range.
    pub fn check_complete(&self) -> Result<()> {
        let Response { status, headers, server, .. } = &self.response;
        if *status == StatusCode::OK && headers.contains_key(header::CONTENT_LENGTH) {
            return Ok(());
        }
        let source = "the response ended before the end of the blob".into();
        Err(RegistryError::ConnectionLost { server: server.to_string(), source })
    }
}

impl Registry {
    /// Returns the digest that a tag points to, if the registry reports it in response to HEAD. Docker Hub does not
    /// count this request against its pull limit.
    pub fn tag_digest(&mut self, tag: &str) -> Result<Option<Digest>> {
        let mut request = Request::new(Method::HEAD, self.url(&format!("manifests/{tag}"))?);
        request.headers.push((header::ACCEPT, [MANIFEST_TYPES, INDEX_TYPES].concat().join(", ")));
        let response = self.request(request)?;
        let digest = response.header("docker-content-digest").filter(|_| response.status.is_success());
        let digest = digest.and_then(|digest| digest.parse().ok());
        self.discard(response);
        Ok(digest)
    }

    /// Returns a manifest or index, and the digest that the registry reports for it. Returns `None` if the
    /// repository or the manifest does not exist.
    pub fn manifest(&mut self, tag_or_digest: &str) -> Result<Option<(Vec<u8>, Option<Digest>)>> {
        let mut request = Request::new(Method::GET, self.url(&format!("manifests/{tag_or_digest}"))?);
        request.headers.push((header::ACCEPT, [MANIFEST_TYPES, INDEX_TYPES].concat().join(", ")));
        let mut response = self.request(request)?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        if !response.status.is_success() {
            return Err(self.rejection(response, "the request for the manifest"));
        }
        let digest = response.header("docker-content-digest").and_then(|digest| digest.parse().ok());
        match self.client.read(&mut response, MAX_JSON_BYTES)? {
            Some(body) => Ok(Some((body, digest))),
            None => Err(self
                .protocol_error(&format!("the manifest exceeds the limit of {} MiB", MAX_JSON_BYTES >> 20))),
        }
    }

    /// Starts to download a blob, from `offset` if the server supports ranges. Returns `None` if the blob is missing.
    pub fn blob(&mut self, digest: &Digest, offset: u64) -> Result<Option<Download>> {
        let mut request = Request::new(Method::GET, self.url(&format!("blobs/{digest}"))?);
        if offset > 0 {
            request.headers.push((header::RANGE, format!("bytes={offset}-")));
        }
        let response = self.request(request)?;
        let range = response.header(header::CONTENT_RANGE).and_then(|range| range.strip_prefix("bytes "));
        let start = range.and_then(|range| range.split('-').next()?.parse::<u64>().ok());
        match response.status {
            StatusCode::OK => Ok(Some(Download { offset: 0, response })),
            StatusCode::PARTIAL_CONTENT if start == Some(offset) => Ok(Some(Download { offset, response })),
            StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE if offset > 0 => {
                self.blob(digest, 0)
            }
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(self.rejection(response, "the request for a blob")),
        }
    }

    /// Returns the next part of a blob, or `None` at the end of the response.
    pub fn chunk(&mut self, download: &mut Download) -> Result<Option<Bytes>> {
        self.client.chunk(&mut download.response)
    }
}
