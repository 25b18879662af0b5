//! Standalone machines, pods and bare metal.

pub mod apparmor;
pub mod machine;
pub mod metal;
pub mod pod;
