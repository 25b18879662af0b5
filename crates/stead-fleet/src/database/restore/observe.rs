//! Observes the cluster for a restore, through its hosts' files and processes. Nothing on the members is changed.

use super::{
    Backup, Context, MARKER_KEY, RestoreError,
    members::Members,
    plan::{Observed, Plan},
    progress::{LaterMembers, Progress},
    records::{Tables, text},
    successors,
};
use crate::{
    database::{
        backup::{BackupError, BackupOptions, back_up},
        hosts::{Host, known_members},
        partial::PartialDir,
    },
    liveness,
    liveness::{HostFacts, Suspect},
    shell::Shell,
};
use futures_util::future::join_all;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use stead_os::chain;
use stead_placement::snapshot::MemberName;

pub(super) struct Observation {
    pub plan: Plan,
    pub hosts: BTreeMap<MemberName, Host>,
    /// The backup of the cluster from before the restore.
    pub previous: PathBuf,
    pub later_members: Option<LaterMembers>,
}

/// Like [`observe`], while the daemons may still run. The backup of the current database is not kept.
pub(super) async fn preview(
    context: Context<'_>,
    backup: &Backup,
    members: &Members<'_>,
    progress: &Progress,
) -> Result<Observation, RestoreError> {
    let scratch = PartialDir::beside(context.backup_dir)?;
    let backup_dir = scratch.path().join("current");
    let mut observed =
        observe(Context { backup_dir: &backup_dir, ..context }, backup, members, progress).await?;
    // Only the host that began such a restore has the database from before it.
    let swapped = observed.hosts.iter().find(|(_, host)| host.has_patch && host.is_fenced);
    if let Some((member, _)) = swapped.filter(|_| progress.previous.is_none()) {
        observed.plan.obstacles.push(format!(
            "{member} has an unfinished restore that was started on another host or with another state directory, \
             and must be rerun there"
        ));
    }
    Ok(observed)
}

/// Backs up the current database, which works without a quorum, and compares it and the hosts with `backup`.
pub(super) async fn observe(
    context: Context<'_>,
    backup: &Backup,
    members: &Members<'_>,
    progress: &Progress,
) -> Result<Observation, RestoreError> {
    let mut hosts = members.inspect().await?;
    for (member, host) in &mut hosts {
        let recorded = progress.running.get(member).into_iter().flatten();
        host.was_running = recorded.filter(|id| host.stored.contains(id)).cloned().collect();
    }
    let names = Vec::from_iter(members.daemons.keys().cloned());
    let options = BackupOptions { with_dump: false, optional: &names };
    let saved = back_up(context.shell, &names, context.backup_dir, options).await?;
    let mut previous = context.backup_dir.to_owned();
    let mut current = read_tables(&previous).await?;
    let mut later_members = match current {
        Some(_) => Some(LaterMembers::new()),
        None => find_later_members(context.shell, backup, members).await,
    };

    // After an interruption, the members may hold a backup that has not been adjusted yet. It says nothing about where
    // the instances are now.
    if let Some(recorded) = &progress.previous
        && hosts.values().any(|host| host.has_patch)
        && !current.as_ref().is_some_and(|tables| has_marker(tables, &progress.marker))
    {
        previous.clone_from(recorded);
        later_members.clone_from(&progress.later_members);
        current = read_tables(&previous).await?;
    }
    let probed = match &later_members {
        Some(later) => Some(probe_hosts(context.shell, members, later).await),
        None => None,
    };
    let mut plan = Plan::new(&Observed {
        backup: &backup.tables,
        current: current.as_ref(),
        hosts: &hosts,
        later_members: probed.as_ref(),
        operator: context.operator,
    });
    plan.obstacles.extend(successors::obstacle(backup, &hosts));
    plan.warnings.extend(
        members
            .removed
            .iter()
            .map(|member| format!("{member} was removed after the backup, and stays removed")),
    );
    plan.statements.extend(successors::distrust(&backup.tables, &members.removed));
    plan.warnings.extend(saved.skipped.iter().map(|(_, reason)| chain(reason)));
    Ok(Observation { plan, hosts, previous, later_members })
}

/// Reads the database in a backup of the current state. Returns `None` if it is damaged.
async fn read_tables(dir: &Path) -> Result<Option<Tables>, RestoreError> {
    match Backup::open(dir).await {
        Ok(backup) => Ok(Some(backup.tables)),
        Err(RestoreError::Unreadable(_) | RestoreError::Backup(BackupError::Unrestorable { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Finds the members that joined after the backup in the local databases. Returns `None` if none of them is readable.
async fn find_later_members(
    shell: &dyn Shell,
    backup: &Backup,
    members: &Members<'_>,
) -> Option<LaterMembers> {
    let lists = join_all(members.daemons.keys().map(|member| known_members(shell, &member.0))).await;
    let mut known = lists.into_iter().flatten().reduce(|all, list| [all, list].concat())?;
    // Empty names sort first, so a named entry replaces them.
    known.sort();
    let mut later: LaterMembers = known.into_iter().map(|member| (member.address, member.name)).collect();
    for row in backup.tables.rows("nodes") {
        later.retain(|address, name| *address != text(row, "address") && *name != text(row, "name"));
    }
    Some(later)
}

/// Returns whether the host of each later member is up.
async fn probe_hosts(
    shell: &dyn Shell,
    members: &Members<'_>,
    later: &LaterMembers,
) -> BTreeMap<MemberName, bool> {
    let witnesses: Vec<&str> = members.daemons.keys().map(|member| member.0.as_str()).collect();
    let mut hosts = BTreeMap::new();
    for (address, name) in later {
        let member = if name.is_empty() { address } else { name };
        let suspect = Suspect { member, address, facts: &HostFacts::default() };
        let is_up = !liveness::probe(shell, suspect, &witnesses).await.signs_of_life.is_empty();
        hosts.insert(MemberName(member.clone()), is_up);
    }
    hosts
}

fn has_marker(tables: &Tables, marker: &str) -> bool {
    tables.rows("config").iter().any(|row| text(row, "key") == MARKER_KEY && text(row, "value") == marker)
}
