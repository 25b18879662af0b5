//! Memory pressure: a node whose user asked for it keeps some memory available by a ladder of steps, from the mildest on.
//!
//! ```text
//! less than `free` is available ─> reclaim ─> move an instance, if asked for ─> stop an instance ─> … ─> nothing is left
//! ```
//! Each step is taken only if memory is still short after the one before, and is an event in the node's timeline. Observe
//! ([`gauge`], [`candidates`]) -> plan ([`plan`]) -> act ([`act`]). The kernel reports processes that wait for memory; what fills up
//! without anybody waiting is found by a look from time to time.

mod act;
mod candidates;
mod gauge;
mod plan;

use super::{Incus, IncusError, engine};
use crate::{blocking::blocking, cgroups, chain};
use gauge::{Bell, Gauge, Memory};
use plan::{Candidate, Climb, Facts, Id, Next, Step};
use std::{collections::BTreeMap, future::pending, path::Path, time::Duration};
use stead_incus::{
    Scope,
    mobility::MoveRules,
    requests::{self, instances::Detail},
    types::{Instance, Member, Resources, Server},
};
use stead_model::{Bytes, agent::EventKind, pressure::Pressure};
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout};

/// Time between two looks while nobody waits for memory. Reading it takes microseconds.
const LOOK: Duration = Duration::from_secs(2);
/// After a step the kernel needs a moment until what was freed counts, and processes until they use it.
const SETTLE: Duration = Duration::from_secs(1);
/// Pressure that returns within this time was not relieved: the climb goes on instead of beginning anew.
const RELIEVED: Duration = Duration::from_secs(30);
/// Time between two looks at the instances when none could be stopped.
const STUCK: Duration = Duration::from_secs(10);
/// Time limit for a question to the engine, which is slow when its own memory was taken.
const ASK: Duration = Duration::from_secs(20);

/// What the engine says of its instances, and the memory of other members.
type Seen = (Vec<Candidate>, BTreeMap<String, u64>);

impl Incus {
    /// Keeps memory available until the node stops, or returns at once if nobody asked for it.
    pub(super) async fn keep_memory_free(&self) {
        let Some(rules) = self.spec.pressure else { return };
        let gauge = Gauge::at(Path::new("/proc"), Path::new(cgroups::ROOT));
        match gauge.read() {
            Ok(memory) if rules.fits(memory.total) => {}
            Ok(memory) => {
                return self.handle.warn_unmet(format!(
                    "memory pressure: {} cannot be kept free of {}: nothing is done",
                    mib(rules.free),
                    mib(memory.total)
                ));
            }
            Err(e) => {
                return self.handle.warn_unmet(format!("memory pressure: cannot read /proc/meminfo: {e}"));
            }
        }
        let bell = gauge.bell();
        if bell.is_none() {
            self.handle.warn("memory pressure: this kernel does not report it: it is looked for every 2 s");
        }
        Ladder { incus: self, rules, gauge, bell, climb: Climb::default(), said: String::new() }
            .watch()
            .await;
    }

    /// The instances of this member, and where they may go if the rules allow that.
    async fn look_at_instances(&self, rules: Pressure) -> Result<Seen, IncusError> {
        let server = self.client.fetch::<Server>(&requests::server::get().within(ASK)).await;
        let member = server.map_err(engine("look at this member"))?.environment.server_name;
        // How much each uses costs a program for each instance.
        let detail = if rules.moves { Detail::State } else { Detail::Settings };
        let all = requests::instances::list(Scope::AllProjects, detail, None).within(ASK);
        let all: Vec<Instance> = self.client.list(&all).await.map_err(engine("list instances"))?;
        let (mut members, mut projects, mut rooms) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut move_rules = MoveRules::default();
        if rules.moves {
            let pools = self.client.storage_pools().await.map_err(engine("list storage pools"))?;
            let networks = self.client.networks("default").await.map_err(engine("list networks"))?;
            let gathered = MoveRules::gather(&self.client, &pools, &networks).await;
            move_rules = gathered.map_err(engine("list storage drivers and network forwards"))?;
            members = self.client.members().await.map_err(engine("list members"))?;
            members.retain(|m| m.server_name != member && m.status == "Online");
            projects = self.client.projects().await.map_err(engine("list projects"))?;
            for name in members.iter().map(|m| &m.server_name) {
                let ask = requests::server::resources(Some(name)).within(super::WATCH_TIMEOUT);
                // One that does not answer gets nothing.
                if let Ok(Resources { memory, .. }) = self.client.fetch(&ask).await {
                    rooms.insert(name.clone(), memory.total.saturating_sub(memory.used));
                }
            }
        }
        let others: Vec<&Member> = members.iter().collect();
        Ok((candidates::candidates(&member, &all, &others, &projects, &move_rules), rooms))
    }
}

/// A node's way up and down the ladder.
struct Ladder<'a> {
    incus: &'a Incus,
    rules: Pressure,
    gauge: Gauge,
    bell: Option<Bell>,
    climb: Climb,
    /// Why nothing could be done, when that was said last.
    said: String,
}

impl Ladder<'_> {
    async fn watch(&mut self) {
        let mut short_at = Instant::now();
        loop {
            let Some(memory) = self.short() else {
                if short_at.elapsed() > RELIEVED {
                    self.climb = Climb::default();
                    self.said.clear();
                }
                let rings = async {
                    match &self.bell {
                        Some(bell) => bell.rings().await,
                        None => pending().await,
                    }
                };
                let _ = timeout(LOOK, rings).await;
                continue;
            };
            short_at = Instant::now();
            sleep(self.step(memory).await).await;
        }
    }

    /// Memory, if it is short.
    fn short(&self) -> Option<Memory> {
        self.gauge.read().ok().filter(|memory| memory.is_short(self.rules))
    }

    /// Takes the next step, if there is one. Returns when to look again.
    async fn step(&mut self, before: Memory) -> Duration {
        let seen = match self.climb.needs_instances() {
            true => self.incus.look_at_instances(self.rules).await,
            false => Ok(Seen::default()),
        };
        let (instances, rooms) = match seen {
            Ok(seen) => seen,
            Err(e) => {
                self.say_once(before, &chain(&e));
                return LOOK;
            }
        };
        // The engine took its time.
        let Some(memory) = self.short() else { return Duration::ZERO };
        let facts =
            Facts { rules: self.rules, memory, climb: &self.climb, instances: &instances, rooms: &rooms };
        match plan::next(facts) {
            Next::Rest => Duration::ZERO,
            Next::Stuck => {
                self.say_once(memory, &nothing_left(&instances));
                STUCK
            }
            Next::Take(step) => {
                self.climb.note(&step, &instances);
                let what = self.take(&step).await;
                sleep(SETTLE).await;
                let now = self.gauge.read().map_or_else(|e| e.to_string(), |now| mib(now.available));
                self.note(memory, &format!("{what}; now {now}"));
                Duration::ZERO
            }
        }
    }

    /// Takes a step, and says what was done.
    async fn take(&self, step: &Step) -> String {
        let client = &self.incus.client;
        match step {
            Step::Reclaim => {
                let Some(cgroups) = self.gauge.cgroup().map(Path::to_owned) else {
                    return "nothing can be reclaimed without cgroups of version 2".to_owned();
                };
                match blocking(move || act::reclaim(&cgroups)).await {
                    Ok(true) => "reclaimed what instances have not used lately".to_owned(),
                    Ok(false) => "this kernel cannot reclaim memory of instances".to_owned(),
                    Err(e) => format!("cannot reclaim memory of instances: {e}"),
                }
            }
            Step::Move { id, to, live: true } => match act::move_live(client, id, to).await {
                Ok(()) => format!("moved {id} to {to}"),
                Err(e) => format!("cannot move {id} to {to}: {}", chain(&e)),
            },
            Step::Move { id, to, live: false } => match act::stop(client, id).await {
                Ok(_) => {
                    self.begin_move(id.clone(), to.clone());
                    format!("stopped {id}, which moves to {to}")
                }
                Err(e) => format!("cannot stop {id}: {}", chain(&e)),
            },
            Step::Stop { id } => match act::stop(client, id).await {
                Ok(by_force) => {
                    let marked = act::mark(client, id, OffsetDateTime::now_utc()).await;
                    let how = if by_force { " by force" } else { "" };
                    match marked {
                        Ok(()) => format!("stopped {id}{how}"),
                        Err(e) => format!("stopped {id}{how}, but cannot write why into it: {}", chain(&e)),
                    }
                }
                Err(e) => format!("cannot stop {id}: {}", chain(&e)),
            },
        }
    }

    /// Moves a stopped instance. Its memory is free already, so that the ladder does not wait for the copy.
    fn begin_move(&self, id: Id, to: String) {
        let (client, handle) = (self.incus.client.clone(), self.incus.handle.clone());
        tokio::spawn(async move {
            let said = match act::move_stopped(&client, &id, &to).await {
                Ok(()) => format!("{id} runs on {to}"),
                Err(e) => {
                    let _ = act::mark(&client, &id, OffsetDateTime::now_utc()).await;
                    format!("{id} cannot run on {to} and stays stopped: {}", chain(&e))
                }
            };
            handle.note(EventKind::Pressure, format!("memory pressure: {said}"));
        });
    }

    fn say_once(&mut self, memory: Memory, why: &str) {
        if self.said != why {
            why.clone_into(&mut self.said);
            self.note(memory, why);
        }
    }

    fn note(&self, memory: Memory, what: &str) {
        let text = format!(
            "memory pressure: {} available, less than {}: {what}",
            mib(memory.available),
            mib(self.rules.free)
        );
        self.incus.handle.note(EventKind::Pressure, text);
    }
}

fn nothing_left(instances: &[Candidate]) -> String {
    let kept = instances.iter().filter_map(|i| Some(format!("{} {}", i.id, i.kept?)));
    let kept: Vec<String> = kept.collect();
    match kept.is_empty() {
        true => "no instance is left that could be stopped".to_owned(),
        false => format!("no instance is left that may be stopped ({})", kept.join(", ")),
    }
}

fn mib(bytes: Bytes) -> String {
    format!("{} MiB", bytes.0 >> 20)
}
