//! Converts what earlier releases have stored for a cluster.

mod faults;
mod processes;
mod volumes;

pub(crate) use faults::fault_list;
pub(crate) use processes::{outdated_network, replace_network_supervisor, warn_of_ignored_policies};
pub use volumes::nodes_with_volumes;
pub(crate) use volumes::{check_removals, move_volumes};
