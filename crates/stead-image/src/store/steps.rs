//! Runs build steps through the store's cache and reports their progress.

use crate::{
    error::Result,
    store::{Scratch, Store},
    tools::Canceller,
};
use serde::{Serialize, de::DeserializeOwned};
use std::{sync::mpsc, thread, time::Instant};
use stead_core::Digest;

/// One step of a build plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlanStep {
    /// The step's name: `base:<parent>`, `base`, `kernel`, `programs:<source>`, `programs`, `image:<name>`, `images`, `files`,
    /// `overlay:<name>`, `initrd`, `stead-node`, `rootfs` or `metadata`.
    pub name: String,
    /// A human-readable description.
    pub what: String,
    /// The cache key, or `None` if it depends on the result of an earlier step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Digest>,
    pub cached: bool,
    /// The command that the step runs, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub argv: Vec<String>,
}

/// A progress event from a running build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Progress {
    /// An uncached step has started.
    Started {
        /// The step's name in the plan.
        step: String,
        /// A human-readable description.
        what: String,
    },
    /// A status update from a running step.
    Note { step: String, text: String },
    /// A warning about the image's contents. It is also emitted for cached steps.
    Warning { text: String },
    /// A step succeeded.
    Done(StepReport),
}

/// The outcome of a successful step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StepReport {
    /// The step's name in the plan.
    pub step: String,
    /// Whether the result came from the cache.
    pub cached: bool,
    /// Duration in milliseconds.
    pub ms: u64,
}

/// The context in which build steps run.
pub(crate) struct Steps<'a> {
    pub store: &'a Store,
    /// Whether steps that download from a server should ignore the cache.
    pub refresh: bool,
    /// Cancels long-running child processes, such as Go builds and downloads.
    pub canceller: &'a Canceller,
    emit: &'a (dyn Fn(Progress) + Sync),
    /// Prefix for the names of nested steps.
    prefix: String,
}

/// Runs `work` on a separate thread, and calls `progress` for its events on the calling thread.
pub(crate) fn run<T: Send>(
    store: &Store,
    refresh: bool,
    progress: &mut dyn FnMut(Progress),
    work: impl FnOnce(Steps<'_>) -> T + Send,
) -> T {
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            // Move the sender into the worker, so that the channel closes when the worker returns. Sending fails only
            // during teardown.
            let sender = sender;
            let emit = |event| drop(sender.send(event));
            work(Steps::new(store, refresh, &emit, &Canceller::default()))
        });
        receiver.into_iter().for_each(progress);
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl<'a> Steps<'a> {
    pub fn new(
        store: &'a Store,
        refresh: bool,
        emit: &'a (dyn Fn(Progress) + Sync),
        canceller: &'a Canceller,
    ) -> Self {
        Self { store, refresh, canceller, emit, prefix: String::new() }
    }

    /// Returns a context for steps nested under the step `name`.
    pub fn within(&self, name: &str) -> Self {
        Self { prefix: format!("{}{name}/", self.prefix), ..*self }
    }

    fn name(&self, step: &str) -> String {
        format!("{}{step}", self.prefix)
    }

    pub fn warn(&self, warnings: &[String]) {
        warnings.iter().for_each(|text| (self.emit)(Progress::Warning { text: text.clone() }));
    }

    /// Reports that a step has finished.
    pub fn done(&self, step: &str, cached: bool, started: Instant) {
        let ms = started.elapsed().as_millis() as u64;
        (self.emit)(Progress::Done(StepReport { step: self.name(step), cached, ms }));
    }

    /// Reports a status update for a step.
    pub fn note(&self, step: &str, text: &str) {
        (self.emit)(Progress::Note { step: self.name(step), text: text.to_owned() });
    }

    /// Returns a step's cached result, or runs `make` and caches what it returns. If concurrent builds need the same
    /// step, only one of them runs it.
    pub fn step<T: Serialize + DeserializeOwned>(
        &self,
        name: &str,
        what: &str,
        key: &Digest,
        refresh: bool,
        blobs: impl Fn(&T) -> Vec<Digest>,
        make: impl FnOnce(&Scratch) -> Result<T>,
    ) -> Result<T> {
        let started = Instant::now();
        let cached = || if refresh { None } else { self.store.cached::<T>(key) };
        if let Some(result) = cached() {
            self.done(name, true, started);
            return Ok(result);
        }
        (self.emit)(Progress::Started { step: self.name(name), what: what.to_owned() });
        let _once = self.store.lock(key.hex())?;
        if let Some(result) = cached() {
            self.done(name, true, started);
            return Ok(result);
        }
        let scratch = self.store.scratch()?;
        let result = make(&scratch)?;
        self.store.put_cached(key, blobs(&result), &result)?;
        self.done(name, false, started);
        Ok(result)
    }
}
