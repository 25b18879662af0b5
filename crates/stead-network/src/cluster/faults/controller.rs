//! Applies a network's fault schedule, inside the network's supervisor.

use super::{
    ImpairmentBackend, Schedule, Wire, WireState, WiresState, cables,
    carrier::Carriers,
    filter::{self, Family, Pending, Rules},
    impairment::{self, Impairment, ImpairmentError},
    netdev::Devices,
    schedule, since_boot, state,
};
use crate::{cluster::NatError, trials::Feature};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    os::fd::{AsFd, OwnedFd},
    path::PathBuf,
    time::Duration,
};
use stead_os::{chain, note};
use stead_spec::faults::{PREPARATION, WireFaults};
use stead_supervisor::{files, files::Durability};

/// The interval for checking that faults are still in effect. They can stop applying if a userspace thread fails, or if
/// a machine starts while its faults are being applied.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(in crate::cluster) struct FaultController {
    dir: PathBuf,
    netns: OwnedFd,
    impairments: BTreeMap<Wire, Impairment>,
    /// The impairments and the rules of the schedule's next change, if that is near.
    prepared: BTreeMap<Wire, Impairment>,
    pending_rules: Option<Pending>,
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
    /// Whether the host's kernel lacks the bridge family of nftables, once a rule has needed it.
    uses_netdev: Option<bool>,
    reported: Option<WiresState>,
}

impl FaultController {
    /// Creates the controller and restores any links that an earlier supervisor left impaired. Blocks.
    pub(in crate::cluster) fn new(dir: PathBuf, netns: OwnedFd) -> Self {
        let left = state(&dir);
        let has_stale_rules = filter::may_exist(&dir);
        for wire in left.wires.into_iter().map(|left| left.wire).chain(left.prepared) {
            // The machine may be gone. Any leftover helper links are removed the next time the link gets faults.
            let _ = impairment::restore(netns.as_fd(), &wire);
        }
        let carriers = Carriers::new(schedule(&dir));
        Self {
            dir,
            netns,
            impairments: BTreeMap::new(),
            prepared: BTreeMap::new(),
            pending_rules: None,
            carriers,
            watches_links: false,
            rules: Rules::default(),
            has_stale_rules,
            has_netem: true,
            has_tbf: true,
            uses_netdev: None,
            reported: None,
        }
    }

    /// Applies the faults that are due. Returns the time until the next check, or `None` if none is needed. Blocks.
    pub(in crate::cluster) fn apply_due_faults(&mut self) -> Option<Duration> {
        let schedule = schedule(&self.dir);
        let now = since_boot();
        let active = schedule.wires_at(now);
        let rules = self.rules_at(&schedule, now);
        self.start_prepared(&active, &rules);
        let expired: Vec<Wire> =
            self.impairments.keys().filter(|wire| !active.contains_key(wire)).cloned().collect();
        // Record the links before changing them, so that the next supervisor can restore them.
        let intended = active.iter().map(|(wire, faults)| self.state_of(wire, *faults, None));
        let leaving = expired.iter().map(|wire| self.state_of(wire, WireFaults::default(), None));
        let intent: Vec<WireState> = intended.chain(leaving).collect();
        let reported = self.reported.iter().flat_map(|reported| &reported.wires);
        let known: Vec<&Wire> = reported.map(|reported| &reported.wire).collect();
        if intent.iter().any(|state| !known.contains(&&state.wire)) {
            self.report(WiresState {
                revision: schedule.revision,
                wires: intent,
                prepared: self.prepared.keys().cloned().collect(),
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
            self.filter(&schedule, now)
                .err()
                .map(|e| format!("cannot change the partitions and filters: {}", chain(&e))),
        );
        for (device, error) in self.set_carriers(&schedule, unplugged) {
            match wires.iter_mut().find(|state| state.wire.device == device) {
                Some(state) => state.error = state.error.take().or(Some(error)),
                None => errors.push(format!("{device}: {error}")),
            }
        }
        let next = schedule.next_change(now);
        let near = next.filter(|next| next.saturating_sub(since_boot()) <= PREPARATION);
        let settled = WiresState {
            revision: schedule.revision,
            is_settled: true,
            wires,
            prepared: Vec::new(),
            partitions: self.rules.partitions.clone(),
            error: errors.into_iter().next(),
        };
        self.prepare(&schedule, near, settled);
        let wake = near.or(next.map(|next| next.saturating_sub(PREPARATION)));
        let until = wake.map(|wake| wake.saturating_sub(since_boot()));
        if self.impairments.is_empty() && self.carriers.is_empty() {
            return until;
        }
        // A machine that restarts gets a new device, which needs its faults again.
        Some(until.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL))
    }

    /// Starts the prepared faults that are due, as close together as possible. The caller repeats what fails here, and
    /// reports the error.
    fn start_prepared(&mut self, active: &BTreeMap<Wire, WireFaults>, rules: &Rules) {
        let (due, later): (BTreeMap<_, _>, _) =
            take(&mut self.prepared).into_iter().partition(|(wire, _)| active.contains_key(wire));
        let insert = || {
            if !due.is_empty() {
                let _ = impairment::insert(self.netns.as_fd(), &Vec::from_iter(&due));
            }
        };
        match self.pending_rules.take_if(|pending| pending.rules == *rules) {
            Some(pending) => self.rules = pending.apply(insert).unwrap_or_else(|| self.rules.clone()),
            None => insert(),
        }
        self.impairments.extend(due);
        self.prepared = later;
    }

    /// Prepares the faults that start at `time`, discards earlier preparations, and reports `settled`. A fault that
    /// cannot be prepared only starts a little later.
    fn prepare(&mut self, schedule: &Schedule, time: Option<Duration>, mut settled: WiresState) {
        let mut starting = time.map(|time| schedule.wires_at(time)).unwrap_or_default();
        starting.retain(|wire, _| self.impairments.keys().all(|other| other.device != wire.device));
        self.prepared.retain(|wire, prepared| {
            let is_wanted = starting.get(wire) == Some(&prepared.faults);
            if !is_wanted && self.impairments.keys().all(|other| other.device != wire.device) {
                let _ = impairment::restore(self.netns.as_fd(), wire);
            }
            is_wanted
        });
        settled.prepared = starting.keys().cloned().collect();
        self.report(settled);
        for (wire, faults) in starting {
            if !self.prepared.contains_key(&wire) {
                match self.new_impairment(&wire, faults) {
                    Ok(impairment) => _ = self.prepared.insert(wire, impairment),
                    Err(_) => _ = impairment::restore(self.netns.as_fd(), &wire),
                }
            }
        }
        let rules = time.map(|time| self.rules_at(schedule, time));
        let rules = rules.filter(|rules| *rules != self.rules && !rules.is_empty());
        if self.pending_rules.as_ref().map(|pending| &pending.rules) != rules.as_ref() {
            self.pending_rules =
                rules.and_then(|rules| Pending::start(rules, &self.dir, self.netns.as_fd()).ok());
        }
    }

    /// Returns the rules for the devices that exist now.
    fn rules_at(&mut self, schedule: &Schedule, time: Duration) -> Rules {
        let mut rules = Rules::at(schedule, time);
        if !rules.is_empty() || self.has_stale_rules {
            self.uses_netdev.get_or_insert_with(|| {
                Feature::BridgeFilter.try_out().is_err() && Feature::DeviceFilter.try_out().is_ok()
            });
        }
        if self.uses_netdev == Some(true) {
            let mut devices = Devices::default();
            if !rules.is_empty() {
                self.watch_links();
                // If the links cannot be listed, the hooks stay where they are.
                devices = Devices::observe(self.netns.as_fd()).unwrap_or_else(|_| match &self.rules.family {
                    Family::Netdev(known) => known.clone(),
                    Family::Bridge => Devices::default(),
                });
            }
            rules.family = Family::Netdev(devices);
        }
        rules
    }

    fn filter(&mut self, schedule: &Schedule, time: Duration) -> Result<(), NatError> {
        let mut rules = self.rules_at(schedule, time);
        if !take(&mut self.has_stale_rules) && self.rules == rules {
            return Ok(());
        }
        while let Err(error) = rules.apply(&self.dir, self.netns.as_fd()) {
            // A machine that stops meanwhile takes its device with it.
            let current = self.rules_at(schedule, time);
            if current == rules {
                return Err(error);
            }
            rules = current;
        }
        self.rules = rules;
        Ok(())
    }

    fn watch_links(&mut self) {
        if !self.watches_links {
            let watched = cables::watch(self.netns.as_fd());
            self.watches_links =
                watched.inspect_err(|e| note(format!("cannot watch the links: {e}"))).is_ok();
        }
    }

    /// Removes the carrier of the `unplugged` devices and of the far ends of cables, and restores all others. Returns
    /// the errors with their devices.
    fn set_carriers(&mut self, schedule: &Schedule, unplugged: BTreeSet<String>) -> Vec<(String, String)> {
        if !schedule.cables.is_empty() {
            self.watch_links();
        }
        let ns = self.netns.as_fd();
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

    fn impair(&mut self, wire: &Wire, faults: WireFaults) -> Result<(), ImpairmentError> {
        let ns = self.netns.as_fd();
        let by = self.backend_for(&faults);
        if let Some(impairment) = self.impairments.get_mut(wire).filter(|impairment| impairment.by == by)
            && impairment::is_in_effect(ns, wire, by)?
        {
            return if impairment.faults == faults { Ok(()) } else { impairment.change(ns, wire, faults) };
        }
        self.impairments.remove(wire);
        let impairment = self.new_impairment(wire, faults)?;
        impairment::insert(self.netns.as_fd(), &[(wire, &impairment)])?;
        self.impairments.insert(wire.clone(), impairment);
        Ok(())
    }

    fn new_impairment(&mut self, wire: &Wire, faults: WireFaults) -> Result<Impairment, ImpairmentError> {
        let ns = self.netns.as_fd();
        let by = self.backend_for(&faults);
        match impairment::prepare(ns, wire, faults, by) {
            // The kernel lacks the qdisc, or tc is not installed.
            Err(ImpairmentError::Command(_))
                if matches!(by, ImpairmentBackend::Netem | ImpairmentBackend::Tbf) =>
            {
                if by == ImpairmentBackend::Netem {
                    self.has_netem = false
                } else {
                    self.has_tbf = false
                }
                impairment::prepare(ns, wire, faults, self.backend_for(&faults))
            }
            prepared => prepared,
        }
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
