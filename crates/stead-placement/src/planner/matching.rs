//! Finds the items whose sizes allow a move or swap between two members. Planning spends most of its time here, so the
//! data is laid out for fast comparison.
//!
//! The caller checks eligibility and group rules.

use crate::{
    model::state::State,
    planner::item::{Item, Items},
};

/// The number of resources compared in one vectorised operation.
const LANES: usize = 4;
/// Holds one value each for up to four resources. Unused lanes have zero demand and do not affect results.
type Lanes = [f64; LANES];

/// A comparison margin that is much smaller than one unit (1 MiB or 1 millicore) and much larger than rounding error.
const SLACK: f64 = 1e-3;

fn lanes(values: impl IntoIterator<Item = f64>, rest: f64, to: &mut Vec<Lanes>) {
    let mut values = values.into_iter().peekable();
    while values.peek().is_some() {
        to.push(std::array::from_fn(|_| values.next().unwrap_or(rest)));
    }
}

/// Models a member's excess as a linear function of the amount committed. For each resource, it holds the increase per
/// committed unit and the current excess.
#[derive(Debug, Default)]
struct Slopes {
    slope: Vec<Lanes>,
    over: Vec<Lanes>,
}

impl Slopes {
    /// Loads the values for member `m`.
    fn set(&mut self, state: &State<'_>, m: u32) {
        self.slope.clear();
        self.over.clear();
        lanes(state.slopes(m).map(|(slope, _)| slope), 0.0, &mut self.slope);
        lanes(state.slopes(m).map(|(_, over)| over), f64::NEG_INFINITY, &mut self.over);
    }

    /// Returns the excess after adding `times` × `demand`.
    fn excess_with(&self, times: f64, demand: &[Lanes]) -> f64 {
        let mut most = [f64::NEG_INFINITY; LANES];
        for ((slope, over), demand) in self.slope.iter().zip(&self.over).zip(demand) {
            for r in 0..LANES {
                most[r] = most[r].max(over[r] + times * demand[r] * slope[r]);
            }
        }
        most.into_iter().fold(f64::NEG_INFINITY, f64::max)
    }

    /// Returns the excess after a swap. If `sign` is -1, the demand `out` leaves the member and `back` arrives. If it
    /// is +1, `out` arrives and `back` leaves.
    fn excess_after(&self, sign: f64, out: &[Lanes], back: &[Lanes]) -> f64 {
        let mut most = f64::NEG_INFINITY;
        for (c, (out, back)) in out.iter().zip(back).enumerate() {
            for r in 0..LANES {
                most = most.max(self.over[c][r] + sign * (out[r] - back[r]) * self.slope[c][r]);
            }
        }
        most
    }
}

/// The movable items on one member, indexed by demand.
#[derive(Debug, Default)]
pub struct ItemTable {
    items: Vec<Item>,
    /// Each item's demand, as `chunks` consecutive entries.
    demand: Vec<Lanes>,
    chunks: usize,
    /// `least` and `most` hold the minimum and maximum demand over all items.
    least: Vec<Lanes>,
    most: Vec<Lanes>,
    /// For each lane, `(demand, index)` pairs sorted by demand.
    sorted: Vec<(f64, u32)>,
}

impl ItemTable {
    /// Collects up to `limit` movable items from member `m`, highest index first.
    pub fn new(state: &State<'_>, items: &Items, m: u32, limit: usize) -> Self {
        let found = items.on(state, m, limit);
        let chunks = state.p.width().div_ceil(LANES);
        let mut demand = Vec::with_capacity(found.len() * chunks);
        for item in &found {
            lanes(items.demand(state.p, *item).iter().map(|d| *d as f64), 0.0, &mut demand);
        }
        let mut table = Self {
            items: Vec::new(),
            demand,
            chunks,
            least: Vec::new(),
            most: Vec::new(),
            sorted: Vec::new(),
        };
        for c in 0..chunks {
            let ends = |start: f64, which: fn(f64, f64) -> f64| -> Lanes {
                let column = table.demand.iter().skip(c).step_by(chunks);
                column.fold([start; LANES], |ends, d| std::array::from_fn(|r| which(ends[r], d[r])))
            };
            let (least, most) = (ends(f64::INFINITY, f64::min), ends(f64::NEG_INFINITY, f64::max));
            table.least.push(least);
            table.most.push(most);
            for r in 0..LANES {
                let begin = table.sorted.len();
                let column = table.demand.iter().skip(c).step_by(chunks).zip(0..);
                table.sorted.extend(column.map(|(d, n)| (d[r], n)));
                table.sorted[begin..].sort_unstable_by(|a, b| a.0.total_cmp(&b.0));
            }
        }
        table.items = found;
        table
    }

    /// Iterates over the items and their demands.
    fn items(&self) -> impl Iterator<Item = (Item, &[Lanes])> {
        self.items.iter().copied().zip(self.demand.chunks_exact(self.chunks.max(1)))
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns the `(demand, index)` pairs whose demand for `resource` is between `least` and `most`.
    fn in_range(&self, resource: usize, least: f64, most: f64) -> &[(f64, u32)] {
        let all = &self.sorted[resource * self.len()..][..self.len()];
        let begin = all.partition_point(|(amount, _)| *amount < least);
        let end = all[begin..].partition_point(|(amount, _)| *amount <= most);
        &all[begin..][..end]
    }

    fn demand_of(&self, n: u32) -> &[Lanes] {
        &self.demand[n as usize * self.chunks..][..self.chunks]
    }
}

/// The items whose removal would bring a member's excess down to `threshold` or below.
#[derive(Debug)]
pub struct Leaving<'a> {
    /// Each item, the member's excess without it, and its demand.
    items: Vec<(Item, f64, &'a [Lanes])>,
    /// The minimum demand of these items, per resource.
    least: Vec<Lanes>,
    here: Slopes,
    /// The highest acceptable excess.
    threshold: f64,
}

impl<'a> Leaving<'a> {
    /// Selects the qualifying items among the first `limit` items of member `m`.
    pub fn new(state: &State<'_>, m: u32, table: &'a ItemTable, limit: usize, threshold: f64) -> Self {
        let mut here = Slopes::default();
        here.set(state, m);
        let mut least = vec![[f64::INFINITY; LANES]; table.chunks];
        let mut items = Vec::new();
        for (item, out) in table.items().take(limit) {
            let left = here.excess_with(-1.0, out);
            if left <= threshold {
                for (least, out) in least.iter_mut().zip(out) {
                    *least = std::array::from_fn(|r| least[r].min(out[r]));
                }
                items.push((item, left, out));
            }
        }
        Self { items, least, here, threshold }
    }
}

/// Finds moves and swaps that keep both members' excesses within the threshold. One matcher is reused across searches,
/// because allocating its buffers costs more than a search does.
#[derive(Debug, Default)]
pub struct Matcher {
    there: Slopes,
    /// `least` and `most` are the lower and upper bounds on the incoming demand minus the outgoing demand.
    least: Vec<Lanes>,
    most: Vec<Lanes>,
}

impl Matcher {
    /// Calls `found` for each item that fits on member `to` without a swap. The callback also receives the larger of
    /// the two members' excesses after the move.
    pub fn singles(
        &mut self,
        state: &State<'_>,
        leaving: &Leaving<'_>,
        to: u32,
        mut found: impl FnMut(Item, f64),
    ) {
        self.there.set(state, to);
        if self.there.excess_with(1.0, &leaving.least) > leaving.threshold {
            return;
        }
        for (item, left, out) in &leaving.items {
            let over = left.max(self.there.excess_with(1.0, out));
            if over <= leaving.threshold {
                found(*item, over);
            }
        }
    }

    /// Calls `found` for each swap that fits. The callback receives the outgoing item, the incoming item, and the
    /// larger of the two members' excesses after the swap. If it returns false, the remaining swaps for that outgoing
    /// item are skipped.
    pub fn pairs(
        &mut self,
        state: &State<'_>,
        leaving: &Leaving<'_>,
        to: u32,
        theirs: &ItemTable,
        mut found: impl FnMut(Item, Item, f64) -> bool,
    ) {
        let (here, threshold) = (&leaving.here, leaving.threshold);
        self.there.set(state, to);
        self.least.clear();
        self.most.clear();
        let (mut possible, mut narrow) = (true, (f64::INFINITY, 0));
        for c in 0..theirs.chunks {
            let (a, b) = ((&here.slope[c], &here.over[c]), (&self.there.slope[c], &self.there.over[c]));
            let least: Lanes = std::array::from_fn(|r| (b.1[r] - threshold) / b.0[r] - SLACK);
            let most: Lanes = std::array::from_fn(|r| (threshold - a.1[r]) / a.0[r] + SLACK);
            for r in 0..LANES {
                possible &= least[r] <= most[r];
                let part = (most[r] - least[r]) / (theirs.most[c][r] - theirs.least[c][r]);
                if part < narrow.0 {
                    narrow = (part, c * LANES + r);
                }
            }
            self.least.push(least);
            self.most.push(most);
        }
        if !possible || theirs.len() == 0 {
            return;
        }
        let narrow = narrow.1;
        let margin = (self.least[narrow / LANES][narrow % LANES], self.most[narrow / LANES][narrow % LANES]);
        for (item, _, out) in &leaving.items {
            if self.outside(out, &theirs.most, &theirs.least) {
                continue;
            }
            let amount = out[narrow / LANES][narrow % LANES];
            for (_, n) in theirs.in_range(narrow, amount + margin.0, amount + margin.1) {
                let back = theirs.demand_of(*n);
                if self.outside(out, back, back) {
                    continue;
                }
                let over = here.excess_after(-1.0, out, back).max(self.there.excess_after(1.0, out, back));
                if over <= threshold && !found(*item, theirs.items[*n as usize], over) {
                    break;
                }
            }
        }
    }

    /// Returns true if the outgoing demand `out` cannot be swapped for any incoming demand between `least` and `most`.
    fn outside(&self, out: &[Lanes], most: &[Lanes], least: &[Lanes]) -> bool {
        let mut outside = false;
        for (c, out) in out.iter().enumerate() {
            for r in 0..LANES {
                outside |= most[c][r] < out[r] + self.least[c][r];
                outside |= least[c][r] > out[r] + self.most[c][r];
            }
        }
        outside
    }
}
