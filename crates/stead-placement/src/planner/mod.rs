//! Computes a plan from a snapshot and a policy.
//!
//! This module runs the phases in order: repair violations, apply group preferences, balance, and reduce the cost of
//! moves. It repeats them until nothing improves. This guarantees that, once a plan has been applied, a second plan is
//! empty. Each phase is implemented in a submodule.

mod balance;
mod branch_and_bound;
mod exhaustive;
mod item;
mod local_search;
mod matching;
mod repair;
mod schedule;
mod score;
mod tabu_search;
mod violations;

use crate::{
    model::{
        fair_share::{FairShares, utilisation_ppm},
        problem::{Pairs, Problem, UNTRACKED},
        state::{State, Step},
    },
    objective::Objective,
    plan::{Finding, GroupReport, Imbalance, Move, Plan, Reason, Refusal, Report, Verdict},
    planner::{
        balance::Balancer,
        exhaustive::ExhaustiveResult,
        score::Score,
        violations::{ViolationId, find_violations},
    },
    policy::Policy,
    snapshot::{Snapshot, SnapshotError},
};
use std::collections::BTreeSet;

/// Maximum number of rounds through all phases. Each round starts from the previous round's result. The second round
/// usually changes nothing.
const MAX_ROUNDS: usize = 32;

/// How many possible end points are compared when a plan is truncated to `max_moves`. They are the last moves within
/// that limit.
const TRUNCATION_CANDIDATES: usize = 64;

/// Computes the moves that repair violations and balance the cluster, with the default [`Objective`].
///
/// # Errors
/// Fails if the snapshot is inconsistent.
pub fn plan(snapshot: &Snapshot, policy: &Policy) -> Result<Plan, SnapshotError> {
    plan_for(snapshot, policy, Objective::default())
}

/// Like [`plan()`], for the given objective. Verify the result with [`check_for`](crate::check_for).
///
/// # Errors
/// Fails if the snapshot is inconsistent.
pub fn plan_for(snapshot: &Snapshot, policy: &Policy, objective: Objective) -> Result<Plan, SnapshotError> {
    snapshot.check()?;
    let p = Problem { objective, ..Problem::new(snapshot, policy) };
    let shares = FairShares::new(&p);
    Ok(Planner { p: &p, shares: &shares, initial_violations: Vec::new(), exact: None }.run())
}

/// The state of one planning run.
#[derive(Debug)]
struct Planner<'p> {
    p: &'p Problem<'p>,
    shares: &'p FairShares,
    /// The violations in the initial placement.
    initial_violations: Vec<ViolationId>,
    /// The result of the exhaustive search from the initial placement, if it ran.
    exact: Option<ExhaustiveResult>,
}

impl<'p> Planner<'p> {
    fn run(mut self) -> Plan {
        let p = self.p;
        self.initial_violations = find_violations(&State::new(p, self.shares, &p.start));
        let (mut at, mut steps) = (p.start.clone(), Vec::new());
        for round in 0..MAX_ROUNDS {
            // Treat the current placement as the initial one, because an instance that was moved may not be movable
            // from its new member.
            let here = p.with_initial_placement(&at);
            let Some(more) = run_round(&here, self.shares, (round == 0).then_some(&mut self.exact)) else {
                break;
            };
            more.iter().for_each(|(i, _, to)| at[*i as usize] = *to);
            steps.extend(more);
            (at, steps) = self.minimise_moves(at, steps);
            if p.policy.max_moves.is_some_and(|most| steps.len() >= most) {
                break;
            }
        }
        if let Some(most) = p.policy.max_moves {
            self.truncate(&mut steps, most);
        }
        self.report(&steps)
    }

    /// Searches for an equally good placement that is cheaper to reach. Returns the chosen placement and the moves that
    /// lead to it.
    fn minimise_moves(&self, at: Vec<u32>, steps: Vec<Step>) -> (Vec<u32>, Vec<Step>) {
        let p = self.p;
        let begin = || State::new(p, self.shares, &p.start);
        let cost = |steps: &[Step]| -> u64 { steps.iter().map(|(i, ..)| p.cost[*i as usize] + 1).sum() };
        let mut state = State::new(p, self.shares, &at);
        let score = Score::new(&state);
        local_search::reduce_cost(&mut state);
        // If the instances cannot be moved directly to their final members in any order, use the moves in the order in
        // which the planner found them. That order is always valid.
        let steps =
            schedule::schedule(&mut begin(), &at).unwrap_or_else(|| schedule::shorten(&mut begin(), steps));
        let after = Score::new(&state);
        if state.at != at && after.is_as_good(&score) && after.may_follow(&Score::new(&begin())) {
            let saved =
                schedule::schedule(&mut begin(), &state.at).filter(|saved| cost(saved) < cost(&steps));
            if let Some(saved) = saved {
                return (state.at, saved);
            }
        }
        (at, steps)
    }

    /// Truncates the plan to its best prefix of at most `max` moves. If two prefixes are equally good, the shorter one
    /// wins.
    fn truncate(&self, steps: &mut Vec<Step>, max: usize) {
        if steps.len() <= max {
            return;
        }
        steps.truncate(max);
        let mut state = State::new(self.p, self.shares, &self.p.start);
        let (mut best, mut count) = (Score::new(&state), 0);
        for n in 0..steps.len() {
            let (i, _, to) = steps[n];
            state.put(i, to);
            if n + TRUNCATION_CANDIDATES >= steps.len() && self.is_no_worse(&state) {
                let now = Score::new(&state);
                if now.is_better(&best) {
                    (best, count) = (now, n + 1);
                }
            }
        }
        steps.truncate(count);
    }

    /// Returns true if no violation is new or larger than in the initial placement. A strictly compact group may be
    /// split temporarily between moves, but must not be left split when the plan ends.
    fn is_no_worse(&self, state: &State<'_>) -> bool {
        let begin = State::new(self.p, self.shares, &self.p.start);
        find_violations(state)
            .into_iter()
            .all(|a| self.initial_violations.contains(&a) && a.amount(state) <= a.amount(&begin))
    }

    fn report(&self, steps: &[Step]) -> Plan {
        let p = self.p;
        let mut state = State::new(p, self.shares, &p.start);
        let violations = self.initial_violations.iter().map(|a| a.violation(&state)).collect();
        let pairs = |state: &State<'_>| -> Vec<Pairs> {
            (0..p.groups.len() as u32).map(|g| state.violating_pairs(g)).collect()
        };
        let pairs_before = pairs(&state);
        let mut tracker = ImbalanceTracker::new(&state);
        let before_ppm = tracker.imbalance_ppm();
        let after = schedule::dependencies(steps);
        let mut moves = Vec::with_capacity(steps.len());
        for ((i, from, to), after) in steps.iter().zip(after) {
            let n = *i as usize;
            let reasons = self.reasons(&state, *i, *from, *to);
            let (before, from_before, to_before) =
                (tracker.imbalance_ppm(), level_ppm(&state, *from), level_ppm(&state, *to));
            state.put(*i, *to);
            tracker.update(&state, [*from, *to]);
            moves.push(Move {
                instance: p.instances[n].workload.id.clone(),
                from: p.members[*from as usize].name.clone(),
                to: p.members[*to as usize].name.clone(),
                downtime: p.downtime(n),
                size_mib: p.instances[n].size_mib,
                at_least_mib: p.instances[n].at_least_mib,
                reasons,
                imbalance_before_ppm: before,
                imbalance_after_ppm: tracker.imbalance_ppm(),
                from_level_ppm: (from_before, level_ppm(&state, *from)),
                to_level_ppm: (to_before, level_ppm(&state, *to)),
                after,
            });
        }
        let refusals =
            find_violations(&state).into_iter().map(|a| self.refusal(&state, a, steps.len())).collect();
        let groups = pairs_before
            .into_iter()
            .zip(pairs(&state))
            .zip(&p.groups)
            .filter(|((before, after), _)| (*before, *after) != Default::default())
            .map(|((before, after), g)| GroupReport {
                group: g.id.clone(),
                mode: g.mode,
                strength: g.strength,
                pairs_before: before.member,
                pairs_after: after.member,
                domain_pairs_before: before.domain,
                domain_pairs_after: after.domain,
            })
            .collect();
        let mut findings = p.findings.clone();
        let mut managed: Vec<u32> = steps.iter().map(|(i, ..)| *i).collect();
        managed.sort_unstable();
        managed.dedup();
        managed.retain(|i| p.instances[*i as usize].terraform);
        if !managed.is_empty() {
            let id = |i: u32| p.instances[i as usize].workload.id.clone();
            findings.push(Finding::Terraform { instances: managed.into_iter().map(id).collect() });
        }
        let after_ppm = tracker.imbalance_ppm();
        let bound_ppm = self.shares.bound_ppm(p);
        Plan {
            moves,
            report: Report {
                imbalance: Imbalance { before_ppm, after_ppm, bound_ppm },
                violations,
                refusals,
                groups,
                findings,
            },
        }
    }

    fn refusal(&self, state: &State<'_>, id: ViolationId, moves: usize) -> Refusal {
        let proof = self.exact.as_ref().map(|exact| match exact.repairable.contains(&id) {
            true => Verdict::AtOdds,
            false => Verdict::Impossible,
        });
        let mut refusal = id.refusal(state, proof);
        if refusal.verdict != Verdict::Impossible && self.p.policy.max_moves.is_some_and(|most| moves >= most)
        {
            refusal.verdict = Verdict::NotFound;
            refusal.why = format!("the plan reached max_moves; {}", refusal.why);
        }
        refusal
    }

    /// Returns the reasons for a move.
    fn reasons(&self, state: &State<'_>, i: u32, from: u32, to: u32) -> Vec<Reason> {
        let p = self.p;
        let demand = p.demand_of(i as usize);
        let mut reasons = Vec::new();
        if repair::is_misplaced(state, i as usize) {
            reasons.push(Reason::Misplaced);
        }
        for (r, d) in demand.iter().enumerate() {
            let at = from as usize * p.width() + r;
            if *d > 0 && state.used[at] > p.usable[at] {
                reasons.push(Reason::Overload(p.resources[r].clone()));
            }
        }
        if let Some((_, group)) = state.group_of(i) {
            match state.pairs_change(i, to) {
                (_, ..0) => reasons.push(Reason::Group(group.id.clone())),
                (..0, _) => reasons.push(Reason::Domains(group.id.clone())),
                _ => {}
            }
        }
        let imbalance = |m: u32, used: &[u64]| self.shares.imbalance_ppm(p, m as usize, used);
        let less: Vec<u64> = state.used_of(from as usize).iter().zip(demand).map(|(u, d)| u - d).collect();
        let more: Vec<u64> = state.used_of(to as usize).iter().zip(demand).map(|(u, d)| u + d).collect();
        let now =
            imbalance(from, state.used_of(from as usize)).max(imbalance(to, state.used_of(to as usize)));
        if imbalance(from, &less).max(imbalance(to, &more)) < now {
            reasons.push(Reason::Balance);
        }
        if reasons.is_empty() {
            reasons.push(Reason::MakesRoom);
        }
        reasons
    }
}

/// Runs all phases once. Returns the moves to a better placement, or `None` if none was found.
///
/// If `exact` is given and the heuristics leave violations in a small cluster, the exhaustive search also runs. Its
/// result is stored in `exact`.
fn run_round(
    p: &Problem<'_>,
    shares: &FairShares,
    exact: Option<&mut Option<ExhaustiveResult>>,
) -> Option<Vec<Step>> {
    let mut state = State::new(p, shares, &p.start);
    let before = Score::new(&state);
    if !find_violations(&state).is_empty() {
        repair::repair(&mut state);
        let left = find_violations(&state);
        // Run the exhaustive search only in the first round. Later rounds could not find anything more.
        if let Some(exact) = exact.filter(|_| !left.is_empty()) {
            let mut small = State::new(p, shares, &p.start);
            if let Some(found) = exhaustive::search(&mut small) {
                let amount = |state: &State<'_>, left: &[ViolationId]| -> (usize, u64) {
                    (left.len(), left.iter().map(|a| a.amount(state)).sum())
                };
                found.path.iter().for_each(|(i, _, to)| small.move_to(*i, *to));
                if amount(&small, &found.left) < amount(&state, &left) {
                    state = small;
                }
                *exact = Some(found);
            }
        }
    }
    repair::apply_preferences(&mut state);
    let mut balance = Balancer::new(&state);
    balance.run(&mut state);
    balance.prune(&mut state);
    if p.policy.max_moves.is_none() {
        local_search::lower_peaks(&mut state);
    }
    Score::new(&state).is_better(&before).then_some(state.journal)
}

/// Returns the utilisation of a member's most used resource, in parts per million.
fn level_ppm(state: &State<'_>, m: u32) -> u64 {
    let usable = state.p.usable_of(m as usize).iter();
    usable
        .zip(state.used_of(m as usize))
        .filter(|(usable, _)| **usable != UNTRACKED)
        .map(|(usable, used)| utilisation_ppm(*used, *usable))
        .max()
        .unwrap_or(0)
}

/// Tracks the imbalance incrementally as instances move.
#[derive(Debug)]
struct ImbalanceTracker {
    of: Vec<u64>,
    largest: BTreeSet<(u64, u32)>,
}

impl ImbalanceTracker {
    fn new(state: &State<'_>) -> Self {
        let of: Vec<u64> = (0..state.p.members.len())
            .map(|m| state.shares.imbalance_ppm(state.p, m, state.used_of(m)))
            .collect();
        let largest = of.iter().enumerate().map(|(m, of)| (*of, m as u32)).collect();
        Self { of, largest }
    }

    fn update(&mut self, state: &State<'_>, members: [u32; 2]) {
        for m in members {
            let now = state.shares.imbalance_ppm(state.p, m as usize, state.used_of(m as usize));
            self.largest.remove(&(self.of[m as usize], m));
            self.largest.insert((now, m));
            self.of[m as usize] = now;
        }
    }

    fn imbalance_ppm(&self) -> u64 {
        self.largest.last().map_or(crate::model::fair_share::PPM as u64, |(of, _)| *of)
    }
}
