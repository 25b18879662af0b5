//! Each run has its own thread and runtime, so that the start of one cluster does not delay the probes of another.

use super::{
    Session,
    jobs::{MAX_JOBS, Permit},
};
use crate::ScenarioError;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

impl Session<'_> {
    /// Returns the result of `work` for each item, in order. Each starts when the host has capacity for another cluster.
    pub(super) fn in_parallel<I: Sync, T: Send>(
        &self,
        items: &[I],
        work: impl Fn(&I, Permit<'_>) -> T + Sync,
    ) -> Vec<T> {
        let next = AtomicUsize::new(0);
        let worker = || {
            let mut results = Vec::new();
            while next.load(Ordering::Relaxed) < items.len() {
                // Taking the item only after the permit keeps the items in order.
                let permit = self.jobs.admit(self.options.prepares_next);
                let index = next.fetch_add(1, Ordering::Relaxed);
                if let Some(item) = items.get(index) {
                    results.push((index, work(item, permit)));
                }
            }
            results
        };
        let clusters_per_job = if self.options.prepares_next { 2 } else { 1 };
        let workers = (self.options.jobs.unwrap_or(MAX_JOBS) * clusters_per_job).min(items.len());
        let mut results: Vec<(usize, T)> = thread::scope(|scope| {
            // This thread is a worker too, so the work gets done even if no other one can be started.
            let mut threads = Vec::new();
            for _ in 1..workers {
                if let Ok(thread) = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, worker)
                {
                    threads.push(thread);
                }
            }
            let mut results = worker();
            for thread in threads {
                match thread.join() {
                    Ok(more) => results.extend(more),
                    Err(panic) => std::panic::resume_unwind(panic),
                }
            }
            results
        });
        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Starts the thread that measures the host's load.
    pub(super) fn start_measuring(&self) {
        let jobs = Arc::downgrade(&self.jobs);
        // The thread ends by itself within a second of the session, which need not wait for it.
        let measure = move || {
            while let Some(jobs) = jobs.upgrade() {
                jobs.measure();
            }
        };
        // Without the thread, the runs happen one after another.
        let _ = thread::Builder::new().spawn(measure);
    }

    pub(super) fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T, ScenarioError> {
        let mut interrupted = self.interrupted.clone();
        let finished = block_on(async {
            tokio::select! {
                biased;
                Ok(_) = interrupted.wait_for(|is_set| *is_set) => Err(ScenarioError::Interrupted),
                result = Box::pin(work) => Ok(result),
            }
        });
        finished.map_err(|error| ScenarioError::Runtime(error.to_string()))?
    }
}

/// The stack of a thread that runs clusters. It is that of a main thread, because their futures are large.
pub const STACK_BYTES: usize = 8 << 20;

/// Does not wait for blocking tasks that `work` has abandoned. Those that change a cluster hold its lock.
pub(super) fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    Ok(result)
}
