//! Linux helpers shared by Stead's crates: the mount table, loop devices, partition tables, qcow2 headers, route lookups, cgroups,
//! running programs, QMP and error formatting.
//!
//! This crate provides mechanisms and leaves policy to its callers. It keeps no state and depends on no other Stead
//! crate.

mod bytes;
pub mod cgroup;
pub mod clock;
pub mod command;
mod error;
pub mod file_lock;
pub mod gpt;
pub mod loop_device;
pub mod mount_tree;
pub mod mountinfo;
pub mod packet;
pub mod page_cache;
mod path;
pub mod poll;
pub mod process_state;
pub mod qcow2;
#[cfg(feature = "qmp")]
pub mod qmp;
pub mod route;
pub mod separate_opens;
mod tail;
pub mod tap;
pub mod tcp_table;
pub mod unix_listener;
#[cfg(feature = "qmp")]
pub mod unix_stream;
pub mod user_namespace;

pub use bytes::{hex, random};
pub use command::{CommandError, Output, Program};
pub use error::{Chain, PathContext, PathError, chain, ignore_missing, note};
pub use loop_device::LoopDevice;
pub use path::resolved;
pub use tail::Tail;
