//! Bare-metal clusters. They use the same planner, checker and membership steps as other clusters, and the usual
//! [`crate::Layout`] under `metal` in the state directory.
//!
//! Stead cannot create these machines or power them on. To start a node, `up` *publishes* its configuration in the state
//! directory, waits until `stead cluster serve` has loaded it, and reboots the node through its agent. The server labels each
//! boot on the kernel command line, so the node itself reports what it runs.
//!
//! `stead cluster serve` also applies the plans that only add members, so that a rack forms a cluster without `up`.

mod boot;
mod joins;
mod netboot;
pub(crate) mod nodes;
mod prepare;
mod published;
pub(crate) mod retirement;
mod target;
#[cfg(test)]
mod tests;

pub use netboot::{Netboot, NetbootOptions, Source};
pub use published::images_in_use;
pub(crate) use target::MetalCluster;
