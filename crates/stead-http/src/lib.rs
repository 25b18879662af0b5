//! Shared HTTP/1.1 and TCP plumbing: one [`client`], one [`server`] accept loop, one [`proxy`], and one way to [`dial`]
//! a host by name.
//!
//! The client and the server work on a stream that the caller has already opened. TLS configuration and timeouts differ
//! for each peer (a Unix socket, a network namespace, a pinned certificate), so they stay with the caller.

pub mod client;
pub mod dial;
pub mod forward_proxy;
pub mod limiter;
pub mod nss;
pub mod proxy;
pub mod resolve;
pub mod server;
mod splice;
pub mod tls;
