//! Linux helpers shared by Stead's crates: the mount table, loop devices, partition tables, route lookups, cgroups,
//! running programs, QMP and error formatting.
//!
//! This crate provides mechanisms and leaves policy to its callers. It keeps no state and depends on no other Stead
//! crate.

pub mod cgroup;
pub mod command;
mod error;
pub mod gpt;
pub mod listen;
pub mod locks;
pub mod loops;
pub mod mountinfo;
pub mod origin;
pub mod packet;
pub mod poll;
#[cfg(feature = "qmp")]
pub mod qmp;
mod resolve;
pub mod route;
#[cfg(feature = "qmp")]
pub mod socket;

pub use command::{CommandError, Output, Program};
pub use error::{Chain, PathContext, PathError, chain, note};
pub use loops::LoopDevice;
pub use resolve::resolved;
