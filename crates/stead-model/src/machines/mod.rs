//! Standalone machines, pods and bare metal, and what a machine shares with its host.

pub mod apparmor;
pub mod machine;
pub mod metal;
pub mod mounts;
pub mod pod;
