//! Recovers a cluster that has permanently lost its quorum.
//!
//! The surviving member with the newest database becomes the only voter, the other survivors rejoin it, and the lost
//! members are removed. A member that still responds is never treated as lost, because that would split the cluster in
//! two. The plan is a list of commands to run on members. It is computed from the current state, so an interrupted
//! recovery resumes when it is run again.

mod apply;
pub mod inventory;
mod plan;

pub use apply::recover;
pub use plan::{Plan, RunMode, Step};

use crate::{
    daemon::{Daemons, DetectError, detect_all},
    database::{
        archive,
        backup::{BackupError, Manifest},
        hosts::known_members,
    },
    health::{ApiState, Health},
    instance::own,
    liveness,
    liveness::{Evidence, HostFacts, Suspect},
    query::QueryError,
    shell::{Shell, ShellError, WRONG_HOST_HINT},
    upgrade::engine::join_names,
};
use futures_util::future::join_all;
use inventory::{Disposition, Inventory, Item};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};
use stead_core::{Failure, FailureKind};
use stead_placement::snapshot::{InstanceId, MemberName};

/// Time within which a leader notices that it has lost its majority.
const STEP_DOWN_TIME: Duration = Duration::from_secs(15);

/// The state of a cluster, as seen through commands on its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// Each member's daemon, or the reason why it could not be detected.
    pub daemons: Daemons,
    /// Members whose API or host responds.
    pub reachable: BTreeSet<MemberName>,
    /// The database voters, according to the surviving members.
    pub voters: BTreeSet<MemberName>,
    /// The members' addresses, according to the surviving members.
    pub addresses: BTreeMap<MemberName, String>,
    pub has_quorum: bool,
    /// The container that this process runs in, which may belong to another cluster.
    pub own: Option<InstanceId>,
}

/// Inspects the members' hosts. If no members are known, the search starts at `local_member`, which is this host.
pub async fn observe(shell: &dyn Shell, health: &Health, local_member: Option<&str>) -> Observed {
    let mut names: BTreeSet<MemberName> = health.members.iter().map(|m| MemberName(m.name.clone())).collect();
    names.extend(local_member.map(MemberName::from));
    let mut found = detect_all(shell, &names).await;
    let mut voters = BTreeSet::new();
    let mut addresses = BTreeMap::new();
    for (member, _) in found.iter().filter(|(_, daemon)| daemon.is_ok()) {
        let known = known_members(shell, &member.0).await.unwrap_or_default();
        for m in known.into_iter().filter(|m| !m.name.is_empty()) {
            if m.is_voter {
                voters.insert(MemberName(m.name.clone()));
            }
            addresses.insert(MemberName(m.name), m.address);
        }
    }
    names.extend(addresses.keys().cloned());
    let more: Vec<MemberName> = names.iter().filter(|m| !found.contains_key(m)).cloned().collect();
    found.extend(detect_all(shell, &more).await);
    let is_reachable = |m: &&MemberName| {
        let api = health.member(&m.0).and_then(|m| m.api);
        found[*m].is_ok() || matches!(api, Some(ApiState::Ready | ApiState::Starting | ApiState::Down))
    };
    let reachable = names.iter().filter(is_reachable).cloned().collect();
    let is_ready = |m: &&MemberName| health.member(&m.0).is_some_and(|m| m.api == Some(ApiState::Ready));
    let has_majority = voters.iter().filter(is_ready).count() * 2 > voters.len();
    let has_quorum = health.quorum.holds == Some(true)
        && (voters.is_empty() || has_majority || still_has_leader(shell, &found).await);
    Observed { daemons: found, reachable, voters, addresses, has_quorum, own: own::container() }
}

/// Returns whether the database still responds once a leader without a majority must have stepped down. Such a leader
/// keeps serving reads for some seconds.
async fn still_has_leader(shell: &dyn Shell, daemons: &Daemons) -> bool {
    tokio::time::sleep(STEP_DOWN_TIME).await;
    let daemons = daemons.iter().filter_map(|(member, daemon)| Some((member, daemon.as_ref().ok()?)));
    let queries = daemons.map(async |(member, daemon)| {
        let argv = daemon.list_members();
        let output = tokio::time::timeout(STEP_DOWN_TIME, shell.run(&member.0, &argv)).await;
        matches!(output, Ok(Ok(output)) if output.code == 0)
    });
    join_all(queries).await.contains(&true)
}

/// Probes the host of a member that the operator has declared lost, and fails if it shows any sign of life.
pub async fn confirm_lost(
    shell: &dyn Shell,
    observed: &Observed,
    member: &MemberName,
    facts: &HostFacts,
) -> Result<Evidence, RecoveryError> {
    let survivors = observed.daemons.iter().filter(|(_, daemon)| daemon.is_ok());
    let survivors: Vec<&str> = survivors.map(|(name, _)| name.0.as_str()).collect();
    let address = observed.addresses.get(member).map_or("", String::as_str);
    let evidence = liveness::probe(shell, Suspect { member: &member.0, address, facts }, &survivors).await;
    match evidence.signs_of_life.is_empty() {
        true => Ok(evidence),
        false => Err(RecoveryError::HostUp { member: member.clone(), signs: evidence.signs_of_life }),
    }
}

/// Reads the inventory from the running cluster or, without a quorum, from the newest database in the backup at `dir`.
/// Returns `None` if that database has an unknown format.
pub async fn read_inventory(
    shell: &dyn Shell,
    observed: &Observed,
    copies: &Manifest,
    dir: &Path,
) -> Result<Option<Inventory>, RecoveryError> {
    let (member, _) = plan::newest_copy(copies)?;
    if let Some(Ok(daemon)) = observed.daemons.get(member).filter(|_| observed.has_quorum) {
        let inventory = Inventory::query(shell, member, daemon).await;
        return inventory.map(Some).map_err(|reason| RecoveryError::Query { member: member.clone(), reason });
    }
    let copy = dir.join(&copies.members[member].file);
    let read = tokio::task::spawn_blocking(move || Inventory::from_database(&archive::read_database(&copy)?));
    Ok(read.await.ok().flatten())
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("member {0} not found in the cluster")]
    NoMember(MemberName),
    #[error("{} {} reachable and cannot be marked as lost", join_names(.0), if .0.len() == 1 { "is" } else { "are" })]
    Alive(Vec<MemberName>),
    #[error("the host of {member} is up, so the member cannot be marked as lost: {}", signs.join("; "))]
    HostUp { member: MemberName, signs: Vec<String> },
    /// A member is unreachable but was not declared lost.
    #[error("cannot inspect {member}: {reason}")]
    Unknown { member: MemberName, reason: DetectError },
    #[error("no recovery is needed: the surviving members {} are a majority of the database voters", join_names(.0))]
    Majority(Vec<MemberName>),
    #[error("stopping the LXD snap on {member} would stop {instance}, and {}", own::REASON)]
    StopsOwnInstance { member: MemberName, instance: InstanceId },
    #[error("no surviving member has a copy of the database")]
    NoDatabase,
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("cannot list the contents of the lost members through {member}: {reason}")]
    Query { member: MemberName, reason: QueryError },
    /// The engine failed to move an instance off a lost member.
    #[error("no member was removed, because {} could not be moved: {reason}", item.label())]
    Move { item: Box<Item>, reason: ShellError },
    /// Removing the lost members would delete records that the plan does not list for deletion.
    #[error("no member was removed, because that would delete {}", .0.iter().map(Item::label).collect::<Vec<_>>().join(", "))]
    WouldDelete(Vec<Item>),
    #[error("{command} failed on {member}: {reason}")]
    Command { member: MemberName, command: String, reason: ShellError },
}

impl Failure for RecoveryError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Backup(source) => source.failure_kind(),
            Self::NoMember(_)
            | Self::Alive(_)
            | Self::HostUp { .. }
            | Self::Unknown { .. }
            | Self::Majority(_) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Alive(_) => {
                Some("start their daemons; if that restores the quorum, no recovery is needed".into())
            }
            Self::HostUp { .. } => {
                Some("start its daemon, or power the host off if it is permanently gone".into())
            }
            Self::Unknown { reason, .. } if reason.is_wrong_host() => Some(WRONG_HOST_HINT.into()),
            Self::Unknown { reason: DetectError::NoShell, .. } => None,
            Self::Unknown { member, .. } => Some(format!(
                "start the member, or if it is permanently gone, add --lost {member}, which deletes the \
                 records of its local instances"
            )),
            Self::Majority(_) => {
                Some("start their daemons; use --lost only for members that are permanently gone".into())
            }
            Self::Backup(source) => source.hint(),
            Self::Command { .. } | Self::Query { .. } => Some("rerun the command to continue".into()),
            Self::Move { .. } => Some(
                "the quorum is restored; move the instance to a surviving member with `incus move` or `lxc \
                 move`, then rerun the command"
                    .into(),
            ),
            Self::WouldDelete(items) if items.iter().any(|item| item.disposition == Disposition::Tied) => Some(
                "the quorum is restored; move each instance that blocks the removal with `incus move` or `lxc move`, \
                 correct its disk devices, and then rerun the command"
                    .into(),
            ),
            Self::WouldDelete(items)
                if items.iter().any(|item| item.disposition == Disposition::Undecided) =>
            {
                Some(
                    "the quorum is restored and the cluster works with the lost members offline. Only the \
                     engine's `cluster remove --force` can remove those members now, and that command \
                     deletes these records even if their data is intact"
                        .into(),
                )
            }
            Self::WouldDelete(_) => {
                Some("the quorum is restored; rerun without --yes to review the new plan".into())
            }
            Self::NoMember(member) => {
                Some(format!("if an earlier run has removed {member}, rerun without --lost {member}"))
            }
            Self::StopsOwnInstance { instance, .. } => {
                Some(format!("rerun the command on a host, outside {instance}"))
            }
            Self::NoDatabase => None,
        }
    }
}

impl Observed {
    /// Returns the members that remain when `lost` are removed.
    ///
    /// # Errors
    /// Fails if a member in `lost` is reachable, if any other member is unreachable, or if no recovery is needed.
    pub fn survivors(&self, lost: &BTreeSet<MemberName>) -> Result<Vec<MemberName>, RecoveryError> {
        if let Some(unknown) = lost.iter().find(|m| !self.daemons.contains_key(m)) {
            return Err(RecoveryError::NoMember(unknown.clone()));
        }
        let alive: Vec<MemberName> = lost.intersection(&self.reachable).cloned().collect();
        if !alive.is_empty() {
            return Err(RecoveryError::Alive(alive));
        }
        let left = || self.daemons.iter().filter(|(member, _)| !lost.contains(member));
        if let Some((member, Err(reason))) = left().find(|(_, daemon)| daemon.is_err()) {
            return Err(RecoveryError::Unknown { member: member.clone(), reason: reason.clone() });
        }
        let voters: Vec<MemberName> = self.voters.difference(lost).cloned().collect();
        if !self.has_quorum && voters.len() * 2 > self.voters.len() {
            return Err(RecoveryError::Majority(voters));
        }
        Ok(left().map(|(member, _)| member.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::Daemon;
    use stead_incus::Dialect;

    pub fn names(all: &[&str]) -> BTreeSet<MemberName> {
        all.iter().map(|m| MemberName((*m).to_owned())).collect()
    }

    /// Returns a four-member cluster in which only the given members are reachable.
    pub fn observed(reachable: &[&str]) -> Observed {
        let daemon = |name: &MemberName| match reachable.contains(&name.0.as_str()) {
            true => Ok(Daemon::example(Dialect::Incus)),
            false => Err(DetectError::Timeout),
        };
        Observed {
            daemons: names(&["a", "b", "c", "d"]).into_iter().map(|m| (m.clone(), daemon(&m))).collect(),
            reachable: names(reachable),
            voters: names(&["a", "b", "c"]),
            addresses: BTreeMap::new(),
            has_quorum: false,
            own: None,
        }
    }

    #[test]
    fn reachable_members_cannot_be_declared_lost() {
        let result = |reachable: &[&str], lost: &[&str]| match observed(reachable).survivors(&names(lost)) {
            Ok(left) => join_names(&left),
            Err(e) => e.to_string(),
        };
        assert_eq!(result(&["a"], &["b", "c", "d"]), "a");
        assert_eq!(result(&["a", "b"], &["b", "c", "d"]), "b is reachable and cannot be marked as lost");
        assert_eq!(result(&["a"], &["b", "c"]), "cannot inspect d: its host is not responding");
        assert!(
            result(&["a", "b", "d"], &["c"])
                .starts_with("no recovery is needed: the surviving members a, b are a majority")
        );
        assert_eq!(result(&["a"], &["b", "c", "d", "e"]), "member e not found in the cluster");
    }
}
