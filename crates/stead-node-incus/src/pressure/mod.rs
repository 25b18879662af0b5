//! Keeps a configured amount of memory available by escalating through increasingly disruptive steps.
//!
//! ```text
//! less than `free` available -> reclaim page cache -> move an instance (if enabled) -> stop an instance -> ...
//! ```
//! Each step is taken only if memory is still low after the previous one, and is recorded in the node's timeline.
//! [`gauge`] and [`candidates`] observe, [`plan`] chooses the step, and [`apply`] carries it out. The kernel signals
//! memory stalls, and polling catches memory that fills up without stalls.

mod apply;
mod candidates;
mod gauge;
mod plan;

use super::{Incus, IncusError, engine};
use gauge::{Gauge, Memory, PressureEvents};
use plan::{Candidate, Escalation, Facts, Id, Next, Step};
use std::{collections::BTreeMap, future::pending, path::Path, time::Duration};
use stead_core::Bytes;
use stead_incus::{
    Scope,
    mobility::MoveRules,
    requests,
    requests::instances::Detail,
    types::{Instance, Member, Resources, Server},
};
use stead_init::sys::{blocking::blocking, cgroups};
use stead_instance::protection::{Access, Storage};
use stead_os::chain;
use stead_spec::{agent::EventKind, pressure::Pressure};
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout};

/// The interval for polling memory usage when no pressure notification arrives. A poll takes microseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a step, so that the freed memory shows up in the kernel's counters.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// If pressure returns within this time, escalation continues instead of restarting from the first step.
const ESCALATION_RESET: Duration = Duration::from_secs(30);
/// Poll interval when no instance can be stopped.
const EXHAUSTED_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for engine requests. The engine is slow after its own pages have been evicted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The local instances, and the available bytes on each other member.
type Snapshot = (Vec<Candidate>, BTreeMap<String, u64>);

impl Incus {
    /// Relieves memory pressure until the node stops. Returns immediately if no policy is configured.
    pub(super) async fn relieve_memory_pressure(&self) {
        let Some(rules) = self.spec.pressure else { return };
        let gauge = Gauge::at(Path::new("/proc"), Path::new(cgroups::ROOT));
        match gauge.read() {
            Ok(memory) if rules.fits(memory.total) => {}
            Ok(memory) => {
                return self.handle.warn_unmet(format!(
                    "memory pressure: eviction is disabled because the free memory threshold ({}) is more \
                     than half of the node's memory ({})",
                    mib(rules.free),
                    mib(memory.total)
                ));
            }
            Err(e) => {
                return self.handle.warn_unmet(format!("memory pressure: cannot read /proc/meminfo: {e}"));
            }
        }
        let events = gauge.subscribe();
        if events.is_none() {
            self.handle.warn(
                "memory pressure: this kernel has no pressure notifications, so memory is polled every 2 s",
            );
        }
        Controller {
            incus: self,
            rules,
            gauge,
            events,
            escalation: Escalation::default(),
            last_reason: String::new(),
        }
        .watch()
        .await;
    }

    /// Lists this member's instances and, if moves are enabled, their possible targets.
    async fn observe_instances(&self, rules: Pressure) -> Result<Snapshot, IncusError> {
        let server =
            self.client.fetch::<Server>(&requests::server::get().with_timeout(REQUEST_TIMEOUT)).await;
        let member = server.map_err(engine("read this member's server info"))?.environment.server_name;
        // Only request memory usage if it is needed, because the engine runs a process per instance for it.
        let detail = if rules.moves { Detail::State } else { Detail::Settings };
        let all = requests::instances::list(Scope::AllProjects, detail, None).with_timeout(REQUEST_TIMEOUT);
        let all: Vec<Instance> = self.client.list(&all).await.map_err(engine("list instances"))?;
        let (mut members, mut projects, mut capacity) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut move_rules = MoveRules::default();
        if rules.moves {
            let pools = self.client.storage_pools().await.map_err(engine("list storage pools"))?;
            let networks = self.client.networks("default").await.map_err(engine("list networks"))?;
            let gathered = MoveRules::fetch(&self.client, &pools, &networks).await;
            move_rules = gathered.map_err(engine("list storage drivers and network forwards"))?;
            members = self.client.members().await.map_err(engine("list members"))?;
            members.retain(|m| m.server_name != member && m.status == "Online");
            projects = self.client.projects().await.map_err(engine("list projects"))?;
            for name in members.iter().map(|m| &m.server_name) {
                let request = requests::server::resources(Some(name)).with_timeout(super::STATUS_TIMEOUT);
                // A member that does not respond is not a move target.
                if let Ok(Resources { memory, .. }) = self.client.fetch(&request).await {
                    capacity.insert(name.clone(), memory.total.saturating_sub(memory.used));
                }
            }
        }
        let others: Vec<&Member> = members.iter().collect();
        let mut found = candidates::candidates(&member, &all, &others, &projects, &move_rules);
        let mut storage = BTreeMap::new();
        for candidate in found.iter_mut().filter(|candidate| !candidate.targets.is_empty()) {
            let Id { project, name } = &candidate.id;
            if !storage.contains_key(project) {
                let fetched =
                    Storage::fetch(&self.client, project).await.map_err(engine("list storage pools"))?;
                storage.insert(project.clone(), fetched);
            }
            let instance = all.iter().find(|i| i.project == *project && i.name == *name);
            if instance.is_none_or(|i| storage[project].protection(i, Access::default()).is_err()) {
                candidate.targets.clear();
            }
        }
        Ok((found, capacity))
    }
}

/// The control loop that reacts to memory pressure.
struct Controller<'a> {
    incus: &'a Incus,
    rules: Pressure,
    gauge: Gauge,
    events: Option<PressureEvents>,
    escalation: Escalation,
    /// The last reported reason why no step could be taken.
    last_reason: String,
}

impl Controller<'_> {
    async fn watch(&mut self) {
        let mut low_at = Instant::now();
        loop {
            let Some(memory) = self.low_memory() else {
                if low_at.elapsed() > ESCALATION_RESET {
                    self.escalation = Escalation::default();
                    self.last_reason.clear();
                }
                let notified = async {
                    match &self.events {
                        Some(events) => events.next().await,
                        None => pending().await,
                    }
                };
                let _ = timeout(POLL_INTERVAL, notified).await;
                continue;
            };
            low_at = Instant::now();
            sleep(self.step(memory).await).await;
        }
    }

    /// Returns the current memory if it is low.
    fn low_memory(&self) -> Option<Memory> {
        self.gauge.read().ok().filter(|memory| memory.is_low(self.rules))
    }

    /// Takes the next step, if there is one. Returns the delay before the next check.
    async fn step(&mut self, before: Memory) -> Duration {
        let snapshot = match self.escalation.needs_instances() {
            true => self.incus.observe_instances(self.rules).await,
            false => Ok(Snapshot::default()),
        };
        let (instances, capacity) = match snapshot {
            Ok(snapshot) => snapshot,
            Err(e) => {
                self.report_once(before, &chain(&e));
                return POLL_INTERVAL;
            }
        };
        // Check again, because querying the engine can be slow.
        let Some(memory) = self.low_memory() else { return Duration::ZERO };
        let facts = Facts {
            rules: self.rules,
            memory,
            escalation: &self.escalation,
            instances: &instances,
            capacity: &capacity,
        };
        match plan::next(facts) {
            Next::Idle => Duration::ZERO,
            Next::Exhausted => {
                self.report_once(memory, &exhausted_reason(&instances));
                EXHAUSTED_POLL_INTERVAL
            }
            Next::Take(step) => {
                self.escalation.record(&step, &instances);
                let what = self.apply_step(&step).await;
                sleep(SETTLE_TIME).await;
                let now = self.gauge.read().map_or_else(|e| e.to_string(), |now| mib(now.available));
                self.report(memory, &format!("{what}; {now} available now"));
                Duration::ZERO
            }
        }
    }

    /// Carries out a step and returns a description for the timeline.
    async fn apply_step(&self, step: &Step) -> String {
        let client = &self.incus.client;
        match step {
            Step::Reclaim => {
                let Some(cgroups) = self.gauge.cgroup().map(Path::to_owned) else {
                    return "cannot reclaim memory without cgroup v2".to_owned();
                };
                match blocking(move || apply::reclaim(&cgroups)).await {
                    Ok(true) => "reclaimed the inactive page cache of instances".to_owned(),
                    Ok(false) => "this kernel cannot reclaim memory from instances".to_owned(),
                    Err(e) => format!("cannot reclaim memory from instances: {e}"),
                }
            }
            Step::Move { id, to, live: true } => match apply::move_live(client, id, to).await {
                Ok(()) => format!("moved {id} to {to}"),
                Err(e) => format!("cannot move {id} to {to}: {e}"),
            },
            Step::Move { id, to, live: false } => match apply::stop(client, id).await {
                Ok(_) => {
                    self.begin_move(id.clone(), to.clone());
                    format!("stopped {id} to move it to {to}")
                }
                Err(e) => format!("cannot stop {id}: {}", chain(&e)),
            },
            Step::Stop { id } => match apply::stop(client, id).await {
                Ok(by_force) => {
                    let marked = apply::mark(client, id, OffsetDateTime::now_utc()).await;
                    let how = if by_force { " by force" } else { "" };
                    match marked {
                        Ok(()) => format!("stopped {id}{how}"),
                        Err(e) => format!(
                            "stopped {id}{how}, but cannot record the reason in its config: {}",
                            chain(&e)
                        ),
                    }
                }
                Err(e) => format!("cannot stop {id}: {}", chain(&e)),
            },
        }
    }

    /// Moves a stopped instance in the background. Its memory is already free, so the controller need not wait for the
    /// copy.
    fn begin_move(&self, id: Id, to: String) {
        let (client, handle) = (self.incus.client.clone(), self.incus.handle.clone());
        tokio::spawn(async move {
            let outcome = match apply::move_stopped(&client, &id, &to).await {
                Ok(()) => format!("{id} is now running on {to}"),
                Err(e) => {
                    let _ = apply::mark(&client, &id, OffsetDateTime::now_utc()).await;
                    format!("cannot start {id} on {to}, so it stays stopped: {e}")
                }
            };
            handle.event(EventKind::Pressure, format!("memory pressure: {outcome}"));
        });
    }

    fn report_once(&mut self, memory: Memory, reason: &str) {
        if self.last_reason != reason {
            reason.clone_into(&mut self.last_reason);
            self.report(memory, reason);
        }
    }

    fn report(&self, memory: Memory, what: &str) {
        let text = format!(
            "memory pressure: {} available, less than {}: {what}",
            mib(memory.available),
            mib(self.rules.free)
        );
        self.incus.handle.event(EventKind::Pressure, text);
    }
}

fn exhausted_reason(instances: &[Candidate]) -> String {
    let kept = instances.iter().filter_map(|i| Some(format!("{} {}", i.id, i.protected?)));
    let kept: Vec<String> = kept.collect();
    match kept.is_empty() {
        true => "no running instances left to stop".to_owned(),
        false => format!("all remaining instances are protected ({})", kept.join(", ")),
    }
}

fn mib(bytes: Bytes) -> String {
    format!("{} MiB", bytes.0 >> 20)
}
