//! Integration tests that run the image builder with real tools.

mod architecture;
mod container;
mod debian;
mod hard_links;
mod images;
mod kubernetes;
mod programs;
mod recipes;
mod store;

/// The `e_machine` of an executable for this host.
const ELF_MACHINE: u8 = if cfg!(target_arch = "aarch64") { 183 } else { 62 };
