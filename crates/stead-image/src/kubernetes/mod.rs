//! Packs Kubernetes binaries into a layer that nodes boot on top of their image, and reads the versions of the binaries
//! in any layer.
//!
//! The binaries come from an upstream [`release`], or from the user's [`own`] checkout, tar archive or directory. They
//! are never run on this host.

mod checkout;
pub mod containerd;
pub mod own;
pub mod plugins;
pub mod prebuilt;
pub mod release;
pub mod versions;

use crate::{
    archive::{
        merge::{Merged, Source},
        tarball::{Entry, Kind},
    },
    digest,
    error::{ImageError, IoContext, Result},
    layer,
    programs::{MAX_PROGRAM_BYTES, check_executable},
    store::{Scratch, Store, space},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use stead_core::{Architecture, Digest};
use stead_spec::programs::kubernetes::KubernetesVersion;

/// The directory of the binaries in a layer.
const BIN: &str = "usr/bin";

/// A layer of Kubernetes binaries in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryLayer {
    /// The digest of the squashfs.
    pub digest: Digest,
    pub binaries: BTreeMap<String, Binary>,
    /// The user's CNI plugins, by their [names](plugins::PREFIX) in the script that replaces them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub plugins: BTreeMap<String, Digest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    pub digest: Digest,
    pub version: KubernetesVersion,
    pub size: u64,
}

impl BinaryLayer {
    fn blobs(&self) -> Vec<Digest> {
        vec![self.digest.clone()]
    }
}

impl Binary {
    /// Checks that a file is a supported Kubernetes binary for this host's architecture. Errors call it `shown`.
    fn read(file: &Path, shown: &str) -> Result<Self> {
        check_executable(file, Architecture::HOST, shown)?;
        let bytes = std::fs::read(file).at("read", file)?;
        let Some(version) = versions::of_binary(&bytes) else {
            let reason = "the binary contains no Kubernetes version; build it with `make WHAT=cmd/NAME`, which sets one";
            return Err(ImageError::input(shown, reason));
        };
        version.check_supported().map_err(|e| ImageError::input(shown, e.to_string()))?;
        Ok(Self { digest: digest::of_bytes(&bytes), version, size: bytes.len() as u64 })
    }
}

fn file_entry(path: &str, size: u64, mode: u32) -> Entry {
    Entry { kind: Kind::File(size), ..Entry::directory(path.as_bytes(), mode) }
}

/// Packs binaries, given by name with their files, and the entries of `more`.
fn pack(
    store: &Store,
    scratch: &Scratch,
    files: BTreeMap<String, (PathBuf, Binary)>,
    more: Vec<(Entry, Vec<u8>)>,
) -> Result<BinaryLayer> {
    let entries = files.iter().map(|(name, (file, binary))| {
        (file_entry(&format!("{BIN}/{name}"), binary.size, 0o755), Some(file.clone()))
    });
    let sources = [Source::Blobs(entries.collect()), Source::Memory(more)];
    let merged = Merged::new(&sources)?;
    space::check(store.dir(), merged.summary().bytes)?;
    let digest = layer::pack(store, scratch, "kubernetes", &merged, &sources)?.artifact.digest;
    let binaries: BTreeMap<_, _> = files.into_iter().map(|(name, (_, binary))| (name, binary)).collect();
    let found = binaries.iter().map(|(name, binary)| (name.clone(), Some(binary.version.clone())));
    versions::remember(store, &digest, &found.collect());
    Ok(BinaryLayer { digest, binaries, plugins: BTreeMap::new() })
}
