//! Chooses members for a batch of new instances, using the same rules as the planner.
//!
//! Existing instances are never moved to free up capacity.

use crate::{
    model::{
        explain,
        fair_share::{FairShares, utilisation_ppm},
        problem,
        problem::{MemberSet, Problem, UNTRACKED},
        state::{PairsChange, State},
    },
    plan::{FilterReason, Finding, Verdict},
    policy::{GroupMode, GroupStrength, Policy},
    resource::Resource,
    settings::{GroupId, InstanceSettings},
    snapshot::{Amounts, InstanceId, MemberName, Snapshot, SnapshotError, Workload},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

/// Maximum number of steps for the exhaustive search, which runs when the greedy pass cannot place every instance. This
/// many steps take about a second at most.
const MAX_SEARCH_STEPS: u32 = 300_000;

/// The exhaustive search is skipped if the batch has more than this many [`Unit`]s. It would run out of steps before it
/// backtracked to its first few choices.
const MAX_SEARCH_UNITS: usize = 64;

/// The member chosen for a new instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placed {
    /// The new instance.
    pub instance: InstanceId,
    /// The member to create it on.
    pub member: MemberName,
    /// The weighted utilisation of that member's most used resource after the entire batch is placed, in parts per
    /// million.
    pub level_ppm: u64,
}

/// A new instance that cannot be placed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Refused {
    /// The new instance.
    pub instance: InstanceId,
    /// Distinguishes three cases: the instance cannot be placed at all, it cannot be placed together with the rest of
    /// the batch, or the search gave up.
    pub verdict: Verdict,
    /// A human-readable explanation, including the relevant amounts.
    pub why: String,
}

/// The result of placing a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// The instances that were placed, sorted by project and name.
    pub placed: Vec<Placed>,
    /// The instances that could not be placed, sorted by project and name.
    pub refused: Vec<Refused>,
    /// Warnings about invalid instance settings.
    pub findings: Vec<Finding>,
}

/// Chooses a member for each instance in `batch`.
///
/// # Errors
/// Fails if the snapshot is inconsistent, or if a new instance's name is invalid or already in use.
pub fn place(snapshot: &Snapshot, policy: &Policy, batch: &[Workload]) -> Result<Placement, SnapshotError> {
    snapshot.check()?;
    let mut names: std::collections::HashSet<&InstanceId> =
        snapshot.instances.iter().map(|i| &i.workload.id).collect();
    for w in batch {
        w.check()?;
        if !names.insert(&w.id) {
            return Err(SnapshotError::Twice { what: "instance", name: w.id.to_string() });
        }
    }
    let p = Problem::new(snapshot, policy);
    let shares = FairShares::new(&p);
    let state = State::new(&p, &shares, &p.start);
    let mut batch = Batch::new(&state, arrivals(&p, batch), &[]);
    let assignment = batch.assign(MAX_SEARCH_STEPS);
    Ok(batch.result(&assignment))
}

/// An instance that needs a member.
pub(crate) struct Arrival<'p> {
    pub workload: &'p Workload,
    pub settings: InstanceSettings,
    pub demand: Vec<u64>,
    pub eligible: MemberSet,
}

fn arrivals<'p>(p: &Problem<'p>, batch: &'p [Workload]) -> Vec<Arrival<'p>> {
    let settings: Vec<InstanceSettings> = batch.iter().map(InstanceSettings::of).collect();
    let (classes, class) = problem::classes(p.policy, &p.members, batch.iter().zip(&settings));
    let arrival = |((workload, settings), class): ((&'p Workload, InstanceSettings), u32)| {
        let commitment = p.policy.required(workload, Amounts::default());
        let demand = p.resources.iter().map(|r| match r {
            Resource::Memory => commitment.memory_mib,
            Resource::Cpu => commitment.cpu_milli,
            Resource::Disk(pool) => workload.disk_mib.get(pool).copied().unwrap_or(0),
        });
        Arrival {
            workload,
            settings,
            demand: demand.collect(),
            eligible: classes[class as usize].eligible.clone(),
        }
    };
    batch.iter().zip(settings).zip(class).map(arrival).collect()
}

/// The member of each [`Unit`], if it has one.
pub(crate) struct Assignment {
    at: Vec<Option<usize>>,
    /// Whether each unit would fit without the rest of the batch.
    fits_individually: Vec<bool>,
    /// The verdict for a unit that fits individually, and has no member.
    together: Verdict,
}

/// Instances that must be placed together: either a single instance or an entire strictly compact group.
#[derive(Debug)]
struct Unit {
    /// Indices into the batch.
    instances: Vec<usize>,
    demand: Vec<u64>,
    group: Option<usize>,
    eligible: MemberSet,
}

#[derive(Debug)]
struct GroupState {
    mode: GroupMode,
    strength: GroupStrength,
    domains: GroupStrength,
    on: BTreeMap<usize, u64>,
}

pub(crate) struct Batch<'p> {
    p: &'p Problem<'p>,
    new: Vec<&'p Workload>,
    settings_of: Vec<InstanceSettings>,
    units: Vec<Unit>,
    used: Vec<u64>,
    groups: Vec<GroupState>,
    findings: Vec<Finding>,
}

impl<'p> Batch<'p> {
    /// The members in `lost` take no instances, and their own instances do not count for any group.
    pub fn new(state: &State<'p>, mut arrivals: Vec<Arrival<'p>>, lost: &[usize]) -> Self {
        let p = state.p;
        arrivals.sort_unstable_by(|a, b| a.workload.id.cmp(&b.workload.id));
        let (mut new, mut settings_of, mut needs) = (Vec::new(), Vec::new(), Vec::new());
        for Arrival { workload, settings, demand, eligible } in arrivals {
            new.push(workload);
            settings_of.push(settings);
            needs.push((demand, eligible.without(lost)));
        }
        let mut findings = Vec::new();
        for (w, own) in new.iter().zip(&settings_of) {
            findings.extend(own.bad.iter().map(|(key, value)| Finding::BadSetting {
                instance: w.id.clone(),
                key: (*key).to_owned(),
                value: value.clone(),
            }));
        }
        let mut batch = Self {
            p,
            new,
            settings_of,
            units: Vec::new(),
            used: state.used.clone(),
            groups: Vec::new(),
            findings,
        };
        let group_of = batch.gather_groups(lost);
        batch.gather_units(&group_of, needs);
        batch
    }

    /// Collects the groups that the new instances belong to, taking existing instances into account.
    fn gather_groups(&mut self, lost: &[usize]) -> Vec<Option<usize>> {
        let mut number: HashMap<&GroupId, usize> = HashMap::new();
        let group_of: Vec<Option<usize>> = self
            .settings_of
            .iter()
            .map(|own| {
                own.group.as_ref().map(|id| {
                    let next = number.len();
                    *number.entry(id).or_insert(next)
                })
            })
            .collect();
        let mut explicit: Vec<(Option<GroupMode>, [Option<GroupStrength>; 2])> =
            vec![(None, [None; 2]); number.len()];
        let mut on: Vec<BTreeMap<usize, u64>> = vec![BTreeMap::new(); number.len()];
        let mut note = |g: usize, own: &InstanceSettings| {
            explicit[g].0 = [explicit[g].0, own.mode].into_iter().flatten().min();
            for (explicit, own) in explicit[g].1.iter_mut().zip([own.strength, own.domains]) {
                *explicit = [*explicit, own].into_iter().flatten().min();
            }
        };
        for (own, g) in self.settings_of.iter().zip(&group_of) {
            if let Some(g) = g {
                note(*g, own);
            }
        }
        for group in &self.p.groups {
            let Some(g) = number.get(&group.id) else { continue };
            for i in &group.instances {
                note(*g, &InstanceSettings::of(&self.p.instances[*i as usize].workload));
                let member = self.p.start[*i as usize] as usize;
                if !lost.contains(&member) {
                    *on[*g].entry(member).or_default() += 1;
                }
            }
        }
        let default = self.p.policy.group;
        self.groups = explicit
            .into_iter()
            .zip(on)
            .map(|((mode, [strength, domains]), on)| GroupState {
                mode: mode.unwrap_or(default.mode),
                strength: strength.unwrap_or(default.strength),
                domains: domains.unwrap_or(default.domains),
                on,
            })
            .collect();
        group_of
    }

    /// `needs` has the demand and the eligible members of each instance.
    fn gather_units(&mut self, group_of: &[Option<usize>], needs: Vec<(Vec<u64>, MemberSet)>) {
        let p = self.p;
        let mut whole: HashMap<usize, usize> = HashMap::new();
        for (n, (demand, eligible)) in needs.into_iter().enumerate() {
            let strict = |g: &usize| {
                (self.groups[*g].mode, self.groups[*g].strength)
                    == (GroupMode::Compact, GroupStrength::Strict)
            };
            if let Some(g) = group_of[n].filter(strict) {
                if let Some(unit) = whole.get(&g) {
                    let unit: &mut Unit = &mut self.units[*unit];
                    unit.instances.push(n);
                    unit.demand.iter_mut().zip(&demand).for_each(|(sum, d)| *sum += d);
                    unit.eligible = unit.eligible.intersection(&eligible);
                    continue;
                }
                whole.insert(g, self.units.len());
            }
            self.units.push(Unit { instances: vec![n], demand, group: group_of[n], eligible });
        }
        let largest: Vec<u64> = (0..p.width())
            .map(|r| (0..p.members.len()).map(|m| p.usable[m * p.width() + r]).max().unwrap_or(0))
            .collect();
        let size = |unit: &Unit| unit.demand.iter().zip(&largest).map(|(d, l)| utilisation_ppm(*d, *l)).max();
        self.units.sort_by_key(|unit| (std::cmp::Reverse(size(unit)), unit.instances[0]));
    }

    /// Returns true if the instances in `unit` can be placed on member `m` now.
    fn takes(&self, unit: &Unit, m: usize) -> bool {
        unit.eligible.contains(m) && self.has_capacity(unit, m) && self.group_allows(unit, m)
    }

    fn has_capacity(&self, unit: &Unit, m: usize) -> bool {
        let base = m * self.p.width();
        unit.demand
            .iter()
            .enumerate()
            .all(|(r, d)| *d == 0 || self.used[base + r].saturating_add(*d) <= self.p.usable[base + r])
    }

    fn group_allows(&self, unit: &Unit, m: usize) -> bool {
        let Some(group_state) = unit.group.map(|g| &self.groups[g]) else { return true };
        if (group_state.mode, group_state.domains) == (GroupMode::Spread, GroupStrength::Strict)
            && self.within(group_state, m) > 0
        {
            return false;
        }
        match (group_state.strength, group_state.mode) {
            (GroupStrength::Preferred, _) => true,
            (GroupStrength::Strict, GroupMode::Spread) => !group_state.on.contains_key(&m),
            (GroupStrength::Strict, GroupMode::Compact) => group_state.on.keys().all(|at| *at == m),
        }
    }

    /// Counts the group's instances in member `m`'s failure domain.
    fn within(&self, group_state: &GroupState, m: usize) -> u64 {
        let domain = self.p.domain[m];
        group_state.on.iter().filter(|(at, _)| self.p.domain[**at] == domain).map(|(_, n)| n).sum()
    }

    /// Scores a candidate member; lower is better. The criteria are, in order: group preference, utilisation of the
    /// most used resource, total utilisation, and member name.
    fn score(&self, unit: &Unit, m: usize) -> (PairsChange, u64, u64, usize) {
        let pairs = unit.group.map_or((0, 0), |g| {
            let group_state = &self.groups[g];
            let there = group_state.on.get(&m).copied().unwrap_or(0).cast_signed();
            match group_state.mode {
                GroupMode::Spread => (self.within(group_state, m).cast_signed(), there),
                GroupMode::Compact => (0, -there),
            }
        });
        let (scarcest, all) = self.level(unit, m);
        (pairs, scarcest, all, m)
    }

    /// Computes the weighted utilisation that each resource of member `m` would have if the instances in `unit` were
    /// placed there. Returns the highest of these values and their sum. Pools that the instances do not use are
    /// ignored.
    fn level(&self, unit: &Unit, m: usize) -> (u64, u64) {
        let (p, base) = (self.p, m * self.p.width());
        let w = p.policy.weight_percent;
        let mut level_sums = (0, 0u64);
        for (r, resource) in p.resources.iter().enumerate() {
            let weight = match resource {
                Resource::Memory => w.memory,
                Resource::Cpu => w.cpu,
                Resource::Disk(pool) if self.new[unit.instances[0]].disk_mib.contains_key(pool) => w.disk,
                Resource::Disk(_) => continue,
            };
            let usable = p.usable[base + r];
            if usable == UNTRACKED {
                continue;
            }
            let ppm = utilisation_ppm(self.used[base + r] + unit.demand[r], usable);
            let level = u64::try_from(u128::from(weight) * u128::from(ppm) / 100).unwrap_or(u64::MAX);
            level_sums = (level_sums.0.max(level), level_sums.1.saturating_add(level));
        }
        level_sums
    }

    fn put(&mut self, unit: usize, m: usize, back: bool) {
        let (width, unit) = (self.p.width(), &self.units[unit]);
        for (r, d) in unit.demand.iter().enumerate() {
            let used = &mut self.used[m * width + r];
            *used = if back { *used - d } else { *used + d };
        }
        if let Some(g) = unit.group {
            let (on, n) = (&mut self.groups[g].on, unit.instances.len() as u64);
            let there = on.entry(m).or_default();
            *there = if back { *there - n } else { *there + n };
            if *there == 0 {
                on.remove(&m);
            }
        }
    }

    /// Places as many units as it can. The search for a way to place all of them ends after `max_steps`.
    pub fn assign(&mut self, max_steps: u32) -> Assignment {
        let members = self.p.members.len();
        // Check whether each `Unit` would fit on its own, ignoring the rest of the batch.
        let fits_individually: Vec<bool> =
            self.units.iter().map(|unit| (0..members).any(|m| self.takes(unit, m))).collect();
        let placeable: Vec<usize> = (0..self.units.len()).filter(|n| fits_individually[*n]).collect();
        let mut at: Vec<Option<usize>> = vec![None; self.units.len()];
        for n in &placeable {
            let unit = &self.units[*n];
            let best = (0..members).filter(|m| self.takes(unit, *m)).min_by_key(|m| self.score(unit, *m));
            if let Some(m) = best {
                self.put(*n, m, false);
                at[*n] = Some(m);
            }
        }
        let mut verdict = Verdict::AtOdds;
        if placeable.iter().any(|n| at[*n].is_none()) {
            let greedy = at.clone();
            self.take_back(&at);
            at.fill(None);
            let mut choices = if placeable.len() <= MAX_SEARCH_UNITS { max_steps } else { 0 };
            if choices == 0 || !self.backtrack(&placeable, &mut at, &mut choices) {
                if choices == 0 {
                    verdict = Verdict::NotFound;
                }
                at = greedy;
                for (n, m) in at.iter().enumerate() {
                    if let Some(m) = m {
                        self.put(n, *m, false);
                    }
                }
            }
        }
        Assignment { at, fits_individually, together: verdict }
    }

    /// Lists the units that have no member. Each has its instances, and its demand for the resources that a member which
    /// could otherwise take it lacks. That demand is empty if no such member exists.
    pub fn unassigned(&self, assignment: &Assignment) -> Vec<(Vec<&'p InstanceId>, Vec<u64>)> {
        let describe = |unit: &Unit| {
            let allowed = Vec::from_iter(unit.eligible.iter().filter(|m| self.group_allows(unit, *m)));
            let lacks = |r: usize, demand: u64| {
                let mut cells = allowed.iter().map(|m| m * self.p.width() + r);
                cells.any(|at| self.used[at].saturating_add(demand) > self.p.usable[at])
            };
            let short = unit.demand.iter().enumerate().map(|(r, d)| if lacks(r, *d) { *d } else { 0 });
            let instances = unit.instances.iter().map(|i| &self.new[*i].id).collect();
            (instances, if allowed.is_empty() { Vec::new() } else { short.collect() })
        };
        self.units
            .iter()
            .zip(&assignment.at)
            .filter(|(_, at)| at.is_none())
            .map(|(unit, _)| describe(unit))
            .collect()
    }

    fn take_back(&mut self, at: &[Option<usize>]) {
        for (n, m) in at.iter().enumerate() {
            if let Some(m) = m {
                self.put(n, *m, true);
            }
        }
    }

    /// Places all `units` by backtracking. Returns false if that is impossible or the step budget runs out.
    fn backtrack(&mut self, units: &[usize], at: &mut [Option<usize>], choices: &mut u32) -> bool {
        let Some((first, rest)) = units.split_first() else { return true };
        let unit = &self.units[*first];
        let mut places: Vec<_> =
            (0..self.p.members.len()).filter(|m| self.takes(unit, *m)).map(|m| self.score(unit, m)).collect();
        places.sort_unstable();
        for (_, _, _, m) in places {
            if *choices == 0 {
                return false;
            }
            *choices -= 1;
            self.put(*first, m, false);
            at[*first] = Some(m);
            if self.backtrack(rest, at, choices) {
                return true;
            }
            self.put(*first, m, true);
            at[*first] = None;
        }
        false
    }

    fn result(mut self, Assignment { at, fits_individually, together }: &Assignment) -> Placement {
        let (mut placed, mut refused) = (Vec::new(), Vec::new());
        // Save the usage that includes the placed batch. If a `Unit` does not fit even on its own, its explanation uses
        // the usage without the batch instead.
        let with_batch = self.used.clone();
        for (n, unit) in self.units.iter().enumerate() {
            if let Some(m) = at[n] {
                // The member's usage already includes these instances, so pass a zero demand.
                let level_ppm = self
                    .level(
                        &Unit {
                            demand: vec![0; unit.demand.len()],
                            instances: unit.instances.clone(),
                            group: None,
                            eligible: MemberSet::default(),
                        },
                        m,
                    )
                    .0;
                placed.extend(unit.instances.iter().map(|i| Placed {
                    instance: self.new[*i].id.clone(),
                    member: self.p.members[m].name.clone(),
                    level_ppm,
                }));
            }
        }
        self.take_back(at);
        for (n, unit) in self.units.iter().enumerate() {
            if at[n].is_none() {
                let (verdict, used) = match fits_individually[n] {
                    true => (*together, &with_batch),
                    false => (Verdict::Impossible, &self.used),
                };
                let reason = self.explain(unit, used, fits_individually[n]);
                refused.extend(unit.instances.iter().map(|i| Refused {
                    instance: self.new[*i].id.clone(),
                    verdict,
                    why: reason.clone(),
                }));
            }
        }
        placed.sort_unstable_by(|a, b| a.instance.cmp(&b.instance));
        refused.sort_unstable_by(|a, b| a.instance.cmp(&b.instance));
        Placement { placed, refused, findings: self.findings }
    }

    /// Explains why no member can accept the instances in `unit`, given the committed amounts in `used`.
    fn explain(&self, unit: &Unit, used: &[u64], fits_individually: bool) -> String {
        let p = self.p;
        let (w, roles) = (self.new[unit.instances[0]], &self.settings_of[unit.instances[0]].roles);
        let mut reasons: BTreeMap<FilterReason, Vec<&str>> = BTreeMap::new();
        let mut open = Vec::new();
        for (m, member) in p.members.iter().enumerate() {
            let first = problem::filter_reasons(p.policy, member, w, roles).into_iter().next();
            match first.or_else(|| problem::unschedulable_reason(member, w)) {
                Some(reason) => reasons.entry(reason).or_default().push(&member.name.0),
                None => open.push(m),
            }
        }
        let free = |m: usize, r: usize| match p.usable[m * p.width() + r] {
            UNTRACKED => UNTRACKED,
            usable => usable.saturating_sub(used[m * p.width() + r]),
        };
        let group = unit.group.map(|g| &self.groups[g]);
        let across = group.is_some_and(|g| (g.mode, g.domains) == (GroupMode::Spread, GroupStrength::Strict));
        let strict = group.filter(|g| g.strength == GroupStrength::Strict);
        let reason = match (explain::shortage(p, &open, &unit.demand, &free), strict) {
            _ if open.is_empty() => "no member is eligible for the instance".to_owned(),
            (Some(lacking), _) => lacking,
            (None, _) if across => {
                "every failure domain with enough capacity already has an instance of the same group"
                    .to_owned()
            }
            (None, Some(GroupState { mode: GroupMode::Spread, .. })) => {
                "every member with enough capacity already has an instance of the same strictly spread group"
                    .to_owned()
            }
            (None, Some(GroupState { on, .. })) if on.len() > 1 => {
                "the instance's strictly compact group is already split across several members".to_owned()
            }
            (None, Some(_)) => {
                "the member that hosts the instance's strictly compact group does not have enough capacity"
                    .to_owned()
            }
            (None, None) => "no member has enough capacity".to_owned(),
        };
        let batch = if fits_individually { " after the rest of the batch is placed" } else { "" };
        format!("{reason}{batch}{}", explain::format_filter_reasons(&reasons))
    }
}
