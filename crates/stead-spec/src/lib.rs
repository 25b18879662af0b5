//! What describes an image, a machine or a node: the recipe, the image manifest, the machine file, the node spec, faults,
//! and the messages of the agent API.
//!
//! This crate performs no I/O. The modules in `engines/`, `images/` and `machines/` are exported from the root.

pub mod agent;
mod backend;
pub mod config;
pub mod connections;
mod engines;
pub mod faults;
mod host_paths;
mod images;
mod machines;
pub mod mounts;
pub mod node;
mod recipe_file;
mod unused_keys;

pub use engines::{container_runtime, kubeadm, kubernetes, preseed, pressure};
pub use images::{drivers, go, kernel_source, manifest, oci, privileges, program, programs, recipe};
pub use machines::{apparmor, machine, metal};

pub use backend::{Backend, BackendChoice};
pub use engines::options::{Engine, EngineOptions};
pub use go::GoVersion;
pub use machine::MachineFile;
pub use machines::{
    disk_role::{DATA_SERIAL, DiskRole},
    nic_model::NicModel,
    publish::Publish,
};
pub use manifest::{Artifact, Manifest};
pub use node::NodeSpec;
pub use recipe::Recipe;
pub use recipe_file::{Parent, RecipeFile};
