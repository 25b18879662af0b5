//! The engines, and their own settings and documents.

pub mod container_runtime;
pub mod kubeadm;
pub mod kubernetes;
pub(crate) mod options;
pub mod preseed;
pub mod pressure;
