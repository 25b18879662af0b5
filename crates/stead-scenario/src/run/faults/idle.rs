//! Suspends the workloads that are programs.

use super::{Active, Runner};

impl Runner<'_> {
    pub(super) fn start_idling(&mut self, index: usize) {
        let journal = self.context.journal;
        let seconds = journal.history().seconds(journal.now_us());
        journal.step(&format!("at {seconds:.1} s: suspending the workload"));
        journal.set_idle(true);
        self.active.insert(index, Active::Idle);
    }

    /// Call this after removing the entries that have ended.
    pub(super) fn end_idling(&self) {
        if !self.active.values().any(|active| matches!(active, Active::Idle)) {
            self.context.journal.set_idle(false);
        }
    }
}
