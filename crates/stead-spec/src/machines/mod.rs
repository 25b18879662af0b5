//! Machines: their disks and ports, the machine file, and bare metal.

pub mod apparmor;
pub(crate) mod disk_role;
pub mod machine;
pub mod metal;
pub mod nic_model;
pub(crate) mod publish;
