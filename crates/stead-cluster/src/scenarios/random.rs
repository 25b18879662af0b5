//! Property tests on random scenarios and cluster states: plans pass the checker and reach the desired state, and
//! mutated plans are rejected.

use super::{REBOOT, data, simulator::Simulator};
use crate::{
    Events,
    fixtures::{as_applied, desired_state, name},
    plan::{
        Action, Plan, Power, PowerGoal, Step, StepId, StopMode,
        check::{Flaw, check},
        desired::Desired,
        observed::Observed,
        plan,
    },
};
use proptest::{prelude::*, sample::Index};
use stead_core::EngineKind;
use stead_spec::agent::EngineState;

/// An event in a random scenario.
#[derive(Debug, Clone)]
enum ScenarioEvent {
    Up { nodes: u32, data: bool, image: u8 },
    Crash(Index),
    LoseDisk(Index),
    Reboot,
    Switch(Vec<Index>, Power),
    InterruptRemoval { node: Index, through: Index, removed: bool },
}

fn power() -> impl Strategy<Value = Power> {
    prop::sample::select(vec![Power::On, Power::Off, Power::Kill, Power::Reset, REBOOT])
}

/// Generates a desired state with or without a power goal.
fn any_goal() -> impl Strategy<Value = (Desired, Observed)> {
    let goal = prop::option::weighted(0.3, (prop::collection::vec(any::<Index>(), 1..5), power()));
    (cluster_state(), goal).prop_map(|((desired, observed), goal)| {
        let all = Vec::from_iter(observed.nodes.keys());
        let Some((nodes, power)) = goal.filter(|_| !all.is_empty()) else { return (desired, observed) };
        let goal = PowerGoal { nodes: nodes.iter().map(|at| (*at.get(&all)).clone()).collect(), power };
        (Desired::as_started(desired.network.clone(), desired.engine(), &observed, goal), observed)
    })
}

fn scenario_event() -> impl Strategy<Value = ScenarioEvent> {
    prop_oneof![
        4 => (1u32..5, any::<bool>(), 1u8..3).prop_map(|(nodes, data, image)| ScenarioEvent::Up { nodes, data, image }),
        2 => any::<Index>().prop_map(ScenarioEvent::Crash),
        1 => any::<Index>().prop_map(ScenarioEvent::LoseDisk),
        1 => Just(ScenarioEvent::Reboot),
        2 => (prop::collection::vec(any::<Index>(), 1..5), power()).prop_map(|(nodes, power)| ScenarioEvent::Switch(nodes, power)),
        1 => (any::<Index>(), any::<Index>(), any::<bool>())
            .prop_map(|(node, through, removed)| ScenarioEvent::InterruptRemoval { node, through, removed }),
    ]
}

/// Returns a cluster file for the engine, with `planes` control planes if it is Kubernetes.
fn file(nodes: u32, with_data: bool, (engine, planes): Engine) -> String {
    let nodes = if engine.has_control_planes() { nodes.max(planes) } else { nodes };
    let mut file = if with_data { data(nodes) } else { format!("nodes: {nodes}") };
    if engine.has_control_planes() {
        file.push_str(&format!("\nkubernetes: {{control_planes: {planes}}}"));
    }
    file
}

/// An engine and its number of control planes.
type Engine = (EngineKind, u32);

fn engine() -> impl Strategy<Value = Engine> {
    prop_oneof![
        3 => Just((EngineKind::Incus, 0)),
        1 => Just((EngineKind::None, 0)),
        1 => Just((EngineKind::Kubernetes, 1)),
        2 => Just((EngineKind::Kubernetes, 3)),
    ]
}

/// Generates a random pair of desired and observed states.
fn cluster_state() -> impl Strategy<Value = (Desired, Observed)> {
    let state = prop_oneof![
        4 => Just(Some(EngineState::Online)),
        1 => Just(Some(EngineState::Evacuated)),
        1 => Just(Some(EngineState::Waiting)),
        1 => Just(Some(EngineState::Offline)),
        1 => Just(Some(EngineState::Starting)),
        1 => Just(Some(EngineState::Failed)),
        1 => Just(None),
    ];
    let node = (any::<bool>(), state, prop::bool::weighted(0.8), prop::bool::weighted(0.3), any::<bool>());
    (
        engine(),
        (1u32..5, any::<bool>(), 1u8..3),
        (0u32..6, any::<bool>()),
        prop::collection::vec(node, 6),
        (prop::bool::weighted(0.8), prop::bool::weighted(0.2)),
    )
        .prop_map(
            |(engine, (nodes, with_data, image), (had, had_data), seen, (network_runs, has_drift))| {
                let desired = desired_state(&file(nodes, with_data, engine), image, engine.0);
                let old = desired_state(&file(had.max(1), had_data, engine), 1, engine.0);
                let engine = engine.0;
                let mut observed = as_applied(&old, EngineState::Online, &[]);
                if had == 0 {
                    observed.nodes.clear();
                }
                observed.network_runs = network_runs;
                observed.network_drift.extend(has_drift.then(|| "drift".to_owned()));
                let all: Vec<_> = observed.nodes.keys().cloned().collect();
                for (i, (node, (down, state, member, leaving, other))) in all.iter().zip(seen).enumerate() {
                    let at = observed.nodes.get_mut(node).unwrap();
                    match (&mut at.status, state) {
                        (Some(status), Some(state)) => match &mut status.engine {
                            _ if engine.is_none() => status.engine = None,
                            Some(e) => {
                                e.state = state;
                                e.certificate = Some(if other && !member { "other" } else { "one" }.into());
                            }
                            None => {}
                        },
                        (status, _) => *status = None,
                    }
                    if down && i % 2 == 0 {
                        (at.running, at.status) = (None, None);
                    }
                    if member && !engine.is_none() {
                        observed.members.insert(node.clone());
                        if leaving {
                            let through = all[(i + 1) % all.len()].clone();
                            observed.leaving.insert(node.clone(), through);
                        }
                    }
                }
                observed.leaving.retain(|node, through| node != through);
                (desired, observed)
            },
        )
}

/// Returns the plan without one step. Steps that depended on it inherit its dependencies.
fn without(plan: &Plan, id: StepId) -> Plan {
    let mut broken = plan.clone();
    let after = broken.steps.iter().find(|s| s.id == id).unwrap().after.clone();
    broken.steps.retain(|s| s.id != id);
    for step in &mut broken.steps {
        if step.after.contains(&id) {
            step.after.retain(|s| *s != id);
            step.after.extend(&after);
        }
    }
    broken
}

/// Returns whether `then` depends on `first`, directly or indirectly.
fn depends_on(plan: &Plan, then: StepId, first: StepId) -> bool {
    let step: &Step = plan.steps.iter().find(|s| s.id == then).unwrap();
    step.after.iter().any(|s| *s == first || depends_on(plan, *s, first))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Every plan passes the checker, and planning is deterministic.
    #[test]
    fn every_plan_is_sound((desired, observed) in any_goal()) {
        let made = plan(&desired, &observed);
        prop_assert_eq!(check(&made, &desired, &observed), Ok(()), "{}", made);
        prop_assert_eq!(&plan(&desired, &observed), &made);
        let numbers: Vec<u32> = made.steps.iter().map(|s| s.id.0).collect();
        prop_assert_eq!(numbers, (1..=made.steps.len() as u32).collect::<Vec<_>>());
    }

    /// Whatever happens between commands, `up` reaches the desired state without losing an existing quorum, and a
    /// second `up` has nothing to do.
    #[test]
    fn every_scenario_converges(engine in engine(), turns in prop::collection::vec(scenario_event(), 1..12)) {
        let mut town = Simulator::new(engine.0);
        let mut last = (file(1, false, engine), 1);
        let up = |town: &mut Simulator, (yaml, image): &(String, u8)| {
            town.file(yaml, *image);
            let mut result = town.converge(&Events::none());
            if let Err(crate::ClusterError::StateLost { .. }) = result {
                result = town.converge(&Events::none());
            }
            prop_assert!(result.is_ok(), "{}", crate::error::chain(&result.unwrap_err()));
            prop_assert!(town.is_healthy(), "{}", town.state());
            prop_assert_eq!(town.outages(), Vec::<String>::new());
            Ok(())
        };
        up(&mut town, &last)?;
        for turn in turns {
            let nodes = town.nodes();
            match turn {
                ScenarioEvent::Up { nodes, data, image } => {
                    // Do not scale in while voters are missing.
                    let there = if town.has_quorum() { 0 } else { town.nodes().len() as u32 };
                    last = (file(nodes.max(there), data, engine), image);
                    up(&mut town, &last)?;
                }
                ScenarioEvent::Crash(at) => town.crash(at.get(&nodes).as_str()),
                // No plan can recover once a majority of voters has lost its disks.
                ScenarioEvent::LoseDisk(at) if !town.votes(at.get(&nodes)) => town.lose_disk(at.get(&nodes).as_str()),
                ScenarioEvent::LoseDisk(_) => {}
                ScenarioEvent::Reboot => town.reboot(),
                ScenarioEvent::Switch(selected, power) => {
                    let had_quorum = town.has_quorum();
                    let selected: Vec<&str> = selected.iter().map(|at| at.get(&nodes).as_str()).collect();
                    let transcript = town.switch(&selected, power);
                    let lost_work = had_quorum && transcript.contains("were killed");
                    prop_assert!(!lost_work && !transcript.contains("error"), "{}", transcript);
                }
                ScenarioEvent::InterruptRemoval { node, through, removed } => {
                    let (node, through) = (node.get(&nodes), through.get(&nodes));
                    if town.may_remove(node, through) {
                        town.interrupt_removal(node.as_str(), through.as_str(), removed);
                    }
                }
            }
        }
        up(&mut town, &last)?;
        let settled = plan(town.desired(), &town.observed());
        prop_assert!(settled.is_empty(), "{}", settled);
    }

    #[test]
    fn a_plan_that_lacks_a_step_is_refused((desired, observed) in any_goal()) {
        let made = plan(&desired, &observed);
        for step in made.steps.iter().filter(|s| !matches!(s.action, Action::AwaitPeers { .. })) {
            let broken = without(&made, step.id);
            prop_assert!(check(&broken, &desired, &observed).is_err(), "without {}:\n{}", step.id, made);
        }
    }

    #[test]
    fn a_plan_that_hides_a_deletion_is_refused((desired, observed) in any_goal()) {
        let made = plan(&desired, &observed);
        for at in 0..made.deletes.len() {
            let mut broken = made.clone();
            broken.deletes.remove(at);
            let is_found = matches!(check(&broken, &desired, &observed), Err(Flaw::DeletesUnlisted { .. }));
            prop_assert!(is_found, "{}", made);
        }
    }

    /// Removing any necessary dependency invalidates the plan.
    #[test]
    fn a_plan_that_does_not_wait_is_refused((desired, observed) in any_goal()) {
        let made = plan(&desired, &observed);
        // A permanently lost member may be removed at any time.
        let bound = |s: &&Step| !matches!(s.action, Action::Remove { .. } | Action::AwaitPeers { .. });
        for step in made.steps.iter().filter(bound) {
            let at = step.id.0 as usize - 1;
            for on in &step.after {
                let mut broken = made.clone();
                broken.steps[at].after.retain(|s| s != on);
                // The dependency may still hold indirectly.
                if !depends_on(&broken, step.id, *on) {
                    let checked = check(&broken, &desired, &observed);
                    prop_assert!(checked.is_err(), "{} not after {}:\n{}", step.id, on, made);
                }
            }
        }
    }

    /// A step may not precede its dependencies.
    #[test]
    fn a_plan_in_another_order_is_refused((desired, observed) in cluster_state()) {
        let made = plan(&desired, &observed);
        for (at, step) in made.steps.iter().enumerate() {
            for on in &step.after {
                let other = made.steps.iter().position(|s| s.id == *on).unwrap();
                let mut broken = made.clone();
                broken.steps.swap(at, other);
                prop_assert!(check(&broken, &desired, &observed).is_err());
                let mut circle = made.clone();
                circle.steps[other].after.push(step.id);
                let flaw = Flaw::WaitsForLater { step: *on, on: step.id };
                prop_assert_eq!(check(&circle, &desired, &observed), Err(flaw));
            }
        }
    }

    /// Changing the member that handles a step, or changing a step's stop mode, invalidates the plan.
    #[test]
    fn plan_with_a_mutated_step_is_rejected((desired, observed) in cluster_state()) {
        let made = plan(&desired, &observed);
        let refused = |at: usize, action: Action| {
            let mut broken = made.clone();
            broken.steps[at].action = action.clone();
            prop_assert!(check(&broken, &desired, &observed).is_err(), "{:?} in\n{}", action, made);
            Ok(())
        };
        let joins_later = |at: usize| made.steps[at + 1..].iter().filter_map(|s| match &s.action {
            Action::Join { node, .. } => Some(node.clone()),
            _ => None,
        });
        for (at, step) in made.steps.iter().enumerate() {
            match step.action.clone() {
                Action::Join { node, rejoin, worker, .. } => {
                    refused(at, Action::Join { node: node.clone(), through: node.clone(), rejoin, worker })?;
                    refused(at, Action::Join { node: node.clone(), through: name("nobody"), rejoin, worker })?;
                    if let Some(through) = joins_later(at).find(|n| !observed.members.contains(n)) {
                        refused(at, Action::Join { node, through, rejoin, worker })?;
                    }
                }
                Action::Evacuate { node, through, worker } => {
                    refused(at, Action::Evacuate { node: node.clone(), through: node.clone(), worker })?;
                    refused(at, Action::Evacuate { node: through.clone(), through: node, worker })?;
                }
                Action::Stop { node, mode: StopMode::Clean, reasons: why } => {
                    let runs = observed.nodes[&node].running.is_some();
                    let data = desired.nodes.iter().any(|d| d.machine.name == node && d.data_disk.is_some());
                    let had = observed.nodes[&node].machine.as_ref().is_some_and(|m| !m.disks.is_empty());
                    if runs && data && had {
                        refused(at, Action::Stop { node: node.clone(), mode: StopMode::Kill, reasons: why })?;
                    }
                    refused(at, Action::Start { node, initialises: false })?;
                }
                Action::Stop { node, mode: StopMode::SaveState, reasons: why } => {
                    refused(at, Action::Stop { node, mode: StopMode::Clean, reasons: why })?;
                }
                Action::Start { node, initialises } => {
                    if !desired.engine().is_none() {
                        refused(at, Action::Start { node: node.clone(), initialises: !initialises })?;
                    }
                    refused(at, Action::Start { node: name("nobody"), initialises })?;
                }
                Action::Delete { .. } => {
                    refused(at, Action::Delete { node: desired.nodes[0].machine.name.clone() })?;
                }
                Action::AwaitSteady { mut nodes } => {
                    nodes.pop();
                    refused(at, Action::AwaitSteady { nodes })?;
                }
                _ => {}
            }
        }
    }
}
