//! Stead's data types. Serde only: nothing in this crate opens a file, a socket or a clock.
//!
//! Owns the shape of everything that crosses a boundary: the recipe, the image manifest, the cluster file, the
//! machine file, the node spec, the messages of the agent API, what is kept of kernel contracts, and the table of engines. Does not act on them.

pub mod agent;
pub mod cluster;
pub mod contract;
pub mod drivers;
pub mod engine;
pub mod failure;
pub mod faults;
pub mod format;
pub mod go;
pub mod images;
pub mod instance;
pub mod kubeadm;
pub mod kubernetes;
pub mod linuxkit;
pub mod machine;
pub mod manifest;
pub mod metal;
pub mod names;
pub mod node;
pub mod pod;
pub mod preseed;
pub mod pressure;
pub mod programs;
pub mod rates;
pub mod recipe;
pub mod sizes;
pub mod text;
pub mod topology;

pub use cluster::{ClusterSpec, EngineKind};
pub use engine::EngineFacts;
pub use failure::{Failure, FailureKind};
pub use go::GoVersion;
pub use machine::MachineFile;
pub use manifest::{Artifact, Digest, Manifest};
pub use names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName};
pub use node::NodeSpec;
pub use pod::PodFile;
pub use recipe::Recipe;
pub use sizes::{Bytes, Memory};
pub use text::SpecError;
pub use topology::Topology;
