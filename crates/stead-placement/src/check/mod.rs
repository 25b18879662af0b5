//! Verifies a plan by replaying it against the snapshot, one move at a time.
//!
//! This is an independent implementation of the rules in docs/concepts/placement.md. It shares types with the planner, but no
//! code. It does not check whether a better plan exists.

mod cluster;
mod fair_share;

use crate::{
    objective::Objective,
    plan::{GroupReport, Move, Plan, Reason, Violation},
    policy::{GroupMode, GroupStrength, Policy},
    settings::GroupId,
    snapshot::Snapshot,
};
use cluster::{Cluster, Pairs};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
};

/// An error that the checker found in a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The zero-based index of the move, or `None` if the error is in the report.
    pub at: Option<usize>,
    /// A description of the error.
    pub what: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.at {
            Some(n) => write!(f, "move {}: {}", n + 1, self.what),
            None => write!(f, "report: {}", self.what),
        }
    }
}

/// Verifies a plan against the snapshot and policy that it was computed from.
///
/// # Errors
/// Returns every error found in the plan.
pub fn check(snapshot: &Snapshot, policy: &Policy, plan: &Plan) -> Result<(), Vec<Fault>> {
    check_for(snapshot, policy, Objective::default(), plan)
}

/// Like [`check()`], for a plan that was computed for the given objective.
///
/// # Errors
/// Returns every error found in the plan.
pub fn check_for(
    snapshot: &Snapshot,
    policy: &Policy,
    objective: Objective,
    plan: &Plan,
) -> Result<(), Vec<Fault>> {
    let mut faults = Vec::new();
    if let Err(error) = snapshot.check() {
        return Err(vec![Fault { at: None, what: error.to_string() }]);
    }
    let mut cluster = Cluster::new(snapshot, policy);
    let shares = fair_share::FairShares::new(&cluster, objective);
    let begin = Initial { violations: cluster.violations(), pairs: pairs(&cluster) };
    let mut peak = Peak::new(&cluster, &shares);
    let begin_ppm = peak.ppm();
    let mut earlier = MoveHistory::new(&cluster);
    for (n, step) in plan.moves.iter().enumerate() {
        let mut report_fault = |what: String| faults.push(Fault { at: Some(n), what });
        let Some((i, to)) = check_move(&cluster, step, &mut report_fault) else { return Err(faults) };
        let from = cluster.place[i];
        earlier.check(step, (i, from, to), &mut report_fault);
        let reasons = reasons(&mut cluster, (i, from, to), &shares);
        if step.reasons != reasons {
            report_fault(format!("expected the reasons {reasons:?}, found {:?}", step.reasons));
        }
        let (before_ppm, before) = (peak.ppm(), (cluster.level_ppm(from), cluster.level_ppm(to)));
        cluster.move_instance(i, to);
        let after = (cluster.level_ppm(from), cluster.level_ppm(to));
        peak.update(&cluster, &shares, [from, to]);
        if (step.imbalance_before_ppm, step.imbalance_after_ppm) != (before_ppm, peak.ppm()) {
            report_fault(format!(
                "expected the imbalance to change from {before_ppm} to {}, but the plan reports {} to {}",
                peak.ppm(),
                step.imbalance_before_ppm,
                step.imbalance_after_ppm
            ));
        }
        if (step.from_level_ppm, step.to_level_ppm) != ((before.0, after.0), (before.1, after.1)) {
            report_fault("the reported member utilisation is wrong".to_owned());
        }
    }
    // Recompute all totals, so that the final checks do not depend on the incremental updates.
    cluster.recompute_totals();
    let end_ppm = Peak::new(&cluster, &shares).ppm();
    report(&cluster, plan, &begin, (begin_ppm, end_ppm), &mut |what| faults.push(Fault { at: None, what }));
    if faults.is_empty() { Ok(()) } else { Err(faults) }
}

/// Returns the strict groups whose rule the current placement breaks. The snapshot must be valid.
pub fn broken_groups(snapshot: &Snapshot, policy: &Policy) -> Vec<(GroupId, Violation)> {
    let of_group = |violation: Violation| match &violation {
        Violation::Group { group, .. } | Violation::Domains { group, .. } => Some((group.clone(), violation)),
        Violation::Misplaced { .. } | Violation::Overload { .. } => None,
    };
    Cluster::new(snapshot, policy).violations().into_iter().filter_map(of_group).collect()
}

/// Tracks the highest imbalance of any member.
struct Peak {
    of: Vec<u64>,
    /// The number of members at each imbalance value.
    count: BTreeMap<u64, usize>,
}

impl Peak {
    fn new(cluster: &Cluster<'_>, shares: &fair_share::FairShares) -> Self {
        let of: Vec<u64> = (0..cluster.members.len()).map(|m| shares.member_ppm(cluster, m)).collect();
        let mut count = BTreeMap::new();
        of.iter().for_each(|ppm| *count.entry(*ppm).or_default() += 1);
        Self { of, count }
    }

    fn ppm(&self) -> u64 {
        self.count.last_key_value().map_or(fair_share::MILLION as u64, |(ppm, _)| *ppm)
    }

    fn update(&mut self, cluster: &Cluster<'_>, shares: &fair_share::FairShares, members: [usize; 2]) {
        for m in members {
            let now = shares.member_ppm(cluster, m);
            let before = std::mem::replace(&mut self.of[m], now);
            if let Some(count) = self.count.get_mut(&before) {
                *count -= 1;
                if *count == 0 {
                    self.count.remove(&before);
                }
            }
            *self.count.entry(now).or_default() += 1;
        }
    }
}

/// Checks that a move is valid in the current placement. Returns its instance and target, or `None` if the replay
/// cannot continue.
fn check_move(
    cluster: &Cluster<'_>,
    step: &Move,
    report_fault: &mut impl FnMut(String),
) -> Option<(usize, usize)> {
    let (Some(i), Some(to)) = (cluster.instance(&step.instance), cluster.member(&step.to.0)) else {
        report_fault(format!("instance {} or member {} does not exist", step.instance, step.to));
        return None;
    };
    let (id, instance, from) = (&step.instance, cluster.instances[i], cluster.place[i]);
    if cluster.member(&step.from.0) != Some(from) || from == to {
        let on = &cluster.members[from].name;
        report_fault(format!("the plan moves {id} from {} to {}, but {id} is on {on}", step.from, step.to));
        return None;
    }
    if !cluster.movable(i) {
        report_fault(format!("{id} must not be moved"));
    }
    if !cluster.is_eligible(i, to) {
        report_fault(format!("{} is not eligible for {id}", step.to));
    }
    if (step.downtime, step.size_mib, step.at_least_mib)
        != (cluster.downtime(i), instance.size_mib, instance.at_least_mib)
    {
        report_fault(format!("the reported downtime or size of {id} is wrong"));
    }
    for (r, resource) in cluster.resources.iter().enumerate() {
        let (demand, committed) = (cluster.demand(i, r), cluster.committed(to, r));
        if let Some(usable) = cluster.usable(to, r)
            && demand > 0
            && committed + demand > usable
        {
            report_fault(format!(
                "{} lacks {resource}: its capacity is {usable}, {committed} is committed, and {id} needs {demand}",
                step.to
            ));
        }
    }
    if let Some(rule) = cluster.rule(i).filter(|rule| rule.mode == GroupMode::Spread) {
        let (on, near) = cluster.peers(i, to);
        if rule.strength == GroupStrength::Strict && on > 0 {
            report_fault(format!(
                "{} already has an instance of the strictly spread group {}",
                step.to, rule.id
            ));
        }
        if rule.domains == GroupStrength::Strict && near > 0 {
            report_fault(format!(
                "the failure domain of {} already has an instance of group {}",
                step.to, rule.id
            ));
        }
    }
    Some((i, to))
}

/// The moves checked so far, indexed for verifying the dependencies of later moves.
struct MoveHistory {
    /// For each member, the moves that took an instance off it.
    left: Vec<Vec<usize>>,
    /// The latest move of each instance.
    last: HashMap<usize, usize>,
    count: usize,
}

impl MoveHistory {
    fn new(cluster: &Cluster<'_>) -> Self {
        Self { left: vec![Vec::new(); cluster.members.len()], last: HashMap::new(), count: 0 }
    }

    /// Checks that a move's `after` list contains all of its dependencies.
    fn check(
        &mut self,
        step: &Move,
        (i, from, to): (usize, usize, usize),
        report_fault: &mut impl FnMut(String),
    ) {
        let after: HashSet<usize> = step.after.iter().copied().collect();
        for n in self.left[to].iter().filter(|n| !after.contains(n)) {
            report_fault(format!(
                "missing dependency on move {}, which frees capacity on {}",
                n + 1,
                step.to
            ));
        }
        if self.last.get(&i).is_some_and(|n| !after.contains(n)) {
            report_fault(format!("missing dependency on an earlier move of {}", step.instance));
        }
        if after.iter().any(|n| *n >= self.count) {
            report_fault("the move depends on a later move".to_owned());
        }
        self.left[from].push(self.count);
        self.last.insert(i, self.count);
        self.count += 1;
    }
}

/// Computes the reasons that the plan should give for a move.
fn reasons(
    cluster: &mut Cluster<'_>,
    (i, from, to): (usize, usize, usize),
    shares: &fair_share::FairShares,
) -> Vec<Reason> {
    let mut reasons = Vec::new();
    if cluster.must_leave(i) && cluster.start[i] == from {
        reasons.push(Reason::Misplaced);
    }
    for (r, resource) in cluster.resources.iter().enumerate() {
        let over = cluster.usable(from, r).is_some_and(|usable| cluster.committed(from, r) > usable);
        if over && cluster.demand(i, r) > 0 {
            reasons.push(Reason::Overload(resource.clone()));
        }
    }
    let group = cluster.rule(i).map(|rule| rule.id.clone());
    let pairs = |cluster: &Cluster<'_>| cluster.rule(i).map_or((0, 0), |rule| rule.pairs());
    let level = |cluster: &Cluster<'_>| shares.member_ppm(cluster, from).max(shares.member_ppm(cluster, to));
    let (pairs_before, level_before) = (pairs(cluster), level(cluster));
    cluster.move_instance(i, to);
    let (pairs_after, level_after) = (pairs(cluster), level(cluster));
    cluster.move_instance(i, from);
    if let Some(group) = group {
        if pairs_after.1 < pairs_before.1 {
            reasons.push(Reason::Group(group));
        } else if pairs_after.0 < pairs_before.0 {
            reasons.push(Reason::Domains(group));
        }
    }
    if level_after < level_before {
        reasons.push(Reason::Balance);
    }
    if reasons.is_empty() {
        reasons.push(Reason::MakesRoom);
    }
    reasons
}

/// The violations in the initial placement.
struct Initial {
    violations: Vec<Violation>,
    pairs: Vec<Pairs>,
}

fn pairs(cluster: &Cluster<'_>) -> Vec<Pairs> {
    cluster.rules.iter().map(cluster::Rule::pairs).collect()
}

/// Checks the report, and checks that the plan made nothing worse.
fn report(
    cluster: &Cluster<'_>,
    plan: &Plan,
    begin: &Initial,
    (begin_ppm, end_ppm): (u64, u64),
    report_fault: &mut impl FnMut(String),
) {
    let (report, end, pairs_end) = (&plan.report, cluster.violations(), pairs(cluster));
    if cluster.policy.max_moves.is_some_and(|most| plan.moves.len() > most) {
        report_fault(format!("the plan has {} moves, which exceeds max_moves", plan.moves.len()));
    }
    if report.violations != begin.violations {
        let begin = &begin.violations;
        report_fault(format!("expected the initial violations {begin:?}, found {:?}", report.violations));
    }
    let reported: Vec<&Violation> = report.refusals.iter().map(|r| &r.violation).collect();
    if !reported.iter().copied().eq(&end) {
        report_fault(format!("expected the remaining violations {end:?}, found {reported:?}"));
    }
    let before: HashMap<Violation, u64> = begin.violations.iter().map(measured).collect();
    for v in &end {
        let (what, amount) = measured(v);
        if before.get(&what).is_none_or(|before| amount > *before) {
            report_fault(format!("the plan causes or worsens a violation: {v}"));
        }
    }
    let groups: Vec<GroupReport> = cluster
        .rules
        .iter()
        .zip(begin.pairs.iter().zip(&pairs_end))
        .map(|(rule, (before, after))| GroupReport {
            group: rule.id.clone(),
            mode: rule.mode,
            strength: rule.strength,
            pairs_before: before.1,
            pairs_after: after.1,
            domain_pairs_before: before.0,
            domain_pairs_after: after.0,
        })
        .filter(|g| g.pairs_before + g.pairs_after + g.domain_pairs_before + g.domain_pairs_after > 0)
        .collect();
    if report.groups != groups {
        report_fault(format!("expected the group reports {groups:?}, found {:?}", report.groups));
    }
    if (report.imbalance.before_ppm, report.imbalance.after_ppm) != (begin_ppm, end_ppm) {
        report_fault(format!(
            "the imbalance changes from {begin_ppm} to {end_ppm}, which does not match the report"
        ));
    }
    if report.imbalance.bound_ppm > begin_ppm.min(end_ppm) {
        report_fault(format!(
            "the lower bound {} exceeds the actual imbalance, which changes from {begin_ppm} to {end_ppm}",
            report.imbalance.bound_ppm
        ));
    }
    let total = |pairs: &[Pairs]| pairs.iter().fold((0, 0), |sum, p| (sum.0 + p.0, sum.1 + p.1));
    let (total_begin, total_end) = (total(&begin.pairs), total(&pairs_end));
    let repaired = end != begin.violations;
    if !repaired && total_end > total_begin {
        report_fault("the plan makes group placement worse without repairing any violation".to_owned());
    }
    if !repaired && total_end == total_begin && end_ppm > begin_ppm {
        report_fault("the plan increases the imbalance without repairing any violation".to_owned());
    }
}

/// Separates a violation from its amount. Returns the violation with its amount set to zero, which serves as a key, and
/// the amount.
fn measured(v: &Violation) -> (Violation, u64) {
    let mut what = v.clone();
    let amount = match &mut what {
        Violation::Misplaced { .. } => 1,
        Violation::Overload { promised, .. } => std::mem::take(promised),
        Violation::Group { pairs, .. } | Violation::Domains { pairs, .. } => std::mem::take(pairs),
    };
    (what, amount)
}
