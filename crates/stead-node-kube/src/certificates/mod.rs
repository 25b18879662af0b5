//! The cluster's keys, certificates and join tokens.

pub mod access;
pub mod join_token;
pub mod pki;
pub mod replacement;
