//! The cluster's keys, certificates and kubeconfigs.

pub mod access;
pub mod credentials;
pub mod csr;
pub mod pki;
