//! A member's role, and the arguments, credentials, manifests and rules that follow from it.

pub mod components;
pub mod credentials;
pub mod host_ports;
pub mod manifests;
pub mod membership;
pub mod node_facts;
