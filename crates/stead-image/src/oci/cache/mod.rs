//! A pull-through cache for the container images of Kubernetes nodes.
//!
//! Each cluster's network supervisor serves it, so it needs no daemon. All clusters of a user share one directory:
//!
//! ```text
//! blobs/HEX      manifests, configurations and layers, verified against their digests
//! partial/HEX    a download in progress; its writer holds an flock on the file
//! tags/HEX       the digest that a tag last pointed to, named by the hash of the image's name
//! ```
//!
//! `server` speaks the pull half of the distribution API, and `content` finds or downloads what it serves.

mod content;
mod server;

pub use server::serve;

use super::registry::RegistryError;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};
use stead_core::{Digest, http_proxy::HttpProxy};
use stead_spec::container_runtime::{CacheSpec, Credentials, RegistrySpec};

/// How one cluster uses the cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheSettings {
    pub dir: PathBuf,
    pub access: CacheSpec,
    /// The only registries that the cache serves, with their endpoints as seen from the host.
    pub registries: BTreeMap<String, RegistrySpec>,
    /// Keyed by the `HOST[:PORT]` of an endpoint.
    pub credentials: BTreeMap<String, Credentials>,
    pub proxy: Option<HttpProxy>,
}

#[derive(Debug, thiserror::Error)]
enum CacheError {
    #[error("not found")]
    NotFound,
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("the download does not match its digest {0}")]
    Corrupt(Digest),
    #[error("cannot use the cache directory")]
    Io(#[from] io::Error),
}

/// Empties a cache, and returns the number of files and bytes deleted. Running clusters download again what they need.
///
/// A dry run only counts them.
pub fn clear(dir: &Path, dry_run: bool) -> io::Result<(u64, u64)> {
    let (mut files, mut bytes) = (0, 0);
    for part in ["tags", "partial", "blobs"] {
        let entries = match fs::read_dir(dir.join(part)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            bytes += entry.metadata().map_or(0, |metadata| metadata.len());
            if !dry_run {
                stead_os::ignore_missing(fs::remove_file(entry.path()))?;
            }
            files += 1;
        }
    }
    Ok((files, bytes))
}
