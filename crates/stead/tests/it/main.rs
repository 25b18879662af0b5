//! Integration tests of the command line and of the real clusters that it creates.

mod chart;
mod cli;
mod client;
mod cluster;
mod common;
mod devices;
mod engine;
mod environment;
mod fleet;
mod interface;
mod kernel;
mod kubernetes;
mod labs;
mod machine;
mod machine_faults;
mod machine_namespace;
mod metal;
mod one;
mod pod;
mod provision;
mod qemu;
mod registry;
mod releases;
mod remote;
mod switch;
