//! Executes a host upgrade plan, saving its progress to disk before each step.
//!
//! Before each member's turn, the cluster is observed again and must pass the safety checks. The quorum is checked
//! again before every step that can take the member down. A step that was interrupted is repeated, except for a reboot,
//! which is detected by the saved boot ID.

use super::{
    World,
    kernel::{Kernels, QUESTION},
    plan::{Observed, Plan, Step, Turn, Wanted, gate, indispensable, missing},
    progress::{Progress, ProgressFile},
};
use crate::{
    evacuation::{self, EvacuationError},
    rebalance::{self, Clock, Opening, Request},
    shell::{Shell, check_substitution},
};
use std::{
    collections::BTreeMap,
    process::Stdio,
    time::{Duration, Instant},
};
use stead_incus::{Error, Feature};
use stead_model::{Failure, FailureKind};
use stead_os::PathError;
use stead_placement::snapshot::{InstanceId, MemberName};
use tokio::sync::watch;

const LOOK: Duration = Duration::from_secs(1);
/// Number of times the safety checks are tried before a turn, which rides out a leader election.
const TRIES: u32 = 20;

/// Progress of a host upgrade.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An interrupted upgrade resumes at this member.
    Continues(MemberName),
    Begins(MemberName, Step),
    /// Progress of an evacuation or a restore.
    Moves(rebalance::Event),
    /// The upgrade is waiting for a member, for the given reason.
    Waits(MemberName, String),
    Done(MemberName),
    /// The upgrade pauses for this many seconds before the next member.
    Pauses(u64),
}

/// The result of a host upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The members that were upgraded.
    pub done: Vec<MemberName>,
    /// The members that remain because the run was interrupted or the window closed.
    pub left: Vec<MemberName>,
    /// The instances that did not return to their members, each with an explanation.
    pub staying: Vec<(InstanceId, String)>,
}

/// A failed host upgrade. Its progress is saved, so rerunning the command resumes it.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error("an unfinished upgrade with different options stopped at {0}")]
    Other(MemberName),
    /// The safety checks failed.
    #[error("cannot take {member} out of service: {}", obstacles.join("; "))]
    Gate {
        member: MemberName,
        obstacles: Vec<String>,
    },
    #[error("{member}: cannot {step}: {why}")]
    Step {
        member: MemberName,
        step: Step,
        why: String,
    },
    #[error("{member} did not become healthy within {after_s} s: {why}")]
    Unwell {
        member: MemberName,
        after_s: u64,
        why: String,
    },
    #[error(transparent)]
    Evacuation(#[from] EvacuationError),
    #[error(transparent)]
    Progress(#[from] PathError),
    #[error("cannot query the cluster: {0}")]
    Ask(String),
}

impl Failure for UpgradeError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Other(_) => FailureKind::BadInput,
            Self::Evacuation(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        let again = "rerun the command to resume";
        match self {
            Self::Other(_) => Some("rerun with the original options to finish it, or pass --restart to start over".into()),
            Self::Gate { .. } => {
                Some(format!("no member was taken out of service; check the cluster with `stead fleet health`, then {again}"))
            }
            Self::Unwell { member, .. } => Some(format!(
                "no other member was changed; repair {member} until `stead fleet health` reports it as \
                 healthy, then {again}"
            )),
            Self::Step { member, .. } => Some(format!(
                "no other member was changed; {again}, or run `stead fleet restore {member}` to put the \
                 member back in service"
            )),
            Self::Evacuation(source) => source.hint(),
            Self::Progress(_) | Self::Ask(_) => None,
        }
    }
}

/// The environment in which an upgrade runs.
#[derive(Clone, Copy)]
pub struct Way<'a> {
    pub world: &'a dyn World,
    /// Parameters for moving instances, and the windows in which a turn may start. Its client is replaced by a fresh
    /// connection at each step.
    pub request: Request<'a>,
    /// Time allowed for a member to become healthy again.
    pub patience: Duration,
    pub clock: Clock<'a>,
    pub tell: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Way<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("request", &self.request)
            .field("timeout", &self.patience)
            .finish_non_exhaustive()
    }
}

/// Observes the cluster and plans the upgrade of its hosts.
pub async fn plan(way: Way<'_>, wanted: &Wanted) -> Result<Plan, UpgradeError> {
    let health = way.world.health().await.map_err(UpgradeError::Ask)?;
    if let Some(unknown) = wanted.members.iter().find(|m| health.member(&m.0).is_none()) {
        return Err(EvacuationError::NoMember(unknown.clone()).into());
    }
    for m in health
        .members
        .iter()
        .filter(|m| wanted.members.is_empty() || wanted.members.iter().any(|w| w.0 == m.name))
    {
        let mut lines = [&wanted.before, &wanted.run, &wanted.after].into_iter().flatten();
        let checked = lines.try_for_each(|line| check_substitution(line, &m.name));
        checked
            .map_err(|why| UpgradeError::Gate { member: MemberName(m.name.clone()), obstacles: vec![why] })?;
    }
    let (mut kernels, mut evacuations) = (BTreeMap::new(), BTreeMap::new());
    for m in &health.members {
        let member = MemberName(m.name.clone());
        if let Some(found) = of_host(way.request.shell, &member).await.filter(|_| wanted.only_needed) {
            kernels.insert(member.clone(), found);
        }
        match evacuation::planned(way.request, &member, way.clock, &|_| {}).await {
            Ok(evacuation) => drop(evacuations.insert(member, evacuation)),
            // The health check reports offline members.
            Err(EvacuationError::Offline(_)) => {}
            Err(e) => return Err(e.into()),
        }
    }
    let begun = progress_file(way).await?.read()?.filter(|left| left.step > 0);
    let unfinished = begun.and_then(|left| left.turns.into_iter().next());
    let unfinished = unfinished.filter(|turn| turn.steps.contains(&Step::Restore)).map(|turn| turn.member);
    Ok(Plan::new(&Observed { health, kernels, evacuations, unfinished }, wanted))
}

async fn progress_file(way: Way<'_>) -> Result<ProgressFile, UpgradeError> {
    let server =
        way.request.client.server_info().await.map_err(|e| UpgradeError::Ask(stead_os::chain(&e)))?;
    Ok(ProgressFile::new(way.request.journals, &server.environment.certificate_fingerprint))
}

async fn of_host(shell: &dyn Shell, member: &MemberName) -> Option<Kernels> {
    if !shell.reaches(&member.0) {
        return None;
    }
    let ran = shell.run(&member.0, &QUESTION.map(str::to_owned)).await.ok()?;
    Kernels::of(&ran.stdout)
}

/// Upgrades the members one at a time and aborts at the first failure. Once `stop` is true, the current member is
/// finished and no other is started. `restart` discards the progress of an interrupted upgrade.
pub async fn upgrade(
    way: Way<'_>,
    wanted: &Wanted,
    anew: bool,
    mut stop: watch::Receiver<bool>,
) -> Result<Report, UpgradeError> {
    let file = progress_file(way).await?;
    let left = file.read()?.filter(|_| !anew);
    let mut progress = match left {
        Some(left) if left.wanted != *wanted => {
            let member = left.turns.first().map_or_else(|| MemberName(String::new()), |t| t.member.clone());
            return Err(UpgradeError::Other(member));
        }
        Some(mut left) => {
            if let Some(turn) = left.turns.first() {
                (way.tell)(Event::Continues(turn.member.clone()));
                if turn.steps.get(left.step).is_some_and(Step::disrupts)
                    && is_restored(way, &turn.member).await?
                {
                    (left.step, left.boot_id) = (0, None);
                }
            }
            left
        }
        None => {
            let turns = plan(way, wanted).await?.turns;
            Progress { wanted: wanted.clone(), turns, step: 0, voters: 0, boot_id: None }
        }
    };
    let mut report = Report::default();
    while let Some(turn) = progress.turns.first().cloned() {
        if progress.step == 0 {
            let moves = |event| (way.tell)(Event::Moves(event));
            let opening = rebalance::opening(&way.request, way.clock, &mut stop, &moves).await;
            if opening == Opening::NotNow || *stop.borrow() {
                break;
            }
            progress.voters = passes(way, &turn.member, wanted).await?;
        }
        take_turn(way, &turn, &file, &mut progress, &mut report).await?;
        (way.tell)(Event::Done(turn.member.clone()));
        report.done.push(turn.member);
        progress.turns.remove(0);
        (progress.step, progress.boot_id) = (0, None);
        file.write(&progress)?;
        if wanted.pause_s > 0 && !progress.turns.is_empty() {
            (way.tell)(Event::Pauses(wanted.pause_s));
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(wanted.pause_s)) => {}
                _ = stop.wait_for(|stop| *stop) => {}
            }
        }
    }
    match progress.turns.is_empty() {
        true => file.end()?,
        false => file.write(&progress)?,
    }
    report.left = progress.turns.into_iter().map(|t| t.member).collect();
    Ok(report)
}

/// Returns whether a member that this upgrade evacuated is back in service, for example after `stead fleet restore`.
async fn is_restored(way: Way<'_>, member: &MemberName) -> Result<bool, UpgradeError> {
    let listed = async || way.world.connect().await?.member(&member.0).await.map_err(|e| stead_os::chain(&e));
    Ok(patiently(way, member, listed).await?.value.status != "Evacuated")
}

/// Waits until the cluster would keep its quorum without `member`. Another member may have failed since the turn
/// started.
async fn dispensable(way: Way<'_>, member: &MemberName) -> Result<(), String> {
    let began = Instant::now();
    let mut told = String::new();
    loop {
        let why = way.world.health().await.map_or_else(Some, |health| indispensable(&health, member));
        let Some(why) = why else { return Ok(()) };
        if began.elapsed() > way.patience {
            return Err(why);
        }
        if told != why {
            (way.tell)(Event::Waits(member.clone(), why.clone()));
            told = why;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Runs the safety checks before a turn and returns the number of voters. Retries briefly to ride out an election or a
/// missed heartbeat.
async fn passes(way: Way<'_>, member: &MemberName, wanted: &Wanted) -> Result<usize, UpgradeError> {
    let mut tries = 0;
    loop {
        let health = way.world.health().await.map_err(UpgradeError::Ask)?;
        let client = way.world.connect().await.map_err(UpgradeError::Ask)?;
        let request = Request { client: &client, ..way.request };
        let evacuation = evacuation::planned(request, member, way.clock, &|_| {}).await;
        let evacuation = match evacuation {
            Ok(evacuation) => Some(evacuation),
            Err(EvacuationError::Offline(_)) => None,
            Err(e) => return Err(e.into()),
        };
        let mut obstacles = gate(&health, member, evacuation.as_ref(), wanted.stop_stuck);
        if evacuation.is_none() {
            obstacles.push(format!("{member} is offline"));
        }
        tries += 1;
        match obstacles.is_empty() {
            true => return Ok(health.quorum.voters),
            false if tries == TRIES => return Err(UpgradeError::Gate { member: member.clone(), obstacles }),
            false => {
                if tries == 1 {
                    (way.tell)(Event::Waits(member.clone(), obstacles.join("; ")));
                }
                tokio::time::sleep(LOOK).await;
            }
        }
    }
}

/// Runs the remaining steps of a member's turn.
async fn take_turn(
    way: Way<'_>,
    turn: &Turn,
    file: &ProgressFile,
    progress: &mut Progress,
    report: &mut Report,
) -> Result<(), UpgradeError> {
    let member = &turn.member;
    while let Some(step) = turn.steps.get(progress.step) {
        let failed = |why| UpgradeError::Step { member: member.clone(), step: step.clone(), why };
        if step.disrupts() {
            file.write(progress)?;
            dispensable(way, member).await.map_err(failed)?;
        }
        if *step == Step::Reboot && progress.boot_id.is_none() {
            progress.boot_id = Some(way.world.boot_id(&member.0).await.map_err(failed)?);
        }
        file.write(progress)?;
        (way.tell)(Event::Begins(member.clone(), step.clone()));
        match step {
            Step::Hook { command } => here(command).await.map_err(failed)?,
            Step::Run { command } => there(way.request.shell, member, command).await.map_err(failed)?,
            Step::Renew { image } => way.world.renew(&member.0, image).await.map_err(failed)?,
            Step::Reboot => reboot(way, member, progress.boot_id.as_deref().unwrap_or_default()).await?,
            Step::Await => well(way, member, progress.voters).await?,
            Step::Evacuate | Step::Restore => {
                let client = patiently(way, member, async || way.world.connect().await).await?;
                let request = Request { client: &client, windows: &[], ..way.request };
                // Never interrupt a turn that has started.
                let (_keep, never) = watch::channel(false);
                let tell = |event| (way.tell)(Event::Moves(event));
                let ended = match step {
                    Step::Evacuate => {
                        let stop_stuck = progress.wanted.stop_stuck;
                        evacuation::evacuate(request, member, stop_stuck, way.clock, never, &tell).await?
                    }
                    _ => evacuation::restore(request, member, way.clock, never, &tell).await?,
                };
                let owed: Vec<String> = ended
                    .summary
                    .owed
                    .iter()
                    .map(|(id, why)| format!("{id} was running and is now stopped: {why}"))
                    .collect();
                if !owed.is_empty() {
                    return Err(failed(owed.join("; ")));
                }
                match step {
                    Step::Evacuate if !ended.is_done => {
                        return Err(failed("some of its instances were not moved".to_owned()));
                    }
                    // Not an error: these instances are running on other members.
                    Step::Restore => report.staying.extend(ended.staying),
                    _ => {}
                }
            }
        }
        progress.step += 1;
    }
    Ok(())
}

/// Runs a shell command on this host with inherited stdout and stderr.
async fn here(command: &str) -> Result<(), String> {
    let mut shell = tokio::process::Command::new("sh");
    stead_os::command::share_ctrl_c(shell.as_std_mut());
    let ended = shell.arg("-c").arg(command).stdin(Stdio::null()).kill_on_drop(true).status().await;
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(status.to_string()),
        Err(e) => Err(e.to_string()),
    }
}

/// Runs a shell command on a member's host.
pub(crate) async fn there(shell: &dyn Shell, member: &MemberName, command: &str) -> Result<(), String> {
    let argv = ["sh", "-c", command].map(str::to_owned);
    let ran = shell.run(&member.0, &argv).await?;
    let last = |text: &str| text.lines().rfind(|l| !l.trim().is_empty()).unwrap_or_default().to_owned();
    match ran.code {
        0 => Ok(()),
        code => Err(format!("exit code {code}: {}", last(&format!("{}\n{}", ran.stdout, ran.stderr)))),
    }
}

/// Reboots a host unless its boot ID already differs from `before`, and waits until it has booted.
async fn reboot(way: Way<'_>, member: &MemberName, before: &str) -> Result<(), UpgradeError> {
    let began = Instant::now();
    let is_another = async || way.world.boot_id(&member.0).await.is_ok_and(|now| now != before);
    let mut said = String::new();
    if !is_another().await
        && let Err(why) = way.world.reboot(&member.0).await
    {
        // Not fatal: the connection often drops before the command returns.
        said = format!(": {why}");
    }
    while !is_another().await {
        if began.elapsed() > way.patience {
            let (member, after_s) = (member.clone(), way.patience.as_secs());
            return Err(UpgradeError::Unwell {
                member,
                after_s,
                why: format!("its host has not come back from the reboot{said}"),
            });
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Waits until a member is healthy and can read the cluster's database.
async fn well(way: Way<'_>, member: &MemberName, voters: usize) -> Result<(), UpgradeError> {
    let began = Instant::now();
    let mut told = String::new();
    loop {
        let missing = match way.world.health().await {
            Ok(health) => missing(&health, member, voters),
            Err(why) => Some(why),
        };
        let missing = match missing {
            None => reads(way, member).await.err(),
            missing => missing,
        };
        let Some(why) = missing else { return Ok(()) };
        if began.elapsed() > way.patience {
            return Err(UpgradeError::Unwell {
                member: member.clone(),
                after_s: way.patience.as_secs(),
                why,
            });
        }
        if told != why {
            (way.tell)(Event::Waits(member.clone(), why.clone()));
            told = why;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Sends the member a request that needs the cluster's database.
async fn reads(way: Way<'_>, member: &MemberName) -> Result<(), String> {
    let client = way.world.connect().await?;
    let asked = async {
        match client.has(Feature::MemberState).await? {
            true => client.member_state(&member.0).await.map(drop),
            false => client.resources(Some(&member.0)).await.map(drop),
        }
    };
    asked.await.map_err(|e: Error| stead_os::chain(&e))
}

/// Retries a cluster request until the timeout, since the member that was handling requests may be the one that is
/// down.
async fn patiently<T>(
    way: Way<'_>,
    member: &MemberName,
    ask: impl AsyncFn() -> Result<T, String>,
) -> Result<T, UpgradeError> {
    let began = Instant::now();
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(why) if began.elapsed() > way.patience => {
                return Err(UpgradeError::Unwell {
                    member: member.clone(),
                    after_s: way.patience.as_secs(),
                    why,
                });
            }
            Err(_) => tokio::time::sleep(LOOK).await,
        }
    }
}
