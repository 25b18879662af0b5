//! Test support shared by all crates.
//!
//! - [`binaries`]: the `stead` and `stead-node` under test.
//! - [`needs`], [`resource`] and [`inputs`]: what a test declares for the runner.
//! - [`fake`]: an in-memory Incus or LXD cluster.
//! - [`conformance`]: checks that both the fake and real engines must pass.
//! - [`image`] and [`initrd`]: a tiny container image and a tiny initrd.
//! - [`firecracker`]: a fake Firecracker that needs no KVM.
//! - [`counters`]: fake kernel counters for instances.
//! - [`host`]: programs, disks and checks for leftovers on the host.
//! - [`state_dirs`]: the state directories of tests, and their removal after a kill.
//! - [`wait`], [`kill`] and [`parts`]: polling, simulated kills and multi-part tests.
//! - [`random`] and [`twins`]: generated cases, and the comparison of two moves.
//! - [`sequences`]: random sequences of commands, kills and faults, and the rules that a cluster must keep.
//! - [`root`]: a minimal Debian system in which to install the packages.
//! - [`released`]: the recorded interfaces of earlier releases.
//!
//! The fake is fast and deterministic and can inject faults, which suits tests of code that uses the engines' API. A
//! test that verifies the behaviour of a real engine must never use the fake instead.

pub mod binaries;
pub mod conformance;
pub mod counters;
pub mod fake;
pub mod firecracker;
pub mod host;
pub mod image;
pub mod initrd;
pub mod inputs;
pub mod kill;
pub mod needs;
pub mod parts;
pub mod random;
pub mod released;
pub mod resource;
pub mod root;
pub mod sequences;
pub mod skip;
pub mod state_dirs;
pub mod twins;
pub mod upstream;
pub mod wait;

pub use stead_test_macros::stead_test;
