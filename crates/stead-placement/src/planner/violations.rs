//! Finds the violations in a placement and explains why each one remains.
//!
//! This module also proves that a violation cannot be repaired, in the cases where that needs no search. Searching for
//! repairs is left to [`super::repair`].

use crate::{
    model::{
        explain, problem,
        problem::{Problem, UNTRACKED},
        state::State,
    },
    plan::{Refusal, Verdict, Violation},
    planner::repair::is_misplaced,
    policy::GroupMode,
    settings::InstanceSettings,
};

/// Identifies a violation by the indices of its instance, member, resource or group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ViolationId {
    /// An instance is on a member that it must leave.
    Misplaced(u32),
    /// A member is overcommitted on a resource.
    Overload(u32, u32),
    /// A strict group is not placed as required. Either instances of a spread group share a member, or instances of a
    /// compact group are on different members.
    Group(u32),
    /// Instances share a failure domain although their group requires separate domains.
    Domains(u32),
}

/// Returns all violations of a placement, sorted.
pub fn find_violations(state: &State<'_>) -> Vec<ViolationId> {
    let p = state.p;
    let misplaced =
        (0..p.instances.len()).filter(|i| is_misplaced(state, *i)).map(|i| ViolationId::Misplaced(i as u32));
    let width = p.width();
    let overloads = (0..state.used.len())
        .filter(|at| state.used[*at] > p.usable[*at])
        .map(|at| ViolationId::Overload((at / width) as u32, (at % width) as u32));
    let strict = |g: &usize| p.groups[*g].strength == crate::policy::GroupStrength::Strict;
    let groups = (0..p.groups.len())
        .filter(|g| strict(g) && state.violating_pairs(*g as u32).member > 0)
        .map(|g| ViolationId::Group(g as u32));
    let domains = (0..p.groups.len())
        .filter(|g| p.groups[*g].strictly_across_domains() && state.violating_pairs(*g as u32).domain > 0)
        .map(|g| ViolationId::Domains(g as u32));
    misplaced.chain(overloads).chain(groups).chain(domains).collect()
}

impl ViolationId {
    /// Returns the size of the violation, for comparing placements.
    pub fn amount(self, state: &State<'_>) -> u64 {
        match self {
            Self::Misplaced(_) => 1,
            Self::Overload(m, r) => {
                let at = m as usize * state.p.width() + r as usize;
                state.used[at].saturating_sub(state.p.usable[at])
            }
            Self::Group(g) => state.violating_pairs(g).member,
            Self::Domains(g) => state.violating_pairs(g).domain,
        }
    }

    /// Converts to the public [`Violation`], which uses names instead of indices.
    pub fn violation(self, state: &State<'_>) -> Violation {
        let p = state.p;
        match self {
            Self::Misplaced(i) => {
                let workload = &p.instances[i as usize].workload;
                let member = p.members[state.at[i as usize] as usize];
                Violation::Misplaced {
                    instance: workload.id.clone(),
                    member: member.name.clone(),
                    why: problem::filter_reasons(
                        p.policy,
                        member,
                        workload,
                        &InstanceSettings::of(workload).roles,
                    ),
                }
            }
            Self::Overload(m, r) => {
                let at = m as usize * p.width() + r as usize;
                Violation::Overload {
                    member: p.members[m as usize].name.clone(),
                    resource: p.resources[r as usize].clone(),
                    promised: state.used[at],
                    usable: p.usable[at],
                }
            }
            Self::Group(g) => {
                let group = &p.groups[g as usize];
                Violation::Group { group: group.id.clone(), mode: group.mode, pairs: self.amount(state) }
            }
            Self::Domains(g) => {
                Violation::Domains { group: p.groups[g as usize].id.clone(), pairs: self.amount(state) }
            }
        }
    }

    /// Explains why the violation remains. `proof` is the result of the exhaustive search, if one ran.
    pub fn refusal(self, state: &State<'_>, proof: Option<Verdict>) -> Refusal {
        let (verdict, why) = match self.impossibility_proof(state) {
            Some(why) => (Verdict::Impossible, why),
            None => (proof.unwrap_or(Verdict::NotFound), self.hint(state)),
        };
        Refusal { violation: self.violation(state), verdict, why }
    }

    /// Returns the reason the violation can never be repaired, if that is provable without a search.
    fn impossibility_proof(self, state: &State<'_>) -> Option<String> {
        let p = state.p;
        match self {
            Self::Misplaced(i) => {
                if let Some(fixed) = &p.fixed[i as usize] {
                    return Some(match fixed {
                        crate::plan::ImmovableReason::NowhereElse => {
                            explain::no_eligible_member(p, i as usize)
                        }
                        fixed => fixed.to_string(),
                    });
                }
                let eligible = &p.classes[p.class[i as usize] as usize].eligible;
                let full = eligible.iter().all(|m| !fits(state, m, p.demand_of(i as usize)));
                full.then(|| explain::no_capacity(state, i as usize, true))
            }
            Self::Overload(m, r) => {
                let at = m as usize * p.width() + r as usize;
                let (resource, immovable) = (&p.resources[r as usize], state.shares.immovable[at]);
                if immovable > p.usable[at] {
                    return Some(format!(
                        "instances that cannot be moved already use {}",
                        resource.show(immovable)
                    ));
                }
                let stuck = stuck(state, m);
                let kept: u64 = stuck.iter().map(|i| p.demand_of(*i)[r as usize]).sum();
                if let Some(largest) = stuck.iter().max_by_key(|i| p.demand_of(**i)[r as usize])
                    && immovable.saturating_add(kept) > p.usable[at]
                {
                    return Some(format!(
                        "{} cannot be moved: {}",
                        p.instances[*largest].workload.id,
                        explain::no_capacity(state, *largest, true)
                    ));
                }
                let excess = state.used[at] - p.usable[at];
                // A member that was overloaded initially may stay equally overloaded, so treat its initial usage as its
                // capacity.
                let begin = initial_usage(p, r);
                let free: u128 = (0..p.members.len())
                    .filter(|other| *other != m as usize)
                    .map(|other| (other * p.width() + r as usize, begin[other]))
                    .map(|(at, begin)| match p.usable[at] {
                        UNTRACKED => u128::from(u64::MAX),
                        usable => usable.max(begin).saturating_sub(state.used[at]).into(),
                    })
                    .sum();
                (u128::from(excess) > free).then(|| {
                    let free = u64::try_from(free).unwrap_or(u64::MAX);
                    format!(
                        "{} must be moved off this member, but the other members have only {} free in total",
                        resource.show(excess),
                        resource.show(free)
                    )
                })
            }
            Self::Group(g) => group_impossible(state, g),
            Self::Domains(g) => domains_impossible(state, g),
        }
    }

    /// Describes what prevents the violation from being repaired in the current placement.
    fn hint(self, state: &State<'_>) -> String {
        match self {
            Self::Misplaced(i) => explain::no_capacity(state, i as usize, false),
            Self::Overload(m, r) => {
                let p = state.p;
                let at = m as usize * p.width() + r as usize;
                let resource = &p.resources[r as usize];
                let most = (0..p.members.len())
                    .filter(|other| *other != m as usize && p.receives[*other])
                    .map(|other| (explain::free(state, other, r as usize), other))
                    .max_by_key(|(free, other)| (*free, std::cmp::Reverse(*other)));
                let excess = resource.show(state.used[at] - p.usable[at]);
                match most {
                    None => format!(
                        "{excess} must be moved off this member, but no other member accepts instances"
                    ),
                    Some((free, other)) => format!(
                        "{excess} must be moved off this member, but no other member has more than {} free (on {})",
                        resource.show(free),
                        p.members[other].name
                    ),
                }
            }
            Self::Group(g) => {
                let group = &state.p.groups[g as usize];
                let conflicting = group.instances.iter().find(|i| {
                    group.mode == GroupMode::Compact || state.count_on_member(g, state.at[**i as usize]) > 1
                });
                match (group.mode, conflicting) {
                    (GroupMode::Spread, Some(i)) => explain::no_capacity(state, *i as usize, false),
                    _ => "no member has enough capacity for the entire group".to_owned(),
                }
            }
            Self::Domains(g) => {
                let group = &state.p.groups[g as usize];
                let near = |i: &&u32| {
                    let at = state.at[**i as usize] as usize;
                    state.p.fixed[**i as usize].is_none() && state.count_in_domain(g, state.p.domain[at]) > 1
                };
                let near = group.instances.iter().find(near);
                near.map_or_else(String::new, |i| explain::no_capacity(state, *i as usize, false))
            }
        }
    }
}

/// Returns the amount of resource `r` committed on each member in the initial placement.
fn initial_usage(p: &Problem<'_>, r: u32) -> Vec<u64> {
    let mut committed = vec![0; p.members.len()];
    for (i, m) in p.start.iter().enumerate() {
        committed[*m as usize] += p.demand_of(i)[r as usize];
    }
    committed
}

/// Returns true if the member could hold `demand` once all movable instances had been moved off the member.
fn fits(state: &State<'_>, m: usize, demand: &[u64]) -> bool {
    let base = m * state.p.width();
    demand.iter().enumerate().all(|(r, d)| {
        *d == 0 || state.shares.immovable[base + r].saturating_add(*d) <= state.p.usable[base + r]
    })
}

/// Returns the movable instances that started on member `m` but are too large for every other member.
fn stuck(state: &State<'_>, m: u32) -> Vec<usize> {
    let p = state.p;
    (0..p.instances.len())
        .filter(|i| p.start[*i] == m && state.at[*i] == m && p.fixed[*i].is_none())
        .filter(|i| {
            let eligible = &p.classes[p.class[*i] as usize].eligible;
            eligible.iter().all(|other| other == m as usize || !fits(state, other, p.demand_of(*i)))
        })
        .collect()
}

/// Returns the members on which an instance can end up: its eligible members, its current member and its initial
/// member.
fn possible_members<'a>(state: &'a State<'_>, i: u32) -> impl Iterator<Item = usize> + 'a {
    let p = state.p;
    let there = [state.at[i as usize] as usize, p.start[i as usize] as usize];
    let movable = p.fixed[i as usize].is_none();
    (0..p.members.len()).filter(move |m| there.contains(m) || (movable && p.is_eligible(i as usize, *m)))
}

/// Returns the reason a group cannot be spread across failure domains, if there is one.
fn domains_impossible(state: &State<'_>, g: u32) -> Option<String> {
    let p = state.p;
    let instances = &p.groups[g as usize].instances;
    let mut held: Vec<u32> = instances
        .iter()
        .filter(|i| p.fixed[**i as usize].is_some())
        .map(|i| p.domain[state.at[*i as usize] as usize])
        .collect();
    held.sort_unstable();
    if held.windows(2).any(|w| w[0] == w[1]) {
        return Some("two of the group's instances share a failure domain and cannot be moved".to_owned());
    }
    let domains: std::collections::BTreeSet<u32> =
        instances.iter().flat_map(|i| possible_members(state, *i)).map(|m| p.domain[m]).collect();
    (domains.len() < instances.len()).then(|| {
        format!(
            "the group has {} instances, but its eligible members span only {} failure domains",
            instances.len(),
            domains.len()
        )
    })
}

fn group_impossible(state: &State<'_>, g: u32) -> Option<String> {
    let p = state.p;
    let group = &p.groups[g as usize];
    let fixed = || group.instances.iter().filter(|i| p.fixed[**i as usize].is_some());
    let is_there = |i: u32, m: usize| [state.at[i as usize], p.start[i as usize]].contains(&(m as u32));
    let places = |i: u32| possible_members(state, i);
    match group.mode {
        GroupMode::Spread => {
            let mut held: Vec<u32> = fixed().map(|i| state.at[*i as usize]).collect();
            held.sort_unstable();
            if let Some(twice) = held.windows(2).find(|w| w[0] == w[1]) {
                return Some(format!(
                    "two of the group's instances are on {} and cannot be moved",
                    p.members[twice[0] as usize].name
                ));
            }
            let mut anywhere: Vec<usize> = group.instances.iter().flat_map(|i| places(*i)).collect();
            anywhere.sort_unstable();
            anywhere.dedup();
            (anywhere.len() < group.instances.len()).then(|| {
                format!(
                    "the group has {} instances but only {} eligible members",
                    group.instances.len(),
                    anywhere.len()
                )
            })
        }
        GroupMode::Compact => {
            let mut demand = vec![0u64; p.width()];
            for i in group.instances.iter().filter(|i| p.fixed[**i as usize].is_none()) {
                demand.iter_mut().zip(p.demand_of(*i as usize)).for_each(|(sum, d)| *sum += d);
            }
            let shared: Vec<usize> = (0..p.members.len())
                .filter(|m| group.instances.iter().all(|i| places(*i).any(|at| at == *m)))
                .collect();
            if shared.is_empty() {
                return Some("no member is eligible for all of the group's instances".to_owned());
            }
            // Instances that are already on the member need no extra capacity, even if it is overloaded.
            let holds = |m: &usize| {
                let mut needed = demand.clone();
                for i in group.instances.iter().filter(|i| is_there(**i, *m)) {
                    if p.fixed[*i as usize].is_none() {
                        needed.iter_mut().zip(p.demand_of(*i as usize)).for_each(|(sum, d)| *sum -= d);
                    }
                }
                fits(state, *m, &needed)
            };
            (!shared.iter().any(holds)).then(|| {
                format!(
                    "no member has enough capacity for the entire group, which needs {}",
                    explain::amounts(p, &demand)
                )
            })
        }
    }
}
