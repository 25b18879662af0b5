//! The node inside a machine, as seen from the host: what its image supports, what its status means, and waiting for
//! it to become ready. Shared by clusters and standalone machines.

pub mod compat;
pub mod health;
pub mod wait;
