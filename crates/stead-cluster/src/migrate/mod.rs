//! Converts what earlier releases have stored for a cluster.

mod faults;
mod volumes;

pub(crate) use faults::fault_list;
pub use volumes::nodes_with_volumes;
pub(crate) use volumes::{check_removals, move_volumes};
