//! The engines, and their own settings and documents.

pub mod container_runtime;
pub mod engine;
pub mod engine_names;
pub mod instance;
pub mod kubeadm;
pub mod kubernetes;
pub mod preseed;
pub mod pressure;
pub mod sysctl;
