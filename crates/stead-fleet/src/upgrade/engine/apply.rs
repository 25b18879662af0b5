//! Executes an engine upgrade plan, saving its progress to disk before each step.
//!
//! This module makes only one decision: how to handle members that never come back. The upgraded members block their
//! API while the database records an older version for any member. Writing the new version into a lost member's record
//! therefore lets the others continue. The lost member stays in the cluster and rejoins once it has been upgraded.

use super::{
    World,
    error::EngineUpgradeError,
    outage::OutageMonitor,
    plan::{InstallMethod, Observed, Plan, Release, Source, Step, UpgradeOptions},
    progress::Progress,
    rehearsal::{Rehearsal, rehearse},
    resume::{Resumption, resumption},
};
use crate::{
    daemon::{detect_all, sql_list, table_rows},
    database::{
        backup,
        backup::{BackupOptions, Manifest},
        hosts::known_members,
        partial::PartialDir,
        restore::Restorable,
    },
    liveness,
    liveness::{HostFacts, Suspect},
    shell::{CommandOutput, MEMBER, Shell, ShellError, check_reach, run_user_command},
    upgrade::{AccessError, Wait, health_after_heartbeats, progress::ProgressFile},
};
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, join_all},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};
use stead_os::poll::Poller;
use stead_placement::snapshot::MemberName;
use tokio::time::timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for checking the first member while its upgrade command runs. The command can take minutes, and each check
/// runs commands on the other members.
const CANARY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a database query on one member.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A member that keeps reporting the old version for this long has not been upgraded.
const UNCHANGED_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of raft entries that a member's backup may lag behind the newest one. Backups are taken in parallel,
/// members write a few entries per second, and the engines take a snapshot every 1024 entries.
const MAX_LAG: u64 = 1024;

/// Time allowed for observing the cluster when its API may be blocked by the upgrade.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Selects each member's release.
const RELEASES_QUERY: &str = "SELECT name, schema, api_extensions FROM nodes";

/// Progress of an engine upgrade.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An interrupted upgrade is being resumed.
    Resumed,
    StepStarted(Step),
    /// The schema update is being rehearsed.
    Rehearsing,
    Rehearsed(Rehearsal),
    /// A step failed on some members. The upgrade continues and waits for all of them.
    PartialFailure(String),
    Waiting(String),
    /// The cluster continues without these members.
    GivingUp(Vec<MemberName>),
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
    /// Whether this run observed the entire outage. A resumed run may have missed the beginning.
    pub is_complete_measurement: bool,
    /// The members that the cluster stopped waiting for. They still need the upgrade.
    pub remaining: Vec<MemberName>,
    /// The backup taken before the upgrade.
    pub backup: PathBuf,
}

/// The environment in which an upgrade runs.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub world: &'a dyn World,
    pub shell: &'a dyn Shell,
    /// The directory to create for the backup.
    pub backup_dir: &'a Path,
    /// Path of the progress file.
    pub progress: &'a Path,
    /// Whether the API responded when the command started.
    pub is_api_up: bool,
    /// Time allowed for the members to become healthy again.
    pub timeout: Duration,
    /// Time after which the cluster continues without members that have not come back.
    pub give_up_after: Option<Duration>,
    /// Whether the schema update is rehearsed.
    pub rehearses: bool,
    pub emit: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("progress", &self.progress).finish_non_exhaustive()
    }
}

async fn observe(context: Context<'_>) -> Result<Observed, AccessError> {
    let report = |member| (context.emit)(Event::Waiting(format!("the heartbeat of {member} is late")));
    let health = context.world.inspect(health_after_heartbeats(context.world, report).await?).await?;
    let client = context.world.connect().await?;
    let server = client.server_info().await?;
    let members: Vec<MemberName> = health.members.iter().map(|m| MemberName(m.name.clone())).collect();
    Ok(Observed {
        health,
        version: server.environment.server_version.clone(),
        releases: releases(context.shell, &members).await?,
        instances: client.instances().await?,
        entry_member: MemberName(server.environment.server_name.clone()),
    })
}

/// Reads every member's release from the database, through the first of `members` that responds.
async fn releases(
    shell: &dyn Shell,
    members: &[MemberName],
) -> Result<BTreeMap<MemberName, Release>, AccessError> {
    let mut last_error = AccessError::NoMembers;
    for (member, daemon) in detect_all(shell, members).await {
        let query = match daemon {
            Ok(daemon) => daemon.sql(RELEASES_QUERY),
            Err(reason) => {
                last_error = AccessError::Daemon { member, reason };
                continue;
            }
        };
        // A member that is waiting for the others never responds.
        let output = timeout(QUERY_TIMEOUT, shell.run(&member.0, &query)).await;
        last_error = match output {
            Ok(Ok(CommandOutput { code, stdout, stderr })) => {
                let found: BTreeMap<_, _> = table_rows(&stdout).filter_map(parse_release).collect();
                if code == 0 && !found.is_empty() {
                    return Ok(found);
                }
                AccessError::Query { member, stderr: stderr.trim().to_owned() }
            }
            Ok(Err(reason)) => AccessError::Command { member, reason },
            Err(_) => AccessError::QueryTimeout(member),
        };
    }
    Err(last_error)
}

fn parse_release(row: Vec<&str>) -> Option<(MemberName, Release)> {
    let [name, schema, extensions] = row[..] else { return None };
    Some((name.into(), Release { schema: schema.parse().ok()?, extensions: extensions.parse().ok()? }))
}

/// Observes a cluster and plans the upgrade of its engine.
pub async fn plan(context: Context<'_>, options: &UpgradeOptions) -> Result<Plan, EngineUpgradeError> {
    let observed = observe(context).await?;
    check_hosts(context.shell, observed.releases.keys()).await?;
    Ok(Plan { rehearses: context.rehearses, ..Plan::new(&observed, options) })
}

/// Fails if the shell for any member reaches the wrong host.
async fn check_hosts(
    shell: &dyn Shell,
    members: impl Iterator<Item = &MemberName>,
) -> Result<(), EngineUpgradeError> {
    let results = join_all(members.map(|member| check_reach(shell, &member.0))).await;
    let wrong = results.into_iter().filter_map(Result::err).find(ShellError::is_wrong_host);
    wrong.map_or(Ok(()), |error| Err(EngineUpgradeError::WrongHost(error)))
}

/// Checks the cluster and plans a new upgrade.
fn begin(observed: Observed, options: &UpgradeOptions) -> Result<Progress, EngineUpgradeError> {
    let plan = Plan::new(&observed, options);
    if !plan.obstacles.is_empty() {
        return Err(EngineUpgradeError::Unsafe(plan.obstacles));
    }
    let Observed { releases, version, .. } = observed;
    Ok(Progress {
        options: options.clone(),
        from: version,
        releases,
        steps: plan.steps,
        step: 0,
        backup: None,
    })
}

/// Repeats the checks and the backup for an unfinished upgrade, unless only finishing it can unblock the API.
async fn resume(context: Context<'_>, mut saved: Progress) -> Result<Progress, EngineUpgradeError> {
    check_hosts(context.shell, saved.releases.keys()).await?;
    let observed = match saved.is_in_last_switch() {
        false => Some(observe(context).await?),
        true if context.is_api_up && matches!(saved.steps.get(saved.step), Some(Step::Switch { .. })) => {
            timeout(OBSERVE_TIMEOUT, observe(context)).await.ok().and_then(Result::ok)
        }
        true => None,
    };
    let Some(observed) = observed else {
        (context.emit)(Event::Resumed);
        return Ok(saved);
    };
    match resumption(&saved, &observed, context.give_up_after.is_some()) {
        Resumption::Replan => begin(observed, &saved.options),
        Resumption::Continue { obstacles, .. } if !obstacles.is_empty() => {
            Err(EngineUpgradeError::Unsafe(obstacles))
        }
        Resumption::Continue { back_up: members, .. } => {
            (context.emit)(Event::Resumed);
            if !members.is_empty() {
                (context.emit)(Event::StepStarted(Step::BackUp { members: members.clone() }));
                saved.backup = Some(back_up(context, &members).await?);
            }
            Ok(saved)
        }
    }
}

async fn back_up(context: Context<'_>, members: &[MemberName]) -> Result<PathBuf, EngineUpgradeError> {
    let options = BackupOptions { with_dump: true, optional: &[] };
    check_lag(&backup::back_up(context.shell, members, context.backup_dir, options).await?.manifest)?;
    // The new version rewrites the database, so this backup is the only way back.
    Restorable::check(context.backup_dir, &[]).await?;
    Ok(context.backup_dir.to_owned())
}

/// Upgrades a cluster's engine. `restart` discards the progress of an interrupted upgrade.
pub async fn upgrade(
    context: Context<'_>,
    options: &UpgradeOptions,
    restart: bool,
) -> Result<Report, EngineUpgradeError> {
    let file = ProgressFile::<Progress>::new(context.progress.to_owned());
    let _lock = file.lock()?;
    let saved = file.read()?.filter(|_| !restart);
    let mut progress = match saved {
        Some(saved) if saved.options != *options => return Err(EngineUpgradeError::OptionsDiffer),
        Some(saved) => resume(context, saved).await?,
        None => begin(observe(context).await?, options)?,
    };
    let is_new = progress.step == 0;
    let (mut outage, mut ended) = (None, Completion::default());
    let mut background = None;
    // Once the last members may have been switched, only finishing the upgrade brings the API back.
    let mut is_rehearsal_due = context.rehearses && context.is_api_up;
    while let Some(step) = progress.steps.get(progress.step).cloned() {
        if let Some(source) = Source::before(&progress.steps, progress.step).filter(|_| is_rehearsal_due) {
            let rehearsal = Box::pin(before_switch(context, source, &progress));
            let rehearsed = with_background(context, &mut background, rehearsal).await;
            if matches!(rehearsed, Err(EngineUpgradeError::Schema { upgraded: None, .. })) {
                file.remove()?;
            }
            is_rehearsal_due = !rehearsed?;
        }
        file.write(&progress)?;
        (context.emit)(Event::StepStarted(step.clone()));
        let mut begun = None;
        let taken =
            with_background(context, &mut background, run_step(context, &step, &mut progress, &mut begun));
        ended = match step {
            Step::BackUp { .. } | Step::Stage { .. } => {
                let taken = taken.await;
                if taken.is_err() {
                    // Nothing has changed yet, so the next run may use different options.
                    file.remove()?;
                }
                taken?
            }
            _ => outage.get_or_insert_with(OutageMonitor::default).during(context.world, taken).await?,
        };
        background = background.or(begun);
        progress.step += 1;
    }
    let blocked_ms = match outage {
        Some(outage) => outage.finish(context.world).await,
        None => 0,
    };
    if let Some(command) = background {
        command.await.into_iter().for_each(|reason| (context.emit)(Event::PartialFailure(reason)));
    }
    file.remove()?;
    Ok(Report {
        from: progress.from,
        to: ended.version,
        blocked_ms,
        is_complete_measurement: is_new,
        remaining: ended.remaining,
        backup: progress.backup.unwrap_or_default(),
    })
}

/// Rehearses the schema update before the current step, which is a switch. Returns false if that is impossible. The next
/// switch then tries again, with the version that the first member has got.
async fn before_switch(
    context: Context<'_>,
    source: Source<'_>,
    progress: &Progress,
) -> Result<bool, EngineUpgradeError> {
    let Some(backup) = &progress.backup else { return Ok(false) };
    (context.emit)(Event::Rehearsing);
    match rehearse(context.world, context.shell, source, backup, &progress.from).await? {
        Rehearsal::Failed { version, error } => {
            let upgraded = source.method.is_none().then(|| source.member.clone());
            Err(EngineUpgradeError::Schema { version, error, upgraded })
        }
        other => {
            let has_passed = matches!(other, Rehearsal::Passed { .. });
            (context.emit)(Event::Rehearsed(other));
            Ok(has_passed)
        }
    }
}

/// Stages the new version on one member, and rehearses its schema update on a backup that is deleted afterwards.
pub async fn rehearse_only(
    context: Context<'_>,
    options: &UpgradeOptions,
) -> Result<Rehearsal, EngineUpgradeError> {
    let Progress { steps, from, releases, .. } = begin(observe(context).await?, options)?;
    let (_, source) = Source::first(&steps).ok_or(AccessError::NoMembers)?;
    let member = source.member;
    if let Some(line) = &options.stage {
        let step = Step::Stage { members: vec![member.clone()], line: line.clone() };
        (context.emit)(Event::StepStarted(step.clone()));
        let failures = run_on_all(context.shell, std::slice::from_ref(member), line).await;
        if !failures.is_empty() {
            return Err(EngineUpgradeError::Step { step, failures });
        }
    }
    (context.emit)(Event::Rehearsing);
    let scratch = PartialDir::beside(context.backup_dir)?;
    let copy = scratch.path().join("backup");
    let members = Vec::from_iter(releases.into_keys());
    backup::back_up(context.shell, &members, &copy, BackupOptions::default()).await?;
    Ok(rehearse(context.world, context.shell, source, &copy, &from).await?)
}

/// The result of the last step.
#[derive(Debug, Default)]
struct Completion {
    version: String,
    remaining: Vec<MemberName>,
}

/// The upgrade command that is still running on the first member. The future resolves to the command's errors.
///
/// The command stays in the background because a package's install script waits for the new daemon, and the new daemon
/// waits until the other members have been upgraded.
type BackgroundCommand<'a> = Option<LocalBoxFuture<'a, Vec<String>>>;

/// Runs `work` while also driving the first member's command.
async fn with_background<T>(
    context: Context<'_>,
    background: &mut BackgroundCommand<'_>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    if let Some(command) = background {
        tokio::select! {
            done = &mut work => return done,
            failed = command => failed.into_iter().for_each(|reason| (context.emit)(Event::PartialFailure(reason))),
        }
        *background = None;
    }
    work.await
}

/// Waits until the database records a newer release for one of `members`. This shows that the member has started with
/// the new version.
async fn wait_until_ahead(context: Context<'_>, members: &[MemberName], progress: &Progress) {
    let others: Vec<MemberName> =
        progress.releases.keys().filter(|m| !members.contains(m)).cloned().collect();
    let is_ahead = |now: BTreeMap<_, _>| members.iter().any(|m| now.get(m) > progress.releases.get(m));
    while !releases(context.shell, &others).await.is_ok_and(is_ahead) {
        tokio::time::sleep(CANARY_POLL_INTERVAL).await;
    }
}

/// Runs one step. If it leaves a command running, stores that command in `background`.
async fn run_step<'a>(
    context: Context<'a>,
    step: &Step,
    progress: &mut Progress,
    background: &mut BackgroundCommand<'a>,
) -> Result<Completion, EngineUpgradeError> {
    let is_first = matches!(progress.steps.get(progress.step + 1), Some(Step::Prove { .. }));
    match step {
        Step::BackUp { members } => {
            progress.backup = Some(back_up(context, members).await?);
        }
        Step::Stage { members, line } => {
            let failed = run_on_all(context.shell, members, line).await;
            if !failed.is_empty() {
                return Err(EngineUpgradeError::Step { step: step.clone(), failures: failed });
            }
        }
        Step::Switch { members, method: how } => {
            let failed = match how {
                InstallMethod::Command { line } if is_first => {
                    let (first, line) = (members.clone(), line.clone());
                    let mut command =
                        async move { run_on_all(context.shell, &first, &line).await }.boxed_local();
                    tokio::select! {
                        failed = &mut command => failed,
                        () = wait_until_ahead(context, members, progress) => {
                            *background = Some(command);
                            Vec::new()
                        }
                    }
                }
                InstallMethod::Command { line } => run_on_all(context.shell, members, line).await,
                InstallMethod::Image { name } => context
                    .world
                    .boot_image_on_all(members, name)
                    .await
                    .err()
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
            };
            // After a partial failure, keep going: the upgraded members may already be waiting for the rest.
            match failed.len() {
                0 => {}
                n if n >= members.len() && context.give_up_after.is_none() => {
                    return Err(EngineUpgradeError::Step { step: step.clone(), failures: failed });
                }
                _ => (context.emit)(Event::PartialFailure(failed.join("; "))),
            }
        }
        Step::Prove { member } => wait_for_canary(context, member, progress).await?,
        Step::Await { members } => return wait_for_all(context, members, progress).await,
    }
    Ok(Completion::default())
}

/// Fails if a member's database lags so far behind that its backup could not replace another member's.
fn check_lag(manifest: &Manifest) -> Result<(), EngineUpgradeError> {
    let ends = || manifest.members.iter().filter_map(|(member, kept)| Some((member, kept.position?.entry)));
    let newest = ends().map(|(_, entry)| entry).max().unwrap_or(0);
    match ends().find(|(_, entry)| newest - entry > MAX_LAG) {
        Some((member, entry)) => {
            Err(EngineUpgradeError::Behind { member: member.clone(), entries: newest - entry })
        }
        None => Ok(()),
    }
}

/// Runs a shell command on all `members` in parallel and returns the errors.
async fn run_on_all(shell: &dyn Shell, members: &[MemberName], line: &str) -> Vec<String> {
    let results = members.iter().map(|member| async move {
        let line = line.replace(MEMBER, &member.0);
        run_user_command(shell, &member.0, &line).await.err().map(|reason| format!("{member}: {reason}"))
    });
    join_all(results).await.into_iter().flatten().collect()
}

/// Waits until the first member runs the new version. There are two signs of this: the member reports the new version,
/// or the database records a newer release for it while it waits for the other members.
async fn wait_for_canary(
    context: Context<'_>,
    member: &MemberName,
    progress: &Progress,
) -> Result<(), EngineUpgradeError> {
    let others: Vec<MemberName> = progress.releases.keys().filter(|m| *m != member).cloned().collect();
    let poller = Poller::new(context.timeout, POLL_INTERVAL);
    loop {
        let (reason, is_responding) = match releases(context.shell, &others).await {
            Ok(now) if now.get(member) > progress.releases.get(member) => return Ok(()),
            Ok(_) => match version_of(context.world, member).await {
                Ok(version) if version != progress.from => return Ok(()),
                Ok(_) => (String::new(), true),
                Err(e) => (e.to_string(), false),
            },
            Err(e) => (e.to_string(), false),
        };
        if is_responding && poller.elapsed() > UNCHANGED_TIMEOUT {
            return Err(EngineUpgradeError::Unchanged {
                member: member.clone(),
                version: progress.from.clone(),
            });
        }
        if !poller.wait().await {
            let (member, after_s) = (member.clone(), context.timeout.as_secs());
            return Err(EngineUpgradeError::CanaryFailed { member, after_s, reason });
        }
    }
}

async fn version_of(world: &dyn World, member: &MemberName) -> Result<String, AccessError> {
    Ok(world.connect().await?.member_server(&member.0).await?.environment.server_version)
}

/// Waits until all members are healthy on the new version, giving up on missing members if that is allowed.
async fn wait_for_all(
    context: Context<'_>,
    members: &[MemberName],
    progress: &Progress,
) -> Result<Completion, EngineUpgradeError> {
    let timeout = context.timeout.saturating_add(context.give_up_after.unwrap_or_default());
    let mut wait = Wait::new(timeout, POLL_INTERVAL);
    let mut abandoned = Vec::new();
    loop {
        let reason = match common_version(context.world, members, &abandoned).await {
            Ok(version) if version != progress.from => {
                return Ok(Completion { version, remaining: abandoned });
            }
            Ok(version) if wait.poller.elapsed() > UNCHANGED_TIMEOUT => {
                let member = members.first().cloned().unwrap_or_else(|| MemberName(String::new()));
                return Err(EngineUpgradeError::Unchanged { member, version });
            }
            Ok(version) => format!("the members still report {version}"),
            Err(not_ready) => not_ready.to_string(),
        };
        if abandoned.is_empty() && context.give_up_after.is_some_and(|limit| wait.poller.elapsed() >= limit) {
            abandoned = give_up_on_missing(context, members).await?;
        }
        if !wait.because(&reason, |reason| (context.emit)(Event::Waiting(reason))).await {
            return Err(EngineUpgradeError::Unhealthy { after_s: timeout.as_secs(), reason });
        }
    }
}

/// The reason why the members do not agree on a version yet.
#[derive(Debug, thiserror::Error)]
enum NotReady {
    #[error(transparent)]
    Cluster(#[from] AccessError),
    #[error("{member}: {reason}")]
    Member { member: MemberName, reason: AccessError },
    #[error("{member} is {status}")]
    Status { member: MemberName, status: String },
    #[error("the cluster does not list {0}")]
    NotListed(MemberName),
    #[error("{member} runs {version}, but other members run {others}")]
    Differs { member: MemberName, version: String, others: String },
    #[error("no member remains")]
    NoMember,
}

/// Returns the version that all members except `abandoned` report.
async fn common_version(
    world: &dyn World,
    members: &[MemberName],
    abandoned: &[MemberName],
) -> Result<String, NotReady> {
    let client = world.connect().await?;
    let listed = client.members().await.map_err(AccessError::from)?;
    let mut common = None;
    for member in members.iter().filter(|m| !abandoned.contains(m)).cloned() {
        match listed.iter().find(|m| m.server_name == member.0).map(|m| m.status.as_str()) {
            Some("Online" | "Evacuated") => {}
            Some(status) => return Err(NotReady::Status { member, status: status.to_lowercase() }),
            None => return Err(NotReady::NotListed(member)),
        }
        let server = client.member_server(&member.0).await;
        let server = server.map_err(|e| NotReady::Member { member: member.clone(), reason: e.into() })?;
        let version = server.environment.server_version;
        let others = common.get_or_insert_with(|| version.clone());
        if *others != version {
            return Err(NotReady::Differs { member, version, others: others.clone() });
        }
    }
    common.ok_or(NotReady::NoMember)
}

/// Writes the new version into the database records of members whose hosts are unreachable, so that the other members
/// stop waiting for them. Returns the unreachable members.
///
/// The update goes into a patch file that the engine applies at startup, because the engine accepts no other database
/// changes while members are waiting.
async fn give_up_on_missing(
    context: Context<'_>,
    members: &[MemberName],
) -> Result<Vec<MemberName>, AccessError> {
    let found = detect_all(context.shell, members).await;
    let lost: Vec<MemberName> = found.iter().filter(|(_, d)| d.is_err()).map(|(m, _)| m.clone()).collect();
    let reachable = found.iter().find_map(|(member, daemon)| Some((member, daemon.as_ref().ok()?)));
    let Some((through, daemon)) = reachable.filter(|_| !lost.is_empty()) else { return Ok(Vec::new()) };
    // A member whose shell fails may still run the old version, which must not use the new schema.
    let raft = known_members(context.shell, &through.0).await.unwrap_or_default();
    for member in &lost {
        let address = raft.iter().find(|m| m.name == member.0).map_or("", |m| m.address.as_str());
        let suspect = Suspect { member: &member.0, address, facts: &HostFacts::default() };
        if let Some(sign) =
            liveness::probe(context.shell, suspect, &[through.0.as_str()]).await.signs_of_life.first()
        {
            (context.emit)(Event::Waiting(format!("the host of {member} is up: {sign}")));
            return Ok(Vec::new());
        }
    }
    (context.emit)(Event::GivingUp(lost.clone()));
    let query = format!(
        "UPDATE nodes SET schema=(SELECT MAX(schema) FROM nodes), api_extensions=(SELECT MAX(api_extensions) FROM nodes) \
         WHERE name IN ({});",
        sql_list(lost.iter().map(|member| member.0.as_str()))
    );
    for argv in [daemon.patch(&query)].into_iter().chain(daemon.restart()) {
        let failed = |reason| AccessError::Command { member: through.clone(), reason };
        let output = context.shell.run(&through.0, &argv).await?;
        output.check().map_err(failed)?;
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::{Position, backup::MemberArchive};

    #[test]
    fn lagging_database_is_refused() {
        let ending = |b: u64| {
            let kept = |entry: Option<u64>| {
                let position = entry.map(|entry| Position { term: 1, entry });
                MemberArchive { file: String::new(), bytes: 1, position }
            };
            let members = [("a", Some(5000)), ("b", Some(b)), ("spare", None)];
            let members = members.map(|(name, entry)| (name.into(), kept(entry))).into();
            check_lag(&Manifest { at: jiff::Timestamp::UNIX_EPOCH, engine: "Incus".into(), members })
        };
        ending(5000 - MAX_LAG).unwrap();
        assert_eq!(ending(3000).unwrap_err().to_string(), "the database of b is 2000 entries behind");
    }
}
