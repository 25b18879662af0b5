//! Injects faults into the links between machines and networks. `<dir>/faults.json` holds the desired faults, and
//! `<dir>/wires.json` the applied ones.
//!
//! [`replace`] writes `faults.json`, sends SIGUSR1 to the network's supervisor, and waits for the supervisor to update
//! `wires.json`. `controller` implements the supervisor's part. Callers decide which links exist.

mod bypass;
mod cables;
mod carrier;
mod controller;
mod filter;
mod impairment;
mod netdev;
mod schedule;

pub use bypass::bypass;
pub(super) use controller::FaultController;
pub use impairment::{HELPER, ImpairmentBackend};
pub use schedule::{
    Cable, Filter, Group, Partition, Peer, Schedule, TimedFault, TimedPartition, VmNic, Wire,
};

use super::{NetworkError, NetworkState};
use rustix::{
    process::{Pid, Signal, kill_process},
    time::{ClockId, clock_gettime},
};
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::format::{Format, Stored};
use stead_netlink::{Netlink, NetlinkError};
use stead_os::{PathContext, poll::Poller};
use stead_spec::faults::WireFaults;
use stead_supervisor::{files, files::Durability};

/// How long the supervisor may take to apply a change. It normally takes a few milliseconds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The faults currently applied to a network's links.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct WiresState {
    /// The schedule revision that this state reflects.
    pub revision: u64,
    /// Whether that revision has been fully applied.
    pub is_settled: bool,
    /// The links that have faults.
    pub wires: Vec<WireState>,
    /// The links whose faults are about to start, and which already have helper links.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prepared: Vec<Wire>,
    /// The partitions that are in effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<Partition>,
    /// The error, if the partitions, the filters or a carrier could not be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Stored for WiresState {
    const FORMAT: Format = Format::new("link state");
}

/// The applied state of one link with faults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WireState {
    pub wire: Wire,
    pub faults: WireFaults,
    /// The backend that applies the faults.
    #[serde(rename = "by")]
    pub backend: ImpairmentBackend,
    /// The error, if the faults could not be applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

fn schedule_file(dir: &Path) -> PathBuf {
    dir.join("faults.json")
}

/// Attaches a machine's device to its network. If the link has faults, the device is attached to its helper bridge
/// instead, so that no frame bypasses the faults.
pub async fn plug(
    links: &Netlink,
    device: &str,
    network: &str,
    attach: impl AsyncFn(&str) -> Result<(), NetlinkError>,
) -> Result<(), NetlinkError> {
    // The helper bridge disappears if the faults are cleared concurrently. In that case, attach the device to the
    // network.
    if let Some(helper) = impairment::helper_of(links, device, network).await?
        && attach(&helper).await.is_ok()
    {
        return Ok(());
    }
    attach(network).await
}

/// Returns the time since the host booted, including time spent suspended.
pub fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}

/// Reads the desired faults of a network's links.
pub fn schedule(dir: &Path) -> Schedule {
    files::read_json(&schedule_file(dir)).unwrap_or_default()
}

/// Reads the applied faults that the supervisor last reported.
pub fn state(dir: &Path) -> WiresState {
    files::read_json(&dir.join("wires.json")).unwrap_or_default()
}

/// Returns the process ID of the network's supervisor if it can apply this release's faults.
fn current_supervisor(dir: &Path) -> Option<Pid> {
    // SIGUSR1 would terminate a supervisor of the first release.
    files::read_json(&dir.join("state.json")).filter(|state: &NetworkState| !state.is_outdated())?;
    files::supervisor(dir).and_then(Pid::from_raw)
}

/// Makes the network's supervisor check its faults, if it is running.
pub fn wake(dir: &Path) {
    let _ = current_supervisor(dir).map(|pid| kill_process(pid, Signal::USR1));
}

/// Replaces the desired faults, and blocks until the supervisor has applied them. If no supervisor is running, the next
/// one applies them. The caller must prevent concurrent calls.
///
/// # Errors
/// Fails if the supervisor is from an older release or does not respond. Errors for individual links are reported in
/// the returned state.
pub fn replace(dir: &Path, mut new: Schedule) -> Result<WiresState, NetworkError> {
    let old = schedule(dir);
    new.revision = old.revision;
    new.vm_nics = old.vm_nics.clone().into_iter().chain(new.vm_nics).collect();
    let has_changed = new != old;
    submit(dir, new, has_changed)
}

/// Blocks until the supervisor has applied the faults that have started by now. Otherwise like [`replace`].
pub fn confirm(dir: &Path) -> Result<WiresState, NetworkError> {
    submit(dir, schedule(dir), true)
}

fn submit(dir: &Path, mut new: Schedule, is_new_revision: bool) -> Result<WiresState, NetworkError> {
    let is_running = files::is_supervised(dir);
    if is_new_revision {
        let supervisor = current_supervisor(dir);
        if is_running && supervisor.is_none() {
            return Err(NetworkError::OlderFaults);
        }
        new.revision += 1;
        let file = schedule_file(dir);
        files::write_json(&file, &new, Durability::Volatile).at("write", &file)?;
    }
    if !is_running {
        return Ok(WiresState::default());
    }
    if state(dir).revision < new.revision {
        wake(dir);
    }
    let poller = Poller::new(TIMEOUT, Duration::from_millis(1));
    loop {
        let now = state(dir);
        if now.is_settled && now.revision >= new.revision {
            return Ok(now);
        }
        if !files::is_supervised(dir) || !poller.wait_blocking() {
            return Err(NetworkError::FaultsNotApplied);
        }
    }
}
