//! Keeps instances away from members that have a critical fault, or that have just refused a move.
//!
//! The faults are those for which health calls a responding member critical, apart from problems of single instances. Only
//! the members that a plan chooses are examined, so a plan without moves costs nothing. A check that cannot be made does not
//! exclude a member, because a move to it is still checked and can be undone.

use crate::{
    observe::{
        Facts, links,
        networks::ManagedNetwork,
        snapshot::Rejections,
        storage::{Disk, Pool, PoolFault, Shortage},
    },
    shell::Shell,
};
use futures_util::{FutureExt, StreamExt, stream};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_incus::{Client, quorum::KnownMember, types::Warning};
use stead_placement::{
    Plan,
    plan::Violation,
    snapshot::{Constraint, InstanceId, MemberName, Workload},
};
use tokio::sync::OnceCell;

/// Time allowed for one kind of check on one member.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENCY: usize = 8;

pub(crate) struct UnfitMembers<'a> {
    examiner: &'a Examiner<'a>,
    examined: BTreeSet<MemberName>,
    /// The members that receive no instance.
    excluded: BTreeMap<MemberName, Constraint>,
    /// The members that refused a move in an earlier run. The cause may have been fixed since.
    avoided: BTreeMap<MemberName, Constraint>,
    /// The instances that must move and have no other target, so that they may try the avoided members again.
    exempt: BTreeSet<InstanceId>,
}

impl<'a> UnfitMembers<'a> {
    pub fn new(examiner: &'a Examiner<'a>) -> Self {
        Self {
            examiner,
            examined: BTreeSet::new(),
            excluded: BTreeMap::new(),
            avoided: BTreeMap::new(),
            exempt: BTreeSet::new(),
        }
    }

    /// Takes over the rejections that concern a member as a whole, and leaves those of single instances.
    pub fn take_from(&mut self, rejections: &mut Rejections) {
        rejections.retain(|(_, member), constraint| {
            let members = match constraint {
                Constraint::Unfit(_) => &mut self.excluded,
                Constraint::Refused(_) => &mut self.avoided,
                _ => return true,
            };
            members.insert(member.clone(), constraint.clone());
            false
        });
    }

    /// Bars the unfit members. The instance's `current` member is never barred, because that would force a move.
    pub fn apply(&self, workload: &mut Workload, current: Option<&MemberName>) {
        let avoided = self.avoided.iter().filter(|_| !self.exempt.contains(&workload.id));
        for (member, constraint) in self.excluded.iter().chain(avoided) {
            if Some(member) != current {
                workload.barred.entry(member.clone()).or_insert_with(|| constraint.clone());
            }
        }
    }

    /// Examines the chosen members, and returns whether a new plan is needed.
    pub async fn check(&mut self, mut chosen: BTreeSet<MemberName>) -> bool {
        chosen.retain(|member| self.examined.insert(member.clone()));
        let examinations: Vec<_> = chosen.iter().map(|member| self.examiner.fault(&member.0)).collect();
        let faults: Vec<_> = stream::iter(examinations).buffered(CONCURRENCY).collect().await;
        let mut has_changed = false;
        for (member, fault) in chosen.into_iter().zip(faults) {
            if let Some(fault) = fault {
                self.excluded.insert(member, Constraint::Unfit(fault));
                has_changed = true;
            }
        }
        has_changed
    }

    /// Like [`Self::check`], for the moves of a plan.
    pub async fn check_moves(&mut self, plan: &Plan) -> bool {
        let targets = plan.moves.iter().map(|planned| planned.to.clone()).collect();
        self.check(targets).await || self.exempt_stuck(plan)
    }

    /// Exempts the instances that must move and have nowhere to go. Returns whether there were new ones.
    fn exempt_stuck(&mut self, plan: &Plan) -> bool {
        if self.avoided.is_empty() {
            return false;
        }
        let mut has_changed = false;
        for refusal in &plan.report.refusals {
            if let Violation::Misplaced { instance, .. } = &refusal.violation {
                has_changed |= self.exempt.insert(instance.clone());
            }
        }
        has_changed
    }
}

/// Looks for critical faults. Each description continues a sentence that starts with the member's name.
pub(crate) struct Examiner<'a> {
    pub client: &'a Client,
    pub facts: &'a Facts,
    shell: &'a dyn Shell,
    /// Each member is examined once for all plans that are made from these facts.
    faults: BTreeMap<&'a str, OnceCell<Option<String>>>,
}

impl<'a> Examiner<'a> {
    pub fn new(client: &'a Client, shell: &'a dyn Shell, facts: &'a Facts) -> Self {
        let faults = facts.members.iter().map(|m| (m.member.server_name.as_str(), OnceCell::new()));
        Self { client, facts, shell, faults: faults.collect() }
    }

    async fn fault(&self, member: &str) -> Option<String> {
        self.faults.get(member)?.get_or_init(|| self.examine(member)).await.clone()
    }

    async fn examine(&self, member: &str) -> Option<String> {
        let (storage, network, link, warning) = tokio::join!(
            in_time(self.storage(member)),
            in_time(self.network(member)),
            in_time(self.link(member)),
            in_time(self.warning(member))
        );
        storage.or(network).or(link).or(warning)
    }

    async fn storage(&self, member: &str) -> Option<String> {
        let has_shell = self.shell.reaches(member);
        let mut pools = Vec::new();
        for listed in &self.facts.resources.pools {
            if !listed.locations.iter().any(|location| location == member) {
                continue;
            }
            let Ok(mut pool) = Pool::fetch(self.client, &listed.name, member).await else { continue };
            // A shared pool is equally full on every member, and a move adds nothing to it.
            if pool.is_created() && !pool.is_shared {
                let _ = pool.measure(self.client).await;
                if has_shell && pool.supports_write_test() {
                    let _ = pool.test_write(self.shell).await;
                }
            }
            if let Some(fault) = pool.fault().filter(PoolFault::is_critical) {
                return Some(fault.to_string());
            }
            pools.push(pool);
        }
        let disk = match has_shell {
            true => Disk::measure(self.shell, member).await.ok()?,
            false => Disk::from_pools(&pools)?,
        };
        (disk.shortage() == Some(Shortage::Exhausted)).then(|| disk.describe_shortage())
    }

    async fn network(&self, member: &str) -> Option<String> {
        let networks = ManagedNetwork::list(self.client).await.ok()?;
        for network in networks.iter().filter(|network| network.is_created()) {
            if let Ok(Some(fault)) = network.fault_on(self.client, member).await {
                return Some(fault.describe(network));
            }
        }
        None
    }

    async fn link(&self, member: &str) -> Option<String> {
        if !self.facts.member(member)?.is_voter() || !self.shell.reaches(member) {
            return None;
        }
        let responding = self.facts.responding();
        // A failover presents its dead member as evacuated and responding.
        let online = self.facts.all_members().into_iter().filter(|peer| peer.status == "Online");
        let mut peers = Vec::from_iter(online.map(KnownMember::from_member));
        peers.retain(|peer| peer.votes && peer.name != member && responding.contains(&peer.name.as_str()));
        let unreachable = links::unreachable_by_shell(self.shell, member, &peers).await.ok()?;
        Some(links::describe_broken(unreachable.first()?))
    }

    async fn warning(&self, member: &str) -> Option<String> {
        let is_critical = |w: &&Warning| w.location == member && w.status == "new" && w.severity == "high";
        let warnings = self.client.warnings().await.ok()?;
        Some(format!("has the engine's warning \"{}\"", warnings.iter().find(is_critical)?.kind))
    }
}

/// Boxes the check at once, because four unboxed ones would take much of the stack.
fn in_time(check: impl Future<Output = Option<String>>) -> impl Future<Output = Option<String>> {
    tokio::time::timeout(TIMEOUT, Box::pin(check)).map(|result| result.ok().flatten())
}
