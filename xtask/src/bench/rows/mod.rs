//! The benchmarks, one per file.

pub mod ci;
pub mod cold_build;
pub mod cpio;
pub mod firecracker;
pub mod first_cluster;
pub mod forks;
pub mod joins;
pub mod kubernetes;
pub mod lab;
pub mod memory;
pub mod moves;
pub mod overlay;
pub mod peer;
pub mod placement;
pub mod qemu_boot;
pub mod rebuild;
pub mod snapshots;
pub mod thousand;
pub mod turn_around;
pub mod warm_up;
