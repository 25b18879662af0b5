//! End-to-end tests of `up`, `scale` and `down` on real namespace nodes.

pub mod certificates;
mod disks;
pub mod engines;
mod erasure;
pub mod interruption;
pub mod lifecycle;
mod naming;
mod sequences;
