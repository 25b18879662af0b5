//! The indexed model of a cluster that planning and the placement of new instances share. It makes no placement
//! decisions.

pub(crate) mod explain;
pub(crate) mod fair_share;
pub(crate) mod problem;
pub(crate) mod state;
