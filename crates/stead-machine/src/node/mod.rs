//! Host-side code for the node that runs inside a machine. It checks which features the node's image supports,
//! interprets the node's status, and waits for the node to become ready. Both clusters and standalone machines use it.

pub mod compat;
pub mod health;
pub mod wait;
