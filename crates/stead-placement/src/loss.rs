//! Checks whether the instances of each member, and of each failure domain, would fit on the other members.
//!
//! As in a failover, no other instance moves to make room.

use crate::{
    model::{fair_share::FairShares, problem::Problem, state::State},
    place::{Arrival, Batch},
    plan::ImmovableReason,
    policy::Policy,
    resource::Resource,
    settings::InstanceSettings,
    snapshot::{InstanceId, MemberName, MemberState, Snapshot, SnapshotError},
};
use serde::Serialize;
use std::collections::BTreeMap;

/// The effort of all searches together, as the number of members that they consider. In a large cluster, each search is
/// therefore little more than a greedy pass.
const SEARCH_EFFORT: usize = 300_000;

/// What happens to the instances if a member or a failure domain is lost.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Loss {
    /// The failure domain, or `None` for the loss of one member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The lost members.
    pub members: Vec<MemberName>,
    /// The instances for which no capacity was found.
    pub without_room: Vec<InstanceId>,
    /// How much those instances need of each resource that the other members lack.
    pub missing: Vec<Shortage>,
    /// The instances that may not run on any other member, however much room it has.
    pub tied: Vec<InstanceId>,
}

/// An amount that is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Shortage {
    /// What is missing.
    pub resource: Resource,
    /// The amount, in the resource's unit.
    pub amount: u64,
}

/// Returns the loss of each member that is not offline, and then that of each failure domain, if there are several. An
/// evacuated member is included, because it still holds the database.
///
/// # Errors
/// Fails if the snapshot is inconsistent.
pub fn losses(snapshot: &Snapshot, policy: &Policy) -> Result<Vec<Loss>, SnapshotError> {
    snapshot.check()?;
    let p = Problem::new(snapshot, policy);
    let shares = FairShares::new(&p);
    let state = State::new(&p, &shares, &p.start);
    let present =
        Vec::from_iter((0..p.members.len()).filter(|m| p.members[*m].state != MemberState::Offline));
    let mut domains: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for m in &present {
        if let Some(domain) = policy.domain_of(p.members[*m]) {
            domains.entry(domain).or_default().push(*m);
        }
    }
    domains.retain(|_, members| members.len() < present.len());
    let steps = SEARCH_EFFORT / ((present.len() + domains.len()) * present.len()).max(1);
    let of_members = present.iter().map(|m| loss(&state, &[*m], steps as u32));
    let of_domains = domains.iter().map(|(domain, lost)| Loss {
        domain: Some((*domain).to_owned()),
        ..loss(&state, lost, steps as u32)
    });
    Ok(of_members.chain(of_domains).collect())
}

fn loss(state: &State<'_>, lost: &[usize], max_steps: u32) -> Loss {
    use ImmovableReason::{CannotMigrate, Pinned, PinnedBySetting, StopsInPlace};
    let p = state.p;
    let mut loss =
        Loss { members: lost.iter().map(|m| p.members[*m].name.clone()).collect(), ..Loss::default() };
    let mut arrivals = Vec::new();
    for i in lost.iter().flat_map(|m| &state.on[*m]).map(|i| *i as usize) {
        let workload = &p.instances[i].workload;
        if matches!(p.fixed[i], Some(Pinned | PinnedBySetting | CannotMigrate | StopsInPlace)) {
            loss.tied.push(workload.id.clone());
            continue;
        }
        arrivals.push(Arrival {
            workload,
            settings: InstanceSettings::of(workload),
            demand: p.demand_of(i).to_vec(),
            eligible: p.classes[p.class[i] as usize].eligible.clone(),
        });
    }
    let mut batch = Batch::new(state, arrivals, lost);
    let assignment = batch.assign(max_steps);
    let mut missing = vec![0; p.width()];
    for (instances, short) in batch.unassigned(&assignment) {
        let list = if short.is_empty() { &mut loss.tied } else { &mut loss.without_room };
        list.extend(instances.into_iter().cloned());
        missing.iter_mut().zip(short).for_each(|(sum, amount)| *sum += amount);
    }
    let shortages = p.resources.iter().cloned().zip(missing).filter(|(_, amount)| *amount > 0);
    loss.missing = shortages.map(|(resource, amount)| Shortage { resource, amount }).collect();
    loss.tied.sort_unstable();
    loss.without_room.sort_unstable();
    loss
}
