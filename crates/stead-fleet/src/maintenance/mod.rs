//! Takes members out of service, returns them to service, and cleans up after interrupted moves.

mod copies;
pub mod evacuation;
pub mod removal;
pub mod repair;
mod transfer_dirs;

pub use crate::evacuation_record as record;
