//! Injects and heals the faults of a cluster, and keeps its links and nodes in line with its list of faults.
//!
//! ```text
//! commands, cluster file ──▶ store ──▶ network ──▶ the network's supervisor: links, partitions
//!                              └─────▶ plan ──▶ controller ──▶ perform: backends and agents
//!                                                   └────────▶ power: the cluster's life cycle
//! ```
//! A fault is in the list before it has any effect, and every step can be repeated. A command performs the steps that
//! are due, and [`watch`] performs those that are due later.
//!
//! The list's stored form is in `stead-cluster`, which needs it to reach a node around its faults. That crate calls this
//! one only through [`Hooks`].

mod commands;
mod controller;
mod gate;
mod hooks;
mod listing;
mod lost;
mod network;
mod perform;
mod plan;
mod pods;
mod power;
mod request;
mod silence;
mod store;
mod timeline;
mod together;
mod triggers;
mod watch;

pub use commands::{
    Firing, LinkChange, Selection, await_engine, backend_of, change_link, end, heal, inject, inject_together,
    play, stop_waiting, take_crash_points,
};
pub use hooks::Hooks;
pub use listing::{FaultState, ListedFault, cutting_off, list};
pub use lost::quarantine_disks;
pub use watch::watch;
