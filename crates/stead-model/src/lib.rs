//! Stead's file formats and messages, with their parsing and validation.
//!
//! This crate defines the recipe, the image manifest, the cluster, machine and pod files, the node spec, the agent API
//! messages and the table of engines. It performs no I/O: nothing here opens a file or socket, or reads the clock.

pub mod agent;
pub mod apparmor;
mod architecture;
pub mod cluster;
pub mod config;
pub mod container_runtime;
mod digest;
pub mod drivers;
pub mod engine;
mod error;
mod failure;
pub mod faults;
pub mod format;
pub mod go;
mod home;
pub mod http_proxy;
mod http_url;
pub mod instance;
pub mod kernel_source;
pub mod kind;
pub mod kubeadm;
pub mod kubernetes;
pub mod linuxkit;
pub mod machine;
pub mod manifest;
pub mod metal;
pub mod mounts;
pub mod names;
pub mod node;
pub mod oci;
pub mod pod;
pub mod preseed;
pub mod pressure;
pub mod programs;
pub mod rate_limit;
pub mod recipe;
mod recipe_file;
mod sizes;
pub mod sysctl;
pub mod text;
mod unused;

pub use architecture::Architecture;
pub use cluster::{ClusterSpec, topology::Topology};
pub use digest::Digest;
pub use engine::{EngineFacts, EngineKind};
pub use error::{KeyError, ParseError};
pub use failure::{Failure, FailureKind};
pub use go::GoVersion;
pub use home::Home;
pub use http_url::HttpUrl;
pub use machine::MachineFile;
pub use manifest::{Artifact, Manifest};
pub use names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName};
pub use node::NodeSpec;
pub use pod::PodFile;
pub use recipe::Recipe;
pub use recipe_file::{Parent, RecipeFile};
pub use sizes::{Bytes, Memory, SizeError};
pub use text::SpecError;
pub use unused::UnusedKey;
