//! Access to the Kubernetes API: the client, the objects that it returns, and draining a node.

pub mod client;
pub mod drain;
pub mod objects;
