//! Injects faults into the links between machines and networks. `<dir>/faults.json` holds the desired faults, and
//! `<dir>/wires.json` the applied ones.
//!
//! [`replace`] writes `faults.json`, sends SIGUSR1 to the network's supervisor, and waits for the supervisor to update
//! `wires.json`. [`FaultController`] implements the supervisor's part. Callers decide which links exist.

mod bypass;
mod cables;
mod carrier;
mod filter;
mod impairment;
mod schedule;
mod userspace;

pub use bypass::bypass;
pub use impairment::{HELPER, ImpairmentBackend};
pub use schedule::{
    Cable, Filter, Group, Partition, Peer, Schedule, TimedFault, TimedPartition, VmNic, Wire,
};

use super::{NatError, NetworkError, NetworkState};
use crate::{LinkError, netlink::Links};
use carrier::Carriers;
use filter::Rules;
use impairment::Impairment;
use rustix::{
    process::{Pid, Signal, kill_process},
    time::{ClockId, clock_gettime},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_model::{
    faults::WireFaults,
    format::{Format, Stored},
};
use stead_os::{PathContext, chain, note, poll::Poller};
use stead_supervisor::{files, files::Durability};

/// How long the supervisor may take to apply a change. It normally takes a few milliseconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The interval for checking that faults are still in effect. They can stop applying if a userspace thread fails, or if
/// a machine starts while its faults are being applied.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The faults currently applied to a network's links.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct WiresState {
    /// The schedule revision that this state reflects.
    pub revision: u64,
    /// Whether that revision has been fully applied.
    pub is_settled: bool,
    /// The links that have faults.
    pub wires: Vec<WireState>,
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
    links: &Links,
    device: &str,
    network: &str,
    attach: impl AsyncFn(&str) -> Result<(), LinkError>,
) -> Result<(), LinkError> {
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
    let is_running = files::is_supervised(dir);
    if new != old {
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

/// Applies a network's fault schedule. Runs in the network's supervisor.
#[derive(Debug)]
pub(super) struct FaultController {
    dir: PathBuf,
    netns: OwnedFd,
    impairments: BTreeMap<Wire, Impairment>,
    carriers: Carriers,
    /// Whether link changes wake the supervisor.
    watches_links: bool,
    /// The partitions and filters that were last applied.
    rules: Rules,
    /// Whether the kernel may have other rules than `rules`, because a supervisor was killed.
    has_stale_rules: bool,
    /// Whether the host's kernel has netem and tbf. Both are assumed to work until they fail.
    has_netem: bool,
    has_tbf: bool,
    reported: Option<WiresState>,
}

impl FaultController {
    /// Creates the controller and restores any links that an earlier supervisor left impaired. Blocks.
    pub(super) fn new(dir: PathBuf, netns: OwnedFd) -> Self {
        let left = state(&dir);
        let has_stale_rules = filter::may_exist(&dir);
        for left in left.wires {
            // The machine may be gone. Any leftover helper links are removed the next time the link gets faults.
            let _ = impairment::restore(netns.as_fd(), &left.wire);
        }
        let carriers = Carriers::new(schedule(&dir));
        Self {
            dir,
            netns,
            impairments: BTreeMap::new(),
            carriers,
            watches_links: false,
            rules: Rules::default(),
            has_stale_rules,
            has_netem: true,
            has_tbf: true,
            reported: None,
        }
    }

    /// Applies the faults that are due. Returns the time until the next check, or `None` if none is needed. Blocks.
    pub(super) fn converge(&mut self) -> Option<Duration> {
        let schedule = schedule(&self.dir);
        let now = since_boot();
        let active = schedule.wires_at(now);
        let rules = Rules { partitions: schedule.partitions_at(now), filters: schedule.filters_at(now) };
        let expired: Vec<Wire> =
            self.impairments.keys().filter(|wire| !active.contains_key(wire)).cloned().collect();
        // Record the links before changing them, so that the next supervisor can restore them.
        let intended = active.iter().map(|(wire, faults)| self.state_of(wire, *faults, None));
        let leaving = expired.iter().map(|wire| self.state_of(wire, WireFaults::default(), None));
        let intent: Vec<WireState> = intended.chain(leaving).collect();
        let reported = self.reported.iter().flat_map(|reported| &reported.wires);
        let known: Vec<&Wire> = reported.map(|reported| &reported.wire).collect();
        if intent.iter().any(|one| !known.contains(&&one.wire)) {
            self.report(WiresState {
                revision: schedule.revision,
                wires: intent,
                partitions: self.rules.partitions.clone(),
                ..WiresState::default()
            });
        }
        let mut wires = Vec::new();
        for wire in expired {
            self.impairments.remove(&wire);
            if let Err(e) = impairment::restore(self.netns.as_fd(), &wire) {
                wires.push(self.state_of(&wire, WireFaults::default(), Some(chain(&e))));
            }
        }
        let unplugged = active
            .iter()
            .filter(|(_, faults)| faults.no_carrier)
            .map(|(wire, _)| wire.device.clone())
            .collect();
        for (wire, faults) in active {
            let error = self.impair(&wire, faults).err().map(|e| chain(&e));
            wires.push(self.state_of(&wire, faults, error));
        }
        let mut errors = Vec::from_iter(
            self.filter(rules)
                .err()
                .map(|e| format!("cannot change the partitions and filters: {}", chain(&e))),
        );
        for (device, error) in self.set_carriers(&schedule, unplugged) {
            match wires.iter_mut().find(|one| one.wire.device == device) {
                Some(one) => one.error = one.error.take().or(Some(error)),
                None => errors.push(format!("{device}: {error}")),
            }
        }
        let (partitions, error) = (self.rules.partitions.clone(), errors.into_iter().next());
        self.report(WiresState { revision: schedule.revision, is_settled: true, wires, partitions, error });
        let until = schedule.next_change(now).map(|next| next.saturating_sub(since_boot()));
        match self.impairments.is_empty() && self.carriers.is_empty() {
            true => until,
            false => Some(until.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)),
        }
    }

    fn filter(&mut self, rules: Rules) -> Result<(), NatError> {
        if self.has_stale_rules || self.rules != rules {
            self.has_stale_rules = false;
            rules.apply(&self.dir, self.netns.as_fd())?;
            self.rules = rules;
        }
        Ok(())
    }

    /// Removes the carrier of the `unplugged` devices and of the far ends of cables, and restores all others. Returns
    /// the errors with their devices.
    fn set_carriers(&mut self, schedule: &Schedule, unplugged: BTreeSet<String>) -> Vec<(String, String)> {
        let ns = self.netns.as_fd();
        if !schedule.cables.is_empty() && !self.watches_links {
            self.watches_links =
                cables::watch(ns).inspect_err(|e| note(format!("cannot watch the links: {e}"))).is_ok();
        }
        let devices = match cables::without_carrier(ns, &schedule.cables, unplugged) {
            Ok(devices) => devices,
            Err(e) => return vec![("cables".to_owned(), chain(&e))],
        };
        let mut errors = self.carriers.restore_except(ns, &devices);
        for device in devices {
            errors.extend(
                self.carriers.remove(ns, &device, schedule.vm_nics.get(&device)).err().map(|e| (device, e)),
            );
        }
        errors.into_iter().map(|(device, e)| (device, chain(&e))).collect()
    }

    fn impair(&mut self, wire: &Wire, faults: WireFaults) -> Result<(), impairment::ImpairmentError> {
        let ns = self.netns.as_fd();
        let by = self.backend_for(&faults);
        if let Some(impairment) = self.impairments.get_mut(wire).filter(|impairment| impairment.by == by)
            && impairment::is_in_effect(ns, wire, by)?
        {
            return if impairment.faults == faults { Ok(()) } else { impairment.change(ns, wire, faults) };
        }
        self.impairments.remove(wire);
        let impairment = match impairment::impair(ns, wire, faults, by) {
            // The kernel lacks the qdisc, or tc is not installed.
            Err(impairment::ImpairmentError::Command(_))
                if matches!(by, ImpairmentBackend::Netem | ImpairmentBackend::Tbf) =>
            {
                if by == ImpairmentBackend::Netem {
                    self.has_netem = false
                } else {
                    self.has_tbf = false
                }
                impairment::impair(ns, wire, faults, self.backend_for(&faults))?
            }
            impairment => impairment?,
        };
        self.impairments.insert(wire.clone(), impairment);
        Ok(())
    }

    fn backend_for(&self, faults: &WireFaults) -> ImpairmentBackend {
        match impairment::choose(faults, self.has_netem) {
            ImpairmentBackend::Tbf if !self.has_tbf => ImpairmentBackend::Userspace,
            by => by,
        }
    }

    fn state_of(&self, wire: &Wire, faults: WireFaults, error: Option<String>) -> WireState {
        let by = self.impairments.get(wire).map_or(ImpairmentBackend::Userspace, |impairment| impairment.by);
        WireState { wire: wire.clone(), faults, backend: by, error }
    }

    fn report(&mut self, state: WiresState) {
        if self.reported.as_ref() != Some(&state) {
            // If this write fails, `replace` times out and reports it.
            let _ = files::write_json(&self.dir.join("wires.json"), &state, Durability::Volatile);
            self.reported = Some(state);
        }
    }
}
