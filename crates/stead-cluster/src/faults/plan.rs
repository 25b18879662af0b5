//! Decides which faults of nodes must be injected or undone now. Has no side effects.

use crate::state::faults::{Applied, Entry, FaultList, Seen, Stage};
use stead_core::NodeName;
use stead_spec::faults::Fault;

/// A change to a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    pub entry: Entry,
    pub action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// `start_us` identifies the occurrence of a fault that repeats.
    Inject {
        start_us: u64,
    },
    Undo,
}

impl Step {
    pub fn injects(&self) -> bool {
        matches!(self.action, Action::Inject { .. })
    }
}

/// Removes what has ended from the list, and returns the steps that are due.
pub fn plan(list: &mut FaultList, now_us: u64, seen: impl Fn(&NodeName) -> Option<Seen>) -> Vec<Step> {
    for entry in &mut list.entries {
        if entry.has_ended(&seen) {
            mark_over(entry, now_us);
        }
    }
    hand_over(list, now_us);
    list.entries.retain(|entry| entry.fault.is_in_network() || !is_finished(entry, now_us));

    let mut steps = Vec::new();
    for entry in list.entries.iter().filter(|entry| !entry.fault.is_in_network()) {
        let Some(action) = due(entry, now_us, &seen) else { continue };
        // A node stays off for as long as any of its outages lasts.
        if action == Action::Undo && entry.fault.is_outage() && is_prolonged(list, entry, now_us, &seen) {
            continue;
        }
        steps.push(Step { entry: entry.clone(), action });
    }
    steps
}

/// Remembers an occurrence that has ended early until its planned end, so that it is not injected again.
fn mark_over(entry: &mut Entry, now_us: u64) {
    let wanted = entry.wanted(now_us);
    match &mut entry.applied {
        Some(applied) if wanted == Some(applied.start_us) => applied.stage = Stage::Over,
        _ => entry.applied = None,
    }
}

/// Returns whether another fault with the same setting should be in effect.
fn is_prolonged(
    list: &FaultList,
    entry: &Entry,
    now_us: u64,
    seen: impl Fn(&NodeName) -> Option<Seen>,
) -> bool {
    list.entries.iter().any(|other| {
        other.id != entry.id
            && other.wanted(now_us).is_some()
            && other.fault.is_same_setting(&entry.fault)
            && !other.has_ended(&seen)
    })
}

/// Lets a fault that ends pass its target to another with the same setting, which is then injected again.
fn hand_over(list: &mut FaultList, now_us: u64) {
    for index in 0..list.entries.len() {
        let entry = &list.entries[index];
        // A lost node must be replaced in any case.
        let is_lost = matches!(entry.fault, Fault::Lose { .. });
        if entry.applied.is_none() || entry.wanted(now_us).is_some() || is_lost {
            continue;
        }
        let Some(heir) = list.entries.iter().rposition(|other| can_inherit(other, &entry.fault, now_us))
        else {
            continue;
        };
        let handed = list.entries[index].applied.take();
        let heir = &mut list.entries[heir];
        let start_us = heir.wanted(now_us).unwrap_or_default();
        heir.applied = handed.map(|handed| Applied { start_us, stage: Stage::Injecting, ..handed });
    }
}

fn can_inherit(heir: &Entry, ending: &Fault, now_us: u64) -> bool {
    let is_over = heir.applied.as_ref().is_some_and(|applied| applied.stage == Stage::Over);
    heir.wanted(now_us).is_some() && !heir.is_momentary() && !is_over && heir.fault.is_same_setting(ending)
}

fn is_finished(entry: &Entry, now_us: u64) -> bool {
    match &entry.applied {
        None => {
            entry.is_healed || (entry.wanted(now_us).is_none() && entry.timing.next_change(now_us).is_none())
        }
        // A failure stays listed until it is healed.
        Some(applied) => {
            applied.stage == Stage::Over && applied.error.is_none() && entry.timing.every_us.is_none()
        }
    }
}

/// Returns `None` if the node already matches the entry, or cannot receive it yet.
fn due(entry: &Entry, now_us: u64, seen: impl Fn(&NodeName) -> Option<Seen>) -> Option<Action> {
    let wanted = entry.wanted(now_us);
    if let Some(applied) = &entry.applied {
        match applied.stage {
            _ if wanted != Some(applied.start_us) => return Some(Action::Undo),
            Stage::Undoing => return Some(Action::Undo),
            Stage::Over => return None,
            Stage::InEffect if entry.fault.is_outage() || !has_rebooted(applied, &seen) => return None,
            // A boot has removed the fault, or the injection may have been interrupted.
            Stage::InEffect | Stage::Injecting => {}
        }
    }
    let is_node_off = entry.fault.node().is_some_and(|node| seen(node).is_none_or(|now| now.pid.is_none()));
    if is_node_off && !entry.fault.is_outage() && !entry.is_momentary() {
        return None;
    }
    wanted.map(|start_us| Action::Inject { start_us })
}

fn has_rebooted(applied: &Applied, seen: impl Fn(&NodeName) -> Option<Seen>) -> bool {
    applied.boots.iter().any(|(node, boot)| seen(node).is_some_and(|now| now.boot != *boot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::faults::Boot;
    use proptest::prelude::*;
    use stead_spec::faults::Timing;
    use stead_spec::faults::kinds::Cpu;

    /// One node, and the faults that are really in effect on it.
    #[derive(Default)]
    struct World {
        list: FaultList,
        supervisor_pid: i32,
        is_off: bool,
        is_paused: bool,
        cpu: Option<f64>,
    }

    fn node() -> NodeName {
        "node1".parse().unwrap()
    }

    impl World {
        fn seen(&self) -> Seen {
            Seen {
                boot: Boot { supervisor_pid: self.supervisor_pid, number: 1 },
                pid: (!self.is_off).then_some(1),
            }
        }

        fn boot(&mut self) {
            (self.is_off, self.is_paused, self.cpu) = (false, false, None);
            self.supervisor_pid += 1;
        }

        /// Runs the due steps. If `is_killed`, only their intent is recorded and their effect happens.
        fn run(&mut self, now_us: u64, is_killed: bool) -> usize {
            let seen = self.seen();
            let steps = plan(&mut self.list, now_us, |_| Some(seen));
            for step in &steps {
                match (&step.entry.fault, step.injects()) {
                    (Fault::PowerCut { .. }, true) => {
                        (self.is_off, self.is_paused, self.cpu) = (true, false, None)
                    }
                    (Fault::PowerCut { .. }, false) if self.is_off => self.boot(),
                    (Fault::Pause { .. }, injects) => self.is_paused = injects && !self.is_off,
                    (Fault::Cpu(Cpu { percent, .. }), injects) => {
                        self.cpu = (injects && !self.is_off).then_some(*percent)
                    }
                    _ => {}
                }
                let applied = &mut self.list.get_mut(step.entry.id).unwrap().applied;
                let stage = if is_killed { Stage::Injecting } else { Stage::InEffect };
                match step.action {
                    Action::Inject { start_us } => {
                        *applied = Some(Applied {
                            start_us,
                            boots: [(node(), seen.boot)].into(),
                            stage,
                            error: None,
                        })
                    }
                    Action::Undo if is_killed => applied.as_mut().unwrap().stage = Stage::Undoing,
                    Action::Undo => *applied = None,
                }
            }
            steps.len()
        }

        fn settle(&mut self, now_us: u64) {
            assert!((0..6).any(|_| self.run(now_us, false) == 0), "the steps do not end: {:?}", self.list);
        }
    }

    fn cpu(percent: f64) -> Fault {
        Fault::Cpu(Cpu { node: node(), percent })
    }

    #[test]
    fn a_limit_returns_after_a_shorter_one_and_after_a_boot() {
        let mut world = World::default();
        world.list.add(cpu(50.0), Timing::default(), false);
        world.list.add(cpu(5.0), Timing { at_us: 10, lasts_us: Some(5), every_us: None }, false);
        world.list.add(Fault::Pause { node: node() }, Timing::default(), false);
        for (now, expected) in [(0, 50.0), (12, 5.0), (15, 50.0)] {
            world.settle(now);
            assert_eq!((world.cpu, world.is_paused), (Some(expected), true));
        }
        world.boot();
        world.settle(20);
        assert_eq!((world.cpu, world.is_paused, world.list.entries.len()), (Some(50.0), false, 1));
    }

    proptest! {
        #[test]
        fn every_effect_is_listed_and_healing_removes_it(
            faults in proptest::collection::vec((0..3, 0u64..20, proptest::option::of(1u64..9), proptest::option::of(1u64..5)), 0..6),
            moments in proptest::collection::vec((1u64..5, any::<bool>(), 0..8), 0..20),
        ) {
            let (mut world, mut now) = (World::default(), 0);
            for (kind, at_us, lasts_us, more) in faults {
                let fault = [Fault::PowerCut { node: node(), kept_percent: None }, Fault::Pause { node: node() }, cpu(9.0)][kind as usize].clone();
                world.list.add(fault, Timing { at_us, lasts_us, every_us: lasts_us.zip(more).map(|(a, b)| a + b) }, false);
            }
            for (later, is_killed, dice) in moments {
                now += later;
                if dice == 0 {
                    world.boot();
                }
                world.run(now, is_killed);
                let seen = world.seen();
                let is_listed = |fault: Fault| world.list.entries.iter().any(|e| e.fault == fault && e.applied.is_some() && !e.has_ended(|_| Some(seen)));
                let (cut, pause) = (Fault::PowerCut { node: node(), kept_percent: None }, Fault::Pause { node: node() });
                prop_assert!(!world.is_off || is_listed(cut));
                prop_assert!(!world.is_paused || is_listed(pause));
                prop_assert!(world.cpu.is_none() || is_listed(cpu(9.0)));
            }
            world.list.heal(|_| true);
            world.settle(now);
            prop_assert_eq!((world.is_off, world.is_paused, world.cpu, world.list.entries), (false, false, None, Vec::new()));
        }
    }
}
