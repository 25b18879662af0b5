//! Forms, joins or resumes a cluster, directly or with kubeadm, and stops the pods at shutdown.

mod bootstrap;
mod database_watch;
mod kubeadm;
mod launch;
mod new_keys;
pub mod standalone;
pub mod termination;
