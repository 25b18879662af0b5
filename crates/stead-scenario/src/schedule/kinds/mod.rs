//! Turns a kind of random fault into rules.

mod points;

pub(super) use points::DOWNTIME_TICKS;

use super::{TICK_US, generator::Generator, tried::Tried};
use crate::{
    Experiment,
    experiment::Located,
    file::{Kind, kind_in_table},
};
use stead_cluster_file::{FaultRule, ResolvedNode};
use stead_core::{KeyError, NodeName};
use stead_spec::faults::{Share, Time};

/// Stands for a service until a survey has found the real ones.
const UNKNOWN_SERVICE: &str = "SERVICE";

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
    pub tried: &'a Tried,
    /// Whether the workload is suspended meanwhile.
    pub is_idle: bool,
}

impl Window {
    pub fn end(self) -> u64 {
        self.start + self.length
    }

    pub fn lasting(self, rule: FaultRule) -> FaultRule {
        FaultRule { lasts: Some(Time(self.length * TICK_US)), ..self.starting(rule) }
    }

    fn starting(self, rule: FaultRule) -> FaultRule {
        FaultRule { at: Time(self.start * TICK_US), ..rule }
    }

    /// Returns the first `ticks`, but leaves at least one tick for the rest. The result has at least one tick too.
    fn first(self, ticks: u64) -> Self {
        Self { start: self.start, length: ticks.min(self.length - 1).max(1) }
    }

    /// Returns what follows [`Self::first`].
    fn after(self, ticks: u64) -> Self {
        let first = self.first(ticks);
        Self { start: first.end(), length: (self.length - first.length).max(1) }
    }

    fn split(self, ticks: u64) -> (Self, Self) {
        (self.first(ticks), self.after(ticks))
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
        let window = Window { start: 0, length: 10 };
        let choice =
            Choice { experiment: self, victims, window, number: 0, tried: &Tried::default(), is_idle: false };
        let rules = choice.rules(kind);
        let problem = match kind {
            _ if kind.needs_disk() && choice.disk().is_none() && !self.has_engine() => "has no disks",
            Kind::FailedWrite if self.survey.get().is_some_and(|survey| survey.has_old_kernel) => {
                "needs Linux 6.5 or later"
            }
            Kind::FailedWrite
                if rules.is_empty()
                    && self.survey.get().is_some_and(|survey| !survey.without_failed_writes.is_empty()) =>
            {
                "cannot fail a write to its files, which must be on a mounted ext4 disk and not below `persistent_root`"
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
        let window = self.window;
        let generator = &mut Generator(self.number);
        let random = self.experiment.scenario.random.as_ref()?;
        let nodes = self.nodes();
        let rule = match kind {
            Kind::Mix => return None,
            Kind::PowerCut => FaultRule { power_cut: true, ..nodes },
            Kind::PartialPowerCut => self.partial_power_cut(generator),
            Kind::Pause => FaultRule { pause: true, ..nodes },
            Kind::Lose => FaultRule { lose: true, ..nodes },
            Kind::Partition => partition(vec![self.victims.to_vec()], false),
            Kind::PartialPartition => {
                // One node is in both groups, and so still reaches all others.
                let others = self.others();
                let bridge = generator.pick_by_name(&others, ToString::to_string)?;
                let mut victims = self.victims.to_vec();
                victims.push(bridge.clone());
                partition(vec![victims, others], false)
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
                let delay = Some(self.delay());
                return Some(self.links(FaultRule { delay, ..FaultRule::default() }));
            }
            Kind::Loss => {
                let loss = Some(self.loss());
                return Some(self.links(FaultRule { loss, ..FaultRule::default() }));
            }
            Kind::Command if random.commands.is_empty() => return None,
            Kind::Command => {
                let index = generator.index(random.commands.len());
                self.command(index, generator)?
            }
            Kind::Upgrade => {
                return Some(vec![window.starting(FaultRule { image: random.image.clone(), ..nodes })]);
            }
            kind_in_table!() if kind.needs_disk() => self.of_disk().with(kind.chosen(self.number)?),
            kind_in_table!() => nodes.with(kind.chosen(self.number)?),
            Kind::DiskErrors => {
                // The filesystem stays read-only until the node boots again.
                let (failing, off) = window.split(window.length * 3 / 4);
                let errors = FaultRule { errors: true, ..self.of_disk() };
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

    /// From 50 to 500 ms.
    fn delay(&self) -> Time {
        Time((1 + self.number % 10) * 50_000)
    }

    /// From 10 to 50 %.
    fn loss(&self) -> Share {
        Share((10 + self.number % 5 * 10) as f64)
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

    /// Returns the first disk of the first victim. For a target, which may be any member, it is that of the first member.
    fn disk(&self) -> Option<String> {
        let mut nodes = self.experiment.cluster.spec.resolve().into_iter();
        let node =
            nodes.find(|node| self.victims.contains(&node.name) || (self.has_target() && node.is_member))?;
        Some(node.disks.first()?.name.clone())
    }

    fn of_disk(&self) -> FaultRule {
        let disk = self.disk().unwrap_or_else(|| "data".to_owned());
        // The victims may have different disks.
        let lacks_disk =
            |node: &ResolvedNode| !node.disks.is_empty() && node.disks.iter().all(|own| own.name != disk);
        let others: Vec<ResolvedNode> =
            self.experiment.cluster.spec.resolve().into_iter().filter(lacks_disk).collect();
        let mut rule = self.nodes();
        rule.node.retain(|name| others.iter().all(|other| other.name.as_str() != name));
        FaultRule { disk: Some(disk), ..rule }
    }

    fn links(&self, rule: FaultRule) -> Vec<FaultRule> {
        let networks = |node: &str| self.experiment.data_networks(node);
        let links = self.victims.iter().flat_map(|node| {
            networks(node.as_str()).into_iter().map(move |network| format!("{node}:{network}"))
        });
        links.map(|link| self.window.lasting(FaultRule { link: Some(link), ..rule.clone() })).collect()
    }

    fn partial_power_cut(&self, generator: &mut Generator) -> FaultRule {
        let keep_unsynced = Some(Share(generator.pick(&[10.0, 50.0, 50.0, 90.0])));
        FaultRule { power_cut: true, keep_unsynced, ..self.nodes() }
    }

    /// Returns the services that the first victim has.
    fn services(&self) -> Vec<String> {
        let random = self.experiment.scenario.random.as_ref();
        if let Some(service) = random.and_then(|random| random.service.clone()) {
            return vec![service];
        }
        let Some(survey) = self.experiment.survey.get() else {
            // With an engine, only a service that the scenario names gets faults.
            return if self.experiment.has_engine() { Vec::new() } else { vec![UNKNOWN_SERVICE.to_owned()] };
        };
        let of_victim = self.victims.first().and_then(|node| survey.services.get(node));
        // The survey has no entry for a target, so the first node stands for it.
        let of_first_node = survey.services.values().next();
        of_victim.or(of_first_node).cloned().unwrap_or_default()
    }

    fn service(&self, generator: &mut Generator) -> Option<FaultRule> {
        let service = generator.pick_by_name(self.services(), String::clone)?;
        Some(self.of_service(&service))
    }

    /// Returns a rule for the service, on the victims that may have it. If none has it, the rule names them all.
    fn of_service(&self, service: &str) -> FaultRule {
        let victims = self.victims.iter().filter(|victim| self.may_have_service(victim, service));
        let mut node: Vec<String> = victims.map(ToString::to_string).collect();
        if node.is_empty() {
            node = self.nodes().node;
        }
        FaultRule { node, service: Some(service.to_owned()), ..FaultRule::default() }
    }

    fn may_have_service(&self, victim: &NodeName, service: &str) -> bool {
        let Some(survey) = self.experiment.survey.get() else { return true };
        !survey.services.contains_key(victim) || survey.has_service(victim, service)
    }

    /// Returns the rule for an entry of `random.commands`.
    fn command(&self, index: usize, generator: &mut Generator) -> Option<FaultRule> {
        let command = self.experiment.scenario.random.as_ref()?.commands.get(index)?;
        let mut rule =
            FaultRule { run: Some(command.run.clone()), undo: command.undo.clone(), ..FaultRule::default() };
        if let Some(name) = &command.node {
            rule.node.push(self.command_node(name, generator).to_string());
        }
        Some(rule)
    }

    /// Prefers a victim, because the command may have to reach the crash point that is set there.
    fn command_node(&self, name: &NodeName, generator: &mut Generator) -> NodeName {
        let nodes = self.experiment.select(name);
        if let Some(victim) = self.victims.iter().find(|victim| nodes.contains(victim)) {
            return victim.clone();
        }
        // A target selects no node yet, and keeps its name.
        generator.pick_by_name(nodes, ToString::to_string).unwrap_or_else(|| name.clone())
    }
}

fn partition(groups: Vec<Vec<NodeName>>, one_way: bool) -> FaultRule {
    FaultRule { partition: Some(groups), one_way, ..FaultRule::default() }
}
