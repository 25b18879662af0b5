//! Checks a plan that changes the power state of some nodes.

use super::{Flaw, order::Order};
use crate::plan::{
    Action::{self, AwaitAgent, Reboot, Start, Stop},
    Plan, Power, PowerGoal, Step, StopMode,
    desired::Desired,
    observed::Observed,
};
use std::collections::BTreeMap;
use stead_core::NodeName;
use stead_spec::DATA_SERIAL;

pub(super) fn check(
    plan: &Plan,
    goal: &PowerGoal,
    desired: &Desired,
    observed: &Observed,
) -> Result<(), Flaw> {
    let order = Order::new(&plan.steps)?;
    let mut of_node: BTreeMap<&NodeName, Vec<&Step>> = BTreeMap::new();
    let mut together = Vec::new();
    for step in &plan.steps {
        match (&step.action, step.action.node()) {
            (Action::AwaitPeers { .. }, _) => {}
            (Action::StopWorkloads { .. } | Action::StopServices { .. }, _) => together.push(step),
            (_, Some(node)) if goal.nodes.contains(node) => of_node.entry(node).or_default().push(step),
            _ => return Err(Flaw::Unrequested { step: step.id }),
        }
    }
    let has_daemon = stead_incus::Dialect::of(desired.engine()).is_some();
    let mut members = Vec::new();
    let mut is_saving = false;
    for (node, seen) in observed.nodes.iter().filter(|(node, _)| goal.nodes.contains(*node)) {
        let steps = of_node.remove(node).unwrap_or_default();
        if let Some(pair) = steps.windows(2).find(|pair| !order.before(pair[0].id, pair[1].id)) {
            return Err(Flaw::Unordered { first: pair[0].id, second: pair[1].id });
        }
        let is_member = seen.running.is_some() && observed.members.contains(node);
        let mut machines =
            desired.nodes.iter().map(|want| &want.machine).filter(|machine| machine.name == *node);
        let is_in_memory = has_daemon && is_member && !seen.has_data_disk();
        let must_save = seen.is_saving
            || is_in_memory
                && machines.any(|machine| machine.disks.iter().any(|disk| disk.serial == DATA_SERIAL));
        let clean = if must_save { StopMode::SaveState } else { StopMode::Clean };
        let is_silent = seen.hardware.is_some() && seen.status.is_none();
        let actions: Vec<&Action> = steps.iter().map(|step| &step.action).collect();
        let (stop, rest) = match &actions[..] {
            [Stop { mode, .. }, rest @ ..] => (Some(*mode), rest),
            all => (None, all),
        };
        let starts = matches!(rest, [Start { initialises: false, .. }, AwaitAgent { .. }]);
        let is_right = match (&goal.power, rest) {
            (Power::Off, []) => stop == (!is_silent).then_some(clean),
            (Power::Restart, _) => starts && stop == (!is_silent).then_some(clean),
            (Power::Kill, []) => stop == Some(StopMode::Kill),
            (Power::Reset, _) => starts && stop == Some(StopMode::Kill),
            (Power::On, _) if seen.is_off_under_supervisor() => starts && stop.is_some(),
            (Power::On, [AwaitAgent { .. }]) => stop.is_none() && seen.running.is_some(),
            (Power::On, _) => starts && stop.is_none() && seen.running.is_none(),
            (Power::Reboot(wanted), [Reboot { options, .. }]) => {
                stop.is_none() && options == wanted && (!must_save || wanted.image.is_some())
            }
            (Power::Reboot(_), _) => starts && must_save && stop == Some(clean),
            _ => false,
        };
        if !is_right {
            return Err(Flaw::WrongPower { node: node.clone() });
        }
        members.extend((is_member && stop == Some(clean)).then(|| node.clone()));
        is_saving |= stop == Some(StopMode::SaveState);
    }
    if let Some(step) = of_node.values().flatten().next() {
        return Err(Flaw::Unrequested { step: step.id });
    }
    let mut previous = None;
    for step in &plan.steps {
        if let Reboot { node, options } = &step.action
            && !options.no_wait
            && previous.replace(step.id).is_some_and(|previous| !order.before(previous, step.id))
        {
            return Err(Flaw::WrongPower { node: node.clone() });
        }
    }

    let mut expected = Vec::new();
    if members.len() >= observed.members.len().clamp(1, 2) {
        expected.push(Action::StopWorkloads { nodes: members.clone() });
        expected.extend((has_daemon && !is_saving).then_some(Action::StopServices { nodes: members }));
    }
    let stops = || plan.steps.iter().filter(|step| matches!(step.action, Stop { .. }));
    let precedes_the_rest = |(at, first): (usize, &&Step)| {
        together[at + 1..].iter().copied().chain(stops()).all(|then| order.before(first.id, then.id))
    };
    let is_complete = together.iter().map(|step| &step.action).eq(&expected);
    if is_complete && together.iter().enumerate().all(precedes_the_rest) {
        Ok(())
    } else {
        Err(Flaw::NotTogether)
    }
}
