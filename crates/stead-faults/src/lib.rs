//! The commands that inject, list and heal the faults of a cluster, and the task that performs those that are due later.
//!
//! They change the cluster's list of faults, and [`stead_cluster::faults`] brings its links and nodes in line with that
//! list. Only the faults of the power are performed here, because they run the cluster's life cycle.

mod commands;
mod listing;
mod lost;
mod power;
mod watch;

pub use commands::{
    Firing, LinkChange, Selection, await_engine, backend_of, change_link, end, heal, inject, inject_together,
    play, stop_waiting, take_crash_points,
};
pub use listing::{FaultState, ListedFault, cutting_off, list};
pub use lost::quarantine_disks;
pub use watch::watch;
