//! Carries an upgrade of the engine out: a match over steps, each noted on disk before it is taken.
//!
//! Chooses nothing but what becomes of members that do not come back. The others have the new version and wait for
//! them; their API is blocked, their database is not, and in it is written which version each member has. With the
//! new version written there for a lost member, the others go on without it. It stays a member, and is one again once
//! it has that version.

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

/// Pause between two looks at members that are away.
const LOOK: Duration = Duration::from_millis(500);
/// Pause between two looks at the first member while its command runs, for minutes perhaps: each runs programs on the others.
const AHEAD: Duration = Duration::from_secs(2);
/// How long a member may take to read a row of its database.
const ANSWER: Duration = Duration::from_secs(5);
/// A member that answers with the version of before for so long has not got another one.
const SAME: Duration = Duration::from_secs(30);
/// A copy of the database may be so many entries behind the newest. Copies are made at the same time, and members
/// write a few entries each second; the engines' snapshots are 1024 entries apart.
const BEHIND: u64 = 1024;

/// Each member's release.
const RELEASES: &str = "SELECT name, schema, api_extensions FROM nodes";

/// What happens.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An upgrade that did not end is gone on with.
    Continues,
    /// A step begins.
    Begins(Step),
    /// Something failed on some members; the others go on, and all are waited for.
    Fails(String),
    /// Something is waited for.
    Waits(String),
    /// The others go on without these members.
    Leaves(Vec<MemberName>),
}

/// How an upgrade has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The version before.
    pub from: String,
    /// The version now.
    pub to: String,
    /// Milliseconds for which the API did not answer.
    pub blocked_ms: u64,
    /// Whether this run saw all of that.
    pub saw_all: bool,
    /// Members that are still to be upgraded.
    pub left: Vec<MemberName>,
    /// The backup of before.
    pub backup: PathBuf,
}

/// Why an upgrade stopped. What it had begun is on disk: the same command goes on.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    /// Another upgrade of the cluster has not ended.
    #[error("an upgrade of this cluster with other options has not ended")]
    Other,
    /// Something speaks against it.
    #[error("the cluster cannot be upgraded now: {}", .0.join("; "))]
    Gate(Vec<String>),
    /// There is no backup.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A member's copy of the database is old.
    #[error("the database of {member} is {entries} entries behind")]
    Behind {
        /// The member.
        member: MemberName,
        /// How many.
        entries: u64,
    },
    /// A step has failed on members.
    #[error("cannot {step}: {why}")]
    Step {
        /// The step.
        step: Step,
        /// Why, with the members' names.
        why: String,
    },
    /// They run what they ran before.
    #[error("{member} still runs {version}")]
    Same {
        /// One of them.
        member: MemberName,
        /// The version.
        version: String,
    },
    /// The first member does not start.
    #[error("{member} has not started with the new version after {after_s} s: {why}")]
    First {
        /// The member.
        member: MemberName,
        /// How long it was waited for.
        after_s: u64,
        /// What is known.
        why: String,
    },
    /// Members do not come back.
    #[error("after {after_s} s the cluster is not well: {why}")]
    Missing {
        /// How long they were waited for.
        after_s: u64,
        /// Who is missing, and what is known.
        why: String,
    },
    /// The progress cannot be read or written.
    #[error(transparent)]
    Progress(#[from] PathError),
    /// The cluster cannot be asked.
    #[error("cannot ask the cluster: {0}")]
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
        let again = "the same command goes on where this one stopped";
        match self {
            Self::Other => Some("give the options of then to end it, or --anew to forget it".into()),
            Self::Gate(_) | Self::Behind { .. } => {
                Some("no member was touched; `stead fleet health` shows the cluster".into())
            }
            Self::Backup(source) => source.hint(),
            Self::Step { .. } => Some(again.into()),
            Self::Same { .. } => {
                Some("the command has to install the new version and to restart the engine with it".into())
            }
            Self::First { member, .. } => Some(format!(
                "the others answer, and were not touched: repair {member}, and {again}; with its old version it is a member as before"
            )),
            Self::Missing { .. } => Some(format!(
                "repair who is missing, and {again}; with --give-up-after 0 the others go on without them"
            )),
            Self::Progress(_) | Self::Ask(_) => None,
        }
    }
}

/// How an upgrade is carried out.
#[derive(Clone, Copy)]
pub struct Way<'a> {
    /// The cluster and its hosts.
    pub world: &'a dyn World,
    /// Programs on its members.
    pub shell: &'a dyn Shell,
    /// The backup's folder, which is new.
    pub folder: &'a Path,
    /// The file of its progress.
    pub progress: &'a Path,
    /// How long members may take to be well again.
    pub patience: Duration,
    /// After this the others go on without members that are not back.
    pub give_up_after: Option<Duration>,
    /// Is called with what happens.
    pub tell: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Way<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Way").field("progress", &self.progress).finish_non_exhaustive()
    }
}

/// Observes a cluster.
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

/// Each member's release, from the database, by the first of these members that reads it.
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
                _ => Err(format!("its database does not answer: {}", stderr.trim())),
            }
        };
        // A member that waits for others never answers.
        match timeout(ANSWER, read).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(why)) => last = format!("{member}: {why}"),
            Err(_) => last = format!("{member}: its database does not answer"),
        }
    }
    Err(last)
}

/// Observes a cluster and plans the upgrade of its engine.
///
/// # Errors
/// It does not answer.
pub async fn plan(way: Way<'_>, wanted: &Wanted) -> Result<Plan, VersionError> {
    Ok(Plan::new(&observe(way).await?, wanted))
}

/// Upgrades the engine of a cluster. `anew`: an upgrade that did not end is forgotten.
///
/// # Errors
/// [`VersionError`].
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
                    // Nothing has changed, so the next run may be another one.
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

/// What the last step finds out.
#[derive(Debug, Default)]
struct Ended {
    version: String,
    left: Vec<MemberName>,
}

/// The command of the first member while it runs; where it failed, and why. Packages wait until the new daemon is ready, which waits
/// for the other members: these must be upgraded meanwhile.
type Lingering<'a> = Option<LocalBoxFuture<'a, Vec<String>>>;

/// Does some work while the first member's command goes on.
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

/// Returns when the database has a higher release for one of these members: it has started with the new version.
async fn ahead(way: Way<'_>, members: &[MemberName], progress: &Progress) {
    let others: Vec<MemberName> =
        progress.releases.keys().filter(|m| !members.contains(m)).cloned().collect();
    let is_ahead = |now: BTreeMap<_, _>| members.iter().any(|m| now.get(m) > progress.releases.get(m));
    while !releases(way.shell, &others).await.is_ok_and(is_ahead) {
        tokio::time::sleep(AHEAD).await;
    }
}

/// Takes a step. A command that it leaves running is put into `lingering`.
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
            // Members with the new version may wait already: then it has to go on.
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

/// Refuses when a member's copy of the database is old: it could not stand in for another one.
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

/// Runs a command line on members, at the same time; where it failed, and why.
async fn on_all(shell: &dyn Shell, members: &[MemberName], line: &str) -> Vec<String> {
    let ran = members.iter().map(|member| async move {
        let line = line.replace(MEMBER, &member.0);
        there(shell, member, &line).await.err().map(|why| format!("{member}: {why}"))
    });
    join_all(ran).await.into_iter().flatten().collect()
}

/// Waits until the first member runs the new version: it answers with another one, or waits for the others with a
/// higher release.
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

/// Waits until all members are well with the new version, and lets the others go on without those that are given up.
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
            Ok(version) => format!("they answer with {version}"),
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

/// The version with which all members but those left answer, or what is missing.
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
            return Err(format!("{member} runs {its}, and others {first}"));
        }
    }
    version.ok_or_else(|| "no member is left".to_owned())
}

/// Has the database say that members whose hosts do not answer have the new version, so that nobody waits for them; they. The engine
/// itself reads that from a file when it starts: while its members wait, it takes no other changes.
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
