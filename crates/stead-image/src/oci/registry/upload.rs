//! Uploads blobs and manifests ("Push" in the distribution specification).
//!
//! Like containerd, Stead uploads each blob in a single request and restarts the upload if the connection breaks.
//! Some registries do not accept chunked uploads, and the most widely used one cannot resume an interrupted chunk.

use super::{
    Registry,
    error::{RegistryError, Result},
    http::{Payload, Request, Response},
    location,
};
use crate::oci::{Blob, RawImage};
use http::{Method, StatusCode, header};
use std::sync::Arc;
use stead_http::forward_proxy::Server;

impl Registry {
    /// Returns whether the repository has a blob. An error status counts as missing, because a HEAD response has no
    /// body that explains it. The upload then reports the error.
    pub fn has_blob(&mut self, blob: &Blob) -> Result<bool> {
        let response =
            self.request(Request::new(Method::HEAD, self.url(&format!("blobs/{}", blob.digest))?))?;
        let exists = response.status.is_success();
        self.discard(response);
        Ok(exists)
    }

    /// Adds a blob to the repository, and returns whether it had to be uploaded. `mount_from` is the path of another
    /// repository in this registry that may have the blob. `report` receives the number of bytes sent so far.
    pub fn push_blob(
        &mut self,
        blob: &Blob,
        mount_from: Option<&str>,
        report: Arc<dyn Fn(u64) + Send + Sync>,
    ) -> Result<bool> {
        let session = match mount_from.and_then(|from| self.mount(blob, from)) {
            Some(response) if response.status == StatusCode::CREATED => {
                self.discard(response);
                return Ok(false);
            }
            Some(response) => response,
            None => self.request(Request::new(Method::POST, self.url("blobs/uploads/")?))?,
        };
        let location = session.header(header::LOCATION);
        let url = location.and_then(|to| location::upload_url(&session.url, to, &blob.digest, self.insecure));
        self.finish(session, "an upload")?;
        let url = url.ok_or_else(|| self.protocol_error("the upload location is missing or unusable"))?;
        let is_other_port = |to: &Server| to.host == self.server.host && *to != self.server;
        let other_port = Server::of(&url).filter(is_other_port);
        let request = Request { payload: Payload::Blob(blob, report), ..Request::new(Method::PUT, url) };
        let mut response = self.request(request.clone())?;
        // An upload location on another port of the registry's host gets the credentials only if it requires them.
        if response.status == StatusCode::UNAUTHORIZED && other_port.as_ref() == Some(&response.server) {
            let authorization = self.authorization()?;
            response = self.client.send(&request, authorization.as_ref())?;
        }
        self.finish(response, "a blob").map(|_| true)
    }

    /// Requests a cross-repository mount. A registry that cannot mount the blob starts an upload instead. Returns
    /// `None` after any failure, because a plain upload may still succeed.
    fn mount(&mut self, blob: &Blob, from: &str) -> Option<Response> {
        let url = self.url(&format!("blobs/uploads/?mount={}&from={from}", blob.digest)).ok()?;
        let before = self.auth.clone();
        self.auth.add_scope(format!("repository:{from}:pull"));
        let response = self.request(Request::new(Method::POST, url)).ok().filter(|it| it.status.is_success());
        if response.is_none() {
            self.auth = before;
        }
        response
    }

    /// Uploads a manifest under a tag or its digest, which completes a push.
    pub fn push_manifest(&mut self, image: &RawImage, tag_or_digest: &str) -> Result<()> {
        let url = self.url(&format!("manifests/{tag_or_digest}"))?;
        let payload = Payload::Bytes(&image.manifest, &image.media_type);
        let response = self.request(Request { payload, ..Request::new(Method::PUT, url) })?;
        let stored = response.header("docker-content-digest").and_then(|digest| digest.parse().ok());
        self.finish(response, "the image manifest")?;
        match stored.filter(|stored: &stead_core::Digest| *stored != image.digest) {
            Some(stored) => Err(RegistryError::Protocol {
                registry: self.name(),
                detail: format!(
                    "the registry changed the manifest's digest from {} to {stored}",
                    image.digest
                ),
            }),
            None => Ok(()),
        }
    }
}
