//! Errors from transferring images.

use crate::{error::ImageError, oci::registry::RegistryError};
use std::{io, path::PathBuf};
use stead_core::{Architecture, Bytes, Digest, Failure, FailureKind, ImageName, format::NewerFormat};

pub(super) type Result<T, E = TransferError> = std::result::Result<T, E>;

/// An error from a push, pull, save or import. `origin` is an image reference or the name of an archive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    #[error("image {reference} not found in the registry")]
    NotFound { reference: String },
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The local store or a local file cannot be used.
    #[error(transparent)]
    Local(ImageError),
    /// Data is missing or does not match its digest.
    #[error("{origin} is corrupt: {detail}")]
    Corrupt { origin: String, detail: String },
    /// A manifest or archive is malformed, exceeds a limit, or does not contain one image.
    #[error("cannot use {origin}: {detail}")]
    Invalid { origin: String, detail: String },
    #[error("{origin} is built for {found}, but {} is linux/{wanted}", if *wanted == Architecture::HOST { "this host" } else { "the build" })]
    Architecture { origin: String, found: String, wanted: Architecture },
    #[error("cannot use {origin}")]
    Newer {
        origin: String,
        #[source]
        source: NewerFormat,
    },
    /// The name comes from the registry, differs from the repository's name, and belongs to another local image.
    #[error("{origin} is named \"{name}\", and would replace the local image of that name")]
    NameTaken { origin: String, name: ImageName },
    #[error("{} rejects {reference} or requires a signature, which Stead cannot verify", .policy.display())]
    Policy { reference: String, policy: PathBuf },
    #[error("cannot derive an image name for {origin}")]
    NoName { origin: String },
    #[error("cannot push to {reference}: the image's digest is {digest}")]
    OtherDigest { reference: String, digest: Digest },
    #[error("cannot add an architecture to {reference}: the tag refers to a single image, not to an index")]
    NotAnIndex { reference: String },
    #[error("image \"{name}\" is damaged: {label} is missing or does not match its digest")]
    Damaged { name: ImageName, label: String },
    #[error("not enough disk space: {path} has {free} free, but the image needs about {needed}")]
    Space { path: PathBuf, free: Bytes, needed: Bytes },
    #[error("the download was cancelled")]
    Cancelled,
    #[error("cannot write the archive")]
    Write(#[source] io::Error),
}

/// The reason for a failed pull, for callers that have another way to get the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The registry does not have the repository, tag or digest.
    NotFound,
    /// No usable connection could be made, or the registry kept failing.
    Unreachable,
    /// Access was refused. Some registries also respond this way if the repository does not exist.
    Denied,
    /// The image is incomplete or malformed, or does not match its digests.
    Corrupt,
    /// The image is for another architecture or a newer Stead.
    Incompatible,
    /// A local problem, such as a full disk or an invalid configuration file, or another response.
    Other,
}

impl TransferError {
    pub fn cause(&self) -> Cause {
        use RegistryError as R;
        match self {
            Self::NotFound { .. } => Cause::NotFound,
            Self::Policy { .. } => Cause::Denied,
            Self::Corrupt { .. } | Self::Invalid { .. } => Cause::Corrupt,
            Self::Architecture { .. } | Self::Newer { .. } => Cause::Incompatible,
            Self::Registry(error) if error.is_transient() => Cause::Unreachable,
            Self::Registry(R::NotTls { .. } | R::Tls { .. }) => Cause::Unreachable,
            Self::Registry(
                R::NoCredentials { .. }
                | R::ClientCertificate { .. }
                | R::Blocked { .. }
                | R::Rejected { status: 401 | 403, .. },
            ) => Cause::Denied,
            _ => Cause::Other,
        }
    }

    /// Returns whether the registry was reached, but was overloaded or broke off a transfer.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::Registry(RegistryError::Connect { .. }) => false,
            Self::Registry(error) => error.is_transient(),
            _ => false,
        }
    }

    pub(super) fn corrupt(origin: &str, detail: impl ToString) -> Self {
        Self::Corrupt { origin: origin.to_owned(), detail: detail.to_string() }
    }

    pub(super) fn invalid(origin: &str, detail: impl ToString) -> Self {
        Self::Invalid { origin: origin.to_owned(), detail: detail.to_string() }
    }
}

impl From<ImageError> for TransferError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Space { path, free, needed } => Self::Space { path, free, needed },
            other => Self::Local(other),
        }
    }
}

impl Failure for TransferError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Registry(source) => source.failure_kind(),
            Self::Local(source) => source.failure_kind(),
            Self::NotFound { .. }
            | Self::Invalid { .. }
            | Self::Architecture { .. }
            | Self::NameTaken { .. }
            | Self::NoName { .. }
            | Self::NotAnIndex { .. }
            | Self::OtherDigest { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Registry(source) => source.hint(),
            Self::Local(source) => source.hint(),
            Self::NameTaken { name, .. } => {
                Some(format!("pass `--name {name}` to replace it, or choose another name"))
            }
            Self::Policy { reference, .. } => Some(format!(
                "skopeo enforces the policy: run `skopeo copy docker://{reference} oci-archive:image.tar` and `stead \
                 image import image.tar`; the images of recipes and cluster files are pulled with skopeo if it is installed"
            )),
            Self::NoName { .. } => Some("pass `--name NAME`".to_owned()),
            Self::NotAnIndex { .. } => {
                Some("push every architecture to a new tag with `--multi-arch`".to_owned())
            }
            Self::OtherDigest { .. } => Some("push to a tag instead".to_owned()),
            Self::Damaged { name, .. } => Some(format!(
                "pull or import the image again to repair it, or delete it with `stead image rm {name}` and \
                 `stead image gc`, then build it again"
            )),
            Self::Space { .. } => Some("`stead image gc` deletes unused image files".to_owned()),
            _ => None,
        }
    }
}
