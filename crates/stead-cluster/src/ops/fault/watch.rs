//! Injects and undoes the faults of nodes on time, inside the network's supervisor.

use super::converge::{converge, replace_lost};
use crate::{
    Cluster, ClusterError, Events, Host,
    error::{FaultProblem, chain},
    faults::{Failed, store},
    state::faults::{FaultList, now_us, precedence},
};
use std::{io, time::Duration};
use stead_files::Lock;
use stead_model::ClusterName;
use stead_os::note;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

/// How often nodes with faults are checked for a new boot.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the list is read without a signal, which a killed command does not send.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a failed replacement is tried again. It holds the cluster's lock while it runs.
const REPLACE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the process exits. SIGUSR1 announces a change to the list of faults. Blocks.
pub fn watch(host: &Host, name: &ClusterName) {
    let run = async {
        let cluster = Cluster::at(host, name, false).map_err(io::Error::other)?;
        // Replacing a node takes long, so it has its own loop.
        tokio::try_join!(
            repeat(&cluster, async |cluster| converge(cluster, None, &Events::none()).await, POLL_INTERVAL),
            repeat(
                &cluster,
                async |cluster| replace_lost(cluster, &Events::none(), has_to_yield(cluster)).await,
                REPLACE_RETRY_INTERVAL
            ),
        )
    };
    if let Err(e) = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .and_then(|runtime| runtime.block_on(run))
    {
        note(format!("cannot run the timeline of node faults: {}", chain(&e)));
    }
}

/// Resolves once a command waits for the cluster's lock.
async fn has_to_yield(cluster: &Cluster) {
    while !Lock::is_held(&precedence(&cluster.layout)).unwrap_or(false) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `work` whenever a fault may be due. After an error that is unlikely to pass soon, waits for `retry_interval`.
async fn repeat(
    cluster: &Cluster,
    work: impl AsyncFn(&Cluster) -> Result<Vec<Failed>, ClusterError>,
    retry_interval: Duration,
) -> io::Result<()> {
    let mut changes = signal(SignalKind::user_defined1())?;
    let (mut cluster, mut reported) = (cluster.clone(), Vec::new());
    loop {
        let list = store::read(&cluster.layout);
        let mut errors = Vec::new();
        if !list.entries.is_empty() || !list.silenced.is_empty() {
            cluster.host.state_dir = list.state_dir.unwrap_or(cluster.host.state_dir);
            errors = work(&cluster)
                .await
                .map_or_else(|e| vec![e], |failures| failures.into_iter().map(|(_, e)| e).collect());
        }
        let messages: Vec<String> = errors.iter().map(|e| chain(e)).collect();
        messages
            .iter()
            .filter(|message| !reported.contains(*message))
            .for_each(|message| note(format!("faults: {message}")));
        reported = messages;
        let passes_soon = |e: &ClusterError| match e {
            ClusterError::Fault(problem) => matches!(**problem, FaultProblem::Deferred(_)),
            other => matches!(other, ClusterError::Busy(_)),
        };
        let delay = match errors.iter().all(passes_soon) {
            true => next_check(&store::read(&cluster.layout)),
            false => retry_interval,
        };
        let _ = timeout(delay, changes.recv()).await;
    }
}

fn next_check(list: &FaultList) -> Duration {
    let now_us = now_us();
    let of_nodes = list.entries.iter().filter(|entry| !entry.fault.is_in_network());
    let polls = !list.silenced.is_empty()
        || of_nodes.clone().any(|entry| entry.applied.is_some() || entry.wanted(now_us).is_some());
    let next = list.entries.iter().filter_map(|entry| entry.timing.next_change(now_us)).min();
    let until = next.map_or(Duration::MAX, |next| Duration::from_micros(next - now_us));
    until.min(if polls { POLL_INTERVAL } else { IDLE_INTERVAL })
}
