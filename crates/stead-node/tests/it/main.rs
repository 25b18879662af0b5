//! Integration tests. Select a module with `cargo xtask test stead-node::it::engine::`.

mod agent;
mod common;
mod disks;
mod engine;
mod namespace;
mod network;
mod qemu;
mod support;
