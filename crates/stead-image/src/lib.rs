//! Builds images from recipes into a content-addressed store.
//!
//! [`plan()`] returns the steps of a build, [`build()`] runs them, and [`Store`] holds the results.
//! [`overlay::build_layer`] builds the layer for a single overlay, for clusters that apply overlays at boot.
//!
//! Every file tree (a Debian bootstrap, a tar, OCI layers, a directory or a script's output) is streamed into
//! mksquashfs as validated entries. Untrusted archives are never unpacked on the build host.

pub(crate) mod apt;
pub mod build;
pub mod bzimage;
mod carried;
pub mod compression;
pub mod container;
pub mod cpio;
pub mod debian;
pub mod digest;
pub mod error;
pub mod export;
pub mod files;
pub mod images;
pub mod initrd;
pub mod inputs;
pub mod instance;
pub mod kernel;
pub mod members;
pub mod merge;
pub mod metal;
pub mod modules;
pub mod oci;
pub mod overlay;
mod overlay_programs;
pub mod plan;
pub mod programs;
pub mod registry;
mod script;
pub mod secrets;
pub mod source;
pub mod space;
pub mod squashfs;
pub mod steps;
pub mod store;
pub mod tarball;
#[cfg(test)]
mod testing;
pub mod tools;

pub use build::{BuildOutcome, build};
pub use error::{ImageError, Result};
pub use plan::{BuildPlan, BuildRequest, PlanStep, plan};
pub use steps::{Progress, StepReport};
pub use store::{GcReport, ImageSummary, Store, VerifyReport};
