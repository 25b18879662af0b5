//! Finds every leftover of interrupted moves in a cluster and removes each one with [`super::repair`].

use super::repair::{Command, RepairError, find_leftovers, find_stale_dirs, remove_stale_dir, repair};
use crate::{
    observe::Facts,
    rebalance::{
        journal::{Entry, Journal, JournalError},
        now_s,
    },
    shell::Shell,
};
use jiff::Zoned;
use std::path::Path;
use stead_incus::Client;
use stead_placement::snapshot::{InstanceId, MemberName};

/// A leftover volume or transfer directory.
#[derive(Debug)]
pub struct Leftover {
    pub description: String,
    pub member: MemberName,
    /// The commands that remove it when run on `member`, without any safety checks.
    pub commands: Vec<Command>,
    /// The result of removing it, or `None` in a dry run.
    pub removal: Option<Result<(), RepairError>>,
}

/// Removes the leftovers of the instances in `names` (`NAME` or `PROJECT/NAME`), or all leftovers if it is empty. Also
/// returns an error for each member that could not be searched.
pub async fn sweep(
    client: &Client,
    shell: &dyn Shell,
    facts: &Facts,
    journals: &Path,
    names: &[String],
    dry_run: bool,
) -> Result<(Vec<Leftover>, Vec<RepairError>), JournalError> {
    let cluster = &facts.fingerprint;
    // Locking the journal prevents a concurrent rebalance, which might be using these volumes.
    let (mut journal, state) = Journal::open(journals, cluster)?;
    let is_named = |id: &InstanceId| {
        names.contains(&id.to_string()) || names.contains(&format!("{}/{}", id.project, id.name))
    };
    let mut volumes = find_leftovers(facts, &state, client.dialect());
    volumes.retain(|volume| names.is_empty() || is_named(&volume.instance));
    let mut found = Vec::new();
    for volume in volumes {
        let removal = if dry_run { None } else { Some(repair(client, shell, &volume).await) };
        if let Some(Ok(())) = removal {
            let (instance, member) = (volume.instance.clone(), volume.member.clone());
            journal.write(&Entry::Cleared { instance, member, at_s: now_s(&Zoned::now) })?;
        }
        let (description, commands) = (volume.to_string(), volume.removal_commands());
        found.push(Leftover { description, member: volume.member, commands, removal });
    }
    if !names.is_empty() {
        return Ok((found, Vec::new()));
    }
    let (dirs, unsearched) = find_stale_dirs(client, shell, facts).await;
    for dir in dirs {
        let removal = if dry_run { None } else { Some(remove_stale_dir(shell, &dir).await) };
        let (description, commands) = (dir.to_string(), dir.removal_commands().into());
        found.push(Leftover { description, member: dir.member, commands, removal });
    }
    Ok((found, unsearched))
}
