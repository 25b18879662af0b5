//! The program `stead-node`: PID 1 and agent of every Stead node.
//!
//! The binary is `/init` in a VM's initrd, and the first process of a namespace machine. The first boot stage assembles
//! the root filesystem. The second stage, [`run`], starts the network, the agent, disks, services and the engine, and
//! finally shuts down in order. A failed boot ends in rescue mode, in which the agent still responds.
//!
//! This crate has that sequence, the agent's server ([`api`]) and its faults. The steps of a boot are in `stead-init`,
//! and each engine has a crate of its own.

pub mod api;
pub mod cli;
pub mod engines;
mod faults;
pub mod run;
mod subcommands;
