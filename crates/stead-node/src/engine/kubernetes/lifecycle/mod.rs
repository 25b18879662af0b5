//! Forms, joins or resumes a cluster, directly or with kubeadm, and stops the pods at shutdown.

mod bootstrap;
pub mod join_token;
mod kubeadm;
mod launch;
pub mod membership;
pub mod standalone;
pub mod termination;
