//! The benchmarks, one per file.

pub mod cold_build;
pub mod compose;
pub mod first_cluster;
pub mod first_kubernetes;
pub mod fleet_status;
pub mod histories;
pub mod image_load;
pub mod kubernetes;
pub mod labs;
pub mod memory;
pub mod moves;
pub mod overlay;
pub mod peer;
pub mod placement;
pub mod reruns;
pub mod services;
pub mod snapshots;
pub mod streams;
pub mod thousand;
pub mod together;
pub mod turn_around;
pub mod units;
pub mod warm_up;
