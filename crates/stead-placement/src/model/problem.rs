//! Converts a snapshot and a policy into indexed tables. Indices follow name order, so results do not depend on the
//! order of the input.
//!
//! The tables hold each instance's demand, eligible members, movability and group. All placement decisions are left to
//! the planner.

use crate::{
    objective::Objective,
    plan::{FilterReason, Finding, ImmovableReason},
    policy::{Downtime, GroupMode, GroupStrength, Policy},
    resource::Resource,
    settings,
    settings::{GroupId, InstanceSettings},
    snapshot::{
        Constraint, Evacuation, Instance, InstanceKind, Member, MemberName, MemberState, Migration, PoolName,
        Schedulable, Snapshot, Workload,
    },
};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The capacity value that marks a resource as not tracked. It applies to all resources of an offline member, to shared
/// pools, and to pools that the member lacks. A member that lacks a pool is treated as ineligible rather than as full.
pub const UNTRACKED: u64 = u64::MAX;

/// A bit set of member indices.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberSet(Vec<u64>);

impl MemberSet {
    fn empty(members: usize) -> Self {
        Self(vec![0; members.div_ceil(64)])
    }
    fn insert(&mut self, m: usize) {
        self.0[m / 64] |= 1 << (m % 64);
    }
    pub fn contains(&self, m: usize) -> bool {
        self.0[m / 64] >> (m % 64) & 1 == 1
    }
    pub fn len(&self) -> usize {
        self.0.iter().map(|w| w.count_ones() as usize).sum()
    }
    /// Iterates over the member indices in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        self.0.iter().enumerate().flat_map(|(n, &word)| {
            std::iter::successors((word != 0).then_some(word), |w| {
                let rest = w & (w - 1);
                (rest != 0).then_some(rest)
            })
            .map(move |w| n * 64 + w.trailing_zeros() as usize)
        })
    }
    pub fn intersection(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(a, b)| a & b).collect())
    }
    pub fn without(mut self, members: &[usize]) -> Self {
        members.iter().for_each(|m| self.0[m / 64] &= !(1 << (m % 64)));
        self
    }
    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(a, b)| a & !b == 0)
    }
}

/// The suitable members for a class of instances with identical requirements.
#[derive(Debug, Clone)]
pub struct Class {
    /// The members that such an instance may be moved to.
    pub eligible: MemberSet,
    /// The members that such an instance may remain on if it is already there.
    pub stay: MemberSet,
}

/// A placement group, with the effective settings derived from its instances.
#[derive(Debug, Clone)]
pub struct Group {
    pub id: GroupId,
    pub mode: GroupMode,
    pub strength: GroupStrength,
    /// Whether spreading across failure domains is required or preferred.
    pub domains: GroupStrength,
    /// The indices of the group's instances, in ascending order.
    pub instances: Vec<u32>,
    /// The total demand of the instances, per resource.
    pub demand: Vec<u64>,
}

/// The numbers of instance pairs that are placed against their group's mode (spread or compact). When two values are
/// compared, the `domain` count takes precedence over the `member` count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Pairs {
    /// Pairs that share a failure domain. Always 0 for a compact group.
    pub domain: u64,
    /// Pairs that share a member or, for a compact group, pairs that are on different members.
    pub member: u64,
}

impl std::iter::Sum for Pairs {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self { domain: a.domain + b.domain, member: a.member + b.member })
    }
}

impl Group {
    /// Returns true if the group's instances must be in different failure domains.
    pub fn strictly_across_domains(&self) -> bool {
        self.domains == GroupStrength::Strict && self.mode == GroupMode::Spread
    }
    pub fn strictly_spread(&self) -> bool {
        self.strength == GroupStrength::Strict && self.mode == GroupMode::Spread
    }
    pub fn strictly_compact(&self) -> bool {
        self.strength == GroupStrength::Strict && self.mode == GroupMode::Compact
    }
    /// Counts the instance pairs that are placed against the group's mode. For each member, `counts` yields its failure
    /// domain and the number of the group's instances on it.
    pub fn violating_pairs(&self, counts: impl Iterator<Item = (u32, u64)>) -> Pairs {
        let pairs = |n: u64| n * n.saturating_sub(1) / 2;
        let (mut within, mut together) = (BTreeMap::<u32, u64>::new(), 0);
        for (domain, count) in counts {
            together += pairs(count);
            *within.entry(domain).or_default() += count;
        }
        match self.mode {
            GroupMode::Spread => Pairs { domain: within.into_values().map(pairs).sum(), member: together },
            GroupMode::Compact => Pairs { domain: 0, member: pairs(self.instances.len() as u64) - together },
        }
    }
}

/// A placement problem as indexed tables. Members and instances are indexed in name order.
#[derive(Debug, Clone)]
pub struct Problem<'a> {
    pub policy: &'a Policy,
    pub objective: Objective,
    /// The members, sorted by name.
    pub members: Vec<&'a Member>,
    /// Each member's failure domain index. A member without a known domain gets an index of its own.
    pub domain: Vec<u32>,
    /// The instances, sorted by project and name.
    pub instances: Vec<&'a Instance>,
    /// The tracked resources: memory, CPU, and every pool that is local to at least one member.
    pub resources: Vec<Resource>,
    /// The capacity per member and resource, including overcommit, or [`UNTRACKED`].
    pub usable: Vec<u64>,
    /// The demand per instance and resource.
    pub demand: Vec<u64>,
    /// Each instance's index into `classes`.
    pub class: Vec<u32>,
    pub classes: Vec<Class>,
    /// Whether each member can receive instances: it is online, schedulable and not being drained.
    pub receives: Vec<bool>,
    /// The reason each instance cannot be moved, or `None` if it can.
    pub fixed: Vec<Option<ImmovableReason>>,
    /// Whether each instance must leave its initial member.
    pub must_leave: Vec<bool>,
    /// The cost of moving each instance: the MiB to copy, plus a downtime penalty in MiB.
    pub cost: Vec<u64>,
    /// Each instance's index into `groups`, if it is in a group.
    pub group: Vec<Option<u32>>,
    /// The groups, sorted by project and name.
    pub groups: Vec<Group>,
    /// Each instance's initial member.
    pub start: Vec<u32>,
    /// Warnings about instance settings and offline members.
    pub findings: Vec<Finding>,
}

impl<'a> Problem<'a> {
    /// Builds the tables. The snapshot must already have been validated.
    pub fn new(snapshot: &'a Snapshot, policy: &'a Policy) -> Self {
        let mut members: Vec<&Member> = snapshot.members.iter().collect();
        members.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let mut instances: Vec<&Instance> = snapshot.instances.iter().collect();
        instances.sort_unstable_by(|a, b| a.workload.id.cmp(&b.workload.id));
        let number: HashMap<&str, u32> =
            members.iter().enumerate().map(|(n, m)| (m.name.0.as_str(), n as u32)).collect();
        let start: Vec<u32> = instances.iter().map(|i| number[i.member.0.as_str()]).collect();

        let resources = resources(&members);
        let usable = members.iter().flat_map(|m| resources.iter().map(|r| usable(policy, m, r))).collect();
        let mut demand = Vec::with_capacity(instances.len() * resources.len());
        for i in &instances {
            let committed = policy.committed(i);
            demand.extend(resources.iter().map(|r| match r {
                Resource::Memory => committed.memory_mib,
                Resource::Cpu => committed.cpu_milli,
                Resource::Disk(pool) => i.workload.disk_mib.get(pool).copied().unwrap_or(0),
            }));
        }
        let settings_of: Vec<InstanceSettings> =
            instances.iter().map(|i| InstanceSettings::of(&i.workload)).collect();
        let (classes, class) =
            classes(policy, &members, instances.iter().map(|i| &i.workload).zip(settings_of.iter()));
        let receives: Vec<bool> = members.iter().map(|m| receives(policy, m)).collect();

        let mut problem = Self {
            policy,
            objective: Objective::default(),
            resources,
            usable,
            demand,
            receives,
            fixed: Vec::with_capacity(instances.len()),
            must_leave: Vec::with_capacity(instances.len()),
            cost: instances.iter().map(|i| cost(i)).collect(),
            group: vec![None; instances.len()],
            groups: Vec::new(),
            findings: Vec::new(),
            domain: failure_domains(policy, &members),
            members,
            instances,
            class,
            classes,
            start,
        };
        for (n, m) in problem.members.iter().enumerate().filter(|(_, m)| m.state == MemberState::Offline) {
            let instances = problem.start.iter().filter(|at| **at == n as u32).count();
            problem.findings.push(Finding::Offline { member: m.name.clone(), instances });
        }
        for (i, own) in settings_of.iter().enumerate() {
            let must_leave = problem.must_leave_now(i);
            let fixed = problem.immovable_reason(i, own, must_leave);
            problem.must_leave.push(must_leave);
            problem.fixed.push(fixed);
            problem.findings.extend(own.bad.iter().map(|(key, value)| Finding::BadSetting {
                instance: problem.instances[i].workload.id.clone(),
                key: (*key).to_owned(),
                value: value.clone(),
            }));
        }
        problem.gather_groups(&settings_of);
        problem
    }

    /// Returns a copy of the problem with `at` as the initial placement.
    pub fn with_initial_placement(&self, at: &[u32]) -> Self {
        let mut problem = self.clone();
        problem.start = at.to_vec();
        for i in (0..at.len()).filter(|i| at[*i] != self.start[*i]) {
            let must_leave = problem.must_leave_now(i);
            problem.must_leave[i] = must_leave;
            problem.fixed[i] =
                problem.immovable_reason(i, &InstanceSettings::of(&self.instances[i].workload), must_leave);
        }
        problem
    }

    /// Returns the number of resources, which is the row width of the per-resource tables.
    pub fn width(&self) -> usize {
        self.resources.len()
    }

    /// Returns an instance's demand per resource.
    pub fn demand_of(&self, i: usize) -> &[u64] {
        &self.demand[i * self.width()..][..self.width()]
    }

    /// Returns a member's capacity per resource.
    pub fn usable_of(&self, m: usize) -> &[u64] {
        &self.usable[m * self.width()..][..self.width()]
    }

    /// Returns true if resource `r` is a shared pool on member `m`. Instances can use such a pool, but its space is not
    /// tracked.
    pub fn is_shared(&self, m: usize, r: usize) -> bool {
        matches!(&self.resources[r], Resource::Disk(pool) if self.members[m].pools_mib.get(pool) == Some(&None))
    }

    /// Returns true if member `m` is eligible for instance `i`, ignoring capacity.
    pub fn is_eligible(&self, i: usize, m: usize) -> bool {
        self.classes[self.class[i] as usize].eligible.contains(m)
    }

    /// Returns the downtime that moving instance `i` causes.
    pub fn downtime(&self, i: usize) -> Downtime {
        downtime(self.instances[i])
    }

    fn must_leave_now(&self, i: usize) -> bool {
        let m = self.start[i] as usize;
        let member = self.members[m];
        self.policy.drain.contains(&member.name)
            || (member.state == MemberState::Online
                && member.schedulable != Schedulable::Manual
                && !self.classes[self.class[i] as usize].stay.contains(m))
    }

    fn immovable_reason(
        &self,
        i: usize,
        own: &InstanceSettings,
        must_leave: bool,
    ) -> Option<ImmovableReason> {
        let (instance, m) = (self.instances[i], self.start[i] as usize);
        let member = self.members[m];
        let drained = self.policy.drain.contains(&member.name);
        let eligible = &self.classes[self.class[i] as usize].eligible;
        match (instance.pinned, own.pinned, instance.migration) {
            (true, _, _) => return Some(ImmovableReason::Pinned),
            (_, true, _) => return Some(ImmovableReason::PinnedBySetting),
            (_, _, Migration::Never) => return Some(ImmovableReason::CannotMigrate),
            _ => {}
        }
        let stopped_for_it = instance.running && instance.migration != Migration::Live;
        match instance.evacuation {
            _ if instance.ephemeral && stopped_for_it => return Some(ImmovableReason::Ephemeral),
            Evacuation::Stop => return Some(ImmovableReason::StopsInPlace),
            Evacuation::LiveOnly if stopped_for_it => return Some(ImmovableReason::OnlyLive),
            Evacuation::LiveOnly | Evacuation::Move => {}
        }
        match member.state {
            MemberState::Online => {}
            MemberState::Evacuated if drained => {}
            state => return Some(ImmovableReason::MemberIs(state)),
        }
        if member.schedulable == Schedulable::Manual && !drained {
            return Some(ImmovableReason::ManualMember);
        }
        let downtime = downtime(instance);
        if downtime > self.policy.downtime {
            return Some(ImmovableReason::Downtime(downtime));
        }
        // The engine's scheduler would not choose this member, so the instance was placed there manually.
        if !must_leave && !eligible.contains(m) {
            return Some(ImmovableReason::ByHand);
        }
        let elsewhere = eligible.len() - usize::from(eligible.contains(m));
        (elsewhere == 0).then_some(ImmovableReason::NowhereElse)
    }

    fn gather_groups(&mut self, settings_of: &[InstanceSettings]) {
        let mut groups: BTreeMap<&GroupId, Vec<u32>> = BTreeMap::new();
        for (i, own) in settings_of.iter().enumerate() {
            if let Some(group) = &own.group {
                groups.entry(group).or_default().push(i as u32);
            }
        }
        for (id, instances) in groups {
            let number = self.groups.len() as u32;
            instances.iter().for_each(|i| self.group[*i as usize] = Some(number));
            let mode = resolve_group_setting(settings_of, &instances, |w| w.mode);
            let strength = resolve_group_setting(settings_of, &instances, |w| w.strength);
            let domains = resolve_group_setting(settings_of, &instances, |w| w.domains);
            for (key, setters) in [
                (settings::GROUP_MODE, mode.map(|(_, a, b)| (a, b))),
                (settings::GROUP_STRENGTH, strength.map(|(_, a, b)| (a, b))),
                (settings::GROUP_DOMAINS, domains.map(|(_, a, b)| (a, b))),
            ] {
                if let Some((one, other)) = setters.filter(|(a, b)| a != b) {
                    self.findings.push(Finding::GroupDisagrees {
                        group: id.clone(),
                        key: key.to_owned(),
                        one: self.instances[one as usize].workload.id.clone(),
                        other: self.instances[other as usize].workload.id.clone(),
                    });
                }
            }
            self.groups.push(Group {
                id: id.clone(),
                mode: mode.map_or(self.policy.group.mode, |(v, ..)| v),
                strength: strength.map_or(self.policy.group.strength, |(v, ..)| v),
                domains: domains.map_or(self.policy.group.domains, |(v, ..)| v),
                demand: (0..self.width())
                    .map(|r| instances.iter().map(|i| self.demand_of(*i as usize)[r]).sum())
                    .collect(),
                instances,
            });
        }
    }
}

/// Resolves a group setting from the values that the group's instances set. The lowest value wins, so spread overrides
/// compact and strict overrides preferred.
///
/// Returns the winning value, an instance that sets it, and an instance that sets a different value. If all instances
/// agree, the same instance is returned twice. Returns `None` if no instance sets a value.
fn resolve_group_setting<T: Ord + Copy>(
    settings_of: &[InstanceSettings],
    instances: &[u32],
    of: impl Fn(&InstanceSettings) -> Option<T>,
) -> Option<(T, u32, u32)> {
    let values = || instances.iter().filter_map(|i| of(&settings_of[*i as usize]).map(|v| (v, *i)));
    let (least, one) = values().min()?;
    let other = values().find(|(v, _)| *v != least).map_or(one, |(_, i)| i);
    Some((least, one, other))
}

/// The cost penalty for stopping an instance. The real cost of downtime is unknown, so it is counted as a 64 GiB copy.
/// Between two moves with equal gain, the planner therefore prefers the one without downtime.
const STOP_MIB: u64 = 64 << 10;
/// The cost penalty for a short interruption.
const PAUSE_MIB: u64 = 1 << 10;

/// The assumed cost of a copy of unknown size. It matches the engines' default root disk size.
const UNKNOWN_MIB: u64 = 10 << 10;

/// Returns the cost of moving an instance, in MiB.
fn cost(instance: &Instance) -> u64 {
    let downtime = match downtime(instance) {
        Downtime::None => 0,
        Downtime::Short => PAUSE_MIB,
        Downtime::Full => STOP_MIB,
    };
    instance.size_mib.unwrap_or(UNKNOWN_MIB.max(instance.at_least_mib)) + downtime
}

/// Returns the downtime that moving an instance causes.
fn downtime(instance: &Instance) -> Downtime {
    match instance.migration {
        _ if !instance.running => Downtime::None,
        Migration::Live => Downtime::None,
        Migration::Refresh => Downtime::Short,
        Migration::Stopped | Migration::Never => Downtime::Full,
    }
}

/// Returns true if the member can receive instances under this policy.
pub fn receives(policy: &Policy, m: &Member) -> bool {
    m.state == MemberState::Online
        && m.schedulable != Schedulable::Manual
        && !policy.drain.contains(&m.name)
        && m.roles.is_disjoint(&policy.avoid_roles)
}

/// Assigns a failure domain index to each member.
pub fn failure_domains(policy: &Policy, members: &[&Member]) -> Vec<u32> {
    let mut known: HashMap<Result<&str, usize>, u32> = HashMap::new();
    members
        .iter()
        .enumerate()
        .map(|(n, m)| {
            let next = known.len() as u32;
            *known.entry(policy.domain_of(m).ok_or(n)).or_insert(next)
        })
        .collect()
}

/// Returns the tracked resources: memory, CPU, and every pool that is local to at least one member.
pub fn resources(members: &[&Member]) -> Vec<Resource> {
    let pools: BTreeSet<&PoolName> = members
        .iter()
        .flat_map(|m| m.pools_mib.iter().filter(|(_, s)| s.is_some()).map(|(p, _)| p))
        .collect();
    [Resource::Memory, Resource::Cpu]
        .into_iter()
        .chain(pools.into_iter().map(|p| Resource::Disk(p.clone())))
        .collect()
}

/// Returns a member's capacity for a resource, including overcommit.
pub fn usable(policy: &Policy, m: &Member, resource: &Resource) -> u64 {
    if m.state == MemberState::Offline {
        return UNTRACKED;
    }
    let ratio = policy.overcommit_percent;
    let (has, percent) = match resource {
        Resource::Memory => (m.memory_mib, ratio.memory),
        Resource::Cpu => (m.cpu_milli, ratio.cpu),
        Resource::Disk(pool) => match m.pools_mib.get(pool) {
            Some(Some(size)) => (*size, ratio.disk),
            Some(None) | None => return UNTRACKED,
        },
    };
    has.saturating_mul(u64::from(percent)) / 100
}

/// Returns the reasons that a member is unsuitable for a workload, ignoring capacity and the member's state.
pub fn filter_reasons(
    policy: &Policy,
    m: &Member,
    w: &Workload,
    roles: &BTreeSet<String>,
) -> Vec<FilterReason> {
    let mut reasons = Vec::new();
    if !m.architectures.contains(&w.architecture) {
        reasons.push(FilterReason::Architecture(w.architecture.clone()));
    }
    if w.kind == InstanceKind::VirtualMachine && !m.virtual_machines {
        reasons.push(FilterReason::VirtualMachines);
    }
    reasons.extend(
        w.cluster_group
            .iter()
            .filter(|g| !m.cluster_groups.contains(*g))
            .cloned()
            .map(FilterReason::ClusterGroup),
    );
    reasons.extend(roles.difference(&m.roles).cloned().map(FilterReason::RoleMissing));
    reasons.extend(m.roles.intersection(&policy.avoid_roles).cloned().map(FilterReason::RoleAvoided));
    reasons
        .extend(w.disk_mib.keys().filter(|p| !m.pools_mib.contains_key(*p)).cloned().map(FilterReason::Pool));
    reasons.extend(w.networks.difference(&m.networks).cloned().map(FilterReason::Network));
    if policy.drain.contains(&m.name) {
        reasons.push(FilterReason::Drained);
    }
    reasons.extend(w.barred.get(&m.name).cloned().map(FilterReason::Barred));
    reasons
}

/// Returns the reason that the member's state or scheduler setting excludes the workload, if any.
pub fn unschedulable_reason(m: &Member, w: &Workload) -> Option<FilterReason> {
    match (m.state, m.schedulable) {
        (MemberState::Online, Schedulable::All) => None,
        (MemberState::Online, Schedulable::Group) => match &w.cluster_group {
            Some(group) if m.cluster_groups.contains(group) => None,
            _ => Some(FilterReason::GroupOnly),
        },
        (MemberState::Online, Schedulable::Manual) => Some(FilterReason::Manual),
        (state, _) => Some(FilterReason::MemberIs(state)),
    }
}

/// The workload requirements that determine which members are eligible.
type ClassKey<'a> = (
    InstanceKind,
    &'a str,
    Option<&'a str>,
    &'a BTreeSet<String>,
    Vec<&'a PoolName>,
    &'a BTreeSet<String>,
    &'a BTreeMap<MemberName, Constraint>,
);

/// Groups workloads with identical requirements into classes. Returns the classes and each workload's class index.
pub fn classes<'a>(
    policy: &Policy,
    members: &[&Member],
    workloads: impl Iterator<Item = (&'a Workload, &'a InstanceSettings)>,
) -> (Vec<Class>, Vec<u32>) {
    let mut known: HashMap<ClassKey<'_>, u32> = HashMap::new();
    let (mut classes, mut of) = (Vec::new(), Vec::new());
    for (w, own) in workloads {
        let key: ClassKey<'_> = (
            w.kind,
            &w.architecture,
            w.cluster_group.as_deref(),
            &own.roles,
            w.disk_mib.keys().collect(),
            &w.networks,
            &w.barred,
        );
        let next = classes.len() as u32;
        let number = *known.entry(key).or_insert(next);
        if number == next {
            let (mut eligible, mut stay) = (MemberSet::empty(members.len()), MemberSet::empty(members.len()));
            for (n, m) in members.iter().enumerate() {
                if filter_reasons(policy, m, w, &own.roles).is_empty() {
                    stay.insert(n);
                    if unschedulable_reason(m, w).is_none() {
                        eligible.insert(n);
                    }
                }
            }
            classes.push(Class { eligible, stay });
        }
        of.push(number);
    }
    (classes, of)
}
