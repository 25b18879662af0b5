//! Injects and undoes the faults of nodes on time, inside the network's supervisor.

use crate::power::{apply_due_faults, replace_lost};
use std::{io, time::Duration};
use stead_cluster::faults::{
    controller::{Controller, Failure},
    pods, store,
    triggers::firing_of,
};
use stead_cluster::{
    Cluster, ClusterError, Events, Host,
    error::{FaultProblem, chain},
    sites,
    state::faults::{Entry, FaultList, now_us, precedence},
};
use stead_core::ClusterName;
use stead_files::Lock;
use stead_os::note;
use stead_spec::faults::{Fault, PREPARATION, Reaction};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

/// How often nodes with faults are checked for a new boot.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often nodes are asked whether a moment has come at which this host must inject a fault.
const TRIGGER_INTERVAL: Duration = Duration::from_millis(50);
/// How often the addresses of separated pods are looked up.
const PEER_INTERVAL: Duration = Duration::from_secs(1);
/// How often the list is read without a signal, which a killed command does not send.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a failed replacement is tried again. It holds the cluster's lock while it runs.
const REPLACE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The supervisor's two loops. Replacing a node takes long, and must not delay the other faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Duty {
    Apply,
    Replace,
}

/// The start of several faults, at least one of which is a fault of a node.
struct CommonStart {
    start_us: u64,
    prepare_us: u64,
}

/// Runs until the process exits. SIGUSR1 announces a change to the list of faults. Blocks.
pub fn watch(host: &Host, name: &ClusterName) {
    if let Err(error) = run(host, name) {
        note(format!("cannot run the timeline of node faults: {}", chain(&error)));
    }
}

fn run(host: &Host, name: &ClusterName) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::at(host, name, &sites::Local).map_err(io::Error::other)?;
    runtime.block_on(async {
        tokio::try_join!(
            follow_pods(&cluster),
            repeat(cluster.clone(), Duty::Apply),
            repeat(cluster.clone(), Duty::Replace)
        )
    })?;
    Ok(())
}

async fn follow_pods(cluster: &Cluster) -> io::Result<()> {
    let layout = &cluster.layout;
    loop {
        let is_needed = pods::need_refresh(layout);
        if is_needed && let Ok(_controller) = Controller::open(layout).await {
            // What cannot be recorded is repeated in the next round.
            let _ = pods::refresh(layout).await;
        }
        tokio::time::sleep(if is_needed { PEER_INTERVAL } else { IDLE_INTERVAL }).await;
    }
}

/// Performs a duty whenever a fault may be due.
async fn repeat(mut cluster: Cluster, duty: Duty) -> io::Result<()> {
    let mut changes = signal(SignalKind::user_defined1())?;
    let mut reported = Vec::new();
    loop {
        let list = store::read(&cluster.layout);
        let mut errors = Vec::new();
        if !list.entries.is_empty() || !list.silenced.is_empty() {
            // A replacement needs the image store, whose path the supervisor has no other way to learn.
            if let Some(state_dir) = list.state_dir {
                cluster.host.state_dir = state_dir;
            }
            errors = Failure::errors_of(duty.perform(&cluster).await);
        }
        let messages: Vec<String> = errors.iter().map(|error| chain(error)).collect();
        for message in messages.iter().filter(|message| !reported.contains(*message)) {
            note(format!("faults: {message}"));
        }
        reported = messages;
        let delay = if errors.iter().all(passes_soon) {
            next_check(&store::read(&cluster.layout), duty)
        } else {
            duty.retry_interval()
        };
        let _ = timeout(delay, changes.recv()).await;
    }
}

impl Duty {
    async fn perform(self, cluster: &Cluster) -> Result<Vec<Failure>, ClusterError> {
        match self {
            Self::Apply => apply_and_prepare(cluster).await,
            Self::Replace => replace_lost(cluster, &Events::none(), has_to_yield(cluster)).await,
        }
    }

    /// The delay after an error that is unlikely to pass soon.
    fn retry_interval(self) -> Duration {
        match self {
            Self::Apply => POLL_INTERVAL,
            Self::Replace => REPLACE_RETRY_INTERVAL,
        }
    }
}

fn passes_soon(error: &ClusterError) -> bool {
    match error {
        ClusterError::Fault(problem) => matches!(**problem, FaultProblem::Deferred(_)),
        other => matches!(other, ClusterError::Busy(_)),
    }
}

/// Performs the steps that are due, and then those of the faults that are about to start together.
async fn apply_and_prepare(cluster: &Cluster) -> Result<Vec<Failure>, ClusterError> {
    let failures = apply_due_faults(cluster, None, &Events::none()).await?;
    let now_us = now_us();
    let next = next_common_start(&store::read(&cluster.layout), now_us);
    let Some(CommonStart { start_us, .. }) = next.filter(|next| next.prepare_us <= now_us) else {
        return Ok(failures);
    };
    let controller = Controller::open(&cluster.layout).await?;
    let mut failures = controller.start_together(start_us).await?;
    failures.extend(apply_due_faults(cluster, Some(controller), &Events::none()).await?);
    Ok(failures)
}

/// Returns the next change of the nodes' faults, if several faults start then.
fn next_common_start(list: &FaultList, now_us: u64) -> Option<CommonStart> {
    let of_nodes = list.entries.iter().filter(|entry| !entry.fault.is_in_network());
    let start_us = of_nodes.filter_map(|entry| entry.timing.next_change(now_us)).min()?;
    let starting =
        Vec::from_iter(list.entries.iter().filter(|entry| entry.wanted(start_us) == Some(start_us)));
    // Commands cannot change faults during the preparation, so it takes at most half of a period.
    let half_periods = starting.iter().filter_map(|entry| Some(entry.timing.every_us? / 2));
    let ahead_us = half_periods.fold(PREPARATION.as_micros() as u64, u64::min);
    (starting.len() > 1).then(|| CommonStart { start_us, prepare_us: start_us.saturating_sub(ahead_us) })
}

/// Resolves once a command waits for the cluster's lock.
async fn has_to_yield(cluster: &Cluster) {
    while !Lock::is_held(&precedence(&cluster.layout)).unwrap_or(false) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns how long the duty may sleep.
fn next_check(list: &FaultList, duty: Duty) -> Duration {
    let now_us = now_us();
    let changes = list.entries.iter().filter_map(|entry| entry.timing.next_change(now_us));
    let preparation = match duty {
        Duty::Apply => next_common_start(list, now_us).map(|next| next.prepare_us),
        Duty::Replace => None,
    };
    let until_change = match changes.chain(preparation).min() {
        Some(next_us) => Duration::from_micros(next_us.saturating_sub(now_us)),
        None => Duration::MAX,
    };
    until_change.min(poll_interval(list, now_us))
}

/// Returns how often the nodes must be observed for events that have no planned time.
fn poll_interval(list: &FaultList, now_us: u64) -> Duration {
    if list.entries.iter().any(|entry| awaits_moment(list, entry)) {
        return TRIGGER_INTERVAL;
    }
    let mut of_nodes = list.entries.iter().filter(|entry| !entry.fault.is_in_network());
    let depends_on_boots = !list.silenced.is_empty()
        || of_nodes.any(|entry| entry.applied.is_some() || entry.wanted(now_us).is_some());
    if depends_on_boots { POLL_INTERVAL } else { IDLE_INTERVAL }
}

fn awaits_moment(list: &FaultList, entry: &Entry) -> bool {
    matches!(entry.fault, Fault::Triggered { reaction: Reaction::Inject(_), .. })
        && entry.applied.is_some()
        && firing_of(list, entry).is_none()
}
