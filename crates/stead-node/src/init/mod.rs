//! The init system: boot, disks, network, services and power. It does not depend on the engines or the agent API.

pub mod boot;
pub(crate) mod boot_clock;
pub(crate) mod clock;
pub(crate) mod container;
pub(crate) mod data_disk;
pub mod disks;
pub(crate) mod entropy;
mod gpio_button;
pub(crate) mod hardware;
pub(crate) mod host_mounts;
pub(crate) mod identity;
pub(crate) mod instance_sysctls;
pub(crate) mod lxcfs;
pub(crate) mod memory_logs;
pub(crate) mod modules;
pub(crate) mod netboot;
pub(crate) mod network;
pub(crate) mod ntp;
pub(crate) mod power;
pub(crate) mod rescue;
pub mod services;
pub mod slots;
pub mod state;
pub(crate) mod vsock;
pub(crate) mod watchdog;
