//! Finds the mistakes in a scenario's scripted and random faults.

use super::{Checked, MAX_ENTRIES, MAX_TIME, check_script, check_time, require};
use crate::{
    Experiment,
    experiment::{Candidates, Located, Step, end_us, occurrences},
    file::{Kind, Random, Target},
};
use stead_cluster_file::{
    FaultRule, Targets,
    fault_rule::{Action, LinkEffect, NodeEffect, Rule},
};
use stead_core::text::json_bytes;
use stead_core::{KeyError, NodeName};

/// The size of the faults of a run, in which each repetition is a copy.
const MAX_REPEATED_BYTES: u64 = 128 << 20;

impl Experiment {
    /// Fails if the cluster cannot have this fault. The error has the key within the rule.
    pub(crate) fn check_rule(&self, rule: &FaultRule, located: &Located) -> Checked {
        let step = Step::of(rule)?;
        match &step {
            Step::Fault(typed) => self.check_fault(typed, located, !self.targets_of(&step).is_empty()),
            Step::Command(command) => {
                check_script("run", &command.run)?;
                if let Some(undo) = &command.undo {
                    check_script("undo", undo)?;
                }
                let can_repeat = rule.every.is_none() || rule.lasts.is_some() || command.undo.is_none();
                require(can_repeat, "every", "with `undo`, `every` requires `for`")?;
                self.check_names("node", &command.nodes, located)
            }
            Step::Idle => {
                let has_program = self.scenario.workload.iter().any(|workload| workload.run.is_some());
                require(has_program, "idle", "only a workload with `run` can be suspended")
            }
            Step::Image { nodes, .. } => {
                self.check_names("node", nodes, located)?;
                self.check_restartable(nodes)?;
                let spec = &self.cluster.spec;
                let named = self.nodes_named(nodes, located);
                for node in spec.resolve().iter().filter(|node| named.contains(&node.name)) {
                    let has_own_image = spec.roles.get(&node.role).is_some_and(|role| role.image.is_some());
                    require(!has_own_image, "node", format!("the role of {} has its own image", node.name))?;
                }
                Ok(())
            }
        }
    }

    fn check_fault(&self, rule: &Rule, located: &Located, has_targets: bool) -> Checked {
        let mut targets = Targets::new(&self.cluster.spec, &self.topology);
        targets.selected.clone_from(&self.scenario.select);
        targets.set_backends(|node| self.survey.get()?.backends.get(node).copied());
        if let Action::Nodes { nodes, effect: NodeEffect::PowerCut { .. } | NodeEffect::Lose } = &rule.action
        {
            self.check_restartable(nodes)?;
        }
        let mut rules = self.expand(rule, located);
        // Which node a target is, and so whether it is its own peer, is only known later.
        for expanded in &mut rules {
            if has_targets
                && let Action::Link { link, effect: LinkEffect::Filter { peer, .. } } = &mut expanded.action
            {
                peer.take_if(|peer| link.node() == Some(peer));
            }
        }
        for rule in &rules {
            targets.resolve(rule)?;
        }
        Ok(())
    }

    fn check_restartable(&self, names: &[NodeName]) -> Checked {
        let clients = self.clients();
        for node in names.iter().flat_map(|name| self.select(name)) {
            let reason = format!("{node} runs a workload, which would not survive the node's restart");
            require(!clients.contains(&node), "node", reason)?;
        }
        Ok(())
    }

    fn check_names(&self, key: &str, names: &[NodeName], located: &Located) -> Checked {
        for name in names {
            let exists = located.contains_key(name) || !self.select(name).is_empty();
            require(exists, key, format!("no node, role or target has the name {name}"))?;
        }
        Ok(())
    }
}

pub(super) fn check_faults(experiment: &Experiment, located: &Located) -> Checked {
    let duration = experiment.scenario.duration();
    let mut count = 0;
    let mut bytes = 0;
    for (index, rule) in experiment.scenario.faults.iter().enumerate() {
        let key = format!("faults[{index}]");
        experiment.check_rule(rule, located).map_err(|error| KeyError {
            key: format!("{key}.{}", error.key).trim_end_matches('.').to_owned(),
            ..error
        })?;
        check_time(&format!("{key}.for"), rule.lasts)?;
        require(rule.at < MAX_TIME, format!("{key}.at"), "must be less than 24h")?;
        // A single event has no duration, but must be before the end.
        let end = rule.at.0 + rule.lasts.map_or(1, |lasts| lasts.0);
        require(
            end <= duration.0,
            &key,
            format!("the fault does not end within the `duration` of {duration}"),
        )?;
        let repetitions = rule.every.map_or(1, |every| duration.0 / every.0 + 1);
        count += repetitions;
        require(
            count <= MAX_ENTRIES as u64,
            &key,
            format!("a run has at most {MAX_ENTRIES} scripted faults"),
        )?;
        bytes += repetitions * json_bytes(rule) as u64;
        check_repeated_bytes(&key, bytes)?;
    }
    check_image_changes(experiment)
}

fn check_repeated_bytes(key: &str, bytes: u64) -> Checked {
    let limit_mib = MAX_REPEATED_BYTES >> 20;
    let reason = format!(
        "with their repetitions, the faults exceed the limit of {limit_mib} MiB; put long commands in files"
    );
    require(bytes <= MAX_REPEATED_BYTES, key, reason)
}

/// A change of the image ends the other faults of the cluster's nodes, and waits for those nodes.
fn check_image_changes(experiment: &Experiment) -> Checked {
    const REASON: &str = "a change of `image` must not overlap another fault";
    let scenario = &experiment.scenario;
    if let Some(random) = &scenario.random {
        let has_scripted_change = scenario.faults.iter().any(|rule| rule.image.is_some());
        let may_overlap = has_scripted_change || (random.image.is_some() && !scenario.faults.is_empty());
        return require(!may_overlap, "faults", format!("{REASON}, so use either `faults` or `random`"));
    }
    let faults = occurrences(&scenario.faults, scenario.duration());
    for change in faults.iter().filter(|rule| rule.image.is_some()) {
        let mut others = faults.iter().filter(|other| other.image.is_none());
        if let Some(other) = others.find(|other| is_active_at_restart(other, change)) {
            let reason = format!("{REASON}, as the one at {} does with that at {}", change.at, other.at);
            return Err(KeyError { key: "faults".to_owned(), reason });
        }
    }
    Ok(())
}

/// Nodes restart at the start and at the end of a change. Other faults may happen in between.
fn is_active_at_restart(fault: &FaultRule, change: &FaultRule) -> bool {
    let active = fault.at.0..end_us(fault);
    active.contains(&change.at.0) || active.contains(&end_us(change))
}

pub(super) fn check_random(experiment: &Experiment, random: &Random, located: &Located) -> Checked {
    check_random_keys(experiment, random)?;
    let duration = experiment.scenario.duration();
    let longest = random.longest(duration);
    require(longest >= Random::MIN_LONGEST, "random.for", "must be at least 1s")?;
    let fits = longest.0.saturating_mul(3) / 2 <= duration.0;
    require(fits || random.lasts.is_some(), "duration", "random faults need at least 1.5s")?;
    require(
        fits,
        "random.for",
        format!("{longest} is more than two thirds of the `duration` of {duration}"),
    )?;
    experiment.check_names("random.nodes", &random.nodes, located)?;
    let interval_us = if random.is_harsh() { Random::MIN_LONGEST.0 } else { longest.0 / 2 };
    for (index, command) in random.commands.iter().enumerate() {
        let key = format!("random.commands[{index}]");
        check_script(&format!("{key}.run"), &command.run)?;
        if let Some(undo) = &command.undo {
            check_script(&format!("{key}.undo"), undo)?;
        }
        experiment.check_names(&format!("{key}.node"), command.node.as_slice(), located)?;
        check_repeated_bytes(&key, duration.0 / interval_us * json_bytes(command) as u64)?;
    }

    let Candidates { nodes, targets } = experiment.candidates();
    let can_fail = random.may_fail(nodes.len()) > 0 || (nodes.is_empty() && !targets.is_empty());
    require(
        can_fail,
        "random.keep",
        format!("none of the {} nodes could fail; lower `keep`, for example to `none`", nodes.len()),
    )?;
    for kind in required_kinds(random) {
        for name in nodes.iter().chain(&targets) {
            experiment.check_kind(kind, name, located).map_err(|error| KeyError {
                key: format!("random.{}", if error.key.ends_with("service") { "service" } else { "kinds" }),
                ..error
            })?;
        }
    }
    Ok(())
}

/// Returns the kinds that every candidate must be able to have.
fn required_kinds(random: &Random) -> Vec<Kind> {
    let mut kinds = Vec::new();
    for &kind in &random.kinds {
        if kind != Kind::Mix {
            kinds.push(kind);
            continue;
        }
        // Of the mix, only a power cut is certain to be possible, and its service must have a valid name.
        kinds.push(Kind::PowerCut);
        if random.service.is_some() {
            kinds.push(Kind::Kill);
        }
    }
    kinds
}

/// Refuses the keys that lack their kind, and the kinds that lack their key.
fn check_random_keys(experiment: &Experiment, random: &Random) -> Checked {
    let has = |kind| random.kinds.contains(&kind);
    require(!random.kinds.is_empty(), "random.kinds", "name at least one kind, such as `mix`")?;
    require(
        random.commands.len() <= MAX_ENTRIES,
        "random.commands",
        format!("the limit is {MAX_ENTRIES} entries"),
    )?;
    let uses_service = random.kinds.iter().any(|kind| kind.needs_service());
    require(uses_service || random.service.is_none(), "random.service", "no kind in `kinds` uses a service")?;
    let needs_service = random.kinds.iter().any(|kind| kind.needs_service() && *kind != Kind::Mix);
    let has_service = random.service.is_some() || !experiment.has_engine();
    require(
        has_service || !needs_service,
        "random.service",
        "with an engine, these kinds require `service`",
    )?;
    require(
        !has(Kind::Command) || !random.commands.is_empty(),
        "random.commands",
        "the kind `command` requires `commands`",
    )?;
    let hits_pods = random.kinds.iter().any(|kind| kind.hits_pods());
    require(!hits_pods || !random.pods.is_empty(), "random.pods", "the kinds that hit pods require `pods`")?;
    require(
        hits_pods || has(Kind::Mix) || random.pods.is_empty(),
        "random.pods",
        "no kind in `kinds` hits pods",
    )?;
    let hits_nodes = random.kinds.iter().any(|kind| !kind.hits_pods());
    require(hits_nodes || random.nodes.is_empty(), "random.nodes", "no kind in `kinds` hits nodes")?;
    for name in &random.pods {
        let selects_pods = experiment.scenario.targets.get(name).is_some_and(Target::selects_pods);
        require(
            selects_pods,
            "random.pods",
            format!("{name} is not a target that selects pods with `labels`, `owner` or `lease`"),
        )?;
    }
    let uses_commands = has(Kind::Command) || random.needs_crash_points();
    require(uses_commands || random.commands.is_empty(), "random.commands", "add the kind `command`")?;
    require(
        has(Kind::Upgrade) == random.image.is_some(),
        "random.image",
        "`image` and the kind `upgrade` require each other",
    )?;
    let can_visit_all =
        random.kinds == [Kind::CrashPoint] && !random.harsh && experiment.scenario.duration.is_none();
    require(
        can_visit_all || !random.exhaustive,
        "random.exhaustive",
        "`exhaustive` requires `kinds: [crash-point]`, without `harsh` and `duration`",
    )
}
