//! Builds the messages that explain why no member can accept an instance, with the relevant names and amounts.

use crate::{
    model::{
        problem,
        problem::{Problem, UNTRACKED},
        state::State,
    },
    plan::FilterReason,
    resource::Resource,
    settings::InstanceSettings,
};
use std::collections::BTreeMap;

/// Maximum number of members to name in a message. Any others are only counted.
const NAMED: usize = 3;

/// Returns the free amount of resource `r` on member `m`.
pub fn free(state: &State<'_>, m: usize, r: usize) -> u64 {
    let at = m * state.p.width() + r;
    match state.p.usable[at] {
        UNTRACKED => UNTRACKED,
        usable => usable.saturating_sub(state.used[at]),
    }
}

/// Formats a demand, such as `4 GiB of memory and 2 CPUs`.
pub fn amounts(p: &Problem<'_>, demand: &[u64]) -> String {
    let parts: Vec<String> = demand
        .iter()
        .zip(&p.resources)
        .filter(|(d, _)| **d > 0)
        .map(|(d, r)| match r {
            Resource::Cpu => r.show(*d),
            r => format!("{} of {r}", r.show(*d)),
        })
        .collect();
    if parts.is_empty() { "nothing".to_owned() } else { parts.join(" and ") }
}

/// Explains why no member has capacity for instance `i`. The text names the scarcest resource, and the member with the
/// largest free amount of that resource. If `immovable` is set, only immovable instances count as load.
pub fn no_capacity(state: &State<'_>, i: usize, immovable: bool) -> String {
    let p = state.p;
    let eligible: Vec<usize> = p.classes[p.class[i] as usize].eligible.iter().collect();
    let at = state.at[i] as usize;
    let free = |m: usize, r: usize| match immovable {
        true => match p.usable[m * p.width() + r] {
            UNTRACKED => UNTRACKED,
            usable => usable.saturating_sub(state.shares.immovable[m * p.width() + r]),
        },
        false => free(state, m, r),
    };
    shortage(p, &eligible.into_iter().filter(|m| *m != at).collect::<Vec<_>>(), p.demand_of(i), &free)
        .unwrap_or_else(|| {
            "every member with enough capacity is ruled out by the instance's group, or by other instances \
             that would have to move first"
                .to_owned()
        })
        + if immovable { ", even if all movable instances were moved away" } else { "" }
        + &ineligible_members(p, i)
}

/// Describes the resource that `members` lack, and names the member with the largest free amount of that resource.
/// Returns `None` if any member has enough of every resource.
pub fn shortage(
    p: &Problem<'_>,
    members: &[usize],
    demand: &[u64],
    free: &dyn Fn(usize, usize) -> u64,
) -> Option<String> {
    let without: Vec<usize> = members
        .iter()
        .copied()
        .filter(|m| demand.iter().enumerate().any(|(r, d)| *d > 0 && free(*m, r) < *d))
        .collect();
    if without.len() < members.len() || members.is_empty() {
        return None;
    }
    // Pick the resource that is short on the largest number of members. Ties go to the first resource.
    let (r, _) = (0..p.width())
        .map(|r| (r, without.iter().filter(|m| demand[r] > 0 && free(**m, r) < demand[r]).count()))
        .max_by_key(|(r, n)| (*n, std::cmp::Reverse(*r)))?;
    let (most, m) =
        members.iter().map(|m| (free(*m, r), *m)).max_by_key(|(f, m)| (*f, std::cmp::Reverse(*m)))?;
    let resource = &p.resources[r];
    let of = if *resource == Resource::Cpu { String::new() } else { format!(" of {resource}") };
    Some(match most >= demand[r] {
        false => format!(
            "no member has {}{of} free: the most available is {}, on {}",
            resource.show(demand[r]),
            resource.show(most),
            p.members[m].name
        ),
        true => format!(
            "no single member has {} free: the members with {}{of} free lack another resource",
            amounts(p, demand),
            resource.show(demand[r])
        ),
    })
}

/// Explains why no other member is eligible for instance `i`.
pub fn no_eligible_member(p: &Problem<'_>, i: usize) -> String {
    format!("no other member is eligible for the instance{}", ineligible_members(p, i))
}

/// Lists the members that are not eligible for instance `i`, grouped by reason.
fn ineligible_members(p: &Problem<'_>, i: usize) -> String {
    let workload = &p.instances[i].workload;
    let roles = InstanceSettings::of(workload).roles;
    let mut reasons: BTreeMap<FilterReason, Vec<&str>> = BTreeMap::new();
    for (m, member) in p.members.iter().enumerate() {
        if m != p.start[i] as usize {
            let first = problem::filter_reasons(p.policy, member, workload, &roles).into_iter().next();
            if let Some(reason) = first.or_else(|| problem::unschedulable_reason(member, workload)) {
                reasons.entry(reason).or_default().push(&member.name.0);
            }
        }
    }
    format_filter_reasons(&reasons)
}

/// Formats members by reason, such as `; n1, n2, n3 and 7 more: has no pool fast; n4: is offline`.
pub fn format_filter_reasons(reasons: &BTreeMap<FilterReason, Vec<&str>>) -> String {
    reasons
        .iter()
        .map(|(reason, names)| {
            let named = names[..names.len().min(NAMED)].join(", ");
            match names.len().checked_sub(NAMED).filter(|n| *n > 0) {
                None => format!("; {named}: {reason}"),
                Some(more) => format!("; {named} and {more} more: {reason}"),
            }
        })
        .collect()
}
