//! The init system of a node: boot, disks, network, services and power.
//!
//! [`handle`] and [`sys`] hold the state and the system helpers that the engines and the agent share with it, and
//! [`engine`] has the trait that each engine implements.

pub mod boot;
pub mod boot_clock;
pub mod clock;
pub mod container;
pub mod data_disk;
pub mod disks;
pub mod engine;
pub mod entropy;
mod gpio_button;
pub mod handle;
pub(crate) mod hardware;
pub mod host_mounts;
pub mod identity;
pub mod instance_sysctls;
pub mod lxcfs;
pub mod memory_logs;
pub mod modules;
pub mod name_files;
pub mod netboot;
pub mod network;
pub mod ntp;
pub mod power;
pub mod rescue;
pub mod services;
pub mod slots;
pub mod state;
pub mod sys;
pub mod traps;
pub mod used_disks;
pub mod vsock;
pub mod watchdog;
pub mod wipe;
