//! Stead's file formats and messages, with their parsing and validation.
//!
//! This crate defines the recipe, the image manifest, the cluster, machine and pod files, the node spec, the agent API
//! messages and the table of engines. It performs no I/O: nothing here opens a file or socket, or reads the clock.
//! The modules in `engines/`, `images/`, `machines/` and `values/` are exported from the root.

pub mod agent;
pub mod cluster;
pub mod compose;
pub mod config;
mod engines;
mod error;
mod failure;
pub mod faults;
pub mod format;
mod home;
mod images;
pub mod kind;
mod machines;
pub mod node;
pub mod parameters;
mod recipe_file;
pub mod redaction;
pub mod text;
mod unused;
mod values;

pub use engines::{
    container_runtime, engine, engine_names, instance, kubeadm, kubernetes, preseed, pressure, sysctl,
};
pub use images::{
    drivers, go, kernel_source, linuxkit, manifest, oci, privileges, program, programs, recipe,
};
pub use machines::{apparmor, machine, metal, pod};
pub use values::{http_proxy, mounts, names, rate_limit};

pub use cluster::{ClusterSpec, topology::Topology};
pub use engine::{EngineFacts, EngineKind};
pub use error::{KeyError, ParseError};
pub use failure::{Failure, FailureKind};
pub use go::GoVersion;
pub use home::Home;
pub use machine::MachineFile;
pub use manifest::{Artifact, Manifest};
pub use names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName};
pub use node::NodeSpec;
pub use pod::PodFile;
pub use recipe::Recipe;
pub use recipe_file::{Parent, RecipeFile};
pub use text::SpecError;
pub use unused::UnusedKey;
pub use values::architecture::Architecture;
pub use values::digest::Digest;
pub use values::http_url::HttpUrl;
pub use values::sizes::{Bytes, Memory, SizeError};
pub use values::split_mix::split_mix_64;
