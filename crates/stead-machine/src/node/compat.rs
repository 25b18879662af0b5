//! Checks that the `stead-node` in an image supports the features that a machine uses.

use std::{fs, io, path::PathBuf};
use stead_core::{Digest, Failure, FailureKind, ImageName};
use stead_files::state::StateError;
use stead_spec::{
    Backend, Manifest, NodeSpec,
    node::{NodeRevision, RootUpper},
};

/// An image is too old for a feature, too new for this release, or unreadable.
#[derive(Debug, thiserror::Error)]
pub enum CompatError {
    #[error(
        "image {image} was built by an older Stead and does not support {feature}: rebuild it with `stead image build RECIPE`"
    )]
    Older { image: ImageName, feature: &'static str },
    #[error("image {image} was built by a newer Stead: upgrade Stead")]
    Newer { image: ImageName },
    #[error(transparent)]
    Read(#[from] StateError),
}

/// The revision of the `stead-node` binary in an image.
#[derive(Debug, Clone)]
pub struct ImageNode {
    pub image: ImageName,
    pub revision: NodeRevision,
}

impl ImageNode {
    /// Reads the revision of the image's `stead-node`. Fails if the image is from a newer release.
    pub fn read(
        manifest: &Manifest,
        blob_path: impl FnOnce(&Digest) -> PathBuf,
    ) -> Result<Self, CompatError> {
        let path = manifest.boot.as_ref().map(|boot| blob_path(&boot.stead_node.digest));
        let binary = match path.map(|path| (fs::read(&path), path)) {
            Some((Ok(binary), _)) => binary,
            Some((Err(e), path)) if e.kind() != io::ErrorKind::NotFound => {
                return Err(StateError::io("read", path)(e).into());
            }
            // An incomplete image is reported later, when a machine starts.
            _ => Vec::new(),
        };
        let revision = NodeRevision::of_binary(&binary);
        let image = manifest.name.clone();
        if revision > NodeRevision::CURRENT {
            return Err(CompatError::Newer { image });
        }
        Ok(Self { image, revision })
    }

    /// Checks that the image supports `feature`, which was added in revision `since`.
    pub fn require(&self, since: NodeRevision, feature: &'static str) -> Result<(), CompatError> {
        if self.revision < since {
            return Err(CompatError::Older { image: self.image.clone(), feature });
        }
        Ok(())
    }

    /// Checks that the image can boot with this spec on this backend. If `forks` is set, also checks that it supports
    /// boot snapshots.
    pub fn check(&self, spec: &NodeSpec, backend: Backend, forks: bool) -> Result<(), CompatError> {
        if let Some(feature) = self.revision.missing_feature(spec) {
            return Err(CompatError::Older { image: self.image.clone(), feature });
        }
        if backend.is_remote() && spec.root != RootUpper::Tmpfs {
            self.require(NodeRevision::ROOT_IN_DIRECTORY, "`persistent_root` on a remote")?;
        }
        if forks {
            self.require(NodeRevision::SECOND, "`fork`")?;
        }
        backend.later_feature().map_or(Ok(()), |feature| self.require(NodeRevision::SECOND, feature))
    }
}

impl Failure for CompatError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Older { .. } | Self::Newer { .. } => FailureKind::BadInput,
            Self::Read(source) => source.failure_kind(),
        }
    }
}
