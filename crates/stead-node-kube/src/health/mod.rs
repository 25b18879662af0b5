//! Detects and reports problems of a member.

pub mod crash_loop;
pub mod exits;
mod readiness;
mod unknown_settings;
pub mod warnings;
