//! Tar archives for copying files between a client and a node.
//!
//! Both sides use this module to pack a directory tree, and to unpack an archive without writing outside the target
//! directory. Transferring the archive is left to the caller.

pub mod chunks;
pub mod pack;
pub mod unpack;

/// Key of the pax record that reports a skipped file, as `PATH: REASON`. Other tar readers ignore it.
const SKIPPED: &str = "STEAD.skipped";

#[cfg(test)]
mod tests;
