//! The two ways in which a fault reaches a running node.

use super::request::FaultRequest;

#[derive(Debug)]
pub enum Means<'a> {
    /// The machine's backend changes it from outside.
    Backend(Setting<'a>),
    Agent(FaultRequest),
}

/// A setting of a running machine. `None` and `false` restore its normal state.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Setting<'a> {
    Paused(bool),
    /// A percentage of one CPU.
    CpuLimit(Option<f64>),
    /// The operations per second of the disk with this serial number.
    DiskLimit(&'a str, Option<u32>),
    DiskFails(&'a str, bool),
}
