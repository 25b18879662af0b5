//! Takes members out of service and back, and cleans up after interrupted moves.

pub mod evacuation;
pub mod record;
pub mod repair;
