//! Helpers for single instances that every part of this crate uses: identity, power state, sizes and running
//! operations.

pub mod power;
pub mod units;
