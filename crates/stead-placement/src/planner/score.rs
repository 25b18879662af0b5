//! Scores placements so that they can be compared, following the priorities in docs/concepts/placement.md.

use crate::{
    model::{
        problem::{Pairs, Problem},
        state::{State, sort_key},
    },
    objective::Objective,
    planner::violations::find_violations,
};

/// If the highest excess cannot be lowered, members with an excess up to this value are left alone. Reducing their load
/// would not be worth the cost of a move.
const ACCEPTABLE_EXCESS: f64 = 0.5;

/// Returns the excess up to which a member is left alone if that does not raise the highest excess.
pub fn acceptable_excess(p: &Problem<'_>) -> f64 {
    let tolerance = f64::from(p.policy.tolerance_percent) / 100.0;
    match p.objective {
        // With `max_moves`, a partial plan counts as progress even if it does not lower the peak.
        _ if p.policy.max_moves.is_some() => tolerance,
        Objective::Even => tolerance.max(ACCEPTABLE_EXCESS),
        Objective::Peak => f64::INFINITY,
    }
}

/// Excesses are compared at a resolution of 0.0001, so smaller differences never cause a move.
const RESOLUTION: i64 = 100_000;

/// The quality of a placement. Lower values are better.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Score {
    /// The number of violations, their total amount, and the number of instance pairs that violate their group's mode.
    rules: (usize, u64, Pairs),
    /// Two lists, each in descending order. The first has the highest excess of each balancing set, or the tolerance if
    /// that is higher. The second has every member's excess that is above the acceptable level.
    balance: (Vec<i64>, Vec<i64>),
    /// The imbalance that the plan reports.
    imbalance_ppm: u64,
}

impl Score {
    pub fn new(state: &State<'_>) -> Self {
        let left = find_violations(state);
        let policy = state.p.policy;
        let goal = sort_key(f64::from(policy.tolerance_percent) / 100.0);
        let acceptable = sort_key(acceptable_excess(state.p));
        let descending = |mut all: Vec<i64>| {
            all.sort_unstable_by(|a, b| b.cmp(a));
            all
        };
        let peaks = state.by_excess.iter().filter_map(|members| members.last());
        let crowded = state.by_excess.iter().flat_map(|members| {
            members.iter().rev().map(|(over, _)| *over).take_while(|over| *over > acceptable)
        });
        let imbalance = |m: usize| state.shares.imbalance_ppm(state.p, m, state.used_of(m));
        Self {
            rules: (left.len(), left.iter().map(|a| a.amount(state)).sum(), state.all_violating_pairs()),
            balance: (
                descending(peaks.map(|(over, _)| (*over).max(goal) / RESOLUTION).collect()),
                descending(crowded.map(|over| over / RESOLUTION).collect()),
            ),
            imbalance_ppm: (0..state.p.members.len()).map(imbalance).max().unwrap_or(0),
        }
    }

    /// Returns true if this placement is strictly better than `than`, and [`Self::may_follow`] allows a plan from
    /// `than` to end here.
    pub fn is_better(&self, than: &Self) -> bool {
        (&self.rules, &self.balance) < (&than.rules, &than.balance) && self.may_follow(than)
    }

    /// Returns true if this placement is at least as good as `other`.
    pub fn is_as_good(&self, other: &Self) -> bool {
        (&self.rules, &self.balance) <= (&other.rules, &other.balance)
    }

    /// Returns true if a plan that starts at `begin` may end at this placement. A plan may increase the imbalance only
    /// if it also changes the violations or how well groups are placed.
    pub fn may_follow(&self, begin: &Self) -> bool {
        self.rules != begin.rules || self.imbalance_ppm <= begin.imbalance_ppm
    }
}
