//! For tests only: a cluster in memory that answers as Incus or LXD does ([`fake`]), a tiny image for real engines
//! ([`image`]), a kernel's counters ([`counters`]), and checks that the fake and real engines must pass ([`body`]). Also the
//! harness that tests of all crates share: waiting ([`wait`]), kills ([`kill`]), programs, disks and leftovers on the host ([`host`]), a userland for a
//! kernel ([`initrd`]), Firecracker without KVM ([`firecracker`]), parts of a test ([`parts`]), and the records of
//! earlier releases ([`released`]).
//!
//! The fake is for tests of code that uses the engines' API: fast, deterministic, with faults on demand. It never
//! stands in for a real engine where the claim is about one; `body` checks that it behaves as they do.

pub mod body;
pub mod counters;
pub mod fake;
pub mod firecracker;
pub mod host;
pub mod image;
pub mod initrd;
pub mod kill;
pub mod needs;
pub mod parts;
pub mod released;
pub mod skip;
pub mod wait;

pub use stead_test_macros::stead_test;
