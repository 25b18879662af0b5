//! Runs blocking work without stalling the async runtime.

use crate::ClusterError;

/// Runs `f` on a blocking thread. If `f` panics, the error names it as `task`.
pub async fn blocking<T: Send + 'static>(
    task: &'static str,
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ClusterError> {
    tokio::task::spawn_blocking(f).await.map_err(|source| ClusterError::Task { task, source })
}
