//! Collects everything about one run while it happens: its history, the output of its commands, and its progress.

use crate::history::{History, Line, MAX_TIME_US, RecordError, Recorder};
use jiff::Timestamp;
use std::{
    cell::{Cell, Ref, RefCell},
    ops::Range,
    time::Instant,
};
use stead_cluster::{Event, Events};
use tokio::sync::watch;

/// The size limit for the output of a run's commands. Later output is dropped.
const MAX_LOG_BYTES: usize = 16 << 20;
const MAX_PROBLEMS: usize = 10;

pub(crate) struct Journal<'a> {
    recorder: RefCell<Recorder>,
    began: Cell<Instant>,
    has_lost_workload: Cell<bool>,
    certain_failure: RefCell<Option<String>>,
    is_system_dead: Cell<bool>,
    pub log: RefCell<Vec<u8>>,
    /// The logs that power cuts have taken from the nodes, by their names in a support bundle.
    pub saved_logs: RefCell<Vec<(String, String)>>,
    is_idle: watch::Sender<bool>,
    progress: &'a dyn Fn(&str),
    host: &'a dyn HostMonitor,
}

/// What is known about this host since a moment. The results are in microseconds from then.
pub(crate) trait HostMonitor {
    fn overloads_since(&self, began: Instant) -> Vec<Range<u64>>;

    /// Returns when the disk of the state directory may first have been full.
    fn full_disk_since(&self, began: Instant) -> Option<u64>;
}

impl<'a> Journal<'a> {
    pub fn new(history: History, progress: &'a dyn Fn(&str), host: &'a dyn HostMonitor) -> Self {
        Self {
            recorder: RefCell::new(Recorder::new(history)),
            began: Cell::new(Instant::now()),
            has_lost_workload: Cell::new(false),
            certain_failure: RefCell::default(),
            is_system_dead: Cell::new(false),
            log: RefCell::default(),
            saved_logs: RefCell::default(),
            is_idle: watch::Sender::new(false),
            progress,
            host,
        }
    }

    pub fn start_clock(&self) {
        self.began.set(Instant::now());
        self.recorder.borrow_mut().history.began = Timestamp::now();
    }

    /// Adds what has been measured of the host to the history.
    pub fn observe_host(&self) {
        let history = &mut self.recorder.borrow_mut().history;
        history.overloads = self.host.overloads_since(self.began.get());
        history.full_host_disk_us = self.host.full_disk_since(self.began.get());
    }

    /// Suspends or resumes the workloads that are programs.
    pub fn set_idle(&self, is_idle: bool) {
        if self.is_idle.send_replace(is_idle) == is_idle {
            return;
        }
        self.mark(|history, now_us| match history.idle.last_mut() {
            Some(idle) if !is_idle => idle.end = now_us,
            _ => history.idle.push(now_us..MAX_TIME_US - 1),
        });
    }

    pub fn idleness(&self) -> watch::Receiver<bool> {
        self.is_idle.subscribe()
    }

    pub fn now_us(&self) -> u64 {
        self.began.get().elapsed().as_micros() as u64
    }

    pub fn history(&self) -> Ref<'_, History> {
        Ref::map(self.recorder.borrow(), |recorder| &recorder.history)
    }

    /// Changes the history, given the current time. That time is later than every recorded line.
    pub fn mark<T>(&self, change: impl FnOnce(&mut History, u64) -> T) -> T {
        let mut recorder = self.recorder.borrow_mut();
        let now_us = recorder.tick(self.now_us());
        change(&mut recorder.history, now_us)
    }

    pub fn record(&self, workload: usize, line: &[u8]) -> Result<Line, RecordError> {
        self.recorder.borrow_mut().record(workload, self.now_us(), line)
    }

    /// Records why the run cannot pass.
    pub fn problem(&self, text: String) {
        let is_late = self.history().stopped_us > 0;
        self.add_problem(text, is_late);
    }

    /// Records a problem that may have caused an outage, although it is only known at the end of the run.
    pub fn disturbance(&self, text: String) {
        self.add_problem(text, false);
    }

    /// Records that the run has tested less than it should. That cannot have caused an outage.
    pub fn shortfall(&self, text: String) {
        self.add_problem(text, true);
    }

    fn add_problem(&self, text: String, is_late: bool) {
        self.output(format!("stead: {text}\n").as_bytes());
        // A problem cannot explain a failure that came before it.
        let is_late = is_late || self.certain_failure.borrow().is_some();
        self.mark(|history, _| {
            let has_room = history.problems.len() < MAX_PROBLEMS;
            // Even a full list must show that the run was disturbed.
            let is_first_disturbance = !is_late && !history.is_disturbed();
            if has_room || is_first_disturbance {
                history.problems.push(text);
                history.late_problems += usize::from(is_late);
            }
        });
    }

    /// Records that a workload has ended early, after which more faults would prove nothing.
    pub fn lose_workload(&self, reason: String) {
        self.has_lost_workload.set(true);
        self.problem(reason);
    }

    pub fn has_lost_workload(&self) -> bool {
        self.has_lost_workload.get()
    }

    /// Records that this check has failed, whatever the rest of the run brings.
    pub fn set_certain_failure(&self, check: String) {
        self.certain_failure.replace(Some(check));
    }

    pub fn certain_failure(&self) -> Option<String> {
        self.certain_failure.borrow().clone()
    }

    /// Returns whether more faults would prove nothing.
    pub fn is_decided(&self) -> bool {
        self.has_lost_workload() || self.certain_failure.borrow().is_some()
    }

    /// Records that the run has failed, and that no workload has had an answer in all the time allowed for recovery.
    pub fn set_system_dead(&self) {
        self.is_system_dead.set(true);
    }

    pub fn is_system_dead(&self) -> bool {
        self.is_system_dead.get()
    }

    pub fn step(&self, text: &str) {
        self.output(format!("stead: {text}\n").as_bytes());
        (self.progress)(text);
    }

    /// Runs an operation on a cluster, and shows its warnings as steps of the run.
    pub async fn with_warnings<T>(&self, work: impl AsyncFnOnce(&Events) -> T) -> T {
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let result = Box::pin(work(&Events::to(sender))).await;
        while let Ok(event) = receiver.try_recv() {
            if let Event::Warning { text } = event {
                self.step(&format!("warning: {text}"));
            }
        }
        result
    }

    pub fn output(&self, bytes: &[u8]) {
        let mut log = self.log.borrow_mut();
        let room = MAX_LOG_BYTES.saturating_sub(log.len());
        log.extend(bytes.iter().take(room));
    }
}
