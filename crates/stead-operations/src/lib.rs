//! The operations on a cluster that are not part of its life cycle. Each module has one job, and builds on
//! `stead-cluster`.

pub mod archive;
pub mod backup;
pub mod fleet;
pub mod lab;
pub mod launch;
pub mod ready;
mod rotate;
pub mod snapshot;
pub mod status;
pub mod support;
