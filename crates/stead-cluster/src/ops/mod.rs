//! The commands that change a cluster's nodes. Each sets a goal and converges, except that deleting a cluster needs no
//! plan.

pub mod down;
pub mod power;
pub(crate) mod refusal;
pub(crate) mod repair;
pub mod up;
