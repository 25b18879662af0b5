//! The kinds of fault that happen at a crash point: chooses the point, and leads a service there.

use super::{Choice, Generator, TICK_US, Window};
use crate::{
    experiment::{Cause, DOWNTIME, KnownPoint},
    file::Kind,
};
use stead_cluster_file::{FaultRule, fault_rule::When};
use stead_core::Bytes;
use stead_spec::faults::{Call, CallError, CrashPoint, Previous, Time};

/// The time between two rules of one fault that must start in order.
const STEP_TICKS: u64 = 2;
/// How long a service is dead before a point of [`Cause::Crash`].
pub(in crate::schedule) const DOWNTIME_TICKS: u64 = DOWNTIME.0 / TICK_US;
/// The least time that a fault must leave after that, for the service to start.
const START_TICKS: u64 = 15;
/// The numbers of calls that a trigger may wait for. A few fixed ones keep a seed's schedule when a survey's counts vary.
const CALL_NUMBERS: [u64; 8] = [1, 1, 1, 2, 3, 5, 8, 21];
/// A disk fails where it is written most. This limit leaves a chance for files that are written less.
const MAX_WEIGHT: u64 = 30;

type Filter<'a> = &'a dyn Fn(&KnownPoint) -> bool;

/// One chance of a point to be drawn.
struct Lot<'a> {
    known: &'a KnownPoint,
    number: usize,
}

impl Lot<'_> {
    fn name(&self) -> String {
        let CrashPoint { service, file, call, after } = &self.known.point;
        format!("{service} {file} {call} {after}{}", "+".repeat(self.number))
    }
}

impl Choice<'_> {
    /// Returns the rules that give `effect` a trigger at the point, and then lead the service there.
    pub fn at_point(
        &self,
        known: &KnownPoint,
        nth: u64,
        effect: FaultRule,
        window: Window,
    ) -> Vec<FaultRule> {
        let CrashPoint { service, file, call, after } = &known.point;
        let when = When {
            service: effect.service.is_none().then(|| service.clone()),
            call: Some(*call),
            file: Some(file.to_string()),
            after: Some(*after),
            nth: (nth > 1).then_some(nth as u32),
            ..When::default()
        };
        let trap = FaultRule { node: self.passing(known), when: Some(when), ..effect };
        let mut rules = vec![window.lasting(trap)];
        rules.extend(self.cause(known, window.after(STEP_TICKS)));
        rules
    }

    /// Returns the victims that can pass a point.
    fn passing(&self, known: &KnownPoint) -> Vec<String> {
        let victims = self.victims.iter().filter(|victim| self.experiment.can_pass(victim, known));
        victims.map(ToString::to_string).collect()
    }

    /// Returns the rule that makes the service pass the point, unless the workload does that.
    fn cause(&self, known: &KnownPoint, window: Window) -> Option<FaultRule> {
        let service = self.of_service(&known.point.service);
        match known.cause {
            Cause::Workload => None,
            Cause::Command(index) => {
                // A new generator chooses the same node if the command is repeated.
                let command = self.command(index, &mut Generator(self.number))?;
                Some(window.lasting(command))
            }
            Cause::Restart => Some(window.starting(FaultRule { restart: true, ..service })),
            Cause::Crash => Some(window.first(DOWNTIME_TICKS).lasting(FaultRule { kill: true, ..service })),
        }
    }

    pub(super) fn at_call(&self, kind: Kind, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        // A slow call shows more in a service that its clients and peers rely on, than in one that is starting.
        let while_serving = match kind {
            Kind::SlowCall => {
                self.point(kind, generator, &|known| self.can_await(known) && !known.cause.is_start())
            }
            _ => None,
        };
        let known = while_serving.or_else(|| self.point(kind, generator, &|known| self.can_await(known)))?;
        let service = self.of_service(&known.point.service);
        let nth = call_number(&known, generator);
        let effect = match kind {
            Kind::SlowCall => FaultRule { hold: Some(Time(self.window.length * TICK_US)), ..service },
            Kind::FailedCall => {
                let error = generator.pick(&[CallError::Eio, CallError::Enospc]);
                FaultRule { fail_call: Some(error), ..service }
            }
            _ => self.crash(service, generator),
        };
        Some(self.at_point(&known, nth, effect, self.window))
    }

    /// Returns a kill of the service, or a power cut of the victims.
    fn crash(&self, service: FaultRule, generator: &mut Generator) -> FaultRule {
        // A hold lets the other threads answer clients or peers too early.
        let hold = generator.pick(&[None, Some(Time(20_000)), Some(Time(200_000))]);
        match generator.index(4) {
            0 => FaultRule { hold, power_cut: true, ..self.nodes() },
            1 => FaultRule { hold, ..self.partial_power_cut(generator) },
            _ => FaultRule { hold, kill: true, ..service },
        }
    }

    /// Fails a write, leaves time for a retry, and then cuts the power, so that only the disk's data remains.
    pub(super) fn failed_write(&self, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        // The files of a start or a shutdown are many, and seldom have the users' data.
        let kind = Kind::FailedWrite;
        let survey = self.experiment.survey.get();
        let can_fail = |known: &KnownPoint| {
            let is_excluded =
                survey.is_some_and(|survey| survey.without_failed_writes.contains(&known.point.file));
            known.flushes() && !is_excluded && self.can_await(known)
        };
        let while_serving = self.weighted_point(
            kind,
            generator,
            &|known| can_fail(known) && !known.cause.is_start(),
            MAX_WEIGHT,
        );
        let known = while_serving.or_else(|| self.point(kind, generator, &can_fail))?;
        let nth = call_number(&known, generator);
        let effect = FaultRule { fail_write: true, ..self.of_service(&known.point.service) };

        let (failing, rest) = self.window.split(self.window.length / 2);
        let (retrying, off) = rest.split(rest.length * 3 / 4);
        let mut rules = self.at_point(&known, nth, effect, failing);
        // An operator would repeat a command that has failed.
        if !known.cause.is_start() {
            rules.extend(self.cause(&known, retrying));
        }
        rules.push(off.lasting(FaultRule { power_cut: true, ..self.nodes() }));
        Some(rules)
    }

    /// Stops a service, and damages one of its files while it is down. After a kill, many services restore their files from
    /// a log, so half of the stops are graceful.
    pub(super) fn damage(&self, kind: Kind, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        let is_written = |known: &KnownPoint| known.point.call == Call::Write;
        let while_serving =
            self.point(kind, generator, &|known| is_written(known) && !known.cause.is_start());
        let known = while_serving.or_else(|| self.point(kind, generator, &is_written))?;
        let is_graceful = generator.one_in(2);
        let service = FaultRule { node: self.passing(&known), ..self.of_service(&known.point.service) };
        let stop = FaultRule { kill: !is_graceful, restart: is_graceful, ..service };
        let mut damage = FaultRule {
            node: stop.node.clone(),
            file: Some(known.point.file.to_string()),
            ..FaultRule::default()
        };
        if kind == Kind::BitFlip {
            damage.flip_bits = Some(1);
        } else {
            damage.truncate = Some(Bytes(generator.pick(&[1, 64, 512, 4096])));
        }
        Some(vec![self.window.lasting(stop), self.window.after(self.window.length * 3 / 4).starting(damage)])
    }

    /// Returns whether something will lead the service to a point during this fault.
    fn can_await(&self, known: &KnownPoint) -> bool {
        match known.cause {
            Cause::Workload => !self.is_idle,
            Cause::Crash => self.window.length >= STEP_TICKS + DOWNTIME_TICKS + START_TICKS,
            Cause::Command(_) | Cause::Restart => true,
        }
    }

    fn point(&self, kind: Kind, generator: &mut Generator, is_suitable: Filter<'_>) -> Option<KnownPoint> {
        self.weighted_point(kind, generator, is_suitable, 1)
    }

    /// Chooses the cause first, because most points belong to a restart, and would crowd out the others. Of its points,
    /// those that have not had this kind of fault come first. A point then has one lot for each time that the survey passed
    /// it, up to `max_weight`.
    fn weighted_point(
        &self,
        kind: Kind,
        generator: &mut Generator,
        is_suitable: Filter<'_>,
        max_weight: u64,
    ) -> Option<KnownPoint> {
        let services = self.services();
        let Some(survey) = self.experiment.survey.get() else {
            return placeholder_point(services.first()?);
        };
        let points = survey.points.iter().filter(|known| {
            services.contains(&known.point.service)
                && is_suitable(known)
                && self.victims.iter().any(|victim| self.experiment.can_pass(victim, known))
        });
        let causes = points.clone().map(|known| cause_name(known.cause));
        let cause = generator.pick_by_name(causes, ToString::to_string)?;

        let mut points: Vec<&KnownPoint> = points.filter(|known| cause_name(known.cause) == cause).collect();
        if points.iter().any(|known| !self.tried.has_point(kind, &known.point)) {
            points.retain(|known| !self.tried.has_point(kind, &known.point));
        }
        let mut lots = Vec::new();
        for known in points {
            let weight = known.count.clamp(1, max_weight) as usize;
            lots.extend((0..weight).map(|number| Lot { known, number }));
        }
        let lot = generator.pick_by_name(lots, Lot::name)?;
        self.tried.add_point(kind, &lot.known.point);
        Some(lot.known.clone())
    }
}

/// Stands for the real points until a survey has found them, so that a scenario can be checked before it runs.
fn placeholder_point(service: &str) -> Option<KnownPoint> {
    let file = "*".to_owned().try_into().ok()?;
    let point = CrashPoint { service: service.to_owned(), file, call: Call::Sync, after: Previous::Write };
    Some(KnownPoint { point, cause: Cause::Workload, count: 1, roles: Default::default() })
}

/// The draw hashes this name. All commands share one.
fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Workload => "workload",
        Cause::Command(_) => "command",
        Cause::Restart => "restart",
        Cause::Crash => "crash",
    }
}

/// Chooses at which pass of the point the fault happens.
fn call_number(known: &KnownPoint, generator: &mut Generator) -> u64 {
    // The survey has counted the workload's calls for longer than a fault waits for them.
    let reachable = if known.cause == Cause::Workload { known.count / 4 } else { known.count };
    let number = generator.pick(&CALL_NUMBERS);
    if number <= reachable { number } else { 1 }
}
