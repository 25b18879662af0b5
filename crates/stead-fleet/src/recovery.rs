//! A cluster whose database has lost its majority for good: the surviving member with the newest copy begins anew,
//! the others that survive join it, and the lost ones are removed.
//!
//! Owns what can be seen without a majority, the plan, and the checks that nobody is taken for lost who is not: two
//! halves of a cluster would both go on. The plan consists of commands on members, as they are typed. It is made anew
//! from what is there, so a killed run is gone on with by the next.

mod apply;
pub mod inventory;
mod plan;

pub use apply::recover;
pub use plan::{Plan, Step, Use};

use crate::{
    backup::{self, BackupError, Manifest},
    daemon::{Daemons, daemons},
    health::{Api, Health},
    shell::Shell,
    version::plan::list,
};
use inventory::{Fate, Inventory, Item};
use serde::Deserialize;
use std::{collections::BTreeSet, path::Path};
use stead_model::{Failure, FailureKind, text};
use stead_placement::snapshot::MemberName;

/// What is seen of a cluster from outside, by programs on its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The daemons of its members, or why nothing is known of them.
    pub daemons: Daemons,
    /// Members whose API or daemon answers.
    pub answering: BTreeSet<MemberName>,
    /// Members that hold the database and vote, as the survivors remember them.
    pub voters: BTreeSet<MemberName>,
    /// Whether the database has its majority.
    pub holds: bool,
}

/// The list of members that an engine keeps beside its database.
#[derive(Deserialize)]
struct Shown {
    #[serde(default)]
    members: Vec<ShownMember>,
}

#[derive(Deserialize)]
struct ShownMember {
    #[serde(default)]
    name: String,
    #[serde(default)]
    role: String,
}

/// Observes a cluster. `here`: what this host is called, if it may be a member whose cluster is not known otherwise.
pub async fn observe(shell: &dyn Shell, health: &Health, here: &str) -> Observed {
    let mut names: BTreeSet<MemberName> = health.members.iter().map(|m| MemberName(m.name.clone())).collect();
    if names.is_empty() {
        names.insert(MemberName(here.to_owned()));
    }
    let mut found = daemons(shell, &names).await;
    let mut voters = BTreeSet::new();
    for (member, daemon) in found.iter().filter_map(|(m, d)| Some((m, d.as_ref().ok()?))) {
        let Ok(ran) = shell.run(&member.0, &daemon.show()).await else { continue };
        let shown = text::from_yaml::<Shown>("cluster show", &ran.stdout);
        for m in shown.into_iter().flat_map(|shown| shown.members).filter(|m| !m.name.is_empty()) {
            if m.role == "voter" {
                voters.insert(MemberName(m.name.clone()));
            }
            names.insert(MemberName(m.name));
        }
    }
    let more: Vec<MemberName> = names.iter().filter(|m| !found.contains_key(m)).cloned().collect();
    found.extend(daemons(shell, &more).await);
    let answers = |m: &&MemberName| {
        let api = health.member(&m.0).and_then(|m| m.api);
        found[*m].is_ok() || matches!(api, Some(Api::Ready | Api::Starting | Api::Down))
    };
    let answering = names.iter().filter(answers).cloned().collect();
    Observed { daemons: found, answering, voters, holds: health.quorum.holds == Some(true) }
}

/// Reads the inventory from the running cluster, or without a quorum from the newest copy in the backup at `folder`.
/// Returns `None` if that copy is not understood.
///
/// # Errors
/// [`RecoveryError::NoDatabase`], [`RecoveryError::Query`].
pub async fn read_inventory(
    shell: &dyn Shell,
    observed: &Observed,
    copies: &Manifest,
    folder: &Path,
) -> Result<Option<Inventory>, RecoveryError> {
    let (member, _) = plan::newest_copy(copies)?;
    if let Some(Ok(daemon)) = observed.daemons.get(member).filter(|_| observed.holds) {
        let inventory = Inventory::query(shell, member, daemon).await;
        return inventory.map(Some).map_err(|why| RecoveryError::Query { member: member.clone(), why });
    }
    let copy = folder.join(&copies.members[member].file);
    let read = tokio::task::spawn_blocking(move || Inventory::from_database(&backup::database_of(&copy)?));
    Ok(read.await.ok().flatten())
}

/// Why a cluster is not recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// No member has this name.
    #[error("the cluster has no member {0}")]
    NoMember(MemberName),
    /// Members that were named as lost are there.
    #[error("{} {} there, and not lost", list(.0), if .0.len() == 1 { "is" } else { "are" })]
    Alive(Vec<MemberName>),
    /// Members can be neither reached nor are they named as lost.
    #[error("nothing is known of {member}: {why}")]
    Unknown {
        /// One of them.
        member: MemberName,
        /// Why.
        why: String,
    },
    /// The members that are left are a majority.
    #[error("{} are a majority of the members that hold the database, and need no recovery", list(.0))]
    Majority(Vec<MemberName>),
    /// Nobody has the database.
    #[error("no member that is left has a copy of the database")]
    NoDatabase,
    /// There is no backup.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The running cluster's database cannot be queried.
    #[error("cannot list the contents of the lost members through {member}: {why}")]
    Query {
        /// The member that was asked.
        member: MemberName,
        /// The client's message.
        why: String,
    },
    /// The engine did not move an instance off a lost member.
    #[error("no member was removed, because {} could not be moved: {why}", item.label())]
    Move {
        /// The instance.
        item: Box<Item>,
        /// The engine's message.
        why: String,
    },
    /// The lost members have records that the plan does not list as deleted.
    #[error("no member was removed, because that would delete {}", .0.iter().map(Item::label).collect::<Vec<_>>().join(", "))]
    WouldDelete(Vec<Item>),
    /// A command failed.
    #[error("on {member}, {command} failed: {why}")]
    Command {
        /// The member.
        member: MemberName,
        /// The command, as typed.
        command: String,
        /// Why.
        why: String,
    },
}

impl Failure for RecoveryError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Backup(source) => source.failure_kind(),
            Self::NoMember(_) | Self::Alive(_) | Self::Unknown { .. } | Self::Majority(_) => {
                FailureKind::BadInput
            }
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Alive(_) => Some("start their daemons: with a majority nothing is lost".into()),
            Self::Unknown { why, .. } if why.contains("--shell") => None,
            Self::Unknown { member, .. } => {
                Some(format!("start it; if it will never run again, add --lost {member}, which deletes the records of its local instances"))
            }
            Self::Majority(_) => {
                Some("start their daemons; --lost is for members that will never run again".into())
            }
            Self::Backup(source) => source.hint(),
            Self::Command { .. } | Self::Query { .. } => Some("rerun the command to continue".into()),
            Self::Move { .. } => Some(
                "the cluster has its quorum: move the instance to a surviving member with the engine's client, then rerun the command"
                    .into(),
            ),
            Self::WouldDelete(items) if items.iter().any(|item| item.fate == Fate::Undecided) => Some(
                "the cluster has its quorum and works with the lost members offline; only the engine's `cluster remove --force` \
                 removes them now, and it deletes these records even if their data is intact"
                    .into(),
            ),
            Self::WouldDelete(_) => {
                Some("the cluster has its quorum: rerun without --yes to review the new plan".into())
            }
            Self::NoMember(member) => {
                Some(format!("if an earlier run has removed {member}, rerun without --lost {member}"))
            }
            Self::NoDatabase => None,
        }
    }
}

impl Observed {
    /// The members that are left when these are lost, all of which are there.
    ///
    /// # Errors
    /// Somebody is taken for lost who is not, or nothing has to be recovered.
    pub fn survivors(&self, lost: &BTreeSet<MemberName>) -> Result<Vec<MemberName>, RecoveryError> {
        if let Some(unknown) = lost.iter().find(|m| !self.daemons.contains_key(m)) {
            return Err(RecoveryError::NoMember(unknown.clone()));
        }
        let alive: Vec<MemberName> = lost.intersection(&self.answering).cloned().collect();
        if !alive.is_empty() {
            return Err(RecoveryError::Alive(alive));
        }
        let left = || self.daemons.iter().filter(|(member, _)| !lost.contains(member));
        if let Some((member, Err(why))) = left().find(|(_, daemon)| daemon.is_err()) {
            return Err(RecoveryError::Unknown { member: member.clone(), why: why.clone() });
        }
        let voters: Vec<MemberName> = self.voters.difference(lost).cloned().collect();
        if !self.holds && voters.len() * 2 > self.voters.len() {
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

    /// Four members, of which all but these are gone.
    pub fn observed(there: &[&str]) -> Observed {
        let daemon = |name: &MemberName| match there.contains(&name.0.as_str()) {
            true => Ok(Daemon::example(Dialect::Incus)),
            false => Err("its host does not answer".to_owned()),
        };
        Observed {
            daemons: names(&["a", "b", "c", "d"]).into_iter().map(|m| (m.clone(), daemon(&m))).collect(),
            answering: names(there),
            voters: names(&["a", "b", "c"]),
            holds: false,
        }
    }

    #[test]
    fn nobody_is_taken_for_lost_who_is_not() {
        let says = |there: &[&str], lost: &[&str]| match observed(there).survivors(&names(lost)) {
            Ok(left) => list(&left),
            Err(e) => e.to_string(),
        };
        assert_eq!(says(&["a"], &["b", "c", "d"]), "a");
        assert_eq!(says(&["a", "b"], &["b", "c", "d"]), "b is there, and not lost");
        assert_eq!(says(&["a"], &["b", "c"]), "nothing is known of d: its host does not answer");
        assert!(says(&["a", "b", "d"], &["c"]).starts_with("a, b are a majority"));
        assert_eq!(says(&["a"], &["b", "c", "d", "e"]), "the cluster has no member e");
    }
}
