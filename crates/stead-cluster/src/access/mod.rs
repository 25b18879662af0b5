//! Connections to a cluster's agents and engine, and client configuration for users.

pub mod agent_shell;
pub mod backup_file;
pub mod bare_metal;
pub mod client_env;
pub mod containers;
pub(crate) mod database;
pub mod dial;
pub(crate) mod forwarding;
mod half_open;
pub(crate) mod heartbeat;
pub mod kubeconfig;
pub(crate) mod node_dialer;
pub mod pools;
pub(crate) mod quorum;
pub mod remote;
pub mod token;
