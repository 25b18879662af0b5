//! Reports instance and host metrics to OpenNebula, through `poll` (5.8 and 5.10) or probes (5.12 and later).
//!
//! All instances are listed with a single request. Their usage is read from the kernel ([`counters`]), with a second
//! request to the engine as the fallback. CPU usage is a rate, so the previous reading is saved in a file. Two readings
//! are taken only if there is no usable saved one.

mod host;
mod local;
mod rate;
mod text;

pub use host::{host_system, host_usage};
pub use text::{Seen, State, import_template, poll_line, status};

use crate::{
    context::Context,
    engine::{Engine, EngineError, PROJECT},
    ids::InstanceName,
    instance::Shown,
    lxdrc::Lxdrc,
    say::Log,
    scripts::{Locks, clear_remains},
};
use rate::Readings;
use std::{collections::BTreeSet, path::PathBuf, time::Duration};
use stead_incus::{
    Scope,
    requests::instances::{Detail, list},
    types::Instance,
};

/// The delay between two CPU readings when there is no saved reading.
const FIRST_INTERVAL: Duration = Duration::from_millis(300);

/// The monitoring probes that the driver installs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Reports the host's properties, and instances that OpenNebula does not manage (wild VMs).
    System,
    /// Reports the host's resource usage.
    Usage,
    /// Reports the state of each instance.
    Status,
    /// Reports the resource usage of each instance.
    Monitor,
    /// Removes the leftovers of terminated VMs and reports nothing. This can be slow, so it is in a group that the
    /// monitoring client runs independently.
    Remains,
}

impl Probe {
    /// Every probe, with its directory under `im/<driver>-probes.d` and its name in `stead one run`.
    pub const ALL: [(Self, &'static str, &'static str); 5] = [
        (Self::System, "host/system", "host-system"),
        (Self::Usage, "host/monitor", "host-usage"),
        (Self::Status, "vm/status", "vm-status"),
        (Self::Monitor, "vm/monitor", "vm-monitor"),
        (Self::Remains, "host/system", "vm-remains"),
    ];

    /// Returns the probe's name in `stead one run`.
    pub fn name(self) -> &'static str {
        Self::ALL.into_iter().find(|(probe, ..)| *probe == self).map_or("probe", |(_, _, name)| name)
    }
    /// Looks up a probe by its name in `stead one run`.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|(_, _, own)| *own == name).map(|(probe, ..)| probe)
    }
}

/// Runs a probe and returns its output.
///
/// # Errors
/// Fails if the engine is unavailable. OpenNebula then discards the output of the entire probe group.
pub async fn probe(
    probe: Probe,
    context: &Context,
    rc: &Lxdrc,
    log: &mut Log<'_>,
) -> Result<String, EngineError> {
    if probe == Probe::Usage {
        return Ok(host_usage(context.driver()));
    }
    let engine = Engine::connect(context, rc).await?;
    match probe {
        Probe::Usage => Ok(String::new()),
        Probe::System => {
            let mut out = host_system(context.driver());
            let profiles = engine.client.profiles(PROJECT).await?;
            let names: Vec<&str> =
                profiles.iter().map(|p| p.name.as_str()).filter(|n| *n != "default").collect();
            out.push_str(&format!("LXD_PROFILES=\"{}\"\n", text::quoted(&names.join(" "))));
            let seen = list_here(&engine, context, Detail::Settings).await?.seen(None);
            out.push_str(&text::wild_lines(&seen, context.driver()));
            Ok(out)
        }
        Probe::Status => {
            let look = list_here(&engine, context, Detail::Settings).await?;
            Ok(status(&look.seen(None), &look.at_work))
        }
        Probe::Remains => {
            let look = list_here(&engine, context, Detail::Settings).await?;
            clear_remains(context, rc, &engine, &look.instances, log).await;
            Ok(String::new())
        }
        Probe::Monitor => Ok(text::monitor_lines(&usage(&engine, context).await?)),
    }
}

/// Implements `poll <id>`, which reports one instance on one line.
pub(crate) async fn poll_one(
    context: &Context,
    rc: &Lxdrc,
    name: &InstanceName,
) -> Result<String, EngineError> {
    let engine = Engine::connect(context, rc).await?;
    let seen = usage(&engine, context).await?;
    Ok(match seen.iter().find(|s| s.name == name.as_str()) {
        Some(seen) => poll_line(seen),
        None => "STATE=-".to_owned(),
    })
}

/// Implements `poll` and `poll -t`, which report all instances.
pub(crate) async fn poll_all(context: &Context, rc: &Lxdrc, templates: bool) -> Result<String, EngineError> {
    let engine = Engine::connect(context, rc).await?;
    let seen = usage(&engine, context).await?;
    Ok(text::poll_all(&seen, context.driver(), templates))
}

/// Returns a report, including CPU usage, for each local instance.
async fn usage(engine: &Engine, context: &Context) -> Result<Vec<Seen>, EngineError> {
    let file: PathBuf = context.run.join("readings.json");
    let before = Readings::load(&file);
    let look = measure(engine, context).await?;
    let now = Readings::of(&look.instances);
    let (earlier, look, now) = match before.filter(|b| b.serves(&now)) {
        Some(before) => (before, look, now),
        None => {
            tokio::time::sleep(FIRST_INTERVAL).await;
            let look = measure(engine, context).await?;
            let again = Readings::of(&look.instances);
            (now, look, again)
        }
    };
    let seen = look.seen(Some((&earlier, &now)));
    // Ignore write errors. The next call just has to take two readings.
    let _ = now.save(&file);
    Ok(seen)
}

/// Lists the local instances, with usage counters for the running ones.
async fn measure(engine: &Engine, context: &Context) -> Result<Look, EngineError> {
    let mut look = list_here(engine, context, Detail::Settings).await?;
    if !local::fill(&context.sys, &mut look.instances) {
        look = list_here(engine, context, Detail::State).await?;
    }
    Ok(look)
}

/// The local instances, as returned by one list request.
struct Look {
    instances: Vec<Instance>,
    /// The names of instances that a script was changing at any point during the request.
    at_work: BTreeSet<String>,
}

async fn list_here(engine: &Engine, context: &Context, detail: Detail) -> Result<Look, EngineError> {
    let locks = Locks::look(&context.run);
    let request = list(Scope::Project(PROJECT), detail, None);
    let mut instances: Vec<Instance> = engine.client.list(&request).await?;
    let at_work = locks.at_work_since(&context.run);
    instances.retain(|i| engine.is_here(i) && i.kind == "container");
    instances.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Look { instances, at_work })
}

impl Look {
    /// Builds the report for each instance. CPU usage is computed from the two `readings`, if given.
    fn seen(&self, readings: Option<(&Readings, &Readings)>) -> Vec<Seen> {
        let seen = self.instances.iter().map(|instance| {
            let mut seen = Seen::of(instance);
            // Hide a stopped instance while a script is changing it, because the state is probably transient.
            if seen.shown == Shown::Yes && !seen.runs() && self.at_work.contains(&seen.name) {
                seen.shown = Shown::Busy;
            }
            seen.cpu_percent = readings.and_then(|(before, now)| rate::percent(before, now, &instance.name));
            seen
        });
        seen.collect()
    }
}
