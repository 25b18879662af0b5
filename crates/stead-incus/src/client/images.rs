//! Client methods for images and image aliases.

use super::{Client, decode};
use crate::{
    Error, Scope, Tagged,
    requests::images::{self, ImageServer},
    types::{Config, Image, ImageAlias, ImagePut, InstanceKind, OperationStatus},
};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::path::Path;
use tokio::io::AsyncReadExt;

/// The source server and project of a copy between servers.
#[derive(Debug, Clone, Copy)]
pub struct CopySource<'a> {
    /// A client for the source server.
    pub client: &'a Client,
    /// The project on the source server.
    pub project: &'a str,
}

#[derive(Deserialize)]
struct CreatedImage {
    fingerprint: String,
}

impl Client {
    /// Lists the images in a project.
    pub async fn images(&self, project: &str) -> Result<Vec<Image>, Error> {
        self.list(&images::list(Scope::Project(project), None)).await
    }
    /// Returns an image by its fingerprint or a fingerprint prefix.
    pub async fn image(&self, project: &str, fingerprint: &str) -> Result<Tagged<Image>, Error> {
        self.fetch_tagged(&images::get(project, fingerprint)).await
    }
    /// Uploads an image and returns its fingerprint. Pass `rootfs` for a split image, or `None` for a unified image.
    ///
    /// The upload is skipped if the server already has an image with this fingerprint.
    ///
    /// # Errors
    /// Returns [`Error::File`] if a file cannot be read.
    pub async fn upload_image(
        &self,
        project: &str,
        file: &Path,
        rootfs: Option<&Path>,
    ) -> Result<String, Error> {
        let fingerprint = fingerprint(std::iter::once(file).chain(rootfs)).await?;
        match self.image(project, &fingerprint).await {
            Ok(_) => return Ok(fingerprint),
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(e),
        }
        let none = Config::new();
        let request = match rootfs {
            Some(rootfs) => images::upload_split(self.dialect(), project, file, rootfs, &none),
            None => images::upload_unified(self.dialect(), project, file, &none),
        };
        self.create_image(&request).await
    }
    /// Publishes a stopped instance or a snapshot (`name/snapshot`) as an image, and returns the fingerprint.
    pub async fn publish_image(
        &self,
        project: &str,
        instance: &str,
        properties: &Config,
        aliases: &[&str],
    ) -> Result<String, Error> {
        self.create_image(&images::publish(project, instance, properties, aliases)).await
    }
    /// Makes this server pull an image from another server, and gives it the aliases in `names`. Both servers must run
    /// the same engine, and this server must be able to reach the source.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the source server does not listen on the network.
    pub async fn copy_image(
        &self,
        project: &str,
        from: CopySource<'_>,
        fingerprint: &str,
        names: &[&str],
    ) -> Result<(), Error> {
        #[derive(Deserialize)]
        struct Shared {
            secret: String,
        }
        let environment = &from.client.server_info().await?.environment;
        let mut first = None;
        for address in &environment.addresses {
            // Each secret can be used only once, so request one per address.
            let share = images::share(from.project, fingerprint);
            let (sharing, operation) = from.client.start_operation(&share).await?;
            let server = ImageServer {
                url: format!("https://{address}"),
                certificate: environment.certificate.clone(),
                secret: Some(decode::<Shared>(&share, operation.metadata)?.secret),
                project: from.project.to_owned(),
            };
            let fetch = images::fetch(from.client.dialect(), project, &server, fingerprint, names);
            match self.run(&fetch, fetch.timeout()).await {
                Ok(_) => return Ok(()),
                Err(e) => {
                    let _ = from.client.cancel(&sharing).await;
                    // This server may be unable to reach that address. Try the next one.
                    match e {
                        Error::Operation { .. } | Error::Api { .. } => first = Some(first.unwrap_or(e)),
                        other => return Err(other),
                    }
                }
            }
        }
        Err(first.unwrap_or_else(|| super::not_listening(from.client)))
    }
    /// Copies an image between two servers that cannot reach each other. The image passes through a temporary file in
    /// `dir` on this host.
    ///
    /// # Errors
    /// Returns [`Error::Write`] or [`Error::File`] if the temporary file cannot be written or read.
    pub async fn relay_image(
        &self,
        project: &str,
        from: CopySource<'_>,
        fingerprint: &str,
        dir: &Path,
    ) -> Result<(), Error> {
        let file = dir.join(format!("{fingerprint}.image"));
        let request = images::export(from.project, fingerprint).with_size_limit(u64::MAX);
        let response = from.client.transport().download(&request, &file).await?;
        let relayed = match response.status.is_success() {
            false => Err(super::response_error(&request, &response)),
            true => {
                let content_type = response.header(http::header::CONTENT_TYPE);
                let content_type = content_type.unwrap_or("application/octet-stream");
                self.create_image(&images::upload_export(project, &file, content_type)).await.map(drop)
            }
        };
        let _ = tokio::fs::remove_file(&file).await;
        relayed
    }
    /// Makes the server download an image from a public simplestreams server, and returns the fingerprint.
    pub async fn fetch_public_image(
        &self,
        project: &str,
        server: &str,
        alias: &str,
        kind: InstanceKind,
    ) -> Result<String, Error> {
        self.create_image(&images::fetch_public(project, server, alias, kind)).await
    }
    /// Disables auto-update for an image, so that a newer version cannot replace it and take over its aliases.
    pub async fn pin_image(&self, project: &str, fingerprint: &str) -> Result<(), Error> {
        let Tagged { value, etag } = self.image(project, fingerprint).await?;
        if !value.auto_update {
            return Ok(());
        }
        let pinned = ImagePut { auto_update: false, ..value.writable() };
        self.send(&images::update(project, fingerprint, &pinned, etag)).await.map(drop)
    }
    /// Downloads an image to `to`. A unified image is written as is, and a split image as a multipart form with both
    /// parts.
    pub async fn export_image(&self, project: &str, fingerprint: &str, to: &Path) -> Result<(), Error> {
        let request = images::export(project, fingerprint).with_size_limit(u64::MAX);
        self.check_features(&request).await?;
        let response = self.transport().download(&request, to).await?;
        if response.status.is_success() { Ok(()) } else { Err(super::response_error(&request, &response)) }
    }
    /// Updates an image from its source. Returns whether a newer version was available.
    pub async fn refresh_image(&self, project: &str, fingerprint: &str) -> Result<bool, Error> {
        let request = images::refresh(project, fingerprint);
        let done = self.run(&request, request.timeout()).await?;
        Ok(done.is_some_and(|d| d.metadata.get("refreshed") == Some(&true.into())))
    }
    /// Deletes an image and waits for the operation to finish.
    pub async fn delete_image(&self, project: &str, fingerprint: &str) -> Result<(), Error> {
        self.run(&images::delete(project, fingerprint), super::OPERATION_TIMEOUT).await.map(drop)
    }

    /// Lists the image aliases in a project.
    pub async fn image_aliases(&self, project: &str) -> Result<Vec<ImageAlias>, Error> {
        self.list(&images::aliases(project)).await
    }
    /// Returns an image alias and its ETag.
    pub async fn image_alias(&self, project: &str, name: &str) -> Result<Tagged<ImageAlias>, Error> {
        self.fetch_tagged(&images::alias(project, name)).await
    }
    /// Points the alias `name` at an image, creating the alias if necessary.
    pub async fn set_image_alias(&self, project: &str, name: &str, fingerprint: &str) -> Result<(), Error> {
        match self.image_alias(project, name).await {
            Ok(Tagged { value, .. }) if value.target == fingerprint => Ok(()),
            Ok(Tagged { etag, .. }) => {
                self.send(&images::update_alias(project, name, fingerprint, etag)).await.map(drop)
            }
            Err(e) if e.is_not_found() => {
                self.send(&images::create_alias(project, name, fingerprint)).await.map(drop)
            }
            Err(e) => Err(e),
        }
    }

    async fn create_image(&self, request: &crate::Request) -> Result<String, Error> {
        let done: Option<OperationStatus> = self.run(request, request.timeout()).await?;
        let metadata = done.map(|d| d.metadata).unwrap_or_default();
        Ok(decode::<CreatedImage>(request, metadata)?.fingerprint)
    }
}

/// Computes an image fingerprint the way the servers do: the SHA-256 of the image file, or of both files of a split
/// image with the metadata first.
pub async fn fingerprint(files: impl Iterator<Item = &Path>) -> Result<String, Error> {
    let mut digest = Sha256::new();
    for path in files {
        let failed = |source| Error::File { path: path.display().to_string(), source };
        let mut file = tokio::fs::File::open(path).await.map_err(failed)?;
        let mut chunk = vec![0; 1 << 20];
        loop {
            match file.read(&mut chunk).await.map_err(failed)? {
                0 => break,
                n => digest.update(&chunk[..n]),
            }
        }
    }
    Ok(stead_os::hex(&digest.finalize()))
}
