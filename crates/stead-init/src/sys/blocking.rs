//! Runs blocking work, such as mounts, device probes and fsync, off the node's only async thread so that the agent API
//! stays responsive.
//!
//! Each job gets its own thread. Tokio's blocking pool is unsuitable: it cannot shut down while a mount hangs on a dead
//! disk, and it panics when it cannot create a thread.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, Mutex, PoisonError},
    thread,
};
use tokio::sync::oneshot;

/// Runs `work` on a new thread and returns its result. A panic propagates to the caller, and the work finishes even if
/// the caller is dropped. If no thread can be created, the work runs on the current thread instead.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = oneshot::channel();
    let work = Arc::new(Mutex::new(Some(work)));
    let shared = Arc::clone(&work);
    let thread = thread::Builder::new().name("stead-work".into()).spawn(move || {
        if let Some(work) = take(&shared) {
            let _ = sender.send(catch_unwind(AssertUnwindSafe(work)));
        }
    });
    if thread.is_err()
        && let Some(work) = take(&work)
    {
        return work();
    }
    match receiver.await {
        Ok(Ok(value)) => value,
        Ok(Err(panic)) => resume_unwind(panic),
        // Unreachable: the thread always sends a result before it exits.
        Err(_) => std::future::pending().await,
    }
}

fn take<W>(work: &Mutex<Option<W>>) -> Option<W> {
    work.lock().unwrap_or_else(PoisonError::into_inner).take()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn other_tasks_run_while_work_blocks() {
        let (release, held) = mpsc::channel::<u32>();
        let work = blocking(move || held.recv().unwrap());
        // On a single-threaded runtime, this only runs if the work blocks on another thread.
        let others = async { release.send(7).unwrap() };
        assert_eq!(tokio::join!(work, others).0, 7);
    }

    #[tokio::test]
    async fn panic_propagates_to_the_caller() {
        let task = tokio::spawn(blocking(|| -> u32 { panic!("on purpose") }));
        assert!(task.await.unwrap_err().is_panic());
    }
}
