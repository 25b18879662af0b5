//! Balances load by moving and swapping instances between the most and least loaded members, then removes unnecessary
//! moves.
//!
//! A member's excess is its load above its fair share, as defined in [`crate::model::fair_share`]. Every step involves
//! two members and lowers the larger of their excesses. The sorted list of all excesses therefore decreases
//! lexicographically, which guarantees that the balancing loop terminates.

use crate::{
    model::state::{State, sort_key},
    planner::{
        branch_and_bound::Search,
        item::{Item, Items, Parts},
        matching::{ItemTable, Leaving, Matcher},
    },
};
use std::{cmp::Ordering, collections::BTreeSet};

/// How many of a member's [`Item`]s are considered at a time.
const WINDOW: usize = 64;
/// How many of the least loaded members are tried first as move targets.
const MOVE_TARGETS: usize = 12;
/// How many of the least loaded members are tried first as swap partners.
const SWAP_TARGETS: usize = 6;
/// How many of the least loaded members take part in a search for a combination of moves. [`MULTI_MOVE_STEPS`] limits
/// the length of that search.
const MULTI_MOVE_MEMBERS: usize = 5;
const MULTI_MOVE_STEPS: u32 = 200;
/// The minimum gain of a step if the policy sets none. It is much larger than floating-point rounding error.
const MIN_GAIN: f64 = 1e-6;
/// How many items on the partner member are considered for a swap.
const MAX_SWAP_ITEMS: usize = 256;

/// A candidate move or swap.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    item: Item,
    to: u32,
    /// The item that moves in the opposite direction, if this is a swap.
    other: Option<Item>,
    /// The larger of the two members' excesses after the step.
    over: f64,
    cost: u64,
}

/// The items that may leave a member, and the reusable buffers for matching them.
type MatchInput<'a> = (&'a Leaving<'a>, &'a mut Matcher);

/// The state of the balancing phase. If no useful move or swap is found for a member, the member is skipped until its
/// load changes.
#[derive(Debug)]
pub struct Balancer {
    goal: f64,
    least_gain: f64,
    max_displaced: usize,
    items: Items,
    /// A logical clock that advances with each step.
    now: u64,
    /// The time at which each member last changed.
    changed: Vec<u64>,
    /// The time of the last unsuccessful full search for each member.
    tried: Vec<u64>,
    /// Each member's cached item table, with the time at which it was built.
    tables: Vec<(u64, ItemTable)>,
}

impl Balancer {
    pub fn new(state: &State<'_>) -> Self {
        let policy = state.p.policy;
        Self {
            goal: f64::from(policy.tolerance_percent) / 100.0,
            least_gain: (f64::from(policy.least_gain_percent) / 100.0).max(MIN_GAIN),
            max_displaced: policy.max_moves.unwrap_or(usize::MAX),
            items: Items::new(state),
            now: 1,
            changed: vec![1; state.p.members.len()],
            tried: vec![0; state.p.members.len()],
            tables: state.p.members.iter().map(|_| (0, ItemTable::default())).collect(),
        }
    }

    /// Marks the members that a move affects as changed.
    fn touch(&mut self, state: &State<'_>, i: u32, from: u32, to: u32) {
        self.changed[from as usize] = self.now;
        self.changed[to as usize] = self.now;
        // A move also changes which moves are allowed for the other instances in the group.
        if let Some((_, group)) = state.group_of(i) {
            for mate in &group.instances {
                self.changed[state.at[*mate as usize] as usize] = self.now;
            }
        }
    }

    /// Applies moves and swaps until every member is within the tolerance or cannot be improved.
    pub fn run(&mut self, state: &mut State<'_>) {
        for d in 0..state.by_excess.len() {
            if state.shares.sets[d].scale_ppm == 0 || state.by_excess[d].len() < 2 {
                continue;
            }
            let mut stuck = BTreeSet::new();
            let mut progress = false;
            loop {
                let hottest = state.by_excess[d]
                    .iter()
                    .rev()
                    .map(|(_, m)| *m)
                    .take_while(|m| state.excess[*m as usize] > self.goal)
                    .find(|m| !stuck.contains(m));
                let Some(m) = hottest else {
                    if !std::mem::take(&mut progress) {
                        break;
                    }
                    stuck.clear();
                    continue;
                };
                let step = self.relieve(state, d, m);
                if step.is_none() && self.relieve_with_multi_move(state, d, m) {
                    progress = true;
                } else if let Some(step) = step.or_else(|| self.first_improvement(state, d, m)) {
                    self.apply(state, step);
                    progress = true;
                } else {
                    stuck.insert(m);
                }
            }
        }
    }

    /// Tries to bring member `m` within the tolerance with a combination of moves, and returns true on success. The
    /// search involves the members that have the most spare capacity in the resource that is scarcest on `m`. Those
    /// members must stay within the tolerance too.
    fn relieve_with_multi_move(&mut self, state: &mut State<'_>, d: usize, m: u32) -> bool {
        if self.max_displaced != usize::MAX {
            return false;
        }
        let mark = state.journal.len();
        let Some((r, _)) =
            state.slopes(m).map(|(_, over)| sort_key(over)).enumerate().max_by_key(|(_, over)| *over)
        else {
            return false;
        };
        let others = state.shares.sets[d].members.iter().copied().filter(|b| *b != m);
        let mut coldest: Vec<(i64, u32)> = others.map(|b| (sort_key(state.excess_in(b, r)), b)).collect();
        let count = MULTI_MOVE_MEMBERS.min(coldest.len());
        coldest.select_nth_unstable(count - 1);
        let members: Vec<u32> = std::iter::once(m).chain(coldest[..count].iter().map(|(_, b)| *b)).collect();
        let before = state.excess[m as usize];
        let search = Search::new(state, &self.items, &members, |_| self.goal);
        // Verify that the moves really help. The search rounds its limits to whole units, so a member can meet its
        // limit and still be above the tolerance.
        let found = search.find_any(state, &self.items, MULTI_MOVE_STEPS)
            && state.excess[m as usize] <= before - MIN_GAIN;
        if found {
            self.touch_since(state, mark);
        } else {
            state.roll_back_to(mark);
        }
        found
    }

    /// Finds the best move or swap between member `m` and one of the least loaded members.
    fn relieve(&mut self, state: &State<'_>, d: usize, m: u32) -> Option<Candidate> {
        let coldest: Vec<u32> = state.by_excess[d]
            .iter()
            .map(|(_, b)| *b)
            .filter(|b| *b != m)
            .take(MOVE_TARGETS.max(SWAP_TARGETS))
            .collect();
        self.refresh_table(state, m);
        coldest.iter().take(SWAP_TARGETS).for_each(|to| self.refresh_table(state, *to));
        let leaving = Leaving::new(state, m, self.table(m), WINDOW, self.threshold(state, m));
        let mut fit = Matcher::default();
        let mut moved: Option<Candidate> = None;
        for to in coldest.iter().take(MOVE_TARGETS) {
            self.moves(state, *to, (&leaving, &mut fit), &mut moved);
        }
        let excess = state.excess[m as usize] - self.goal;
        // Prefer a single move that removes half of the excess over a swap that removes all of it.
        if let Some(best) = moved.filter(|c| state.excess[m as usize] - c.over >= excess / 2.0) {
            return Some(best);
        }
        let mut exchanged: Option<Candidate> = None;
        for to in coldest.iter().take(SWAP_TARGETS) {
            self.swaps(state, m, *to, (&leaving, &mut fit), &mut exchanged);
        }
        match (moved, exchanged) {
            (Some(a), Some(b)) => {
                let gain = |c: &Candidate| state.excess[m as usize] - c.over;
                let better = b.over <= self.goal || gain(&b) > 2.0 * gain(&a);
                Some(if better { b } else { a })
            }
            (Some(only), None) | (None, Some(only)) => Some(only),
            (None, None) => None,
        }
    }

    /// Tries all other members as partners, least loaded first, and returns the first move or swap that relieves `m`.
    fn first_improvement(&mut self, state: &State<'_>, d: usize, m: u32) -> Option<Candidate> {
        let tried = self.tried[m as usize];
        let again = self.changed[m as usize] <= tried;
        let fresh: Vec<u32> = state.by_excess[d]
            .iter()
            .map(|(_, b)| *b)
            .filter(|b| *b != m && (!again || self.changed[*b as usize] > tried))
            .collect();
        fresh.iter().for_each(|to| self.refresh_table(state, *to));
        // The cached table is truncated only on members with very many items.
        let more = (self.table(m).len() == MAX_SWAP_ITEMS)
            .then(|| ItemTable::new(state, &self.items, m, usize::MAX));
        let enough = self.threshold(state, m);
        let leaving = Leaving::new(state, m, more.as_ref().unwrap_or(self.table(m)), usize::MAX, enough);
        let mut fit = Matcher::default();
        let mut found = None;
        // A move only adds load to its target, so members above the threshold cannot be targets.
        for to in fresh.iter().take_while(|to| state.excess[**to as usize] <= enough) {
            self.moves(state, *to, (&leaving, &mut fit), &mut found);
            if found.is_some() {
                return found;
            }
        }
        for to in fresh {
            self.swaps(state, m, to, (&leaving, &mut fit), &mut found);
            if found.is_some() {
                return found;
            }
        }
        self.tried[m as usize] = self.now;
        None
    }

    /// Rebuilds a member's cached item table if it is out of date.
    fn refresh_table(&mut self, state: &State<'_>, m: u32) {
        let (looked_up, table) = &mut self.tables[m as usize];
        if *looked_up < self.changed[m as usize] {
            *table = ItemTable::new(state, &self.items, m, MAX_SWAP_ITEMS);
            *looked_up = self.now;
        }
    }

    fn table(&self, m: u32) -> &ItemTable {
        &self.tables[m as usize].1
    }

    /// Searches for moves to member `to` and updates `best`.
    fn moves(
        &self,
        state: &State<'_>,
        to: u32,
        (leaving, fit): MatchInput<'_>,
        best: &mut Option<Candidate>,
    ) {
        fit.singles(state, leaving, to, |item, over| {
            let found = Candidate { item, to, other: None, over, cost: self.items.cost(state.p, item) };
            if self.is_better(&found, best)
                && self.items.can_move(state, item, to)
                && self.items.pairs_change(state, item, to) <= (0, 0)
                && self.affordable(state, &[(item, to)])
            {
                *best = Some(found);
            }
        });
    }

    /// Searches for swaps between members `m` and `to`, and updates `best`. The incoming item can only add load to `m`,
    /// so an item is a candidate to leave only if removing it relieves `m` enough.
    fn swaps(
        &self,
        state: &State<'_>,
        m: u32,
        to: u32,
        (leaving, fit): MatchInput<'_>,
        best: &mut Option<Candidate>,
    ) {
        let p = state.p;
        fit.pairs(state, leaving, to, self.table(to), |item, other, over| {
            if !self.items.is_allowed(state, item, to) {
                return false;
            }
            let cost = self.items.cost(p, item) + self.items.cost(p, other);
            let found = Candidate { item, to, other: Some(other), over, cost };
            if self.is_better(&found, best) && self.can_swap(state, m, item, to, other) {
                *best = Some(found);
            }
            true
        });
    }

    /// Returns true if a swap is allowed and at least one of its two moves fits before the other has been made.
    fn can_swap(&self, state: &State<'_>, m: u32, item: Item, to: u32, other: Item) -> bool {
        let p = state.p;
        let (out, back) = (self.items.demand(p, item), self.items.demand(p, other));
        let group = |item| match self.items.parts(p, item) {
            Parts::One(i) => p.group[i as usize],
            Parts::Group(_) => None,
        };
        let same_group = group(item).is_some() && group(item) == group(other);
        !same_group
            && self.items.is_allowed(state, other, m)
            && !self.items.splits_group(state, item, to)
            && !self.items.splits_group(state, other, m)
            && state.has_capacity(to as usize, Some(back), out)
            && state.has_capacity(m as usize, Some(out), back)
            && (state.has_capacity(to as usize, None, out) || state.has_capacity(m as usize, None, back))
            && {
                let (a, b) =
                    (self.items.pairs_change(state, item, to), self.items.pairs_change(state, other, m));
                (a.0 + b.0, a.1 + b.1) <= (0, 0)
            }
            && self.affordable(state, &[(item, to), (other, m)])
    }

    fn apply(&mut self, state: &mut State<'_>, step: Candidate) {
        let (from, mark) = (self.items.at(state, step.item), state.journal.len());
        match step.other {
            Some(other) if !self.items.can_move(state, step.item, step.to) => {
                self.items.move_to(state, other, from);
                self.items.move_to(state, step.item, step.to);
            }
            other => {
                self.items.move_to(state, step.item, step.to);
                other.into_iter().for_each(|o| self.items.move_to(state, o, from));
            }
        }
        self.touch_since(state, mark);
    }

    /// Calls [`Self::touch`] for every move in the journal from position `mark` on.
    fn touch_since(&mut self, state: &State<'_>, mark: usize) {
        self.now += 1;
        for (i, from, to) in &state.journal[mark..] {
            self.touch(state, *i, *from, *to);
        }
    }

    /// Returns the highest excess that a step may leave on member `m` and still be worthwhile. The step must either
    /// achieve the policy's minimum gain or bring the member within the tolerance.
    fn threshold(&self, state: &State<'_>, m: u32) -> f64 {
        let now = state.excess[m as usize];
        (now - self.least_gain).max(self.goal.min(now - MIN_GAIN))
    }

    /// Returns true if these moves keep the plan within `max_moves`.
    fn affordable(&self, state: &State<'_>, moves: &[(Item, u32)]) -> bool {
        if self.max_displaced == usize::MAX {
            return true;
        }
        let p = state.p;
        let mut displaced = state.displaced;
        for (item, to) in moves {
            let mut count = |i: u32| {
                displaced += usize::from(state.at[i as usize] == p.start[i as usize]);
                displaced -= usize::from(*to == p.start[i as usize]);
            };
            match self.items.parts(p, *item) {
                Parts::One(i) => count(i),
                Parts::Group(instances) => instances.iter().for_each(|i| count(*i)),
            }
        }
        displaced <= self.max_displaced
    }

    fn is_better(&self, found: &Candidate, best: &Option<Candidate>) -> bool {
        best.as_ref().is_none_or(|b| self.order(found, b) == Ordering::Less)
    }

    /// Orders candidates from best to worst. Candidates that bring both members within the tolerance come first,
    /// ordered by cost. The rest are ordered by the resulting excess. Ties are broken by index.
    fn order(&self, a: &Candidate, b: &Candidate) -> Ordering {
        let within = |c: &Candidate| c.over <= self.goal;
        // Compare rounded values so that floating-point error does not affect the order.
        let even = sort_key(a.over).cmp(&sort_key(b.over));
        let tie = (a.item, a.to, a.other).cmp(&(b.item, b.to, b.other));
        match (within(a), within(b)) {
            (true, true) => a.cost.cmp(&b.cost).then(even).then(tie),
            (true, false) => Ordering::Less,
            (false, true) => Ordering::Greater,
            (false, false) => even.then(a.cost.cmp(&b.cost)).then(tie),
        }
    }

    /// Removes unnecessary moves in two ways. It returns instances to their initial members, and it replaces a move
    /// onto a member and a move off that member with a single move. A change is kept only if both affected members end
    /// up within the tolerance, or the higher of their excesses decreases.
    pub fn prune(&mut self, state: &mut State<'_>) {
        let mark = state.journal.len();
        self.revert_moves(state);
        self.touch_since(state, mark);
    }

    fn revert_moves(&self, state: &mut State<'_>) {
        let p = state.p;
        let mut displaced: Vec<u32> =
            (0..p.instances.len() as u32).filter(|i| state.at[*i as usize] != p.start[*i as usize]).collect();
        displaced.sort_by_key(|i| (std::cmp::Reverse(p.cost[*i as usize]), *i));
        for i in &displaced {
            let (at, home) = (state.at[*i as usize], p.start[*i as usize]);
            if at != home && state.can_move(*i, home) && state.pairs_change(*i, home) <= (0, 0) {
                let demand = p.demand_of(*i as usize);
                let after = (
                    state.excess_with(at as usize, Some(demand), None),
                    state.excess_with(home as usize, None, Some(demand)),
                );
                if self.no_worse(state, (at, home), after) {
                    state.move_to(*i, home);
                }
            }
        }
        let mut came: Vec<Vec<u32>> = vec![Vec::new(); p.members.len()];
        for i in &displaced {
            came[state.at[*i as usize] as usize].push(*i);
        }
        for j in displaced {
            let (at, home) = (state.at[j as usize], p.start[j as usize]);
            if at == home || p.fixed[j as usize].is_some() || !p.is_eligible(j as usize, home as usize) {
                continue;
            }
            // Instance `j` moved from `home` to `at`. If another instance `i` moved onto `home`, send `i` to `at`
            // instead and return `j` to `home`.
            let substitute = came[home as usize]
                .iter()
                .copied()
                .take(WINDOW)
                .find(|i| state.at[*i as usize] == home && self.can_substitute(state, *i, j));
            if let Some(i) = substitute {
                let first = if state.can_move(i, at) { (i, at, j, home) } else { (j, home, i, at) };
                state.move_to(first.0, first.1);
                state.move_to(first.2, first.3);
            }
        }
    }

    /// Returns true if `i` can take the place of `j`, so that `j` can return to its initial member.
    fn can_substitute(&self, state: &State<'_>, i: u32, j: u32) -> bool {
        let p = state.p;
        let (home, at) = (state.at[i as usize], state.at[j as usize]);
        let (out, back) = (p.demand_of(i as usize), p.demand_of(j as usize));
        if p.start[i as usize] == at || !state.is_allowed(i, at) || !self.can_swap(state, home, i, at, j) {
            return false;
        }
        let after = (
            state.excess_with(home as usize, Some(out), Some(back)),
            state.excess_with(at as usize, Some(back), Some(out)),
        );
        self.no_worse(state, (home, at), after)
    }

    /// Returns true if both excesses in `after` are within the tolerance, or if the larger of them is below the larger
    /// of the two members' current excesses.
    fn no_worse(&self, state: &State<'_>, members: (u32, u32), after: (f64, f64)) -> bool {
        let clip = |over: f64| over.max(self.goal);
        let now = clip(state.excess[members.0 as usize]).max(clip(state.excess[members.1 as usize]));
        let then = clip(after.0).max(clip(after.1));
        then <= self.goal || then < now
    }
}
