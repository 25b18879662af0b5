//! The image manifest, which lists the artifacts that a build added to the store.

pub use stead_core::Digest;

use crate::recipe::RecipeKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stead_core::{
    Bytes,
    engine::EngineKind,
    format::{Format, Stored},
    names::ImageName,
};

/// A content-addressed file in the image store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Artifact {
    /// The digest of the file's contents. The file is stored as `blobs/sha256/<hex>`.
    pub digest: Digest,
    /// The file size.
    pub size: Bytes,
}

/// A read-only squashfs layer of the root filesystem. Later layers override earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Layer {
    /// The layer's origin: `base`, `kernel`, `files` or `overlay:<name>`.
    pub name: String,
    /// The squashfs file.
    #[serde(flatten)]
    pub artifact: FlatArtifact,
    /// A hash of all the layer's inputs, used as the build cache key.
    pub inputs: Digest,
}

/// An [`Artifact`] without `deny_unknown_fields`, so that it can be flattened into another object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FlatArtifact {
    /// The digest of the file's contents.
    pub digest: Digest,
    /// The file size.
    pub size: Bytes,
}

/// The artifacts that boot a node image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Boot {
    /// The kernel release, as in `/lib/modules/<release>`. Absent if the image has no kernel and can run only in a
    /// namespace.
    pub kernel_release: Option<String>,
    /// The uncompressed ELF kernel with a PVH note, which QEMU and Firecracker boot directly. For arm64, the
    /// uncompressed `Image`.
    pub vmlinux: Option<Artifact>,
    /// The distribution's compressed kernel, for boot loaders.
    pub bzimage: Option<Artifact>,
    /// An uncompressed newc cpio archive with `/init` (stead-node), kernel modules and `modules.order.stead`.
    pub initrd: Option<Artifact>,
    /// The static `stead-node` binary, for the namespace backend.
    pub stead_node: Artifact,
    /// Whether nodes boot with this `stead-node`. Otherwise they boot with that of the release that starts them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_stead_node: bool,
}

/// The artifacts of an Incus or LXD system container image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceImage {
    /// For a split image, the tar archive with `metadata.yaml` and `templates/`.
    pub metadata: Artifact,
    /// For a split image, the root filesystem as a squashfs.
    pub rootfs: Artifact,
    /// The unified image, a single tar archive with the metadata and `rootfs/`. Present only if the recipe requests it.
    pub unified: Option<Artifact>,
}

/// The artifacts of an OCI container image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ContainerImage {
    /// A tar archive of the OCI layout, which `docker load` also accepts.
    pub archive: Artifact,
    /// The digest of the OCI manifest, which identifies the image in runtimes and registries.
    pub manifest: Digest,
    /// The image's references.
    pub names: Vec<String>,
}

/// The immutable result of an image build. The manifest is itself stored by digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The format version, currently 1.
    pub schema: u32,
    /// The name of the recipe.
    pub name: ImageName,
    /// The type of image: node, instance or container.
    pub kind: RecipeKind,
    /// The Debian architecture name: `amd64` or `arm64`.
    pub architecture: String,
    /// A hash of the parsed recipe and the contents of its overlays and sources. Formatting changes do not affect it.
    pub recipe: Digest,
    /// The engine that the image contains.
    #[serde(default)]
    pub engine: EngineKind,
    /// The root filesystem layers, lowest first. Only node images have layers.
    pub layers: Vec<Layer>,
    /// The boot artifacts. Present only for node images.
    pub boot: Option<Boot>,
    /// The system container artifacts. Present only for instance images.
    pub instance: Option<InstanceImage>,
    /// The OCI artifacts. Present only for container images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerImage>,
    /// The versions of the installed packages and of the Go modules that programs were built from. The entry
    /// `k8s.io/kubernetes` of a Kubernetes node image is the version of its binaries.
    pub packages: BTreeMap<String, String>,
}

impl Stored for Manifest {
    const FORMAT: Format = Format::with_field("image manifest");
}

impl Manifest {
    /// Returns the upstream version of the image's engine, without the Debian epoch and revision. A Go module
    /// version keeps its suffix, which marks a pre-release.
    pub fn engine_version(&self) -> Option<&str> {
        let mut names = self.engine.facts()?.packages.iter();
        let version = names.find_map(|name| self.packages.get(*name))?.as_str();
        if version.starts_with('v') {
            return Some(version);
        }
        let version = version.split_once(':').map_or(version, |(_epoch, version)| version);
        Some(version.split_once('-').map_or(version, |(version, _revision)| version))
    }
}
