//! Shared HTTP/1.1 and TCP plumbing: one [`client`], one [`server`] accept loop, one [`proxy`].
//!
//! Everything here works on a stream that the caller has already opened. Dialing, TLS configuration and timeouts differ
//! for each peer (a Unix socket, a network namespace, a pinned certificate), so they stay with the caller.

pub mod client;
pub mod limiter;
pub mod proxy;
pub mod server;
