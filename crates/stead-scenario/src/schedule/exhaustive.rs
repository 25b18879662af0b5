//! Visits every crash point in turn. The seed chooses only the nodes.

use super::{
    TICK_US,
    generator::Generator,
    kinds::{Choice, DOWNTIME_TICKS, Window},
    tried::Tried,
};
use crate::{
    Experiment,
    experiment::{Candidates, Cause},
    file::Random,
};
use stead_cluster_file::FaultRule;

/// The time between two crashes, in addition to the system's recovery.
const REST_TICKS: u64 = 3;

pub(super) fn choose(experiment: &Experiment, random: &Random, seed: u64) -> Vec<FaultRule> {
    let Some(survey) = experiment.survey.get() else { return Vec::new() };
    let Candidates { nodes, targets } = experiment.candidates();
    let mut generator = Generator(seed);
    let wait = random.longest(experiment.scenario.duration()).0 / TICK_US;
    let mut window = Window { start: REST_TICKS, length: wait };
    let mut faults = Vec::new();
    for known in &survey.points {
        window.length = if known.cause == Cause::Crash { DOWNTIME_TICKS + wait } else { wait };
        let service = &known.point.service;
        let with_service = nodes.iter().filter(|node| experiment.can_pass(node, known));
        let victims = with_service.chain(&targets);
        let kill = FaultRule { service: Some(service.clone()), kill: true, ..FaultRule::default() };
        let power_cut = FaultRule { power_cut: true, ..FaultRule::default() };
        for effect in [kill, power_cut] {
            let Some(victim) = generator.pick_by_name(victims.clone(), ToString::to_string) else {
                continue;
            };
            let choice = Choice {
                experiment,
                victims: std::slice::from_ref(victim),
                window,
                number: generator.next(),
                tried: &Tried::default(),
                is_idle: false,
            };
            faults.extend(choice.at_point(known, 1, FaultRule { after_recovery: true, ..effect }, window));
            window.start = window.end() + REST_TICKS;
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use crate::{fixtures::surveyed, schedule::Schedule};

    #[test]
    fn each_point_gets_a_kill_and_a_power_cut_and_then_its_cause() {
        let found = surveyed("random: {kinds: [crash-point], exhaustive: true, commands: [{run: compact}]}");
        let schedule = Schedule::new(&found, 1);
        insta::assert_snapshot!(format!(
            "{}\n{}",
            schedule.summary(),
            Vec::from_iter(schedule.lines()).join("\n")
        ));
    }
}
