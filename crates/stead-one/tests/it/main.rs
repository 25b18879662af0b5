//! Integration tests for the driver: VM documents, disks, malicious input and monitoring.
//!
//! To run one module, use for example `cargo test -p stead-one --test it disks::`.

mod disks;
mod golden;
mod growth;
mod host;
mod hostile;
mod monitor;
mod safety;
