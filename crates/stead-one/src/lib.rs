//! The OpenNebula driver for Incus and LXD. It implements the scripts that `one_vmm_exec` runs on a host, and the
//! monitoring probes.
//!
//! - [`scripts`] implements the driver actions, and [`monitor`] collects the data for the probes.
//! - [`payload`] and [`log`] handle script input and output.
//! - [`document`] parses VM documents, and [`lxdrc`] parses the configuration.
//! - [`policy`] decides what a template may request.
//! - [`instance`] translates a VM into an instance, and [`disks`] mounts its disks on the host.
//! - [`console`] is the VNC server, and [`install`] installs the driver.
//!
//! The engine API client is in `stead-incus`. Copying disks and setting up networks is left to OpenNebula's transfer
//! and network drivers.

mod audit;
pub mod check;
pub mod console;
mod context;
pub mod disks;
pub mod document;
mod driver;
mod engine;
mod ids;
pub mod install;
pub mod instance;
mod lock;
pub mod log;
pub mod lxdrc;
pub mod monitor;
pub mod payload;
pub mod policy;
mod processes;
mod quoting;
pub mod scripts;

pub use context::Context;
