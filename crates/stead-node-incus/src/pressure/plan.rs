//! Chooses the next step against memory pressure. Has no side effects.

use super::gauge::Memory;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use stead_spec::pressure::Pressure;

/// Identifies an instance by project and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub project: String,
    pub name: String,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.project.as_str() {
            "" | "default" => f.write_str(&self.name),
            project => write!(f, "{project}/{}", self.name),
        }
    }
}

/// An instance running on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub id: Id,
    /// The reason why the instance must not be stopped, if any.
    pub protected: Option<&'static str>,
    /// Instances with a higher priority are stopped first.
    pub priority: (i64, i64),
    /// Start time, in Unix seconds.
    pub started_s: i64,
    /// Memory usage, in bytes.
    pub usage: u64,
    /// Members that the instance may be moved to.
    pub targets: BTreeSet<String>,
    /// Whether the instance supports live migration.
    pub live: bool,
}

/// Identifies one run of an instance by its start time.
type Run = (Id, i64);

impl Candidate {
    fn run(&self) -> Run {
        (self.id.clone(), self.started_s)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Reclaim the inactive page cache of all instances.
    Reclaim,
    /// Move an instance to another member.
    Move {
        id: Id,
        to: String,
        live: bool,
    },
    Stop {
        id: Id,
    },
}

/// The steps taken since memory became low.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Escalation {
    reclaimed: bool,
    moved: BTreeSet<Run>,
    stopped: BTreeSet<Run>,
    /// Bytes reserved on each member for instances that are being moved there.
    reserved: BTreeMap<String, u64>,
}

impl Escalation {
    /// Records that a step was attempted, whether or not it succeeds. The step is not repeated unless its instance is
    /// restarted.
    pub fn record(&mut self, step: &Step, instances: &[Candidate]) {
        let of = |id: &Id| instances.iter().find(|i| i.id == *id);
        match step {
            Step::Reclaim => self.reclaimed = true,
            Step::Move { id, to, .. } => {
                *self.reserved.entry(to.clone()).or_default() += of(id).map_or(0, |i| i.usage);
                self.moved.extend(of(id).map(Candidate::run));
            }
            Step::Stop { id } => self.stopped.extend(of(id).map(Candidate::run)),
        }
    }
    /// Returns whether choosing the next step requires the list of instances.
    pub fn needs_instances(&self) -> bool {
        self.reclaimed
    }
}

/// The inputs to [`next`].
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub rules: Pressure,
    pub memory: Memory,
    pub escalation: &'a Escalation,
    /// May be empty unless [`Escalation::needs_instances`] is true.
    pub instances: &'a [Candidate],
    /// Available bytes on each other member. Empty unless moves are enabled.
    pub capacity: &'a BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Enough memory is available.
    Idle,
    Take(Step),
    /// Memory is low, but no step is left.
    Exhausted,
}

/// Chooses the next step. Each step is taken at most once while the pressure lasts, so escalation terminates.
pub fn next(facts: Facts<'_>) -> Next {
    let Facts { rules, memory, escalation, instances, capacity } = facts;
    if !memory.is_low(rules) {
        return Next::Idle;
    }
    if !escalation.reclaimed {
        return Next::Take(Step::Reclaim);
    }
    let mut left: Vec<&Candidate> = instances
        .iter()
        .filter(|i| i.protected.is_none() && !escalation.stopped.contains(&i.run()))
        .collect();
    left.sort_by_key(|i| (Reverse(i.priority), i.started_s, &i.id));
    if rules.moves {
        let available_on = |member: &String| {
            let promised = escalation.reserved.get(member).copied().unwrap_or(0);
            capacity.get(member).map_or(0, |available| available.saturating_sub(promised))
        };
        for i in left.iter().filter(|i| !escalation.moved.contains(&i.run())) {
            let fits = |member: &&String| available_on(member) >= i.usage.saturating_add(rules.free.0);
            if let Some(to) = i.targets.iter().filter(fits).max_by_key(|member| available_on(member)) {
                return Next::Take(Step::Move { id: i.id.clone(), to: to.clone(), live: i.live });
            }
        }
    }
    match left.first() {
        Some(i) => Next::Take(Step::Stop { id: i.id.clone() }),
        None => Next::Exhausted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, option, prelude::*};
    use stead_core::Bytes;

    const MIB: u64 = 1 << 20;

    fn id(name: &str) -> Id {
        Id { project: "default".into(), name: name.into() }
    }

    fn candidate(name: &str, started_s: i64) -> Candidate {
        Candidate {
            id: id(name),
            protected: None,
            priority: (0, 0),
            started_s,
            usage: 100 * MIB,
            targets: BTreeSet::new(),
            live: false,
        }
    }

    /// Returns the steps taken on a node whose memory stays low.
    fn escalate(rules: Pressure, instances: &[Candidate], capacity: &[(&str, u64)]) -> Vec<String> {
        let capacity = capacity.iter().map(|(member, mib)| ((*member).to_owned(), mib * MIB)).collect();
        let memory = Memory { total: Bytes::gib(1), available: Bytes::mib(1) };
        let (mut climb, mut steps) = (Escalation::default(), Vec::new());
        while let Next::Take(step) =
            next(Facts { rules, memory, escalation: &climb, instances, capacity: &capacity })
        {
            climb.record(&step, instances);
            steps.push(match step {
                Step::Reclaim => "reclaim".to_owned(),
                Step::Move { id, to, .. } => format!("{id} to {to}"),
                Step::Stop { id } => format!("stop {id}"),
            });
        }
        steps
    }

    #[test]
    fn instances_are_stopped_in_priority_order() {
        let instances = [
            candidate("young", 30),
            candidate("old", 10),
            Candidate { protected: Some("user.oomSkip"), ..candidate("skipped", 1) },
            Candidate { priority: (0, 5), ..candidate("first", 40) },
        ];
        let steps = escalate(Pressure::default(), &instances, &[]);
        assert_eq!(steps, ["reclaim", "stop first", "stop old", "stop young"]);
    }

    #[test]
    fn an_instance_that_was_started_again_is_stopped_again() {
        let (rules, capacity) = (Pressure::default(), BTreeMap::new());
        let memory = Memory { total: Bytes::gib(1), available: Bytes::mib(1) };
        let mut climb = Escalation::default();
        climb.record(&Step::Reclaim, &[]);
        let stop = Step::Stop { id: id("web") };
        let mut step = |started_s| {
            let instances = [candidate("web", started_s)];
            let next =
                next(Facts { rules, memory, escalation: &climb, instances: &instances, capacity: &capacity });
            climb.record(&stop, &instances);
            next
        };
        assert_eq!(
            [1, 1, 2].map(&mut step),
            [Next::Take(stop.clone()), Next::Exhausted, Next::Take(stop.clone())]
        );
    }

    #[test]
    fn instances_move_to_the_emptiest_member_before_any_is_stopped() {
        let to = |members: &[&str]| members.iter().map(|m| (*m).to_owned()).collect();
        let instances = [
            Candidate { targets: to(&["b", "c"]), ..candidate("one", 1) },
            Candidate { targets: to(&["b", "c"]), ..candidate("two", 2) },
            Candidate { targets: to(&["b", "c"]), ..candidate("three", 3) },
            candidate("pinned", 4),
        ];
        let moves = Pressure { moves: true, ..Pressure::default() };
        // Each move needs 100 MiB plus the 64 MiB reserve, which fits once on b and twice on c.
        let capacity = [("b", 170), ("c", 300)];
        let steps = escalate(moves, &instances, &capacity);
        let moved = ["reclaim", "one to c", "two to c", "three to b"];
        let stopped = ["stop one", "stop two", "stop three", "stop pinned"];
        assert_eq!(steps, [&moved[..], &stopped].concat());
        assert_eq!(escalate(Pressure::default(), &instances, &capacity), [&moved[..1], &stopped].concat());
    }

    prop_compose! {
        fn any_candidate()(
            kept in option::weighted(0.3, Just("a reason")),
            priority in -2i64..3,
            started_s in 0i64..5,
            uses in 0u64..500,
            on_b: bool,
            on_c: bool,
        ) -> Candidate {
            let targets = [("b", on_b), ("c", on_c)];
            Candidate {
                protected: kept,
                priority: (0, priority),
                usage: uses * MIB,
                targets: targets.iter().filter(|(_, may)| *may).map(|(m, _)| (*m).to_owned()).collect(),
                ..candidate("", started_s)
            }
        }
    }

    proptest! {
        /// Simulates a node on which each step either frees the instance's memory or fails.
        #[test]
        fn escalation_is_minimal_and_terminates(
            found in vec((any_candidate(), any::<bool>()), 0..8),
            free_mib in 16u64..512,
            available in 0u64..1024,
            cold in 0u64..200,
            moves: bool,
            capacity in vec(0u64..1000, 2),
        ) {
            let rules = Pressure { free: Bytes::mib(free_mib), moves };
            let mut world: Vec<(Candidate, bool)> = found;
            for (n, (i, _)) in world.iter_mut().enumerate() {
                i.id = id(&n.to_string());
            }
            let all = world.clone();
            let capacity = BTreeMap::from([("b".to_owned(), capacity[0] * MIB), ("c".to_owned(), capacity[1] * MIB)]);
            let mut available = available * MIB;
            let (mut climb, mut taken) = (Escalation::default(), Vec::new());
            loop {
                let instances: Vec<Candidate> = world.iter().map(|(i, _)| i.clone()).collect();
                let memory = Memory { total: Bytes::gib(8), available: Bytes(available) };
                let next = next(Facts { rules, memory, escalation: &climb, instances: &instances, capacity: &capacity });
                let short = available < rules.free.0;
                let step = match next {
                    Next::Idle => {
                        prop_assert!(!short);
                        break;
                    }
                    Next::Exhausted => {
                        prop_assert!(short);
                        // Every unprotected instance has been tried.
                        let tried = |i: &Candidate| taken.contains(&Step::Stop { id: i.id.clone() });
                        prop_assert!(instances.iter().all(|i| i.protected.is_some() || tried(i)));
                        break;
                    }
                    Next::Take(step) => step,
                };
                prop_assert!(short, "{step:?} without pressure");
                prop_assert!(!taken.contains(&step), "{step:?} was repeated");
                prop_assert_eq!(taken.is_empty(), step == Step::Reclaim);
                let gone = match &step {
                    Step::Reclaim => {
                        available += cold * MIB;
                        None
                    }
                    Step::Move { id, to, .. } => {
                        let i = instances.iter().find(|i| i.id == *id).unwrap();
                        prop_assert!(moves && i.targets.contains(to) && capacity[to] >= i.usage + rules.free.0);
                        Some(id)
                    }
                    Step::Stop { id } => Some(id),
                };
                if let Some(id) = gone {
                    let at = world.iter().position(|(i, _)| i.id == *id).unwrap();
                    prop_assert!(world[at].0.protected.is_none(), "{step:?} targets a protected instance");
                    let before = |i: &Candidate| (Reverse(i.priority), i.started_s);
                    if matches!(step, Step::Stop { .. }) {
                        let earlier = |i: &Candidate| {
                            i.protected.is_none() && before(i) < before(&world[at].0)
                                && !taken.contains(&Step::Stop { id: i.id.clone() })
                        };
                        prop_assert!(!instances.iter().any(earlier), "{step:?} is out of order");
                    }
                    if world[at].1 {
                        available += world.remove(at).0.usage;
                    }
                }
                climb.record(&step, &instances);
                taken.push(step);
                prop_assert!(taken.len() <= 1 + 2 * all.len());
            }
        }
    }
}
