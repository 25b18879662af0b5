//! Follows a schedule: starts and ends its faults, commands and changes of images.
//!
//! The schedule's clock stops while a fault is being injected or ended. On a slow host, no fault is therefore shorter
//! than planned, and faults overlap only where the schedule says so. Commands run beside the schedule.

mod cluster;
mod commands;
mod idle;
mod image;

use super::{
    Journal, POLL_INTERVAL, Shell, recovery,
    targets::{self, Search},
};
use crate::{
    checks::counted,
    experiment::{Located, Step},
    history::InjectedFault,
    schedule::{Changes, Schedule, describe},
};
use futures_util::{StreamExt, future::LocalBoxFuture, stream::poll_fn};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};
use stead_cluster_file::FaultRule;
use stead_core::NodeName;
use stead_faults::ListedFault;
use stead_spec::faults::{Fault, Time};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

/// How long pods are looked for while another fault is active.
const IMPAIRED_LOOKUP: Duration = Duration::from_secs(3);

/// What a schedule leaves behind.
pub(super) struct Course {
    /// The nodes that have booted again.
    pub restarted: Vec<String>,
    /// When the last fault ended, if the rest of the schedule was skipped.
    pub abandoned_us: Option<u64>,
}

/// What a part of the schedule needs to report its result.
#[derive(Clone, Copy)]
struct Context<'a> {
    shell: &'a Shell<'a>,
    schedule: &'a Schedule,
    journal: &'a Journal<'a>,
}

/// An entry of the schedule that must be ended later.
enum Active {
    Faults(Vec<ListedFault>),
    /// Dropping this ends the command.
    Command(#[expect(dead_code, reason = "it is only dropped")] oneshot::Sender<()>),
    Image(Vec<NodeName>),
    Idle,
}

struct Runner<'a> {
    context: Context<'a>,
    active: BTreeMap<usize, Active>,
    restarted: BTreeSet<NodeName>,
    background: mpsc::UnboundedSender<LocalBoxFuture<'a, ()>>,
    /// Each closes when its command and its undo are done.
    running_commands: Vec<oneshot::Receiver<()>>,
    /// When a fault last started or ended.
    last_change_us: u64,
}

pub(super) async fn follow<'a>(
    shell: &'a Shell<'a>,
    schedule: &'a Schedule,
    journal: &'a Journal<'a>,
) -> Course {
    let (background, mut work) = mpsc::unbounded_channel();
    let runner = Runner {
        context: Context { shell, schedule, journal },
        active: BTreeMap::new(),
        restarted: BTreeSet::new(),
        background,
        running_commands: Vec::new(),
        last_change_us: 0,
    };
    let commands = poll_fn(|context| work.poll_recv(context)).for_each_concurrent(None, |command| command);
    let (course, ()) = tokio::join!(runner.follow(), commands);
    // A triggered fault or a command is recorded only when its start is known.
    journal.mark(|history, _| history.faults.sort_by_key(|fault| fault.start_us));
    course
}

impl Runner<'_> {
    async fn follow(mut self) -> Course {
        let Context { schedule, journal, .. } = self.context;
        let mut clock_us = 0;
        let mut abandoned_us = None;
        let mut skipped = 0;
        for (time_us, Changes { ends, starts }) in schedule.changes() {
            let due = Instant::now() + Duration::from_micros(time_us - clock_us);
            while Instant::now() < due && !journal.is_decided() {
                tokio::time::sleep_until(due.min(Instant::now() + POLL_INTERVAL)).await;
            }
            clock_us = time_us;
            self.end(&ends).await;
            if starts.is_empty() || journal.is_decided() {
                skipped += starts.len();
                continue;
            }
            let waits =
                self.active.is_empty() && starts.iter().any(|index| schedule.faults[*index].after_recovery);
            if waits && !self.await_recovery().await {
                let skipped = counted(schedule.faults.len() - starts[0], "fault");
                journal
                    .shortfall(format!("the system did not recover in time, so the run skipped {skipped}"));
                abandoned_us = Some(self.last_change_us);
                break;
            }
            self.start(&starts).await;
        }
        if let Some(check) = journal.certain_failure() {
            let omission = match skipped {
                0 => String::new(),
                count => format!(" and skipped {}", counted(count, "fault")),
            };
            journal.shortfall(format!("the schedule ended early{omission}, because {check} had failed"));
        }
        Course { restarted: self.restarted.iter().map(ToString::to_string).collect(), abandoned_us }
    }

    async fn await_recovery(&mut self) -> bool {
        let Context { shell, journal, .. } = self.context;
        for mut command in std::mem::take(&mut self.running_commands) {
            if command.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
                let _ = command.await;
                self.last_change_us = journal.now_us();
            }
        }
        recovery::await_working(shell, journal, self.last_change_us).await
    }

    fn search(&self, index: usize) -> Search {
        let Context { shell, journal, .. } = self.context;
        // An active fault may be the reason why the pods or the API server are missing, and cannot end during the wait.
        let pod_timeout =
            if self.active.is_empty() { shell.experiment.scenario.timeout() } else { IMPAIRED_LOOKUP };
        Search { seed: journal.history().seed.rotate_left(32) ^ index as u64, pod_timeout }
    }

    /// Starts the entries with these indexes together.
    async fn start(&mut self, indexes: &[usize]) {
        let Context { shell, schedule, journal } = self.context;
        // A target is the same node in all these faults.
        let mut located = Located::new();
        let mut steps = Vec::new();
        for &index in indexes {
            let step = match Step::of(&schedule.faults[index]) {
                Ok(step) => step,
                Err(error) => {
                    self.context.not_applied(&[index], &error.reason);
                    continue;
                }
            };
            match targets::locate_for(shell, &step, self.search(index), &mut located, journal).await {
                Ok(()) => steps.push((index, step)),
                Err(error) if error.selects_pods && !self.active.is_empty() => {
                    self.context.miss(index, &error.to_string())
                }
                Err(error) => self.context.not_applied(&[index], &error.to_string()),
            }
        }
        let mut rules = Vec::new();
        let mut commands = Vec::new();
        for (index, step) in steps {
            match step {
                Step::Fault(rule) => {
                    let expanded = shell.experiment.expand(&rule, &located);
                    if expanded.is_empty() {
                        self.context.miss(index, "`peer_pod` has no pod outside `pod`");
                    }
                    rules.extend(expanded.into_iter().map(|rule| (index, rule)));
                }
                Step::Idle => self.start_idling(index),
                Step::Command(command) => commands.push((index, command)),
                Step::Image { nodes, image } => {
                    self.start_image(index, shell.experiment.nodes_named(&nodes, &located), &image).await
                }
            }
        }
        if !rules.is_empty() {
            self.inject(rules).await;
        }
        // The commands come last, so that the triggers of this moment can catch their calls.
        for (index, mut command) in commands {
            command.nodes = shell.experiment.nodes_named(&command.nodes, &located);
            self.start_command(index, command);
        }
        self.last_change_us = journal.now_us();
    }

    async fn end(&mut self, indexes: &[usize]) {
        let ending: Vec<(usize, Active)> =
            indexes.iter().filter_map(|index| self.active.remove_entry(index)).collect();
        if ending.is_empty() {
            return;
        }
        let mut faults = BTreeMap::new();
        let mut images = Vec::new();
        for (index, active) in ending {
            match active {
                Active::Faults(listed) => drop(faults.insert(index, listed)),
                Active::Image(nodes) => images.push((index, nodes)),
                Active::Command(_) | Active::Idle => {}
            }
        }
        if !faults.is_empty() {
            self.heal(faults).await;
        }
        for (index, nodes) in images {
            self.end_image(index, &nodes).await;
        }
        self.end_idling();
        self.last_change_us = self.context.journal.now_us();
    }
}

impl Context<'_> {
    /// Adds a fault to the history. `times` is when it was being injected.
    fn record(self, index: usize, description: String, parts: Vec<Fault>, times: Range<u64>) {
        let seconds = self.journal.history().seconds(times.start);
        let lasts = self.schedule.faults[index].lasts.filter(|_| self.schedule.faults[index].when.is_none());
        let lasts = lasts.map(|lasts| format!(" for {:.1} s", lasts.0 as f64 / 1e6)).unwrap_or_default();
        self.journal.step(&format!("at {seconds:.1} s: {description}{lasts}"));
        let fault = InjectedFault {
            index,
            description,
            start_us: times.start,
            applied_us: Some(times.end),
            end_us: times.end,
            parts,
        };
        self.journal.mark(|history, _| history.faults.push(fault));
    }

    fn record_end(self, index: usize) {
        self.journal.mark(|history, now_us| {
            history
                .faults
                .iter_mut()
                .filter(|fault| fault.index == index)
                .for_each(|fault| fault.end_us = now_us);
        });
    }

    fn not_applied(self, indexes: &[usize], reason: &str) {
        let subject = if indexes.len() == 1 { "a fault was" } else { "faults with one start were" };
        let rules =
            Vec::from_iter(indexes.iter().map(|index| describe(&self.schedule.faults[*index]))).join("; ");
        self.journal.problem(format!("{subject} not applied as scheduled ({rules}): {reason}"));
    }

    /// Records a fault that the system itself has kept from happening. Only a scripted one keeps the run from passing.
    fn miss(self, index: usize, reason: &str) {
        let rule = &self.schedule.faults[index];
        let without_times =
            |rule: &FaultRule| FaultRule { at: Time(0), lasts: None, every: None, ..rule.clone() };
        if self.journal.certain_failure().is_some() {
            return;
        }
        let mut scripted = self.shell.experiment.scenario.faults.iter();
        if scripted.any(|scripted| without_times(scripted) == without_times(rule)) {
            self.journal.shortfall(format!("a fault did not occur ({}): {reason}", describe(rule)));
        } else {
            self.journal
                .output(format!("stead: a fault did not occur: {}: {reason}\n", describe(rule)).as_bytes());
            if self.schedule.leads_to_trigger(index) {
                return;
            }
        }
        self.list_miss(index, reason);
    }

    /// Adds a line to the report, without an effect on the verdict.
    fn list_miss(self, index: usize, reason: &str) {
        let text = format!("{}: {reason}", describe(&self.schedule.faults[index]));
        self.journal.mark(|history, _| history.missed.push(text));
    }
}
