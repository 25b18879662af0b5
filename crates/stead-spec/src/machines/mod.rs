//! Machines: their backends, disks, mounts and ports, the machine file, and bare metal.

pub mod apparmor;
pub(crate) mod backend;
pub(crate) mod disk_role;
pub mod machine;
pub mod metal;
pub mod mounts;
pub(crate) mod publish;
