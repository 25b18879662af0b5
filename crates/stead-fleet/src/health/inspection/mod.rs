//! The checks that need a quorum, and take longer than contacting the members.
//!
//! Each check can be skipped or fail by itself. `coverage` explains the difference.

mod images;
mod instances;
mod leftovers;
mod losses;
mod networks;
mod protection;
mod quotas;
mod raft_log;
mod storage;
mod warnings;

pub use losses::MemberLoss;
pub use protection::Recovery;

use super::{ApiState, Health, MemberHealth, Problem};
use crate::{
    daemon::DetectError,
    observe::{
        Facts,
        snapshot::snapshot,
        storage::{Disk, Pool},
    },
    shell::Shell,
};
use serde::Serialize;
use std::{cell::RefCell, collections::BTreeSet, error::Error, time::Duration};
use stead_incus::Client;
use stead_os::chain;
use stead_placement::{Policy, snapshot::InstanceId};

/// Time allowed for one check. Listing thousands of instances takes a good part of it.
const TIMEOUT: Duration = Duration::from_secs(45);
/// The records and the members are not read at the same moment, so a difference must still exist after this time.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(2);

/// Returns the problems of a second look whose instances also had one at the first. The two need not be the same, because
/// the engine may have continued an interrupted move in between.
fn confirmed_by(
    first: &[(InstanceId, Problem)],
    mut second: Vec<(InstanceId, Problem)>,
) -> Vec<(InstanceId, Problem)> {
    let suspects = BTreeSet::from_iter(first.iter().map(|(id, _)| id));
    second.retain(|(id, _)| suspects.contains(id));
    second
}
/// How many members are asked at once.
const CONCURRENCY: usize = 16;
const RESTRICTED: &str = "this host's certificate is restricted";
const NEEDS_SHELL: &str = "it needs --shell";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Inspection {
    /// Each pool on each member that responds.
    pub pools: Vec<Pool>,
    /// The filesystem with the database, on each member where it can be measured.
    pub database_disks: Vec<Disk>,
    /// What the loss of each member and failure domain would mean.
    pub losses: Vec<MemberLoss>,
    /// The instances that have a replica or a backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recovery_points: Vec<Recovery>,
    /// The checks that could not be made, each with the reason.
    pub not_checked: BTreeSet<String>,
    /// Whether every check was made.
    #[serde(rename = "complete")]
    pub is_complete: bool,
}

#[derive(Clone, Copy)]
pub struct InspectOptions<'a> {
    pub client: &'a Client,
    pub shell: &'a dyn Shell,
    /// Whether the client sees only some projects.
    pub is_restricted: bool,
    /// Decides how much room instances need. Without it, the loss of members is not checked.
    pub policy: Option<&'a Policy>,
}

struct Inspector<'a> {
    options: InspectOptions<'a>,
    health: &'a Health,
    /// The members whose API responds.
    ready: Vec<&'a str>,
    omissions: RefCell<BTreeSet<Omission>>,
}

/// A check that was not made.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Omission {
    check: String,
    reason: String,
    has_failed: bool,
}

impl Inspector<'_> {
    /// Records a check that this client cannot make, or that a reported problem prevents.
    fn skip(&self, what: &str, reason: &str) {
        self.omit(what, reason.to_owned(), false);
    }

    fn omit(&self, what: &str, reason: String, has_failed: bool) {
        self.omissions.borrow_mut().insert(Omission { check: what.to_owned(), reason, has_failed });
    }

    /// Makes a check, and records it if it gives no result.
    async fn attempt<T, E: Error + 'static>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Option<T> {
        match tokio::time::timeout(TIMEOUT, Box::pin(work)).await {
            Ok(Ok(result)) => return Some(result),
            Ok(Err(error)) => self.omit(what, chain(&error), !self.is_limitation(&error)),
            Err(_) => self.omit(what, format!("no answer within {} s", TIMEOUT.as_secs()), true),
        }
        None
    }

    /// Returns whether an error shows that the check is never possible with this client, engine or host.
    fn is_limitation(&self, error: &(dyn Error + 'static)) -> bool {
        if let Some(error) = error.downcast_ref::<stead_incus::Error>() {
            let is_forbidden = self.options.is_restricted && error.code() == Some(403);
            return is_forbidden || error.is_missing_extension();
        }
        // `Output` means that the engine is in a directory that Stead does not know.
        matches!(error.downcast_ref(), Some(DetectError::InitSystem(_) | DetectError::Output(_)))
    }

    /// Returns whether the client may make a check that needs all projects.
    fn may_check(&self, what: &str) -> bool {
        if self.options.is_restricted {
            self.skip(what, RESTRICTED);
        }
        !self.options.is_restricted
    }

    fn note_missing_certificates(&self) {
        for member in self.health.members.iter().filter(|m| m.certificate_expires.is_none()) {
            if self.may_check("the members' certificates") {
                self.skip(&format!("the certificate of {}", member.name), "the cluster did not list it");
            }
        }
    }
}

/// Adds the slower checks to `health`, if the cluster has a quorum. Also returns the facts that they have gathered, if any.
pub async fn inspect(mut health: Health, options: InspectOptions<'_>) -> (Health, Option<Facts>) {
    if health.quorum.holds != Some(true) {
        return (health, None);
    }
    let (ready, absent): (Vec<_>, Vec<_>) = health.members.iter().partition(|m| can_be_inspected(m));
    let ready = ready.iter().map(|m| m.name.as_str()).collect();
    // Several checks begin with the same lists.
    let client = options.client.sharing_reads();
    let options = InspectOptions { client: &client, ..options };
    let inspector = Inspector { options, health: &health, ready, omissions: RefCell::default() };
    for member in absent {
        let what = format!("storage, networks, images and instances on {}", member.name);
        // A member whose state is unknown has no other problem that would explain this.
        inspector.omit(&what, "requests do not reach it".to_owned(), member.api.is_none());
    }
    inspector.note_missing_certificates();
    let (
        (pools, database_disks),
        of_networks,
        of_images,
        of_raft,
        of_engine,
        of_instances,
        of_volumes,
        (recovery_points, of_protection),
        facts,
    ) = tokio::join!(
        Box::pin(inspector.storage()),
        Box::pin(inspector.networks()),
        Box::pin(inspector.images()),
        Box::pin(inspector.raft_logs()),
        Box::pin(inspector.warnings()),
        Box::pin(inspector.instances()),
        Box::pin(inspector.leftovers()),
        Box::pin(inspector.protection()),
        Box::pin(inspector.facts())
    );
    for Omission { check, reason, has_failed } in inspector.omissions.into_inner() {
        match has_failed {
            true => health.add_failed_check(None, &check, &reason),
            false => health.add_skipped_check(&check, &reason),
        }
    }
    health.add(storage::problems(&pools, &database_disks));
    health
        .add([of_raft, of_networks, of_images, of_engine, of_instances, of_volumes, of_protection].concat());
    health.quorum.may_lose = health.failure_tolerance();
    if let Some((facts, policy)) = facts.as_ref().zip(options.policy) {
        health.add(quotas::problems(&facts.instances, &facts.resources));
        losses::add(&mut health, snapshot(facts), policy);
    }
    health.inspection.recovery_points = recovery_points;
    health.inspection.pools = pools;
    health.inspection.database_disks = database_disks;
    health.inspection.is_complete = health.inspection.not_checked.is_empty();
    (health, facts)
}

/// Returns whether requests reach the member. Those to any other would each hang until their timeout.
fn can_be_inspected(member: &MemberHealth) -> bool {
    // The version comes from a forwarded request, which can also fail briefly after a restart.
    let is_cut_off = member.version.is_none() && member.has_broken_link();
    member.api == Some(ApiState::Ready) && !member.lacks_heartbeat() && !is_cut_off
}
