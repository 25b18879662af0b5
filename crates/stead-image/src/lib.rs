//! Builds images from recipes into a content-addressed store.
//!
//! [`plan()`] returns the steps of a build, [`build()`] runs them, and [`Store`] holds the results.
//! [`overlay::build_layer`] builds the layer for a single overlay, for clusters that apply overlays at boot.
//!
//! Every file tree (a Debian bootstrap, a tar, OCI layers, a directory or a script's output) is streamed into
//! mksquashfs as validated entries. Untrusted archives are never unpacked on the build host.
//!
//! The modules form layers, and each uses only those below it:
//!
//! | modules | job |
//! |---|---|
//! | `acquire`, `stores` | choose between pulling, downloading and compiling a built-in image; the shared store and a user's own |
//! | `build`, `boot_media` | plan and run a recipe; write a disk, an ISO or network boot files |
//! | `transfer` | push, pull, save and import the images of a store |
//! | `kernel`, `kubernetes`, `overlay` | kernels, their configuration and the initrd; Kubernetes binaries; overlays and their scripts |
//! | `debian`, `oci`, `programs`, `layer` | sources of files, and packing them into a layer |
//! | `download`, `retry` | files from URLs; when to repeat a request |
//! | `archive`, `secrets` | tar, cpio, squashfs and merging; private keys and host identities |
//! | `store` | blobs, image names, the step cache, and which users can read them |
//! | `error`, `digest`, `tools` | errors, hashes and external programs |
//! | `builtin` | the built-in recipes and their files |

pub mod acquire;
pub mod archive;
pub mod boot_media;
pub mod build;
pub mod builtin;
mod debian;
pub mod digest;
mod download;
mod error;
pub mod kernel;
pub mod kubernetes;
mod layer;
pub mod linuxkit;
mod migrate;
pub mod oci;
pub mod overlay;
pub mod programs;
mod retry;
pub mod secrets;
pub mod store;
mod stores;
pub mod supply;
#[cfg(test)]
mod testing;
mod tools;
pub mod transfer;

pub use build::{
    BuildOutcome, build,
    plan::{
        BuildPlan, plan,
        request::{BuildRequest, builtin_recipe},
    },
    sharing::share_if_builtin,
};
pub use error::{DownloadProblem, ImageError, MissingTool, RejectedOption, Result, RootlessProblem};
pub use store::{
    GcReport, ImageSummary, Store, VerifyReport,
    steps::{PlanStep, Progress, StepReport},
};
pub use stores::Stores;

/// Returns the Debian name of the host's architecture.
pub fn architecture() -> &'static str {
    stead_core::Architecture::HOST.name()
}
