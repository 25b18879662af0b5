//! The agent protocol and its client.
//!
//! This crate implements the transport: mutual TLS, HTTP/1.1 and the frames of `exec`. The `pki` feature adds the
//! per-cluster certificate authority, and the `files` feature adds the tar archives used to copy files. The messages
//! are defined in `stead_spec::agent`, and the server is in `stead-node`.

pub mod client;
mod error;
pub mod exec;
#[cfg(feature = "files")]
pub mod files;
pub mod frame;
#[cfg(feature = "pki")]
pub mod pki;
pub mod query;
pub mod tls;
pub mod vsock;

pub use client::{Chunks, Client, Dial, DirectDialer, Timeouts};
pub use error::ClientError;
pub use exec::{Event, ExecInput, ExecOutput, ExecSession};
pub use tls::Identity;
