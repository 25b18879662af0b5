//! Integration tests. Select a module with `cargo test -p stead-node --test it engine::`.

mod agent;
mod common;
mod disks;
mod engine;
mod namespace;
mod network;
mod qemu;
mod support;
