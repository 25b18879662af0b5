//! Executes an engine upgrade plan, saving its progress to disk before each step.
//!
//! The only decision made here concerns members that never come back. The upgraded members wait for them with a blocked
//! API, based on the version that the database records for each member. Writing the new version into a lost member's
//! record lets the others continue. The lost member stays in the cluster and rejoins once it has been upgraded.

use super::{
    World,
    outage::Outage,
    plan::{How, Observed, Plan, Release, Step, Wanted},
    progress::{Progress, ProgressFile},
};
use crate::{
    backup::{self, BackupError, Manifest},
    daemon::{daemons, rows, sql_list},
    shell::{MEMBER, Ran, Shell},
    upgrade::apply::there,
};
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, join_all},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    pin::pin,
    time::{Duration, Instant},
};
use stead_incus::Client;
use stead_model::{Failure, FailureKind};
use stead_os::{PathError, chain};
use stead_placement::snapshot::MemberName;
use tokio::time::timeout;

const LOOK: Duration = Duration::from_millis(500);
/// Interval for checking the first member while its command runs. That can take minutes, and each check runs commands
/// on the other members.
const AHEAD: Duration = Duration::from_secs(2);
/// Timeout for a database query on one member.
const ANSWER: Duration = Duration::from_secs(5);
/// A member that keeps reporting the old version for this long has not been upgraded.
const SAME: Duration = Duration::from_secs(30);
/// Maximum number of raft entries that a member's backup may lag behind the newest one. Backups are taken in parallel,
/// members write a few entries per second, and the engines take a snapshot every 1024 entries.
const BEHIND: u64 = 1024;

/// Selects each member's release.
const RELEASES: &str = "SELECT name, schema, api_extensions FROM nodes";

/// Progress of an engine upgrade.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An interrupted upgrade is being resumed.
    Continues,
    Begins(Step),
    /// A step failed on some members. The upgrade continues and waits for all of them.
    Fails(String),
    Waits(String),
    /// The cluster continues without these members.
    Leaves(Vec<MemberName>),
}

/// The result of an engine upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The previous version.
    pub from: String,
    /// The new version.
    pub to: String,
    /// Total time for which the API was unavailable.
    pub blocked_ms: u64,
    /// Whether this run observed the entire outage. A resumed run may not have.
    pub saw_all: bool,
    /// The members that were given up on and still need the upgrade.
    pub left: Vec<MemberName>,
    /// The backup taken before the upgrade.
    pub backup: PathBuf,
}

/// A failed engine upgrade. Its progress is saved, so rerunning the command resumes it.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    #[error("this cluster has an unfinished upgrade with different options")]
    Other,
    #[error("cannot upgrade the cluster now: {}", .0.join("; "))]
    Gate(Vec<String>),
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A member's copy of the database lags too far behind.
    #[error("the database of {member} is {entries} entries behind")]
    Behind {
        member: MemberName,
        entries: u64,
    },
    #[error("cannot {step}: {why}")]
    Step {
        step: Step,
        /// The errors, each prefixed with its member's name.
        why: String,
    },
    /// The upgrade command did not change the version.
    #[error("{member} still runs {version}")]
    Same {
        member: MemberName,
        version: String,
    },
    /// The first member did not start with the new version.
    #[error("{member} did not start with the new version within {after_s} s: {why}")]
    First {
        member: MemberName,
        after_s: u64,
        why: String,
    },
    #[error("the cluster did not become healthy within {after_s} s: {why}")]
    Missing {
        after_s: u64,
        why: String,
    },
    #[error(transparent)]
    Progress(#[from] PathError),
    #[error("cannot query the cluster: {0}")]
    Ask(String),
}

impl Failure for VersionError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Other => FailureKind::BadInput,
            Self::Backup(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        let again = "rerun the command to resume";
        match self {
            Self::Other => Some("rerun with the original options to finish it, or pass --restart to start over".into()),
            Self::Gate(_) | Self::Behind { .. } => {
                Some("no member was changed; check the cluster with `stead fleet health`".into())
            }
            Self::Backup(source) => source.hint(),
            Self::Step { .. } => Some(again.into()),
            Self::Same { .. } => {
                Some("the --run command must install the new version and restart the engine".into())
            }
            Self::First { member, .. } => Some(format!(
                "the other members are unchanged and still available; repair {member}, then {again}, or \
                 reinstall its old version to have it rejoin"
            )),
            Self::Missing { .. } => Some(format!(
                "repair the missing members, then {again}, or pass --give-up-after 0 to continue without them"
            )),
            Self::Progress(_) | Self::Ask(_) => None,
        }
    }
}

/// The environment in which an upgrade runs.
#[derive(Clone, Copy)]
pub struct Way<'a> {
    pub world: &'a dyn World,
    pub shell: &'a dyn Shell,
    /// The directory to create for the backup.
    pub folder: &'a Path,
    /// Path of the progress file.
    pub progress: &'a Path,
    /// Time allowed for the members to become healthy again.
    pub patience: Duration,
    /// Time after which the cluster continues without members that have not come back.
    pub give_up_after: Option<Duration>,
    pub tell: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Way<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("progress", &self.progress).finish_non_exhaustive()
    }
}

async fn observe(way: Way<'_>) -> Result<Observed, VersionError> {
    let asking = |e: stead_incus::Error| VersionError::Ask(chain(&e));
    let health = way.world.health().await.map_err(VersionError::Ask)?;
    let client = way.world.connect().await.map_err(VersionError::Ask)?;
    let server = client.server_info().await.map_err(asking)?;
    let members: Vec<MemberName> = health.members.iter().map(|m| MemberName(m.name.clone())).collect();
    Ok(Observed {
        health,
        version: server.environment.server_version.clone(),
        releases: releases(way.shell, &members).await.map_err(VersionError::Ask)?,
        instances: client.instances().await.map_err(asking)?,
        through: MemberName(server.environment.server_name.clone()),
    })
}

/// Reads every member's release from the database, through the first of `members` that responds.
async fn releases(
    shell: &dyn Shell,
    members: &[MemberName],
) -> Result<BTreeMap<MemberName, Release>, String> {
    let mut last = "there are no members".to_owned();
    for (member, daemon) in daemons(shell, members).await {
        let read = async {
            let daemon = daemon?;
            let Ran { code, stdout, stderr } = shell.run(&member.0, &daemon.sql(RELEASES)).await?;
            let of = |row: Vec<&str>| {
                let [name, schema, extensions] = row[..] else { return None };
                let (schema, extensions) = (schema.parse().ok()?, extensions.parse().ok()?);
                Some((MemberName(name.to_owned()), Release { schema, extensions }))
            };
            let found: BTreeMap<_, _> = rows(&stdout).filter_map(of).collect();
            match code {
                0 if !found.is_empty() => Ok(found),
                _ => Err(format!("the database query failed: {}", stderr.trim())),
            }
        };
        // A member that is waiting for the others never responds.
        match timeout(ANSWER, read).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(why)) => last = format!("{member}: {why}"),
            Err(_) => last = format!("{member}: the database query timed out"),
        }
    }
    Err(last)
}

/// Observes a cluster and plans the upgrade of its engine.
pub async fn plan(way: Way<'_>, wanted: &Wanted) -> Result<Plan, VersionError> {
    Ok(Plan::new(&observe(way).await?, wanted))
}

/// Upgrades a cluster's engine. `restart` discards the progress of an interrupted upgrade.
pub async fn upgrade(way: Way<'_>, wanted: &Wanted, anew: bool) -> Result<Report, VersionError> {
    let file = ProgressFile::take(way.progress)?;
    let left = file.read()?.filter(|_| !anew);
    let is_new = left.is_none();
    let mut progress = match left {
        Some(left) if left.wanted != *wanted => return Err(VersionError::Other),
        Some(left) => {
            (way.tell)(Event::Continues);
            left
        }
        None => {
            let observed = observe(way).await?;
            let plan = Plan::new(&observed, wanted);
            if !plan.obstacles.is_empty() {
                return Err(VersionError::Gate(plan.obstacles));
            }
            let Observed { releases, version, .. } = observed;
            Progress {
                wanted: wanted.clone(),
                from: version,
                releases,
                steps: plan.steps,
                step: 0,
                backup: None,
            }
        }
    };
    let (mut outage, mut ended) = (None, Ended::default());
    let mut lingering = None;
    while let Some(step) = progress.steps.get(progress.step).cloned() {
        file.write(&progress)?;
        (way.tell)(Event::Begins(step.clone()));
        let mut begun = None;
        let taken = beside(way, &mut lingering, take(way, &step, &mut progress, &mut begun));
        ended = match step {
            Step::BackUp { .. } | Step::Stage { .. } => {
                let taken = taken.await;
                if taken.is_err() {
                    // Nothing has changed yet, so the next run may use different options.
                    file.end()?;
                }
                taken?
            }
            _ => outage.get_or_insert_with(Outage::default).during(way.world, taken).await?,
        };
        lingering = lingering.or(begun);
        progress.step += 1;
    }
    let blocked_ms = match outage {
        Some(outage) => outage.ended(way.world).await,
        None => 0,
    };
    if let Some(command) = lingering {
        command.await.into_iter().for_each(|why| (way.tell)(Event::Fails(why)));
    }
    file.end()?;
    Ok(Report {
        from: progress.from,
        to: ended.version,
        blocked_ms,
        saw_all: is_new,
        left: ended.left,
        backup: progress.backup.unwrap_or_default(),
    })
}

/// The result of the last step.
#[derive(Debug, Default)]
struct Ended {
    version: String,
    left: Vec<MemberName>,
}

/// The first member's command while it is still running. It resolves to the errors. A package's install script waits
/// for the new daemon, which in turn waits for the other members, so those must be upgraded in the meantime.
type Lingering<'a> = Option<LocalBoxFuture<'a, Vec<String>>>;

/// Runs `work` while also driving the first member's command.
async fn beside<T>(way: Way<'_>, lingering: &mut Lingering<'_>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Some(command) = lingering {
        tokio::select! {
            done = &mut work => return done,
            failed = command => failed.into_iter().for_each(|why| (way.tell)(Event::Fails(why))),
        }
        *lingering = None;
    }
    work.await
}

/// Waits until the database records a newer release for one of `members`, which shows that it has started with the new
/// version.
async fn ahead(way: Way<'_>, members: &[MemberName], progress: &Progress) {
    let others: Vec<MemberName> =
        progress.releases.keys().filter(|m| !members.contains(m)).cloned().collect();
    let is_ahead = |now: BTreeMap<_, _>| members.iter().any(|m| now.get(m) > progress.releases.get(m));
    while !releases(way.shell, &others).await.is_ok_and(is_ahead) {
        tokio::time::sleep(AHEAD).await;
    }
}

/// Runs one step. If it leaves a command running, stores that command in `background`.
async fn take<'a>(
    way: Way<'a>,
    step: &Step,
    progress: &mut Progress,
    lingering: &mut Lingering<'a>,
) -> Result<Ended, VersionError> {
    let is_first = matches!(progress.steps.get(progress.step + 1), Some(Step::Prove { .. }));
    match step {
        Step::BackUp { members } => {
            if progress.backup.is_none() {
                let manifest = backup::back_up(way.shell, members, way.folder, true).await?;
                in_step(&manifest)?;
                progress.backup = Some(way.folder.to_owned());
            }
        }
        Step::Stage { members, line } => {
            let failed = on_all(way.shell, members, line).await;
            if !failed.is_empty() {
                return Err(VersionError::Step { step: step.clone(), why: failed.join("; ") });
            }
        }
        Step::Switch { members, how } => {
            let failed = match how {
                How::Command { line } if is_first => {
                    let (first, line) = (members.clone(), line.clone());
                    let mut command = async move { on_all(way.shell, &first, &line).await }.boxed_local();
                    tokio::select! {
                        failed = &mut command => failed,
                        () = ahead(way, members, progress) => {
                            *lingering = Some(command);
                            Vec::new()
                        }
                    }
                }
                How::Command { line } => on_all(way.shell, members, line).await,
                How::Image { name } => {
                    way.world.renew_together(members, name).await.err().into_iter().collect()
                }
            };
            let why = failed.join("; ");
            // After a partial failure, keep going: the upgraded members may already be waiting for the rest.
            match failed.len() {
                0 => {}
                n if n >= members.len() && way.give_up_after.is_none() => {
                    return Err(VersionError::Step { step: step.clone(), why });
                }
                _ => (way.tell)(Event::Fails(why)),
            }
        }
        Step::Prove { member } => first(way, member, progress).await?,
        Step::Await { members } => return all(way, members, progress).await,
    }
    Ok(Ended::default())
}

/// Fails if a member's database lags so far behind that its backup could not replace another member's.
fn in_step(manifest: &Manifest) -> Result<(), VersionError> {
    let ends = || manifest.members.iter().filter_map(|(member, kept)| Some((member, kept.position?.entry)));
    let newest = ends().map(|(_, entry)| entry).max().unwrap_or(0);
    match ends().find(|(_, entry)| newest - entry > BEHIND) {
        Some((member, entry)) => {
            Err(VersionError::Behind { member: member.clone(), entries: newest - entry })
        }
        None => Ok(()),
    }
}

/// Runs a shell command on all `members` in parallel and returns the errors.
async fn on_all(shell: &dyn Shell, members: &[MemberName], line: &str) -> Vec<String> {
    let ran = members.iter().map(|member| async move {
        let line = line.replace(MEMBER, &member.0);
        there(shell, member, &line).await.err().map(|why| format!("{member}: {why}"))
    });
    join_all(ran).await.into_iter().flatten().collect()
}

/// Waits until the first member runs the new version. It then either reports that version, or waits for the others with
/// a newer release in the database.
async fn first(way: Way<'_>, member: &MemberName, progress: &Progress) -> Result<(), VersionError> {
    let others: Vec<MemberName> = progress.releases.keys().filter(|m| *m != member).cloned().collect();
    let began = Instant::now();
    loop {
        let (why, answers) = match releases(way.shell, &others).await {
            Ok(now) if now.get(member) > progress.releases.get(member) => return Ok(()),
            Ok(_) => match version_of(way.world, member).await {
                Ok(version) if version != progress.from => return Ok(()),
                Ok(_) => (String::new(), true),
                Err(why) => (why, false),
            },
            Err(why) => (why, false),
        };
        if answers && began.elapsed() > SAME {
            return Err(VersionError::Same { member: member.clone(), version: progress.from.clone() });
        }
        if began.elapsed() > way.patience {
            let (member, after_s) = (member.clone(), way.patience.as_secs());
            return Err(VersionError::First { member, after_s, why });
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn version_of(world: &dyn World, member: &MemberName) -> Result<String, String> {
    let client = world.connect().await?;
    let server = client.server_of(&member.0).await.map_err(|e| chain(&e))?;
    Ok(server.environment.server_version)
}

/// Waits until all members are healthy on the new version, giving up on missing members if that is allowed.
async fn all(way: Way<'_>, members: &[MemberName], progress: &Progress) -> Result<Ended, VersionError> {
    let began = Instant::now();
    let (mut told, mut left) = (String::new(), Vec::new());
    loop {
        let why = match well(way.world, members, &left).await {
            Ok(version) if version != progress.from => return Ok(Ended { version, left }),
            Ok(version) if began.elapsed() > SAME => {
                let member = members.first().cloned().unwrap_or_else(|| MemberName(String::new()));
                return Err(VersionError::Same { member, version });
            }
            Ok(version) => format!("the members still report {version}"),
            Err(why) => why,
        };
        if left.is_empty() && way.give_up_after.is_some_and(|limit| began.elapsed() >= limit) {
            left = let_go(way, members).await?;
        }
        if began.elapsed() > way.patience {
            return Err(VersionError::Missing { after_s: way.patience.as_secs(), why });
        }
        if told != why {
            (way.tell)(Event::Waits(why.clone()));
            told = why;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Returns the version that all members except `abandoned` report, or the reason why they are not ready.
async fn well(world: &dyn World, members: &[MemberName], left: &[MemberName]) -> Result<String, String> {
    let client: Client = world.connect().await?;
    let listed = client.members().await.map_err(|e| chain(&e))?;
    let mut version = None;
    for member in members.iter().filter(|m| !left.contains(m)) {
        let found = listed.iter().find(|m| m.server_name == member.0);
        match found.map(|m| m.status.as_str()) {
            Some("Online" | "Evacuated") => {}
            Some(status) => return Err(format!("{member} is {}", status.to_lowercase())),
            None => return Err(format!("the cluster does not list {member}")),
        }
        let server = client.server_of(&member.0).await.map_err(|e| format!("{member}: {}", chain(&e)))?;
        let its = server.environment.server_version;
        let first = version.get_or_insert_with(|| its.clone());
        if *first != its {
            return Err(format!("{member} runs {its}, but other members run {first}"));
        }
    }
    version.ok_or_else(|| "no member remains".to_owned())
}

/// Records the new version for members whose hosts are unreachable, so that the others stop waiting. Returns those
/// members.
///
/// The update goes into a patch file that the engine applies at startup, because it accepts no other changes while
/// members are waiting.
async fn let_go(way: Way<'_>, members: &[MemberName]) -> Result<Vec<MemberName>, VersionError> {
    let found = daemons(way.shell, members).await;
    let lost: Vec<MemberName> = found.iter().filter(|(_, d)| d.is_err()).map(|(m, _)| m.clone()).collect();
    let there = found.iter().find_map(|(member, daemon)| Some((member, daemon.as_ref().ok()?)));
    let Some((through, daemon)) = there.filter(|_| !lost.is_empty()) else { return Ok(Vec::new()) };
    (way.tell)(Event::Leaves(lost.clone()));
    let query = format!(
        "UPDATE nodes SET schema=(SELECT MAX(schema) FROM nodes), api_extensions=(SELECT MAX(api_extensions) FROM nodes) \
         WHERE name IN ({});",
        sql_list(lost.iter().map(|member| member.0.as_str()))
    );
    for argv in [daemon.patch(&query)].into_iter().chain(daemon.restart()) {
        let ran = way.shell.run(&through.0, &argv).await.map_err(VersionError::Ask)?;
        if ran.code != 0 {
            return Err(VersionError::Ask(format!("{through}: {}", ran.stderr.trim())));
        }
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backup::Kept, database::Position};

    #[test]
    fn an_old_copy_of_the_database_is_refused() {
        let ending = |b: u64| {
            let kept = |entry: Option<u64>| {
                let position = entry.map(|entry| Position { term: 1, entry });
                Kept { file: String::new(), bytes: 1, position }
            };
            let members = [("a", Some(5000)), ("b", Some(b)), ("spare", None)];
            let members = members.map(|(name, entry)| (name.into(), kept(entry))).into();
            in_step(&Manifest { at: jiff::Timestamp::UNIX_EPOCH, engine: "Incus".into(), members })
        };
        ending(5000 - BEHIND).unwrap();
        assert_eq!(ending(3000).unwrap_err().to_string(), "the database of b is 2000 entries behind");
    }
}
