//! Carries an upgrade out: a match over steps, each noted on disk before it is taken.
//!
//! Chooses nothing: order and steps are the plan's. Before each turn the cluster is observed anew and has to pass the gate; the majority
//! is checked again before each step that takes the member away. A step may be done twice if the run was killed in it; a reboot is not,
//! because the host's boot was noted.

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

/// Pause between two looks at a member that is away.
const LOOK: Duration = Duration::from_secs(1);
/// How often a cluster may have no answer before an upgrade is planned, as during an election.
const TRIES: u32 = 20;

/// What happens.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An upgrade that did not end is gone on with.
    Continues(MemberName),
    /// A step begins.
    Begins(MemberName, Step),
    /// What an evacuation or a restoration does.
    Moves(rebalance::Event),
    /// A member is waited for, and why it does not count as well yet.
    Waits(MemberName, String),
    /// A member's turn has ended.
    Done(MemberName),
    /// The next member is waited with, for so many seconds.
    Pauses(u64),
}

/// How an upgrade ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Members that had their turn.
    pub done: Vec<MemberName>,
    /// Members that are left, because the run was asked to stop or the window closed.
    pub left: Vec<MemberName>,
    /// Instances that did not return to their members, and why.
    pub staying: Vec<(InstanceId, String)>,
}

/// Why an upgrade stopped. What it had begun is on disk: the same command goes on.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// Another upgrade of the cluster has not ended.
    #[error("an upgrade with other options was left at {0}")]
    Other(MemberName),
    /// The gate is shut.
    #[error("{member} may not go now: {}", obstacles.join("; "))]
    Gate {
        /// The member whose turn it is.
        member: MemberName,
        /// What is in the way.
        obstacles: Vec<String>,
    },
    /// A step has failed.
    #[error("{member}: cannot {step}: {why}")]
    Step {
        /// The member.
        member: MemberName,
        /// The step.
        step: Step,
        /// Why.
        why: String,
    },
    /// The member did not get well.
    #[error("{member} is not well after {after_s} s: {why}")]
    Unwell {
        /// The member.
        member: MemberName,
        /// How long it was waited for.
        after_s: u64,
        /// What is missing.
        why: String,
    },
    /// Its instances cannot be moved.
    #[error(transparent)]
    Evacuation(#[from] EvacuationError),
    /// The progress cannot be read or written.
    #[error(transparent)]
    Progress(#[from] PathError),
    /// The cluster cannot be asked.
    #[error("cannot ask the cluster: {0}")]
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
        let again = "the same command goes on where this one stopped";
        match self {
            Self::Other(_) => Some("give the options of then to end it, or --anew to forget it".into()),
            Self::Gate { .. } => {
                Some(format!("no member was taken away; `stead fleet health` shows the cluster, and {again}"))
            }
            Self::Unwell { member, .. } => Some(format!(
                "no other member was touched: repair {member} until `stead fleet health` finds it well, and {again}"
            )),
            Self::Step { member, .. } => Some(format!(
                "no other member was touched, and {again}; `stead fleet restore {member}` ends the turn instead"
            )),
            Self::Evacuation(source) => source.hint(),
            Self::Progress(_) | Self::Ask(_) => None,
        }
    }
}

/// How an upgrade is carried out.
#[derive(Clone, Copy)]
pub struct Way<'a> {
    /// The cluster and its hosts.
    pub world: &'a dyn World,
    /// How instances are moved, and the windows in which a turn may begin. Its client is replaced by one that answers.
    pub request: Request<'a>,
    /// How long a member may take to be well again.
    pub patience: Duration,
    /// The time.
    pub clock: Clock<'a>,
    /// Is called with what happens.
    pub tell: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Way<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Way")
            .field("request", &self.request)
            .field("patience", &self.patience)
            .finish_non_exhaustive()
    }
}

/// Observes the cluster and plans its upgrade.
///
/// # Errors
/// The cluster does not answer.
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
            // Its health says so.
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

/// Upgrades the members of a cluster, one after the other. `stop`: true when no further member is to go. `anew`: an upgrade
/// that did not end is forgotten.
///
/// # Errors
/// [`UpgradeError`]. No other member is touched then.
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

/// Whether a member that its turn had evacuated is in service again, as after `stead fleet restore`.
async fn is_restored(way: Way<'_>, member: &MemberName) -> Result<bool, UpgradeError> {
    let listed = async || way.world.connect().await?.member(&member.0).await.map_err(|e| stead_os::chain(&e));
    Ok(patiently(way, member, listed).await?.value.status != "Evacuated")
}

/// Waits until the database has its majority without a member. Another one may have failed since the gate.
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

/// Observes the cluster before a turn; how many members vote. An election or a heartbeat that was missed is waited for.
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

/// Takes the steps that are left of a member's turn.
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
                // A turn that has begun is ended, whoever asks to stop.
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
                    .map(|(id, why)| format!("{id} ran and is stopped: {why}"))
                    .collect();
                if !owed.is_empty() {
                    return Err(failed(owed.join("; ")));
                }
                match step {
                    Step::Evacuate if !ended.is_done => {
                        return Err(failed("some of its instances were not moved".to_owned()));
                    }
                    // They run elsewhere.
                    Step::Restore => report.staying.extend(ended.staying),
                    _ => {}
                }
            }
        }
        progress.step += 1;
    }
    Ok(())
}

/// Runs a command line on this host. Its output goes where that of this program goes.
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

/// Runs a command line on a member's host.
pub(crate) async fn there(shell: &dyn Shell, member: &MemberName, command: &str) -> Result<(), String> {
    let argv = ["sh", "-c", command].map(str::to_owned);
    let ran = shell.run(&member.0, &argv).await?;
    let last = |text: &str| text.lines().rfind(|l| !l.trim().is_empty()).unwrap_or_default().to_owned();
    match ran.code {
        0 => Ok(()),
        code => Err(format!("exit code {code}: {}", last(&format!("{}\n{}", ran.stdout, ran.stderr)))),
    }
}

/// Reboots a host, unless it has been rebooted since `before`, and waits until it has.
async fn reboot(way: Way<'_>, member: &MemberName, before: &str) -> Result<(), UpgradeError> {
    let began = Instant::now();
    let is_another = async || way.world.boot_id(&member.0).await.is_ok_and(|now| now != before);
    let mut said = String::new();
    if !is_another().await
        && let Err(why) = way.world.reboot(&member.0).await
    {
        // Often the connection ends before the answer.
        said = format!(": {why}");
    }
    while !is_another().await {
        if began.elapsed() > way.patience {
            let (member, after_s) = (member.clone(), way.patience.as_secs());
            return Err(UpgradeError::Unwell {
                member,
                after_s,
                why: format!("its host has not booted again{said}"),
            });
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Waits until a member is well, and answers from the cluster's database.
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

/// Has a member answer what it must look up in the cluster's database.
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

/// An answer of the cluster, also while the member that took requests is the one that is away.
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
