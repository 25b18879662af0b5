//! The indexed model of a cluster, which is used both for planning moves and for placing new instances. The model makes
//! no placement decisions.

pub(crate) mod explain;
pub(crate) mod fair_share;
pub(crate) mod problem;
pub(crate) mod state;
