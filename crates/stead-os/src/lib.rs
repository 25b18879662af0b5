//! Operations on Linux that more than one crate of Stead needs.
//!
//! Owns mechanism only: reading the mount table, attaching loop devices, partition tables, route lookups, entering cgroups, running programs,
//! speaking QMP, and errors that show their file and causes. Makes no decisions, keeps no state, and depends on no other crate
//! of Stead.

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
