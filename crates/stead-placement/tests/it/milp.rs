//! Compares plans for clusters of up to 12 members and 150 instances with CBC, a MILP solver.
//!
//! CBC searches for a placement that beats the plan by more than the allowed margin, in peak load or in moves. The test
//! fails if it finds one.

use crate::common::{Random, instance, member};
use std::{collections::BTreeMap, fmt::Write, fs, process::Command};
use stead_placement::{Objective, Policy, Snapshot, check_for, plan_for, settings};
use stead_testkit::{needs::repetitions, stead_test};

const MAX_PEAK_RATIO: f64 = 1.02;
const MAX_MOVE_RATIO: f64 = 1.15;
/// CBC gives up after this many branch-and-bound nodes or CPU-seconds.
const LIMITS: [&str; 4] = ["maxNodes", "1000", "seconds", "20"];

/// Generates a cluster that is 30 to 80% full. Members and instances have typical or irregular sizes, some members may be
/// new and empty, and every third cluster has strict spread groups.
pub fn cluster(seed: u64) -> Snapshot {
    let random = &mut Random(seed);
    let count = 4 + random.below(9);
    let alike = random.below(2) == 0;
    let mut sizes: Vec<(u64, u64)> = (0..count)
        .map(|_| if alike { (2, 2) } else { random.choose(&[(1, 1), (2, 2), (2, 3), (4, 3)]) })
        .collect();
    let occupied = count - random.choose(&[0, 0, 1, 2]);
    let irregular = random.below(2) == 0;
    let mut s = Snapshot::default();
    for n in 0..(count * (3 + random.below(12))).min(150) {
        let (mib, milli) = match irregular {
            true => {
                let scale = ((1 + random.below(1000)) as f64 / 1e3).powf(-1.0 / 1.2).min(24.0);
                ((scale * 4.0) as u64 * 256, (scale * random.choose(&[1.0, 2.0, 4.0, 8.0])) as u64 * 250)
            }
            false => (random.choose(&[1, 2, 2, 4, 4, 8, 16]) * 512, random.choose(&[1, 1, 2, 2, 4]) * 1000),
        };
        let mut i = instance(n, random.below(occupied), mib, milli);
        i.workload.id.project = "default".to_owned();
        i.workload.disk_mib.clear();
        if seed.is_multiple_of(3) && n % 15 < 3 {
            i.workload.settings.insert(settings::GROUP.to_owned(), format!("g{}", n / 15));
            i.workload.settings.insert(settings::GROUP_STRENGTH.to_owned(), "strict".to_owned());
        }
        s.instances.push(i);
    }
    let total: u64 = s.instances.iter().filter_map(|i| i.workload.limits.memory_mib).sum();
    let unit = total * 100 / (30 + random.below(51) as u64) / sizes.iter().map(|size| size.0).sum::<u64>();
    let cpu = unit * random.choose(&[1, 2]) / 3;
    s.members = sizes.drain(..).enumerate().map(|(n, size)| member(n, size.0 * unit, size.1 * cpu)).collect();
    s
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    Exists,
    Impossible,
    Undecided,
}

/// Interchangeable instances have the same initial member, demand and group.
type Kind = (usize, [u64; 2], Option<String>);

/// A cluster's memory and CPU as a MILP.
pub struct Model {
    usable: Vec<[f64; 2]>,
    kinds: BTreeMap<Kind, usize>,
    /// The fair share of each resource. The higher one is the unit of imbalance.
    share: [f64; 2],
}

impl Model {
    pub fn new(s: &Snapshot, policy: &Policy, objective: Objective) -> Self {
        let cpu_ratio = u64::from(policy.overcommit_percent.cpu) / 100;
        let usable: Vec<[f64; 2]> =
            s.members.iter().map(|m| [m.memory_mib as f64, (m.cpu_milli * cpu_ratio) as f64]).collect();
        let (mut kinds, mut total) = (BTreeMap::new(), [0, 0]);
        for i in &s.instances {
            let home = s.members.iter().position(|m| m.name == i.member).unwrap();
            let demand = [i.workload.limits.memory_mib.unwrap(), i.workload.limits.cpu_milli.unwrap()];
            total = [0, 1].map(|r| total[r] + demand[r]);
            *kinds.entry((home, demand, i.workload.settings.get(settings::GROUP).cloned())).or_default() += 1;
        }
        let mean = [0, 1].map(|r| total[r] as f64 / usable.iter().map(|u| u[r]).sum::<f64>());
        let share = if objective == Objective::Peak { [mean[0].max(mean[1]); 2] } else { mean };
        Self { usable, kinds, share }
    }

    /// Returns the problem in LP format. `xK_M` is the number of instances of kind K on member M.
    fn to_lp(&self, imbalance: f64, max_moves: Option<usize>) -> String {
        let (members, kinds) = (0..self.usable.len(), || self.kinds.iter().enumerate());
        let (mut moves, mut rows, mut variables) = (String::new(), String::new(), String::new());
        let mut groups: BTreeMap<(&String, usize), String> = BTreeMap::new();
        for (k, ((home, _, group), count)) in kinds() {
            for m in members.clone() {
                let term = format!(" + x{k}_{m}\n");
                rows += &term;
                variables += &term[2..];
                if m != *home {
                    moves += &term;
                }
                group.iter().for_each(|group| *groups.entry((group, m)).or_default() += &term);
            }
            writeln!(rows, " = {count}").unwrap();
        }
        groups.values().for_each(|terms| writeln!(rows, "{terms} <= 1").unwrap());
        for (m, r) in members.flat_map(|m| [(m, 0), (m, 1)]) {
            kinds().for_each(|(k, ((_, demand, _), _))| writeln!(rows, " + {} x{k}_{m}", demand[r]).unwrap());
            let level = self.share[r] + (imbalance - 1.0) * self.share[0].max(self.share[1]);
            writeln!(rows, " <= {}", (level.min(1.0) * self.usable[m][r]).floor()).unwrap();
        }
        max_moves.iter().for_each(|most| writeln!(rows, "{moves} <= {most}").unwrap());
        format!("Minimize\n{moves}Subject To\n{rows}General\n{variables}End\n")
    }

    /// Asks CBC whether some placement has at most this imbalance and needs at most this many moves.
    pub fn solve(&self, imbalance: f64, max_moves: Option<usize>) -> Answer {
        let dir = tempfile::tempdir().unwrap();
        let (problem, solution) = (dir.path().join("problem.lp"), dir.path().join("solution"));
        fs::write(&problem, self.to_lp(imbalance, max_moves)).unwrap();
        let options = ["maxSolutions", "1", "solve", "solution"];
        let output =
            Command::new("cbc").arg(&problem).args(LIMITS).args(options).arg(&solution).output().unwrap();
        let text = fs::read_to_string(&solution).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        match text.lines().next().unwrap_or_default() {
            status if status.to_lowercase().contains("infeasible") => Answer::Impossible,
            status if status.contains("no integer solution") => Answer::Undecided,
            status if status.starts_with("Optimal") || status.starts_with("Stopped") => Answer::Exists,
            status => panic!("unexpected status from CBC: {status}"),
        }
    }
}

#[stead_test(files, programs("cbc"), soak)]
fn no_placement_is_much_better_than_the_plan() {
    let policy = Policy { tolerance_percent: 2, ..Policy::default() };
    let mut answers: BTreeMap<(&str, Answer), Vec<u64>> = BTreeMap::new();
    let clusters = repetitions(12, 200) as u64;
    for seed in 0..clusters {
        let (s, objective) = (cluster(seed), [Objective::Even, Objective::Peak][seed as usize / 3 % 2]);
        let plan = plan_for(&s, &policy, objective).unwrap();
        check_for(&s, &policy, objective, &plan).unwrap();
        let (model, peak) =
            (Model::new(&s, &policy, objective), plan.report.imbalance.after_ppm as f64 / 1e6);
        answers.entry(("peak", model.solve(peak / MAX_PEAK_RATIO - 1e-5, None))).or_default().push(seed);
        // Above this peak, `Objective::Even` also spends moves on members that are below the peak.
        if !plan.moves.is_empty() && (objective == Objective::Peak || peak <= 1.5) {
            let too_few = (plan.moves.len() as f64 / MAX_MOVE_RATIO).ceil() as usize - 1;
            answers.entry(("moves", model.solve(peak + 1e-5, Some(too_few)))).or_default().push(seed);
        }
        if seed == 0 {
            let own = model.solve(peak + 0.05, Some(plan.moves.len()));
            assert_eq!(own, Answer::Exists, "the model must admit the plan's own placement");
        }
    }
    answers.iter().for_each(|(key, seeds)| println!("{key:?}: {} clusters", seeds.len()));
    for goal in ["peak", "moves"] {
        assert_eq!(
            answers.get(&(goal, Answer::Exists)),
            None,
            "the seeds for which CBC beats the plan's {goal}"
        );
        let proven = answers.get(&(goal, Answer::Impossible)).map_or(0, Vec::len) as u64;
        assert!(proven * 2 > clusters, "CBC proved the {goal} goal for only {proven} of {clusters} clusters");
    }
}
