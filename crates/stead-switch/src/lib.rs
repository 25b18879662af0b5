//! A rootless userspace Ethernet switch for virtual machines.
//!
//! QEMU connects over a Unix socket, with either the `stream` netdev or the faster `vhost-user` netdev ([`vhost`]),
//! which shares guest memory. The switch learns MAC addresses, floods unknown destinations and injects link faults on
//! request. A second socket serves the [`control`] protocol.
//!
//! ```text
//! machine ──▶ frame ──▶ fault (from) ──▶ MAC table ──▶ fault (to) ──▶ queue ──▶ machine
//! ```
//!
//! [`switch::Switch`] holds the forwarding logic and does no I/O: frames, time and randomness are arguments. [`server`]
//! does all I/O on one thread. Checksum and segmentation offloads ([`offload`]) are passed through unless the receiver
//! does not support them. Every queue and table is bounded; when one is full, frames are dropped and counted, and no
//! port blocks another.
//!
//! A trunk port is a tunnel to another switch. The switches of a LAN form a full mesh, so a frame from a trunk is never
//! sent to another trunk (split horizon), which prevents loops.
//!
//! Starting machines and configuring their networks is left to other crates.

pub mod control;
mod error;
pub mod fault;
pub mod frame;
pub mod netem;
pub mod offload;
mod outbox;
mod peer;
pub mod server;
mod sockets;
mod status;
pub mod switch;
pub mod table;
mod trunk;
pub mod vhost;

pub use error::SwitchError;
pub use peer::{connect, connect_trunk};
pub use server::{Options, Server, Stopper};
