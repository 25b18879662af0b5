//! Recomputes fair shares and the imbalance from the definitions in docs/concepts/placement.md, without sharing code with the
//! planner.

use super::cluster::Cluster;
use crate::{
    objective::Objective,
    resource::Resource,
    snapshot::{MemberState, Schedulable},
};
use std::collections::{BTreeMap, HashMap};

/// The fair shares of all members.
pub struct FairShares {
    /// Members that can exchange load form a balancing set. Each entry holds the mean utilisation of a member's set and
    /// the member's fair share of each resource. It is `None` for a member that is not balanced.
    shares: Vec<Option<(u128, Vec<Option<u128>>)>>,
}

/// Utilisation is expressed in parts per million.
pub const MILLION: u128 = 1_000_000;

/// An amount of load for each resource.
type Loads = Vec<u128>;

impl FairShares {
    /// Computes the fair shares from the initial placement.
    pub fn new(cluster: &Cluster<'_>, objective: Objective) -> Self {
        let (count, width) = (cluster.members.len(), cluster.resources.len());
        let receives = |m: &usize| {
            let member = cluster.members[*m];
            member.state == MemberState::Online
                && member.schedulable != Schedulable::Manual
                && !cluster.drained(*m)
                && member.roles.is_disjoint(&cluster.policy.avoid_roles)
        };
        let receiving: Vec<usize> = (0..count).filter(receives).collect();
        // An instance that can run on only one member counts as fixed load on that member. If it can run on several
        // members, they are all merged into one balancing set.
        let mut set_of: Vec<usize> = (0..count).collect();
        let mut held: Vec<Loads> = vec![vec![0; width]; count];
        let mut free: Vec<(usize, usize)> = Vec::new();
        let mut kinds: Vec<(Vec<usize>, bool)> = Vec::new();
        let mut known = HashMap::new();
        let mut held_on = Vec::new();
        for (i, start) in cluster.start.iter().enumerate() {
            // Instances with the same requirements have the same eligible members, so compute each list of members only
            // once.
            let w = &cluster.instances[i].workload;
            let pools: Vec<_> = w.disk_mib.keys().collect();
            let alike =
                (w.kind, &w.architecture, &w.cluster_group, cluster.roles(i), pools, &w.networks, &w.barred);
            let kind = *known.entry(alike).or_insert_with(|| {
                kinds.push((
                    receiving.iter().copied().filter(|m| cluster.is_eligible(i, *m)).collect(),
                    false,
                ));
                kinds.len() - 1
            });
            let (places, joined) = &mut kinds[kind];
            let elsewhere = places.len() > usize::from(places.binary_search(start).is_ok());
            match places.as_slice() {
                _ if !elsewhere || !cluster.movable(i) => held_on.push((i, *start)),
                [only] if cluster.must_leave(i) => held_on.push((i, *only)),
                [first, others @ ..] => {
                    free.push((i, *first));
                    if !std::mem::replace(joined, true) {
                        for other in others {
                            let (a, b) = (set_of[*first], set_of[*other]);
                            if a != b {
                                set_of.iter_mut().filter(|of| **of == b).for_each(|of| *of = a);
                            }
                        }
                    }
                }
                [] => {}
            }
        }
        let mut members: BTreeMap<usize, (Vec<usize>, Loads)> = BTreeMap::new();
        for m in &receiving {
            members.entry(set_of[*m]).or_insert_with(|| (Vec::new(), vec![0; width])).0.push(*m);
        }
        for (n, (i, m)) in held_on.iter().chain(&free).enumerate() {
            let mut total = members.get_mut(&set_of[*m]);
            for r in 0..width {
                let demand = u128::from(cluster.demand(*i, r));
                total.iter_mut().for_each(|(_, total)| total[r] += demand);
                held[*m][r] += if n < held_on.len() { demand } else { 0 };
            }
        }
        let mut shares = vec![None; count];
        for (members, total) in members.values() {
            let columns: Vec<Column> =
                (0..width).map(|r| column(cluster, r, members, &held, total[r])).collect();
            let scale = columns.iter().map(|column| column.scale).max().unwrap_or(0);
            let weight_of = |r: usize| u128::from(weight(cluster, r));
            let highest = (0..width).map(|r| weight_of(r) * columns[r].level).max().unwrap_or(0);
            let level = |r: usize| match objective {
                Objective::Even => columns[r].level,
                Objective::Peak => highest.checked_div(weight_of(r)).unwrap_or(columns[r].level),
            };
            for (n, m) in members.iter().enumerate() {
                let row = (0..width).map(|r| columns[r].fixed[n].map(|fixed| fixed.max(level(r))));
                shares[*m] = Some((scale, row.collect()));
            }
        }
        Self { shares }
    }

    /// Returns the imbalance of one member in parts per million.
    pub fn member_ppm(&self, cluster: &Cluster<'_>, m: usize) -> u64 {
        let Some((scale, row)) = self.shares[m].as_ref().filter(|(scale, _)| *scale > 0) else {
            return MILLION as u64;
        };
        let excess = row.iter().enumerate().filter_map(|(r, share)| {
            let share = (*share)?;
            let level = u128::from(cluster.committed(m, r)) * MILLION / u128::from(cluster.usable(m, r)?);
            Some(u128::from(weight(cluster, r)) * level.saturating_sub(share) / 100)
        });
        let most = excess.max().unwrap_or(0);
        u64::try_from(MILLION + most * MILLION / scale).unwrap_or(u64::MAX)
    }
}

fn weight(cluster: &Cluster<'_>, r: usize) -> u32 {
    let w = cluster.policy.weight_percent;
    match cluster.resources[r] {
        Resource::Memory => w.memory,
        Resource::Cpu => w.cpu,
        Resource::Disk(_) => w.disk,
    }
}

/// One resource in one balancing set. All values are utilisations.
struct Column {
    /// The weighted mean.
    scale: u128,
    /// The water-filling level.
    level: u128,
    /// Each member's fixed load, or `None` if the member does not track the resource.
    fixed: Vec<Option<u128>>,
}

fn column(cluster: &Cluster<'_>, r: usize, members: &[usize], held: &[Loads], total: u128) -> Column {
    let counted: Vec<Option<(u128, u128)>> = members
        .iter()
        .map(|m| {
            let usable = cluster.usable(*m, r).filter(|usable| *usable > 0)?;
            Some((u128::from(usable), held[*m][r]))
        })
        .collect();
    let capacity: u128 = counted.iter().flatten().map(|(usable, _)| usable).sum();
    if capacity == 0 {
        return Column { scale: 0, level: 0, fixed: vec![None; members.len()] };
    }
    let rows: Vec<(u128, u128)> = counted.iter().flatten().copied().collect();
    Column {
        scale: u128::from(weight(cluster, r)) * (total * MILLION / capacity) / 100,
        level: water_level(&rows, total),
        fixed: counted.into_iter().map(|c| c.map(|(usable, fixed)| fixed * MILLION / usable)).collect(),
    }
}

/// Computes the water-filling level: the lowest integer utilisation at which the members together hold the load
/// `total`. No member can hold less than its fixed load, so each round drops the members whose fixed load is above the
/// current level.
fn water_level(rows: &[(u128, u128)], total: u128) -> u128 {
    let mut under: Vec<(u128, u128)> = rows.to_vec();
    let mut rest = total;
    loop {
        let capacity: u128 = under.iter().map(|(usable, _)| usable).sum();
        if capacity == 0 {
            // All load is fixed, so there is nothing to distribute.
            return 0;
        }
        let level = (rest * MILLION).div_ceil(capacity);
        let (stay, out): (Vec<_>, Vec<_>) =
            under.iter().copied().partition(|(usable, fixed)| fixed * MILLION <= level * usable);
        if out.is_empty() {
            let holds = |level: u128| {
                rows.iter().map(|(usable, fixed)| (level * usable).max(fixed * MILLION)).sum::<u128>()
                    >= total * MILLION
            };
            if holds(0) {
                return 0;
            }
            // Rounding up may have raised the level past another member's fixed load. Step down to the lowest level at
            // which the members still hold the total.
            return (0..=level).rev().take_while(|level| holds(*level)).last().unwrap_or(level);
        }
        rest -= out.iter().map(|(_, fixed)| fixed).sum::<u128>();
        under = stay;
    }
}
