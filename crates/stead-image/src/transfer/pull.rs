//! Pulls an image from a registry. Blobs are downloaded in parallel, hashed as they arrive, and written once.

use super::{
    error::{Result, TransferError},
    policy::restricting_policy,
    progress::{self, Event, Events, Outcome},
    receive::Received,
    resolve::{self, Content, Resolved, Source},
};
use crate::{
    digest,
    error::IoContext,
    oci::registry::{Access, Action, Config, Endpoint, Registry, RegistryError},
    retry::{Backoff, with_retries},
    store::{Store, partial::Partial, space},
    tools::Canceller,
};
use std::{fs, path::Path};
use stead_core::{Architecture, ImageName};
use stead_http::forward_proxy::Server;
use stead_spec::{Artifact, oci::Reference};

/// Pulls an image into the store, and repairs those of its blobs that are damaged there. The image gets `name`, or
/// else the name that it was built with. The name is set only after every blob has been verified.
///
/// # Errors
/// [`TransferError::cause`] classifies the failure. Downloaded data is kept for the next attempt.
pub fn pull(
    store: &Store,
    reference: &Reference,
    name: Option<&ImageName>,
    access: &Access,
    progress: &mut dyn FnMut(Event),
) -> Result<Received> {
    progress::run(progress, |events| {
        let origin = reference.to_string();
        let _shared = store.lock_shared()?;
        let (registry, image) = locate(reference, Architecture::HOST, access, events)?;
        let repository_name = resolve::repository_name(reference);
        let chosen = name.or(image.name.as_ref()).or(repository_name.as_ref()).cloned();
        let chosen = chosen.ok_or_else(|| TransferError::NoName { origin: origin.clone() })?;
        if image.replaces(store, &chosen) {
            // A registry must not be able to replace an unrelated image by choosing its name.
            if name.is_none() && repository_name.as_ref() != Some(&chosen) {
                return Err(TransferError::NameTaken { origin, name: chosen });
            }
            events.warn(format!("{origin} will replace a different local image named \"{chosen}\""));
        }
        let received = download(store, &registry, &image, &origin, &Canceller::default(), events)?;
        image.commit(store, chosen, reference.names(), received)
    })
}

/// Pulls a container image into a new OCI layout on the store's filesystem. The caller must hold the shared store lock.
pub(crate) fn pull_layout(
    store: &Store,
    reference: &Reference,
    architecture: Architecture,
    layout: &Path,
    canceller: &Canceller,
    progress: &mut dyn FnMut(Event),
) -> Result<()> {
    progress::run(progress, |events| {
        let origin = reference.to_string();
        let (registry, image) = locate(reference, architecture, &Access::of_this_process(), events)?;
        let Content::Container { media_type, .. } = &image.content else {
            return Err(TransferError::invalid(&origin, "it is not a container image"));
        };
        download(store, &registry, &image, &origin, canceller, events)?;
        let blobs = layout.join("blobs/sha256");
        let write = || {
            fs::create_dir_all(&blobs)?;
            for document in [&image.manifest, &image.config] {
                fs::write(blobs.join(digest::of_bytes(document).hex()), document)?;
            }
            for (_, layer) in &image.blobs {
                fs::hard_link(store.blob(&layer.digest), blobs.join(layer.digest.hex()))?;
            }
            let manifest = serde_json::json!({
                "mediaType": media_type,
                "digest": digest::of_bytes(&image.manifest),
                "size": image.manifest.len(),
            });
            let index = serde_json::json!({ "schemaVersion": 2, "manifests": [manifest] });
            fs::write(layout.join("index.json"), index.to_string())
        };
        Ok(write().at("write", layout)?)
    })
}

/// Stores the image's large blobs, and returns how many bytes were received.
fn download(
    store: &Store,
    registry: &Registry,
    image: &Resolved,
    origin: &str,
    canceller: &Canceller,
    events: &Events,
) -> Result<u64> {
    let missing = image.blobs.iter().map(|(_, blob)| blob).filter(|blob| !store.blob(&blob.digest).exists());
    match missing.map(|blob| blob.size.0.saturating_sub(store.partial_length(&blob.digest))).sum() {
        0 => {}
        needed => space::check(store.dir(), needed)?,
    }
    let sizes = image.blobs.iter().map(|(label, blob)| (label.clone(), blob.size.0)).collect();
    progress::each_blob(registry, sizes, events, |registry, number| {
        let (label, blob) = &image.blobs[number];
        BlobPull { registry, canceller, events, origin, number, label, blob }.run(store)
    })
}

/// Resolves the image at the first mirror that has it, or else at the registry itself.
fn locate(
    reference: &Reference,
    architecture: Architecture,
    access: &Access,
    events: &Events,
) -> Result<(Registry, Resolved)> {
    if let Some(policy) = restricting_policy(reference) {
        return Err(TransferError::Policy { reference: reference.to_string(), policy });
    }
    let config = Config::load(access)?;
    let (mirrors, primary) = config.pull_endpoints(reference)?;
    let open = |endpoint: &Endpoint| Registry::open(endpoint, Action::Pull, access, &config);
    let at = |endpoint: &Endpoint, registry: Registry| -> Result<(Registry, Resolved)> {
        let origin = endpoint.reference.to_string();
        let mut remote = Remote { registry, events };
        let pinned = reference.digest.as_ref().or(endpoint.reference.digest.as_ref());
        let target =
            pinned.map(|digest| digest.as_str()).or(endpoint.reference.tag.as_deref()).unwrap_or("latest");
        let found = with_retries(&|text| events.warn(text), || remote.registry.manifest(target))?;
        let (root, reported) = found.ok_or_else(|| TransferError::NotFound { reference: origin.clone() })?;
        let matches =
            pinned.or(reported.as_ref()).is_none_or(|expected| *expected == digest::of_bytes(&root));
        if !matches {
            return Err(TransferError::corrupt(&origin, "the manifest does not match its digest"));
        }
        let image = resolve::resolve(&origin, root, architecture, &mut remote)?;
        Ok((remote.registry, image))
    };
    let mut missing = Vec::new();
    for mirror in &mirrors {
        match open(mirror).map_err(TransferError::from).and_then(|registry| at(mirror, registry)) {
            Ok(found) => return Ok(found),
            Err(error @ TransferError::NotFound { .. }) => missing.push(error),
            Err(error) => events.warn(format!("skipping a mirror: {}", stead_os::chain(&error))),
        }
    }
    // No network lies between this host and a local registry, so its refusal is final.
    let opened = match is_local(&primary.reference) {
        true => open(&primary),
        false => with_retries(&|text| events.warn(text), || open(&primary)),
    };
    // A mirror need not have every image, so that matters only if the registry fails too.
    opened
        .map_err(TransferError::from)
        .and_then(|registry| at(&primary, registry))
        .inspect_err(|_| missing.iter().for_each(|error| events.warn(format!("skipping a mirror: {error}"))))
}

fn is_local(reference: &Reference) -> bool {
    Server::of(format!("https://{}", reference.repository)).is_some_and(|server| server.is_local())
}

struct Remote<'a> {
    registry: Registry,
    events: &'a Events,
}

impl Source for Remote<'_> {
    fn lists_alternatives(&self) -> bool {
        true
    }

    fn manifest(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
        let found =
            with_retries(&|text| self.events.warn(text), || self.registry.manifest(blob.digest.as_str()))?;
        Ok(found.map(|(bytes, _)| bytes))
    }

    fn config(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
        Ok(with_retries(&|text| self.events.warn(text), || -> Result<_, RegistryError> {
            let Some(mut download) = self.registry.blob(&blob.digest, 0)? else { return Ok(None) };
            let mut bytes = Vec::new();
            while bytes.len() as u64 <= blob.size.0
                && let Some(chunk) = self.registry.chunk(&mut download)?
            {
                bytes.extend_from_slice(&chunk);
            }
            Ok(Some(bytes))
        })?)
    }
}

/// The download of one blob.
struct BlobPull<'a> {
    registry: &'a mut Registry,
    events: &'a Events,
    canceller: &'a Canceller,
    origin: &'a str,
    number: usize,
    label: &'a str,
    blob: &'a Artifact,
}

impl BlobPull<'_> {
    fn run(mut self, store: &Store) -> Result<Outcome> {
        let blob = self.blob;
        let _lock = store.lock_download(&blob.digest)?;
        if store.is_intact(blob) {
            return Ok(Outcome::Present);
        }
        let is_repair = store.blob(&blob.digest).exists();
        loop {
            let mut partial = store.partial(blob)?;
            let mut reused = partial.length();
            self.fill(&mut partial, &mut reused)?;
            match (partial.commit()?, reused) {
                (true, _) if is_repair => return Ok(Outcome::Repaired),
                (true, 0) => return Ok(Outcome::Transferred),
                (true, _) => return Ok(Outcome::Resumed(reused)),
                (false, 0) => return Err(self.corrupt("does not match its digest")),
                // `commit` has deleted the data, so the next round reuses nothing.
                (false, _) => self
                    .events
                    .warn(format!("the partial download of {} is damaged; restarting it", self.label)),
            }
        }
    }

    fn corrupt(&self, problem: &str) -> TransferError {
        TransferError::corrupt(self.origin, format!("{} ({}) {problem}", self.label, self.blob.digest))
    }

    /// Downloads the rest of the blob. Attempts that get further than all earlier ones do not count as retries.
    fn fill(&mut self, partial: &mut Partial<'_>, reused: &mut u64) -> Result<()> {
        let (mut backoff, mut furthest) = (Backoff::default(), partial.length());
        while partial.length() < self.blob.size.0 {
            match self.attempt(partial, reused) {
                Err(TransferError::Registry(error)) => {
                    if partial.length() > furthest {
                        (backoff, furthest) = (Backoff::default(), partial.length());
                    }
                    backoff.wait(error, &|text| self.events.warn(text))?;
                }
                other => return other,
            }
        }
        Ok(())
    }

    fn attempt(&mut self, partial: &mut Partial<'_>, reused: &mut u64) -> Result<()> {
        let download = self.registry.blob(&self.blob.digest, partial.length())?;
        let mut download = download.ok_or_else(|| self.corrupt("is missing"))?;
        if download.offset != partial.length() {
            partial.clear()?;
            *reused = 0;
        }
        while let Some(chunk) = self.registry.chunk(&mut download)? {
            if self.canceller.is_cancelled() {
                return Err(TransferError::Cancelled);
            }
            if chunk.len() as u64 > self.blob.size.0 - partial.length() {
                partial.clear()?;
                return Err(self.corrupt("is larger than its size in the manifest"));
            }
            partial.append(&chunk)?;
            self.events.send(Event::Progress { blob: self.number, bytes: partial.length() });
        }
        if partial.length() < self.blob.size.0 {
            download.check_complete()?;
        }
        Ok(())
    }
}
