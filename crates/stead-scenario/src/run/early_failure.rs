//! Judges the history while it grows, so that a run can skip its remaining faults once it has failed.
//!
//! It ends a run only for a failure that no later event can withdraw.

use super::{Journal, Shell, nodes};
use crate::{Scenario, checks, history::History};
use std::{convert::Infallible, future::pending, time::Duration};
use stead_spec::faults::Time;
use tokio::time::{Instant, sleep};

const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Each look reads the whole history, so the pause grows with it. This leaves 97 % of the time to the system.
const PAUSE_FACTOR: u32 = 30;
/// The host's load is known only after each second, so this much of the latest time may have been overloaded.
const UNMEASURED_US: u64 = 2_000_000;
const SEARCH_TIMEOUT: Time = Time(1_000_000);

pub(super) async fn watch(shell: &Shell<'_>, journal: &Journal<'_>) -> Infallible {
    let scenario = Scenario { timeout: Some(SEARCH_TIMEOUT), ..shell.experiment.scenario.clone() };
    let mut pause = MIN_PAUSE;
    loop {
        sleep(pause).await;
        let began = Instant::now();
        if failed_check(&scenario, journal).await.is_some() {
            // A node that has booted without its disk would excuse the failure.
            let lost_disks = nodes::without_disks(shell, &nodes::all_nodes(shell)).await;
            journal.mark(|history, _| history.lost_disks = lost_disks);
            if let Some(check) = failed_check(&scenario, journal).await {
                journal.set_certain_failure(check);
                pending::<!>().await;
            }
        }
        pause = MIN_PAUSE.max(began.elapsed() * PAUSE_FACTOR);
    }
}

async fn failed_check(scenario: &Scenario, journal: &Journal<'_>) -> Option<String> {
    journal.observe_host();
    let mut history =
        journal.mark(|history, now_us| History { healed_us: now_us, stopped_us: now_us, ..history.clone() });
    history.overloads.push(history.stopped_us.saturating_sub(UNMEASURED_US)..history.stopped_us);
    // A node with damaged files may turn out to refuse them, which explains an outage.
    history.refusing.extend(history.damaged_nodes());
    let scenario = scenario.clone();
    tokio::task::spawn_blocking(move || checks::irreversible_failure(&scenario, &history)).await.ok()?
}
