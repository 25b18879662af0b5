//! Asks the nodes whether the moments of triggered faults have come, and adds the faults that follow.

use super::{controller::Controller, request::request, store};
use crate::{
    ClusterError, Layout,
    state::faults::{Entry, FaultList, Firing, Seen, Stage, now_us, stopping_fault},
};
use futures_util::future::join_all;
use std::time::Duration;
use stead_spec::{
    agent::{FaultRequest, Fired},
    faults::{Fault, Reaction, Timing},
};
use tokio::time::timeout;

/// A node that does not answer in this time is asked again later, and must not delay the other faults.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_FIRINGS: usize = 1024;

/// A node's report that a fault's moment has come.
struct Report {
    entry: Entry,
    fired: Fired,
    /// Whether the fault has stopped waiting, so that nothing may follow.
    is_last: bool,
}

impl Controller {
    /// Records the moments that have come. The faults with the IDs in `ending` stop waiting.
    pub async fn follow_triggers(&self, ending: &[u64]) -> Result<(), ClusterError> {
        let layout = &self.layout;
        let list = store::read(layout);
        let waiting = list.entries.iter().filter(|entry| is_waiting(layout, &list, entry));
        let answers = join_all(waiting.map(|entry| inspect(layout, entry, ending.contains(&entry.id)))).await;
        let reports: Vec<Report> = answers.into_iter().flatten().collect();
        if reports.is_empty() {
            return Ok(());
        }
        store::update(layout, move |list| {
            for report in reports {
                record(list, report, now_us());
            }
        })
        .await
    }
}

/// Returns the firing of the entry's current occurrence.
pub fn firing_of<'a>(list: &'a FaultList, entry: &Entry) -> Option<&'a Firing> {
    let start_us = entry.applied.as_ref()?.start_us;
    list.firings.get(&entry.id).filter(|firing| firing.time_us >= start_us)
}

fn is_waiting(layout: &Layout, list: &FaultList, entry: &Entry) -> bool {
    matches!(entry.fault, Fault::Triggered { .. })
        && entry.applied.as_ref().is_some_and(|applied| applied.stage == Stage::InEffect)
        && firing_of(list, entry).is_none()
        && !entry.has_ended(|node| Seen::read(layout, node))
}

/// Returns `None` if the moment has not come, or the node does not answer.
async fn inspect(layout: &Layout, entry: &Entry, is_last: bool) -> Option<Report> {
    let node = entry.fault.node().filter(|node| stopping_fault(layout, node).is_none())?;
    let question = FaultRequest::Inspect { id: entry.id, is_last };
    let Ok(Ok(outcome)) = timeout(INSPECT_TIMEOUT, request(layout, node, &question, None)).await else {
        return None;
    };
    // The effect follows only after the hold.
    let fired = outcome.fired.filter(|fired| is_last || !fired.is_holding)?;
    Some(Report { entry: entry.clone(), fired, is_last })
}

fn record(list: &mut FaultList, Report { entry, fired, is_last }: Report, now_us: u64) {
    let mut has_reacted = !fired.is_holding;
    if let Fault::Triggered { reaction: Reaction::Inject(fault), .. } = &entry.fault {
        match entry.wanted(now_us).filter(|_| !is_last) {
            Some(start_us) => add_child(list, &entry, fault, start_us, now_us),
            None => has_reacted = false,
        }
    }
    // The clock of an emulated node can run faster than the host's.
    let earliest_us = entry.applied.as_ref().map_or(0, |applied| applied.start_us);
    let time_us = now_us.saturating_sub(fired.ago_us).max(earliest_us);
    list.firings.insert(entry.id, Firing { time_us, cause: fired.cause, has_reacted });
    if list.firings.len() > MAX_FIRINGS {
        list.firings.pop_first();
    }
}

/// Adds the fault that follows a trigger. It ends with the parent's occurrence that began at `start_us`.
fn add_child(list: &mut FaultList, parent: &Entry, fault: &Fault, start_us: u64, now_us: u64) {
    let lasts_us = parent.timing.lasts_us.map(|lasts_us| start_us + lasts_us - now_us);
    let timing = Timing { at_us: now_us, lasts_us, every_us: None };
    let id = list.add(fault.clone(), timing, parent.is_from_file);
    if let Some(child) = list.get_mut(id) {
        child.parent = Some(parent.id);
    }
}
