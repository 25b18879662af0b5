//! Networking for pods, Services and the API server.

pub mod addresses;
pub mod api_balancer;
mod api_service;
pub mod load_balancer;
mod network_policy;
pub mod pod_network;

pub use network_policy::policies_are_hidden;
mod tunnel;
