//! Machines: their disks and ports, the machine file, and bare metal.

pub mod apparmor;
pub(crate) mod disk_role;
pub mod machine;
pub mod metal;
pub(crate) mod publish;
