//! Host-side code for the node that runs inside a machine. It interprets the node's status, and waits for the node to
//! become ready. Both clusters and standalone machines use it.

pub mod health;
pub mod wait;
