//! Prepares the machine before any component starts.

pub mod host_setup;
mod node_setup;
mod overlay_files;
mod resources;
