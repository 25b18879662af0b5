//! Replaces the members' databases, in steps that a rerun can complete after a kill or a power cut.

use super::{
    Backup, Context, MARKER_KEY, RestoreError,
    members::{Fenced, Members},
    observe::{Observation, observe, preview},
    plan::Plan,
    progress::Progress,
};
use crate::{daemon::sql_string, hold, lock, query::Connection};
use futures_util::future::try_join_all;
use jiff::Timestamp;
use std::{path::PathBuf, time::Duration};
use stead_files::Durability;
use stead_os::{PathContext, poll::Poller};
use stead_placement::snapshot::MemberName;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Without a quorum, the engine may never respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct Report {
    pub plan: Plan,
    /// The backup of the cluster from before the restore.
    pub previous: PathBuf,
}

/// Plans a restore without changing anything.
pub async fn plan(context: Context<'_>, backup: &Backup) -> Result<Plan, RestoreError> {
    let progress = Progress::read(&context.progress_file())?;
    let members = Members::detect(context.shell, backup, &progress.removed).await?;
    Ok(preview(context, backup, &members, &progress).await?.plan)
}

/// Restores `backup` on all members. A failure before the first database is replaced leaves the cluster as it was.
/// After a later failure or a kill, running the restore again completes it.
pub async fn restore(context: Context<'_>, backup: &Backup) -> Result<Report, RestoreError> {
    let _lock = lock::lock_locally(context.directory, context.cluster)?;
    let file = context.progress_file();
    let mut progress = Progress::read(&file)?;
    let members = Members::detect(context.shell, backup, &progress.removed).await?;
    progress.removed.clone_from(&members.removed);
    let before = preview(context, backup, &members, &progress).await?;
    check(&before.plan)?;
    let marker = Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S%.3fZ").to_string();

    (context.emit)("copying the backup to the members");
    members.discard_staged().await?;
    if let Err(error) = members.stage(backup).await {
        let _ = members.discard_staged().await;
        return Err(error);
    }
    hold::at("database-staged").await;

    progress.add_running(&before.hosts);
    progress.write(&file)?;
    (context.emit)("stopping the daemons; if this command is interrupted, rerun it to start them again");
    let (fenced, observed) = match stop_and_adjust(context, backup, &members, &progress, &marker).await {
        Ok(prepared) => prepared,
        Err(error) => {
            let _ = members.discard_staged().await;
            // The databases of an interrupted restore may differ, and must not be started together.
            if progress.previous.is_none() {
                members.start().await?;
                Progress::remove(&file)?;
            }
            return Err(error);
        }
    };
    let Observation { mut plan, previous, later_members, .. } = observed;
    progress.previous = Some(previous.clone());
    progress.marker.clone_from(&marker);
    progress.later_members = later_members;
    progress.write(&file)?;
    hold::at("database-recorded").await;

    (context.emit)(&format!("replacing the databases; the previous one is saved in {}", previous.display()));
    for (swapped, member) in members.daemons.keys().enumerate() {
        // From here on, the swapped members could form a quorum without the others.
        if swapped * 2 > members.daemons.len() {
            hold::at("database-partly-swapped").await;
        }
        fenced.swap(member, &marker).await?;
    }
    hold::at("database-swapped").await;

    (context.emit)("starting the daemons");
    members.start().await?;
    hold::at("database-started").await;
    let names = members.daemons.keys();
    let peers = names.clone().cycle().skip(1);
    let waits =
        names.zip(peers).map(|(member, peer)| wait_until_ready(context, &members, member, peer, &marker));
    if let Err((member, reason)) = try_join_all(waits).await {
        return Err(RestoreError::Unavailable { member, reason, previous });
    }
    members.remove_again().await?;
    hold::at("database-available").await;

    // A member may have lost power since the plan was made.
    let hosts = members.inspect().await?;
    for entry in &mut plan.instances {
        entry.running &= hosts.values().any(|host| host.running.contains(&entry.instance));
    }
    Progress::remove(&file)?;
    Ok(Report { plan, previous })
}

fn check(plan: &Plan) -> Result<(), RestoreError> {
    if plan.obstacles.is_empty() { Ok(()) } else { Err(RestoreError::Blocked(plan.obstacles.clone())) }
}

/// Stops the daemons so that no instance can move, plans again, and stages the changes to the backup.
async fn stop_and_adjust<'a>(
    context: Context<'_>,
    backup: &Backup,
    members: &'a Members<'_>,
    progress: &Progress,
    marker: &str,
) -> Result<(Fenced<'a>, Observation), RestoreError> {
    let fenced = members.fence().await?;
    hold::at("database-stopped").await;
    let observed = observe(context, backup, members, progress).await?;
    check(&observed.plan)?;
    hold::at("database-saved").await;
    let sql = patch(&observed.plan, marker);
    let path = context.backup_dir.join("restore.sql");
    stead_files::write(&path, sql.as_bytes(), Durability::Durable).at("write", &path)?;
    members.stage_patch(&sql, &path).await?;
    hold::at("database-adjusted").await;
    Ok((fenced, observed))
}

/// Returns the SQL that adjusts the backup. Every daemon runs it at its start, so none can start an instance from the
/// unadjusted backup. The marker makes all runs but the first do nothing.
fn patch(plan: &Plan, marker: &str) -> String {
    let [key, marker, lock] = [MARKER_KEY, marker, lock::KEY].map(sql_string);
    let last = [
        // With the old heartbeats, the engine's automatic healing would consider every member offline.
        "UPDATE nodes SET heartbeat = CURRENT_TIMESTAMP WHERE 1".to_owned(),
        format!("DELETE FROM config WHERE key IN ({key}, {lock})"),
        format!("INSERT INTO config (key, value) SELECT {key}, {marker} WHERE 1"),
    ];
    let is_first_run = format!("NOT EXISTS (SELECT 1 FROM config WHERE key = {key} AND value = {marker})");
    plan.statements
        .iter()
        .chain(&last)
        .map(|statement| format!("{statement} AND {is_first_run};\n"))
        .collect()
}

/// Waits until a member serves the restored database and forwards requests to `peer`, which takes a heartbeat longer.
/// On a timeout, returns the member and the last error.
async fn wait_until_ready(
    context: Context<'_>,
    members: &Members<'_>,
    member: &MemberName,
    peer: &MemberName,
    marker: &str,
) -> Result<(), (MemberName, String)> {
    let daemon = &members.daemons[member];
    let database = Connection { shell: context.shell, member: &member.0, dialect: daemon.dialect };
    let condition = format!("WHERE key = {} AND value = {}", sql_string(MARKER_KEY), sql_string(marker));
    let attempt = async || {
        members
            .run(member, "reach another member", &daemon.query_member(peer))
            .await
            .map_err(|e| e.to_string())?;
        let rows = database.select(&["key"], "config", &condition).await.map_err(|e| e.to_string())?;
        if rows.is_empty() { Err("it has not loaded the restored database".to_owned()) } else { Ok(()) }
    };
    let poller = Poller::new(context.timeout, POLL_INTERVAL);
    loop {
        let reason = match tokio::time::timeout(QUERY_TIMEOUT, attempt()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(_) => "it does not respond".to_owned(),
        };
        if !poller.wait().await {
            return Err((member.clone(), reason));
        }
    }
}
