//! Keeps the links and nodes of a cluster in line with its list of faults.
//!
//! ```text
//! commands, cluster file ──▶ store ──▶ network ──▶ the network's supervisor: links, partitions
//!                              └─────▶ plan ──▶ controller ──▶ perform: backends and agents
//! ```
//! A fault is in the list before it has any effect, and every step can be repeated.

pub mod controller;
mod gate;
pub(crate) mod life_cycle;
mod network;
pub mod perform;
pub mod plan;
pub mod pods;
pub mod request;
mod silence;
pub mod store;
pub mod timeline;
mod together;
pub mod triggers;
