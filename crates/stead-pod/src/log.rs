//! The pod's log, which the caller supplies.

use std::sync::Arc;

/// Writes a line to the pod's log.
pub(crate) type Log<'a> = &'a (dyn Fn(String) + Send + Sync);

/// Like [`Log`], for tasks that outlive the caller.
pub type SharedLog = Arc<dyn Fn(String) + Send + Sync>;
