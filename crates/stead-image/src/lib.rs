//! Builds images from recipes into a content-addressed store.
//!
//! [`plan()`] returns the steps of a build, [`build()`] runs them, and [`Store`] holds the results.
//! [`overlay::build_layer`] builds the layer for a single overlay, for clusters that apply overlays at boot.
//!
//! Every file tree (a Debian bootstrap, a tar, OCI layers, a directory or a script's output) is streamed into
//! mksquashfs as validated entries. Untrusted archives are never unpacked on the build host.

pub mod archive;
pub mod boot_media;
pub mod build;
pub mod debian;
pub mod digest;
pub mod error;
pub mod kernel;
pub mod oci;
pub mod overlay;
pub mod programs;
pub mod secrets;
pub mod store;
#[cfg(test)]
mod testing;
pub mod tools;

pub use build::{
    BuildOutcome, build,
    plan::{BuildPlan, BuildRequest, PlanStep, plan},
};
pub use error::{ImageError, Result};
pub use store::{
    GcReport, ImageSummary, Store, VerifyReport,
    steps::{Progress, StepReport},
};
