//! Runs a transfer on worker threads and reports its progress.

use super::error::Result;
use crate::oci::registry::Registry;
use std::{
    panic::resume_unwind,
    sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
};

/// Number of blobs that are transferred at the same time.
const WORKERS: usize = 4;

/// A progress event. Blobs are numbered by their position in [`Event::Started`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The label and size of each blob.
    Started(Vec<(String, u64)>),
    /// The number of bytes of a blob that are at the destination. It decreases if a transfer restarts.
    Progress {
        blob: usize,
        bytes: u64,
    },
    Finished {
        blob: usize,
        outcome: Outcome,
    },
    /// A request is retried, a mirror is skipped, or a local image is replaced.
    Warning(String),
}

/// What happened to a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The destination already had it.
    Present,
    Transferred,
    /// The transfer continued after this many bytes from an earlier pull.
    Resumed(u64),
    /// It replaced a damaged local blob.
    Repaired,
}

impl Outcome {
    /// Returns how many bytes of a blob of this size were transferred.
    pub(super) fn transferred(self, size: u64) -> u64 {
        match self {
            Self::Present => 0,
            Self::Resumed(offset) => size - offset,
            Self::Transferred | Self::Repaired => size,
        }
    }
}

/// Sends events to the thread that started the transfer.
#[derive(Clone)]
pub(super) struct Events(mpsc::Sender<Event>);

impl Events {
    pub fn send(&self, event: Event) {
        // Sending fails only while the receiving thread unwinds.
        let _ = self.0.send(event);
    }

    pub fn warn(&self, text: String) {
        self.send(Event::Warning(text));
    }
}

/// Runs `work` on a new thread, and calls `progress` for its events on this thread.
pub(super) fn run<T: Send>(progress: &mut dyn FnMut(Event), work: impl FnOnce(&Events) -> T + Send) -> T {
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        let worker = scope.spawn(move || work(&Events(sender)));
        receiver.into_iter().for_each(progress);
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Calls `transfer` with the number of each blob, in parallel and largest first. Returns the number of transferred
/// bytes. After a failure, running transfers finish and no others start.
pub(super) fn each_blob(
    registry: &Registry,
    blobs: Vec<(String, u64)>,
    events: &Events,
    transfer: impl Fn(&mut Registry, usize) -> Result<Outcome> + Sync,
) -> Result<u64> {
    let mut queue: Vec<(usize, u64)> = blobs.iter().map(|(_, size)| *size).enumerate().collect();
    queue.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
    events.send(Event::Started(blobs));
    let next = AtomicUsize::new(0);
    let worker = |mut registry: Registry| -> Result<u64> {
        let mut bytes = 0;
        while let Some(&(blob, size)) = queue.get(next.fetch_add(1, Ordering::Relaxed)) {
            let outcome =
                transfer(&mut registry, blob).inspect_err(|_| next.store(queue.len(), Ordering::Relaxed))?;
            events.send(Event::Finished { blob, outcome });
            bytes += outcome.transferred(size);
        }
        Ok(bytes)
    };
    let clients = (0..WORKERS.min(queue.len())).map(|_| registry.fork()).collect::<Result<Vec<_>, _>>()?;
    thread::scope(|scope| {
        let worker = &worker;
        let threads: Vec<_> = clients.into_iter().map(|client| scope.spawn(move || worker(client))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).sum()
    })
}
