//! Turns a kind of random fault into rules. Users keep seeds, so the rules of a kind and a number must never change.

use super::{TICK_US, generator::Generator};
use crate::{
    Experiment,
    experiment::{Cause, DOWNTIME, KnownPoint, Located},
    file::Kind,
};
use stead_model::{
    Bytes, KeyError, NodeName,
    cluster::{FaultRule, fault_rule::When},
    faults::{Call, CallError, CrashPoint, Offset, Previous, Share, Time},
};

/// Stands for a service until a survey has found the real ones.
const UNKNOWN_SERVICE: &str = "SERVICE";
/// The time between two rules of one fault that must start in order.
const STEP_TICKS: u64 = 2;
/// How long a service is dead before a point of [`Cause::Crash`].
pub(super) const DOWNTIME_TICKS: u64 = DOWNTIME.0 / TICK_US;
/// The least time that a fault must leave after that, for the service to start.
const START_TICKS: u64 = 15;
/// The numbers of calls that a trigger may wait for. A few fixed ones keep a seed's schedule when a survey's counts vary.
const CALL_NUMBERS: [u64; 8] = [1, 1, 1, 2, 3, 5, 8, 21];
/// A disk fails where it is written most. This limit leaves a chance for files that are written less.
const MAX_WEIGHT: u64 = 30;

/// A span of a schedule, in ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    pub start: u64,
    pub length: u64,
}

/// One random fault.
pub(super) struct Choice<'a> {
    pub experiment: &'a Experiment,
    pub victims: &'a [NodeName],
    pub window: Window,
    /// Decides the details, such as the strength.
    pub number: u64,
}

impl Window {
    pub fn end(self) -> u64 {
        self.start + self.length
    }

    fn lasting(self, rule: FaultRule) -> FaultRule {
        FaultRule { lasts: Some(Time(self.length * TICK_US)), ..self.starting(rule) }
    }

    fn starting(self, rule: FaultRule) -> FaultRule {
        FaultRule { at: Time(self.start * TICK_US), ..rule }
    }

    /// Returns the first `ticks` and the rest. Each has at least one tick.
    fn split(self, ticks: u64) -> (Self, Self) {
        let length = ticks.min(self.length - 1).max(1);
        (Self { length, ..self }, Self { start: self.start + length, length: (self.length - length).max(1) })
    }
}

impl Experiment {
    /// Fails if a node or target cannot have this kind of fault.
    pub(crate) fn check_kind(
        &self,
        kind: Kind,
        victim: &NodeName,
        located: &Located,
    ) -> Result<(), KeyError> {
        let victims = std::slice::from_ref(victim);
        let choice = Choice { experiment: self, victims, window: Window { start: 0, length: 10 }, number: 0 };
        let rules = choice.rules(kind);
        let problem = match kind {
            Kind::SlowDisk | Kind::FullDisk | Kind::DiskErrors
                if choice.disk().is_none() && !self.has_engine() =>
            {
                "has no disks"
            }
            Kind::FailedWrite if self.survey.get().is_some_and(|survey| survey.has_old_kernel) => {
                "needs Linux 6.5 or later"
            }
            Kind::PartialPartition if self.members().len() < 3 => {
                "needs two other nodes for a partial partition"
            }
            _ if rules.is_empty() && self.survey.get().is_some() => {
                "has no service or crash point for such a fault"
            }
            _ => return rules.iter().try_for_each(|rule| self.check_rule(rule, located)),
        };
        Err(KeyError { key: String::new(), reason: format!("{victim} {problem}") })
    }
}

impl Choice<'_> {
    /// Returns no rules if the kind has nothing to choose from.
    pub fn rules(&self, kind: Kind) -> Vec<FaultRule> {
        self.try_rules(kind).unwrap_or_default()
    }

    fn try_rules(&self, kind: Kind) -> Option<Vec<FaultRule>> {
        let Self { window, number, .. } = *self;
        let generator = &mut Generator(number);
        let random = self.experiment.scenario.random.as_ref()?;
        let nodes = self.nodes();
        let disk =
            || FaultRule { disk: Some(self.disk().unwrap_or_else(|| "data".to_owned())), ..self.nodes() };
        let rule = match kind {
            Kind::Mix => return None,
            Kind::PowerCut => FaultRule { power_cut: true, ..nodes },
            Kind::PartialPowerCut => self.partial_power_cut(generator),
            Kind::Pause => FaultRule { pause: true, ..nodes },
            Kind::Lose => FaultRule { lose: true, ..nodes },
            Kind::Partition => partition(vec![self.victims.to_vec()], false),
            Kind::PartialPartition => {
                let others = self.others();
                let bridge = generator.pick_by_name(others.clone(), ToString::to_string)?;
                partition(vec![[self.victims, &[bridge]].concat(), others], false)
            }
            // A target may be any of the others, so it can only be the first group.
            Kind::OneWayPartition
                if generator.one_in(2) && !self.has_target() && !self.others().is_empty() =>
            {
                partition(vec![self.others(), self.victims.to_vec()], true)
            }
            Kind::OneWayPartition => partition(vec![self.victims.to_vec()], true),
            Kind::Kill => FaultRule { kill: true, ..self.service(generator)? },
            Kind::Restart => FaultRule { restart: true, ..self.service(generator)? },
            Kind::Delay => {
                return Some(self.links(FaultRule { delay: Some(self.delay()), ..FaultRule::default() }));
            }
            Kind::Loss => {
                return Some(self.links(FaultRule {
                    loss: Some(Share((10 + number % 5 * 10) as f64)),
                    ..FaultRule::default()
                }));
            }
            Kind::Clock => {
                let seconds = (1 + number / 2 % 120) as i64 * if number.is_multiple_of(2) { 1 } else { -1 };
                FaultRule { clock: Some(Offset(seconds * 1_000_000)), ..nodes }
            }
            Kind::Command if random.commands.is_empty() => return None,
            Kind::Command => self.command(generator.index(random.commands.len()), generator)?,
            Kind::Upgrade => {
                return Some(vec![window.starting(FaultRule { image: random.image.clone(), ..nodes })]);
            }
            Kind::SlowDisk => FaultRule { iops: Some(generator.pick(&[5, 10, 20, 50])), ..disk() },
            Kind::FullDisk => FaultRule { full: true, ..disk() },
            Kind::DiskErrors => {
                // The filesystem stays read-only until the node boots again.
                let (failing, off) = window.split(window.length * 3 / 4);
                let errors = FaultRule { errors: true, ..disk() };
                return Some(vec![
                    failing.lasting(errors),
                    off.lasting(FaultRule { power_cut: true, ..nodes }),
                ]);
            }
            Kind::CrashPoint | Kind::SlowCall | Kind::FailedCall => return self.at_call(kind, generator),
            Kind::FailedWrite => return self.failed_write(generator),
            // A pod that is kept dead would only lengthen the kubelet's backoff.
            Kind::PodKill => {
                return Some(vec![window.starting(FaultRule { kill: true, ..self.pods(generator)? })]);
            }
            Kind::PodPause => FaultRule { pause: true, ..self.pods(generator)? },
            Kind::PodPartition => FaultRule { down: true, ..self.pods(generator)? },
            Kind::ApiPartition => FaultRule { down: true, api_server: true, ..self.pods(generator)? },
            Kind::PodDelay => FaultRule { delay: Some(self.delay()), ..self.pods(generator)? },
            Kind::BitFlip | Kind::Truncate => return self.damage(kind, generator),
        };
        Some(vec![window.lasting(rule)])
    }

    fn nodes(&self) -> FaultRule {
        FaultRule { node: self.victims.iter().map(ToString::to_string).collect(), ..FaultRule::default() }
    }

    fn pods(&self, generator: &mut Generator) -> Option<FaultRule> {
        let targets = &self.experiment.scenario.random.as_ref()?.pods;
        let target = generator.pick_by_name(targets, ToString::to_string)?;
        Some(FaultRule { pod: Some(target.to_string()), ..FaultRule::default() })
    }

    fn delay(&self) -> Time {
        Time((1 + self.number % 10) * 50_000)
    }

    fn has_target(&self) -> bool {
        self.victims.iter().any(|name| self.experiment.scenario.targets.contains_key(name))
    }

    /// Returns the members that are neither victims nor clients.
    fn others(&self) -> Vec<NodeName> {
        let clients = self.experiment.clients();
        let mut others = self.experiment.members();
        others.retain(|node| !self.victims.contains(node) && !clients.contains(node));
        others
    }

    fn disk(&self) -> Option<String> {
        let mut nodes = self.experiment.cluster.spec.resolve().into_iter();
        let node =
            nodes.find(|node| self.victims.contains(&node.name) || self.has_target() && node.is_member)?;
        Some(node.disks.first()?.name.clone())
    }

    fn links(&self, rule: FaultRule) -> Vec<FaultRule> {
        let network = self.experiment.topology.networks.first().map_or("", |network| &network.name);
        let of_node =
            |node| self.window.lasting(FaultRule { link: Some(format!("{node}:{network}")), ..rule.clone() });
        self.victims.iter().map(of_node).collect()
    }

    fn partial_power_cut(&self, generator: &mut Generator) -> FaultRule {
        let keep_unsynced = Some(Share(generator.pick(&[10.0, 50.0, 50.0, 90.0])));
        FaultRule { power_cut: true, keep_unsynced, ..self.nodes() }
    }

    /// Returns the services that the first victim has.
    fn services(&self) -> Vec<String> {
        let named = self.experiment.scenario.random.as_ref().and_then(|random| random.service.clone());
        match (named, self.experiment.survey.get()) {
            (Some(service), _) => vec![service],
            (None, None) if self.experiment.has_engine() => Vec::new(),
            (None, None) => vec![UNKNOWN_SERVICE.to_owned()],
            (None, Some(survey)) => {
                let own = self.victims.first().and_then(|node| survey.services.get(node));
                own.or(survey.services.values().next()).cloned().unwrap_or_default()
            }
        }
    }

    fn service(&self, generator: &mut Generator) -> Option<FaultRule> {
        Some(self.of_service(&generator.pick_by_name(self.services(), String::clone)?))
    }

    /// Returns a rule for the service, on the victims that have it.
    fn of_service(&self, service: &str) -> FaultRule {
        let lacks = |node: &NodeName| {
            let known = self.experiment.survey.get().and_then(|survey| survey.services.get(node));
            known.is_some_and(|services| !services.iter().any(|own| own == service))
        };
        let mut node: Vec<String> =
            self.victims.iter().filter(|node| !lacks(node)).map(ToString::to_string).collect();
        if node.is_empty() {
            node = self.nodes().node;
        }
        FaultRule { node, service: Some(service.to_owned()), ..FaultRule::default() }
    }

    /// Prefers a victim, because the command may have to reach the crash point that is set there.
    fn command(&self, index: usize, generator: &mut Generator) -> Option<FaultRule> {
        let command = self.experiment.scenario.random.as_ref()?.commands.get(index)?;
        let node = command.node.as_ref().map(|name| {
            let nodes = self.experiment.select(name);
            let victim = self.victims.iter().find(|victim| nodes.contains(victim)).cloned();
            victim
                .or_else(|| generator.pick_by_name(nodes, ToString::to_string))
                .unwrap_or(name.clone())
                .to_string()
        });
        Some(FaultRule {
            run: Some(command.run.clone()),
            undo: command.undo.clone(),
            node: Vec::from_iter(node),
            ..FaultRule::default()
        })
    }

    fn point(&self, generator: &mut Generator, is_suitable: fn(&KnownPoint) -> bool) -> Option<KnownPoint> {
        self.weighted_point(generator, is_suitable, 1)
    }

    /// Chooses the cause first, because most points belong to a restart, and would crowd out the others. A point then has
    /// one lot for each time that the survey passed it, up to `max_weight`.
    fn weighted_point(
        &self,
        generator: &mut Generator,
        is_suitable: fn(&KnownPoint) -> bool,
        max_weight: u64,
    ) -> Option<KnownPoint> {
        let services = self.services();
        let Some(survey) = self.experiment.survey.get() else {
            let file = "*".to_owned().try_into().ok()?;
            let point = CrashPoint {
                service: services.into_iter().next()?,
                file,
                call: Call::Sync,
                after: Previous::Write,
            };
            return Some(KnownPoint { point, cause: Cause::Workload, count: 1 });
        };
        let has_time = |known: &KnownPoint| {
            known.cause != Cause::Crash || self.window.length >= STEP_TICKS + DOWNTIME_TICKS + START_TICKS
        };
        let points = survey
            .points
            .iter()
            .filter(|known| services.contains(&known.point.service) && is_suitable(known) && has_time(known));
        let class = |known: &&KnownPoint| match known.cause {
            Cause::Workload => "workload",
            Cause::Command(_) => "command",
            Cause::Restart => "restart",
            Cause::Crash => "crash",
        };
        let chosen =
            generator.pick_by_name(points.clone().map(|known| class(&known)), ToString::to_string)?;
        let lots = points
            .filter(|known| class(known) == chosen)
            .flat_map(|known| (0..known.count.clamp(1, max_weight)).map(move |lot| (known, lot)));
        let name = |(KnownPoint { point, .. }, lot): &(&KnownPoint, u64)| {
            format!(
                "{} {} {} {}{}",
                point.service,
                point.file,
                point.call,
                point.after,
                "+".repeat(*lot as usize)
            )
        };
        generator.pick_by_name(lots, name).map(|(known, _)| known.clone())
    }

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
        let trap = FaultRule { node: self.of_service(service).node, when: Some(when), ..effect };
        [window.lasting(trap)].into_iter().chain(self.cause(known, window.split(STEP_TICKS).1)).collect()
    }

    fn cause(&self, known: &KnownPoint, window: Window) -> Option<FaultRule> {
        match known.cause {
            Cause::Workload => None,
            Cause::Command(index) => Some(window.lasting(self.command(index, &mut Generator(self.number))?)),
            Cause::Restart => {
                Some(window.starting(FaultRule { restart: true, ..self.of_service(&known.point.service) }))
            }
            Cause::Crash => {
                let kill = FaultRule { kill: true, ..self.of_service(&known.point.service) };
                Some(window.split(DOWNTIME_TICKS).0.lasting(kill))
            }
        }
    }

    fn at_call(&self, kind: Kind, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        // A slow call shows more in a service that its clients and peers rely on, than in one that is starting.
        let while_serving = match kind {
            Kind::SlowCall => self.point(generator, |known| !known.cause.is_start()),
            _ => None,
        };
        let known = while_serving.or_else(|| self.point(generator, |_| true))?;
        let service = self.of_service(&known.point.service);
        let nth = call_number(&known, generator);
        let effect = match kind {
            Kind::SlowCall => FaultRule { hold: Some(Time(self.window.length * TICK_US)), ..service },
            Kind::FailedCall => {
                FaultRule { fail_call: Some(generator.pick(&[CallError::Eio, CallError::Enospc])), ..service }
            }
            _ => {
                // A hold lets the other threads answer clients or peers too early.
                let hold = generator.pick(&[None, Some(Time(20_000)), Some(Time(200_000))]);
                match generator.index(4) {
                    0 => FaultRule { hold, power_cut: true, ..self.nodes() },
                    1 => FaultRule { hold, ..self.partial_power_cut(generator) },
                    _ => FaultRule { hold, kill: true, ..service },
                }
            }
        };
        Some(self.at_point(&known, nth, effect, self.window))
    }

    fn failed_write(&self, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        // The files of a start or a shutdown are many, and seldom have the users' data.
        let while_serving =
            self.weighted_point(generator, |known| known.flushes() && !known.cause.is_start(), MAX_WEIGHT);
        let known = while_serving.or_else(|| self.point(generator, KnownPoint::flushes))?;
        let effect = FaultRule { fail_write: true, ..self.of_service(&known.point.service) };
        let (failing, rest) = self.window.split(self.window.length / 2);
        let (retrying, off) = rest.split(rest.length * 3 / 4);
        let mut rules = self.at_point(&known, call_number(&known, generator), effect, failing);
        // An operator would repeat a command that has failed.
        rules.extend(self.cause(&known, retrying).filter(|_| !known.cause.is_start()));
        rules.push(off.lasting(FaultRule { power_cut: true, ..self.nodes() }));
        Some(rules)
    }

    fn damage(&self, kind: Kind, generator: &mut Generator) -> Option<Vec<FaultRule>> {
        let CrashPoint { service, file, .. } =
            self.point(generator, |known| known.point.call == Call::Write)?.point;
        let service = self.of_service(&service);
        let damage = FaultRule {
            node: service.node.clone(),
            file: Some(file.to_string()),
            flip_bits: (kind == Kind::BitFlip).then_some(1),
            truncate: (kind == Kind::Truncate).then(|| Bytes(generator.pick(&[1, 64, 512, 4096]))),
            ..FaultRule::default()
        };
        Some(vec![
            self.window.lasting(FaultRule { kill: true, ..service }),
            self.window.split(1).1.starting(damage),
        ])
    }
}

fn partition(groups: Vec<Vec<NodeName>>, one_way: bool) -> FaultRule {
    FaultRule { partition: Some(groups), one_way, ..FaultRule::default() }
}

/// The survey has counted the workload's calls for longer than a fault waits for them.
fn call_number(known: &KnownPoint, generator: &mut Generator) -> u64 {
    let reachable = if known.cause == Cause::Workload { known.count / 4 } else { known.count };
    Some(generator.pick(&CALL_NUMBERS)).filter(|number| *number <= reachable).unwrap_or(1)
}
