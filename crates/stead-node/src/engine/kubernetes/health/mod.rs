//! Detects and reports problems of a member.

pub mod crash_loop;
mod readiness;
mod unknown_settings;
pub mod warnings;
