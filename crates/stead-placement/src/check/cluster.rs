//! The checker's model of the cluster. It implements demands, capacities, eligibility and groups independently of the
//! planner.
//!
//! Totals are updated incrementally, so the cost of checking a move does not depend on the cluster's size.

use crate::{
    plan::{FilterReason, Violation},
    policy::{Commitment, Downtime, GroupMode, GroupStrength, Policy, STEP, Stopped, Unlimited},
    resource::Resource,
    settings,
    settings::GroupId,
    snapshot::{
        Evacuation, Instance, InstanceId, InstanceKind, Member, MemberState, Migration, Schedulable, Snapshot,
    },
};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The numbers of instance pairs that are placed against their group's rule. The first and more important number counts
/// the pairs that share a failure domain. The second counts the pairs that share a member or, for a compact group, the
/// pairs that are on different members.
pub type Pairs = (u64, u64);

/// The cluster during replay. Members are indexed in name order, and instances in project and name order.
pub struct Cluster<'a> {
    pub policy: &'a Policy,
    pub members: Vec<&'a Member>,
    pub instances: Vec<&'a Instance>,
    pub resources: Vec<Resource>,
    /// Each instance's initial member. `place` holds its current member.
    pub start: Vec<usize>,
    pub place: Vec<usize>,
    pub rules: Vec<Rule>,
    member: HashMap<&'a str, usize>,
    instance: HashMap<&'a InstanceId, usize>,
    /// `demand`, `committed` and `usable` have one row per instance or member, and one column per resource.
    demand: Vec<u64>,
    committed: Vec<u64>,
    usable: Vec<Option<u64>>,
    rule_of: Vec<Option<usize>>,
    leaves: Vec<bool>,
    /// The failure domain index of each member.
    domain: Vec<usize>,
}

/// A group's placement rule and the current distribution of its instances.
pub struct Rule {
    pub id: GroupId,
    pub mode: GroupMode,
    pub strength: GroupStrength,
    pub domains: GroupStrength,
    instances: Vec<usize>,
    on: HashMap<usize, u64>,
    within: HashMap<usize, u64>,
    /// The number of pairs that share a member. `near` counts the pairs that share a failure domain.
    together: u64,
    near: u64,
}

impl Rule {
    fn join(&mut self, member: usize, domain: usize) {
        for (count, key, pairs) in
            [(&mut self.on, member, &mut self.together), (&mut self.within, domain, &mut self.near)]
        {
            let there = count.entry(key).or_default();
            *pairs += *there;
            *there += 1;
        }
    }

    fn leave(&mut self, member: usize, domain: usize) {
        for (count, key, pairs) in
            [(&mut self.on, member, &mut self.together), (&mut self.within, domain, &mut self.near)]
        {
            let there = count.entry(key).or_default();
            *there -= 1;
            *pairs -= *there;
        }
    }

    pub fn pairs(&self) -> Pairs {
        let n = self.instances.len() as u64;
        match self.mode {
            GroupMode::Spread => (self.near, self.together),
            GroupMode::Compact => (0, n * (n - 1) / 2 - self.together),
        }
    }
}

impl<'a> Cluster<'a> {
    pub fn new(snapshot: &'a Snapshot, policy: &'a Policy) -> Self {
        let mut members: Vec<&Member> = snapshot.members.iter().collect();
        members.sort_by_key(|m| &m.name);
        let mut instances: Vec<&Instance> = snapshot.instances.iter().collect();
        instances.sort_by_key(|i| &i.workload.id);
        let member: HashMap<&str, usize> =
            members.iter().enumerate().map(|(n, m)| (m.name.0.as_str(), n)).collect();
        let instance = instances.iter().enumerate().map(|(n, i)| (&i.workload.id, n)).collect();
        let start: Vec<usize> = instances.iter().map(|i| member[i.member.0.as_str()]).collect();
        let mut resources = BTreeSet::from([Resource::Memory, Resource::Cpu]);
        for m in &members {
            let local = m.pools_mib.iter().filter(|(_, size)| size.is_some());
            resources.extend(local.map(|(pool, _)| Resource::Disk(pool.clone())));
        }
        let mut cluster = Self {
            policy,
            domain: domains(&members, policy),
            members,
            instances,
            resources: resources.into_iter().collect(),
            place: start.clone(),
            start,
            rules: Vec::new(),
            member,
            instance,
            demand: Vec::new(),
            committed: Vec::new(),
            usable: Vec::new(),
            rule_of: Vec::new(),
            leaves: Vec::new(),
        };
        cluster.demand = (0..cluster.instances.len()).flat_map(|i| cluster.demand_of(i)).collect();
        cluster.usable = (0..cluster.members.len()).flat_map(|m| cluster.usable_of(m)).collect();
        cluster.leaves = (0..cluster.instances.len()).map(|i| cluster.has_to_leave(i)).collect();
        cluster.gather_rules();
        cluster.recompute_totals();
        cluster
    }

    /// Recomputes all totals from the current placement.
    pub fn recompute_totals(&mut self) {
        let width = self.resources.len();
        self.committed = vec![0; self.members.len() * width];
        for rule in &mut self.rules {
            (rule.together, rule.near) = (0, 0);
            rule.on.clear();
            rule.within.clear();
        }
        for (i, m) in self.place.iter().enumerate() {
            for r in 0..width {
                self.committed[m * width + r] += self.demand[i * width + r];
            }
            if let Some(g) = self.rule_of[i] {
                self.rules[g].join(*m, self.domain[*m]);
            }
        }
    }

    /// Moves instance `i` to member `to` and updates the totals.
    pub fn move_instance(&mut self, i: usize, to: usize) {
        let (from, width) = (std::mem::replace(&mut self.place[i], to), self.resources.len());
        for r in 0..width {
            let demand = self.demand[i * width + r];
            self.committed[from * width + r] -= demand;
            self.committed[to * width + r] += demand;
        }
        if let Some(g) = self.rule_of[i] {
            self.rules[g].leave(from, self.domain[from]);
            self.rules[g].join(to, self.domain[to]);
        }
    }

    pub fn instance(&self, id: &InstanceId) -> Option<usize> {
        self.instance.get(id).copied()
    }

    pub fn member(&self, name: &str) -> Option<usize> {
        self.member.get(name).copied()
    }

    /// Returns the amount of resource `r` committed to instance `i`.
    pub fn demand(&self, i: usize, r: usize) -> u64 {
        self.demand[i * self.resources.len() + r]
    }

    /// Returns the amount of resource `r` committed on member `m`.
    pub fn committed(&self, m: usize, r: usize) -> u64 {
        self.committed[m * self.resources.len() + r]
    }

    /// Returns member `m`'s capacity for resource `r`, or `None` if the resource is not tracked there.
    pub fn usable(&self, m: usize, r: usize) -> Option<u64> {
        self.usable[m * self.resources.len() + r]
    }

    /// Returns true if the instance must leave its initial member.
    pub fn must_leave(&self, i: usize) -> bool {
        self.leaves[i]
    }

    pub fn rule(&self, i: usize) -> Option<&Rule> {
        self.rule_of[i].map(|g| &self.rules[g])
    }

    /// Counts the other instances of instance `i`'s group. Returns how many are on member `m`, and how many are in the
    /// failure domain of `m`.
    pub fn peers(&self, i: usize, m: usize) -> (u64, u64) {
        let Some(rule) = self.rule(i) else { return (0, 0) };
        let at = self.place[i];
        let on = rule.on.get(&m).copied().unwrap_or(0) - u64::from(at == m);
        let domain = self.domain[m];
        (on, rule.within.get(&domain).copied().unwrap_or(0) - u64::from(self.domain[at] == domain))
    }

    fn demand_of(&self, i: usize) -> Vec<u64> {
        let i = self.instances[i];
        let commitment = self.commitment(i);
        let counts = i.running || i.resumes || self.policy.stopped == Stopped::Count;
        let of = |r: &Resource| match r {
            Resource::Disk(pool) => i.workload.disk_mib.get(pool).copied().unwrap_or(0),
            _ if !counts => 0,
            Resource::Memory => commitment.memory_mib,
            Resource::Cpu => commitment.cpu_milli,
        };
        self.resources.iter().map(of).collect()
    }

    /// Returns the memory and CPU reserved for an instance. The instance's limits are used if they are set. Otherwise
    /// its measured usage is used if the policy allows that. The last fallback is the policy's default.
    fn commitment(&self, i: &Instance) -> Commitment {
        let measured =
            self.policy.unlimited == Unlimited::Measured && i.workload.kind == InstanceKind::Container;
        let default = match i.workload.kind {
            InstanceKind::Container => self.policy.container,
            InstanceKind::VirtualMachine => self.policy.virtual_machine,
        };
        let choose = |limit: Option<u64>, usage: Option<u64>, step: u64, default: u64| match (limit, usage) {
            (Some(limit), _) => limit,
            (None, Some(usage)) if measured => usage.max(1).div_ceil(step) * step,
            _ => default,
        };
        let (limits, usage) = (i.workload.limits, i.measured);
        Commitment {
            memory_mib: choose(limits.memory_mib, usage.memory_mib, STEP.memory_mib, default.memory_mib),
            cpu_milli: choose(limits.cpu_milli, usage.cpu_milli, STEP.cpu_milli, default.cpu_milli),
        }
    }

    fn usable_of(&self, m: usize) -> Vec<Option<u64>> {
        let (m, ratio) = (self.members[m], self.policy.overcommit_percent);
        let of = |r: &Resource| {
            let (has, percent) = match r {
                _ if m.state == MemberState::Offline => return None,
                Resource::Memory => (m.memory_mib, ratio.memory),
                Resource::Cpu => (m.cpu_milli, ratio.cpu),
                Resource::Disk(pool) => ((*m.pools_mib.get(pool)?)?, ratio.disk),
            };
            Some(has * u64::from(percent) / 100)
        };
        self.resources.iter().map(of).collect()
    }

    /// Returns the utilisation of a member's most used resource, in parts per million.
    pub fn level_ppm(&self, m: usize) -> u64 {
        let levels = (0..self.resources.len()).filter_map(|r| {
            let usable = self.usable(m, r).filter(|usable| *usable > 0)?;
            Some(u128::from(self.committed(m, r)) * 1_000_000 / u128::from(usable))
        });
        levels.max().map_or(0, |level| u64::try_from(level).unwrap_or(u64::MAX))
    }

    pub fn drained(&self, m: usize) -> bool {
        self.policy.drain.contains(&self.members[m].name)
    }

    pub fn roles(&self, i: usize) -> BTreeSet<&'a str> {
        let text = self.instances[i].workload.settings.get(settings::ROLES).map_or("", String::as_str);
        text.split(',').map(str::trim).filter(|role| !role.is_empty()).collect()
    }

    /// Returns the reasons that member `m` is unsuitable for instance `i`.
    pub fn filter_reasons(&self, i: usize, m: usize) -> Vec<FilterReason> {
        let (w, member) = (&self.instances[i].workload, self.members[m]);
        let mut reasons = Vec::new();
        if !member.architectures.contains(&w.architecture) {
            reasons.push(FilterReason::Architecture(w.architecture.clone()));
        }
        if w.kind == InstanceKind::VirtualMachine && !member.virtual_machines {
            reasons.push(FilterReason::VirtualMachines);
        }
        if let Some(group) = &w.cluster_group
            && !member.cluster_groups.contains(group)
        {
            reasons.push(FilterReason::ClusterGroup(group.clone()));
        }
        for role in self.roles(i) {
            if !member.roles.contains(role) {
                reasons.push(FilterReason::RoleMissing(role.to_owned()));
            }
        }
        for role in &self.policy.avoid_roles {
            if member.roles.contains(role) {
                reasons.push(FilterReason::RoleAvoided(role.clone()));
            }
        }
        for pool in w.disk_mib.keys() {
            if !member.pools_mib.contains_key(pool) {
                reasons.push(FilterReason::Pool(pool.clone()));
            }
        }
        for network in &w.networks {
            if !member.networks.contains(network) {
                reasons.push(FilterReason::Network(network.clone()));
            }
        }
        if self.drained(m) {
            reasons.push(FilterReason::Drained);
        }
        if let Some(constraint) = w.barred.get(&member.name) {
            reasons.push(FilterReason::Barred(constraint.clone()));
        }
        reasons
    }

    /// Returns true if member `m` is eligible for instance `i`, ignoring capacity and groups.
    pub fn is_eligible(&self, i: usize, m: usize) -> bool {
        let (w, member) = (&self.instances[i].workload, self.members[m]);
        let open = match member.schedulable {
            Schedulable::All => true,
            Schedulable::Group => w.cluster_group.as_ref().is_some_and(|g| member.cluster_groups.contains(g)),
            Schedulable::Manual => false,
        };
        member.state == MemberState::Online && open && self.filter_reasons(i, m).is_empty()
    }

    fn has_to_leave(&self, i: usize) -> bool {
        let m = self.start[i];
        let member = self.members[m];
        let is_scheduled = member.state == MemberState::Online && member.schedulable != Schedulable::Manual;
        self.drained(m) || (is_scheduled && !self.filter_reasons(i, m).is_empty())
    }

    pub fn downtime(&self, i: usize) -> Downtime {
        let i = self.instances[i];
        match (i.running, i.migration) {
            (false, _) | (true, Migration::Live) => Downtime::None,
            (true, Migration::Refresh) => Downtime::Short,
            (true, Migration::Stopped | Migration::Never) => Downtime::Full,
        }
    }

    /// Returns true if the instance is allowed to move.
    pub fn movable(&self, i: usize) -> bool {
        let (instance, m) = (self.instances[i], self.start[i]);
        let (member, drained) = (self.members[m], self.drained(m));
        let pin = instance.workload.settings.get(settings::PIN).map_or("", String::as_str);
        // Stopping an ephemeral instance for a move would delete it. Stopping is also forbidden if the instance allows
        // only live migration.
        let live = instance.migration == Migration::Live;
        let harmed =
            instance.running && !live && (instance.ephemeral || instance.evacuation == Evacuation::LiveOnly);
        let reachable =
            member.state == MemberState::Online || (member.state == MemberState::Evacuated && drained);
        !instance.pinned
            && !harmed
            && instance.evacuation != Evacuation::Stop
            && matches!(pin.to_ascii_lowercase().as_str(), "" | "false" | "0" | "no" | "off")
            && instance.migration != Migration::Never
            && reachable
            && (member.schedulable != Schedulable::Manual || drained)
            && self.downtime(i) <= self.policy.downtime
            && (self.must_leave(i) || self.is_eligible(i, m))
    }

    fn gather_rules(&mut self) {
        self.rule_of = vec![None; self.instances.len()];
        let mut groups: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
        for (n, i) in self.instances.iter().enumerate() {
            let name = i.workload.settings.get(settings::GROUP).map_or("", String::as_str);
            if (1..=63).contains(&name.len()) {
                groups.entry((&i.workload.id.project, name)).or_default().push(n);
            }
        }
        let default = self.policy.group;
        for ((project, name), instances) in groups {
            let any_sets = |key: &str, value: &str| {
                let settings = |i: &usize| &self.instances[*i].workload.settings;
                instances.iter().any(|i| settings(i).get(key).is_some_and(|actual| actual == value))
            };
            let strength = |key: &str, default| match (any_sets(key, "strict"), any_sets(key, "preferred")) {
                (true, _) => GroupStrength::Strict,
                (false, true) => GroupStrength::Preferred,
                (false, false) => default,
            };
            let mode =
                match (any_sets(settings::GROUP_MODE, "spread"), any_sets(settings::GROUP_MODE, "compact")) {
                    (true, _) => GroupMode::Spread,
                    (false, true) => GroupMode::Compact,
                    (false, false) => default.mode,
                };
            let rule = Rule {
                id: GroupId { project: project.to_owned(), name: name.to_owned() },
                mode,
                strength: strength(settings::GROUP_STRENGTH, default.strength),
                domains: strength(settings::GROUP_DOMAINS, default.domains),
                on: HashMap::new(),
                within: HashMap::new(),
                together: 0,
                near: 0,
                instances,
            };
            for i in &rule.instances {
                self.rule_of[*i] = Some(self.rules.len());
            }
            self.rules.push(rule);
        }
    }

    /// Returns all violations in this order: misplaced instances, overloads (sorted by member and resource), and group
    /// violations.
    pub fn violations(&self) -> Vec<Violation> {
        let mut all = Vec::new();
        for (i, place) in self.place.iter().enumerate() {
            if self.must_leave(i) && *place == self.start[i] {
                all.push(Violation::Misplaced {
                    instance: self.instances[i].workload.id.clone(),
                    member: self.members[*place].name.clone(),
                    why: self.filter_reasons(i, *place),
                });
            }
        }
        for (m, member) in self.members.iter().enumerate() {
            for (r, resource) in self.resources.iter().enumerate() {
                let promised = self.committed(m, r);
                if let Some(usable) = self.usable(m, r).filter(|usable| promised > *usable) {
                    let (member, resource) = (member.name.clone(), resource.clone());
                    all.push(Violation::Overload { member, resource, promised, usable });
                }
            }
        }
        for rule in &self.rules {
            let ((_, pairs), group) = (rule.pairs(), rule.id.clone());
            if rule.strength == GroupStrength::Strict && pairs > 0 {
                all.push(Violation::Group { group, mode: rule.mode, pairs });
            }
        }
        for rule in &self.rules {
            let ((near, _), group) = (rule.pairs(), rule.id.clone());
            if rule.domains == GroupStrength::Strict && near > 0 {
                all.push(Violation::Domains { group, pairs: near });
            }
        }
        all
    }
}

/// Assigns a failure domain index to each member. A member's own domain setting takes precedence. Otherwise its domain
/// is the first of the policy's `domain_groups` that it belongs to. A member with neither is in a domain by itself.
fn domains(members: &[&Member], policy: &Policy) -> Vec<usize> {
    let mut number: HashMap<&str, usize> = HashMap::new();
    let mut next = 0..;
    let mut new = || next.next().unwrap_or(usize::MAX);
    members
        .iter()
        .map(|m| {
            let group = policy.domain_groups.iter().find(|g| m.cluster_groups.contains(*g));
            match m.domain.as_deref().or(group.map(String::as_str)) {
                Some(name) => *number.entry(name).or_insert_with(&mut new),
                None => new(),
            }
        })
        .collect()
}
