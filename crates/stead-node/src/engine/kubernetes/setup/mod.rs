//! Prepares the machine before any component starts.

pub mod host_setup;
pub mod node_facts;
mod node_setup;
mod overlay_files;
mod resources;
