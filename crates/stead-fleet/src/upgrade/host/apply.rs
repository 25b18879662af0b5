//! Executes a host upgrade plan, saving its progress to disk before each step.
//!
//! Members are upgraded one at a time, and the steps for one member are called its turn. Before each turn, the cluster
//! is observed again and must pass the safety checks. The quorum is checked again before every step that can take the
//! member down. An interrupted step is repeated. The exception is a reboot: the saved boot ID shows whether it has
//! already happened.

use super::{
    kernel::{HostKernels, QUERY},
    plan::{Observed, Plan, Step, Turn, UpgradeOptions, blockers, not_ready_reason, quorum_risk},
    progress,
    progress::Progress,
    storage,
};
use crate::{
    health::{ApiState, Health, Kind, Level, Problem},
    maintenance::{evacuation, evacuation::EvacuationError},
    rebalance,
    rebalance::{Clock, Outcome, Request, StartWindow},
    shell::{
        Shell, ShellError, WRONG_HOST_HINT, check_reach, check_substitution, run_user_script, stdout_of,
    },
    upgrade::{
        AccessError, OPTIONS_DIFFER_HINT, RESUME_HINT, Wait, World, health_after_heartbeats,
        progress::ProgressFile,
    },
};
use futures_util::future::join_all;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    io,
    process::{ExitStatus, Stdio},
    time::Duration,
};
use stead_core::{Failure, FailureKind};
use stead_incus::{Client, Endpoint, Feature};
use stead_os::{PathError, poll::Poller};
use stead_placement::snapshot::{InstanceId, MemberName};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of attempts at the safety checks before a member is upgraded. Retrying gives a leader election time
/// to finish.
const MAX_CHECK_ATTEMPTS: u32 = 20;
/// Runs the shell command `$1`, and keeps apt from installing another release of the engine.
pub const KEEP_ENGINE_SCRIPT: &str = include_str!("keep-engine.sh");

/// Progress of a host upgrade.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// An interrupted upgrade resumes at this member.
    Resumed(MemberName),
    StepStarted(MemberName, Step),
    /// Progress of an evacuation or a restore.
    Moves(rebalance::Event),
    /// The upgrade is waiting for a member, for the given reason.
    Waiting(MemberName, String),
    Done(MemberName),
    /// The upgrade pauses for this many seconds before the next member.
    Pausing(u64),
}

/// The result of a host upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The members that were upgraded.
    pub done: Vec<MemberName>,
    /// The members that were not upgraded because the run was interrupted or the maintenance window closed.
    pub remaining: Vec<MemberName>,
}

/// A failed host upgrade. Its progress is saved, so rerunning the command resumes it.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error("an unfinished upgrade with different options stopped at {0}")]
    OptionsDiffer(MemberName),
    #[error("this host is the member {0}, and rebooting it would kill the upgrade")]
    RebootsOwnHost(MemberName),
    #[error("no shell access to {0}")]
    NoShell(MemberName),
    #[error(transparent)]
    WrongHost(ShellError),
    /// An upgraded member did not take its own instances back, or could not start another member's.
    #[error("{member} cannot run instances after its upgrade: {}", reasons.join("; "))]
    Broken { member: MemberName, reasons: Vec<String> },
    /// The safety checks failed.
    #[error("cannot take {member} out of service: {}", obstacles.join("; "))]
    Unsafe { member: MemberName, obstacles: Vec<String> },
    #[error("cannot take {member} out of service: {reason}")]
    Storage { member: MemberName, reason: String },
    #[error("the command upgraded the engine on {member} from {from} to {to}")]
    EngineUpgraded { member: MemberName, from: String, to: String },
    #[error("{member}: cannot {step}: {reason}")]
    Step { member: MemberName, step: Step, reason: StepError },
    #[error("{member} did not become healthy within {after_s} s: {reason}")]
    Unhealthy { member: MemberName, after_s: u64, reason: String },
    #[error(transparent)]
    Evacuation(#[from] EvacuationError),
    #[error(transparent)]
    Progress(#[from] PathError),
    #[error("cannot query the cluster: {0}")]
    Query(#[from] AccessError),
}

/// The reason why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The quorum stayed at risk until the timeout. Holds the last reported reason.
    #[error("{0}")]
    QuorumAtRisk(String),
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    HookNotStarted(io::Error),
    #[error("{0}")]
    HookFailed(ExitStatus),
    #[error("{}", .0.iter().map(|(id, reason)| format!("{id} was running and is now stopped: {reason}")).collect::<Vec<_>>().join("; "))]
    LeftStopped(Vec<(InstanceId, String)>),
    #[error("some of its instances were not moved")]
    NotEvacuated,
}

impl Failure for UpgradeError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::OptionsDiffer(_) | Self::RebootsOwnHost(_) | Self::NoShell(_) | Self::WrongHost(_) => {
                FailureKind::BadInput
            }
            Self::Evacuation(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::OptionsDiffer(_) => Some(OPTIONS_DIFFER_HINT.into()),
            Self::RebootsOwnHost(_) => Some(
                "run the command from another host with --remote, or select the other members with --member"
                    .into(),
            ),
            Self::NoShell(_) => {
                Some("provide shell access, for example with --shell 'ssh root@{member}'".into())
            }
            Self::WrongHost(_) => Some(WRONG_HOST_HINT.into()),
            Self::Broken { member, .. } => Some(format!(
                "no further member was upgraded; repair {member}, then {RESUME_HINT}. To continue regardless, pass \
                 --restart and select the remaining members with --member"
            )),
            Self::Unsafe { member, .. } => Some(format!(
                "{member} was not upgraded; check the cluster with `stead fleet health`, then {RESUME_HINT}"
            )),
            Self::Storage { member, .. } => Some(format!(
                "{member} was not taken out of service; check `ceph status`, then {RESUME_HINT}; --skip-storage-check \
                 disables this check"
            )),
            Self::EngineUpgraded { .. } => Some(format!(
                "no other member was changed; upgrade the others with `stead fleet upgrade-engine`, then {RESUME_HINT}"
            )),
            Self::Unhealthy { member, .. } => Some(format!(
                "no other member was changed; repair {member} until `stead fleet health` reports it as \
                 healthy, then {RESUME_HINT}"
            )),
            Self::Step { member, .. } => Some(format!(
                "no other member was changed; {RESUME_HINT}, or run `stead fleet restore {member}` to put the \
                 member back in service"
            )),
            Self::Evacuation(source) => source.hint(),
            Self::Progress(_) | Self::Query(_) => None,
        }
    }
}

/// The environment in which an upgrade runs.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub world: &'a dyn World,
    /// Parameters for moving instances, including the maintenance windows in which a member's upgrade may start. The
    /// request's client is replaced by a fresh connection at each step.
    pub request: Request<'a>,
    /// Time allowed for a member to become healthy again.
    pub timeout: Duration,
    /// Whether to wait for Ceph before each member.
    pub check_storage: bool,
    /// Whether no operator watches, so that a stopped instance or a failing check must end the upgrade.
    pub is_unattended: bool,
    pub clock: Clock<'a>,
    pub emit: &'a dyn Fn(Event),
}

impl std::fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("request", &self.request)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Checks that the shell leads to each selected member, and that the upgrade does not reboot this host. Returns
/// the selected members.
pub async fn check_access<E: From<stead_incus::Error> + From<UpgradeError>>(
    client: &Client,
    shell: &dyn Shell,
    options: &UpgradeOptions,
) -> Result<Vec<MemberName>, E> {
    let members = client.members().await?.into_iter().map(|m| MemberName(m.server_name));
    let selected: Vec<MemberName> = members.filter(|m| options.selects(&m.0)).collect();
    if let Endpoint::Unix(_) = client.endpoint() {
        let own = MemberName(client.server_info().await?.environment.server_name.clone());
        if options.reboot && options.selects(&own.0) {
            return Err(UpgradeError::RebootsOwnHost(own).into());
        }
    }
    if let Some(member) = selected.iter().find(|m| !shell.reaches(&m.0)) {
        return Err(UpgradeError::NoShell(member.clone()).into());
    }
    // An unreachable host is checked again before its turn. It may be rebooting for an interrupted run.
    let results = join_all(selected.iter().map(|member| check_reach(shell, &member.0))).await;
    match results.into_iter().filter_map(Result::err).find(ShellError::is_wrong_host) {
        Some(error) => Err(UpgradeError::WrongHost(error).into()),
        None => Ok(selected),
    }
}

/// Observes the cluster and plans the upgrade of its hosts.
pub async fn plan(context: Context<'_>, options: &UpgradeOptions) -> Result<Plan, UpgradeError> {
    let mut plan = plan_turns(context, options).await?;
    if let Some(Turn { member, .. }) = plan.turns.first()
        && let Some(risk) = storage_risk(context, member).await
    {
        plan.obstacles.entry(member.clone()).or_default().push(risk);
    }
    Ok(plan)
}

/// Returns the reason why the cluster's storage cannot lose a host now.
async fn storage_risk(context: Context<'_>, member: &MemberName) -> Option<String> {
    if !context.check_storage {
        return None;
    }
    let pools = async { Ok::<_, AccessError>(context.world.connect().await?.storage_pools().await?) };
    match pools.await {
        Ok(pools) => storage::risk(context.request.shell, &member.0, &pools).await,
        Err(error) => Some(error.to_string()),
    }
}

async fn plan_turns(context: Context<'_>, options: &UpgradeOptions) -> Result<Plan, UpgradeError> {
    let report = |member| (context.emit)(Event::Waiting(MemberName(member), "its heartbeat is late".into()));
    let health = health_after_heartbeats(context.world, report).await?;
    if let Some(unknown) = options.members.iter().find(|m| health.member(&m.0).is_none()) {
        return Err(EvacuationError::NoMember(unknown.clone()).into());
    }
    for m in health.members.iter().filter(|m| options.selects(&m.name)) {
        let mut lines = [&options.before, &options.run, &options.after].into_iter().flatten();
        let checked = lines.try_for_each(|line| check_substitution(line, &m.name));
        checked.map_err(|reason| UpgradeError::Unsafe {
            member: MemberName(m.name.clone()),
            obstacles: vec![reason.to_string()],
        })?;
    }
    let kernels = match options.only_needed {
        true => installed_kernels(context.request.shell, &health).await,
        false => BTreeMap::new(),
    };
    // Both take many round trips, and may wait for a second look at the cluster.
    let (health, evacuations) = tokio::join!(
        context.world.inspect(health),
        Box::pin(evacuation::plan_each(context.request, context.clock))
    );
    let (health, evacuations) = (health?, evacuations?);
    let begun = progress_file(context).await?.read()?.filter(|left| left.step > 0);
    let unfinished = begun.and_then(|left| left.turns.into_iter().next());
    let unfinished = unfinished.filter(|turn| turn.steps.contains(&Step::Restore)).map(|turn| turn.member);
    Ok(Plan::new(&Observed { health, kernels, evacuations, unfinished }, options))
}

async fn progress_file(context: Context<'_>) -> Result<ProgressFile<Progress>, UpgradeError> {
    let server = context.request.client.server_info().await.map_err(AccessError::from)?;
    Ok(progress::file(context.request.journals, &server.environment.certificate_fingerprint))
}

/// Fails if the cluster has an unfinished upgrade with other options. Works while that upgrade's member is down.
pub async fn check_options(context: Context<'_>, options: &UpgradeOptions) -> Result<(), UpgradeError> {
    progress_file(context).await?.read()?.map_or(Ok(()), |saved| resumable(saved, options).map(drop))
}

fn resumable(saved: Progress, options: &UpgradeOptions) -> Result<Progress, UpgradeError> {
    if saved.options == *options {
        return Ok(saved);
    }
    let member = saved.turns.first().map_or_else(|| MemberName(String::new()), |t| t.member.clone());
    Err(UpgradeError::OptionsDiffer(member))
}

/// Returns the kernels of each member that the shell reaches.
async fn installed_kernels(shell: &dyn Shell, health: &Health) -> BTreeMap<MemberName, HostKernels> {
    let query = async |member: &str| {
        let output = shell.run(member, &QUERY.map(str::to_owned)).await.ok()?;
        Some((MemberName::from(member), HostKernels::parse(&output.stdout)?))
    };
    let reached = health.members.iter().filter(|m| shell.reaches(&m.name));
    join_all(reached.map(|m| query(&m.name))).await.into_iter().flatten().collect()
}

/// Returns the version of the engine that is installed on a member, which may differ from the running one.
async fn installed_engine(context: Context<'_>, member: &MemberName) -> Option<String> {
    let argv = [context.request.client.dialect().client(), "--version"];
    Some(stdout_of(context.request.shell, &member.0, &argv).await.ok()?.trim().to_owned())
}

/// Upgrades the members one at a time and aborts at the first failure. Once `stop` is true, the upgrade finishes the
/// current member and then returns. `restart` discards the progress of an interrupted upgrade.
pub async fn upgrade(
    context: Context<'_>,
    options: &UpgradeOptions,
    restart: bool,
    mut stop: watch::Receiver<bool>,
) -> Result<Report, UpgradeError> {
    let file = progress_file(context).await?;
    let saved = file.read()?.filter(|_| !restart).map(|saved| resumable(saved, options)).transpose()?;
    if let Some(turn) =
        saved.iter().filter(|s| context.is_unattended && s.step > 0).find_map(|s| s.turns.first())
    {
        let obstacle = "an earlier upgrade stopped there; resume it without --unattended".to_owned();
        return Err(UpgradeError::Unsafe { member: turn.member.clone(), obstacles: vec![obstacle] });
    }
    let mut progress = match saved {
        Some(mut saved) => {
            if let Some(turn) = saved.turns.first() {
                (context.emit)(Event::Resumed(turn.member.clone()));
                if turn.steps.get(saved.step).is_some_and(Step::is_disruptive)
                    && is_restored(context, &turn.member).await?
                {
                    (saved.step, saved.boot_id) = (0, None);
                }
                if saved.step > 0 && saved.boot_id.is_none() {
                    check_before_resuming(context, turn, saved.step, options).await?;
                }
            }
            saved
        }
        None => {
            let Plan { turns, obstacles, .. } = plan_turns(context, options).await?;
            // The first member is checked before its turn. If it is out of service, its return may unblock the others.
            if let Some((first, later)) = turns.split_first()
                && !obstacles.contains_key(&first.member)
                && is_restored(context, &first.member).await?
            {
                for Turn { member, .. } in later.iter().filter(|turn| obstacles.contains_key(&turn.member)) {
                    check_before_turn(context, member, options).await?;
                }
            }
            Progress { options: options.clone(), turns, step: 0, voters: 0, boot_id: None }
        }
    };
    let mut report = Report::default();
    while let Some(turn) = progress.turns.first().cloned() {
        if progress.step == 0 {
            let moves = |event| (context.emit)(Event::Moves(event));
            let window = rebalance::wait_for_window(&context.request, context.clock, &mut stop, &moves).await;
            if window == StartWindow::Closed || *stop.borrow() {
                break;
            }
            progress.voters = check_before_turn(context, &turn.member, options).await?;
            let risk = async || storage_risk(context, &turn.member).await.filter(|_| !*stop.borrow());
            if let Some(reason) = wait_while(context, &turn.member, risk).await {
                return Err(UpgradeError::Storage { member: turn.member, reason });
            }
            if *stop.borrow() {
                break;
            }
        }
        take_turn(context, &turn, &file, &mut progress).await?;
        (context.emit)(Event::Done(turn.member.clone()));
        report.done.push(turn.member);
        progress.turns.remove(0);
        (progress.step, progress.boot_id) = (0, None);
        file.write(&progress)?;
        if options.pause_s > 0 && !progress.turns.is_empty() {
            (context.emit)(Event::Pausing(options.pause_s));
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(options.pause_s)) => {}
                _ = stop.wait_for(|stop| *stop) => {}
            }
        }
    }
    match progress.turns.is_empty() {
        true => file.remove()?,
        false => file.write(&progress)?,
    }
    report.remaining = progress.turns.into_iter().map(|t| t.member).collect();
    Ok(report)
}

/// Returns whether a member that this upgrade evacuated is back in service, for example after `stead fleet restore`.
async fn is_restored(context: Context<'_>, member: &MemberName) -> Result<bool, UpgradeError> {
    let listed = async || Ok(context.world.connect().await?.member(&member.0).await?);
    Ok(retry(context, member, listed).await?.value.status != "Evacuated")
}

/// Polls until `obstacle` returns `None`, and reports each new reason for waiting. Returns the last reason on a timeout.
async fn wait_while(
    context: Context<'_>,
    member: &MemberName,
    obstacle: impl AsyncFn() -> Option<String>,
) -> Option<String> {
    let mut wait = Wait::new(context.timeout, POLL_INTERVAL);
    loop {
        let reason = obstacle().await?;
        if !wait.because(&reason, |reason| (context.emit)(Event::Waiting(member.clone(), reason))).await {
            return Some(reason);
        }
    }
}

/// Waits until the cluster would keep its quorum without `member`. The check is repeated here because another member
/// may have failed since the upgrade of `member` started. On a timeout, returns the reason why the quorum is still at
/// risk.
async fn wait_for_spare_quorum(context: Context<'_>, member: &MemberName) -> Option<String> {
    let risk = async || match context.world.health().await {
        Ok(health) => quorum_risk(&health, member),
        Err(e) => Some(e.to_string()),
    };
    wait_while(context, member, risk).await
}

/// Runs the safety checks before a member is upgraded, and returns the number of voters. Retries briefly, so that a
/// leader election or a missed heartbeat does not fail the checks.
async fn check_before_turn(
    context: Context<'_>,
    member: &MemberName,
    options: &UpgradeOptions,
) -> Result<usize, UpgradeError> {
    let mut tries = 0;
    loop {
        let health = context.world.inspect(context.world.health().await?).await?;
        let client = context.world.connect().await?;
        let request = Request { client: &client, ..context.request };
        let evacuation = evacuation::plan_unless_offline(request, member, context.clock).await?;
        let mut obstacles = blockers(&health, member, evacuation.as_ref(), options.stop_unmovable);
        let is_down = |p: &&Problem| matches!(p.kind, Kind::ServiceDown | Kind::InstanceStopped);
        obstacles.extend(
            health.problems.iter().filter(|p| context.is_unattended && is_down(p)).map(Problem::sentence),
        );
        if evacuation.is_none() {
            obstacles.push(format!("{member} is offline"));
        } else if context.request.shell.reaches(&member.0) {
            let reach = check_reach(context.request.shell, &member.0).await;
            obstacles.extend(reach.err().map(|error| format!("its shell does not work: {error}")));
        }
        tries += 1;
        match tries {
            _ if obstacles.is_empty() => return Ok(health.quorum.voters),
            MAX_CHECK_ATTEMPTS => return Err(UpgradeError::Unsafe { member: member.clone(), obstacles }),
            1 => (context.emit)(Event::Waiting(member.clone(), obstacles.join("; "))),
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Repeats the safety checks for a turn that was interrupted before the step with the index `next`. The member itself
/// may be down because of the upgrade.
async fn check_before_resuming(
    context: Context<'_>,
    turn: &Turn,
    next: usize,
    options: &UpgradeOptions,
) -> Result<(), UpgradeError> {
    let member = &turn.member;
    let remaining = turn.steps.get(next..).unwrap_or_default();
    if !remaining.iter().any(Step::is_disruptive) {
        return Ok(());
    }
    if remaining.contains(&Step::Evacuate) {
        check_before_turn(context, member, options).await?;
    }
    let obstacle = async || {
        let health = match context.world.health().await {
            Ok(health) => health,
            Err(error) => return Some(error.to_string()),
        };
        let blocks = |p: &&Problem| {
            p.level > Level::Warning && p.member.as_ref().is_some_and(|name| *name != member.0)
        };
        let is_up = health.member(&member.0).is_some_and(|m| m.api == Some(ApiState::Ready));
        match health.problems.iter().find(blocks) {
            Some(problem) => Some(problem.sentence()),
            None if is_up => storage_risk(context, member).await,
            None => None,
        }
    };
    match wait_while(context, member, obstacle).await {
        Some(reason) => Err(UpgradeError::Unsafe { member: member.clone(), obstacles: vec![reason] }),
        None => Ok(()),
    }
}

/// Runs the remaining upgrade steps for one member.
async fn take_turn(
    context: Context<'_>,
    turn: &Turn,
    file: &ProgressFile<Progress>,
    progress: &mut Progress,
) -> Result<(), UpgradeError> {
    let member = &turn.member;
    while let Some(step) = turn.steps.get(progress.step) {
        let failed = |reason| UpgradeError::Step { member: member.clone(), step: step.clone(), reason };
        let no_access = |error| failed(StepError::Access(error));
        if step.is_disruptive() {
            file.write(progress)?;
            if let Some(risk) = wait_for_spare_quorum(context, member).await {
                return Err(failed(StepError::QuorumAtRisk(risk)));
            }
        }
        if *step == Step::Reboot && progress.boot_id.is_none() {
            progress.boot_id = Some(context.world.boot_id(&member.0).await.map_err(no_access)?);
        }
        file.write(progress)?;
        (context.emit)(Event::StepStarted(member.clone(), step.clone()));
        match step {
            Step::Hook { command } => {
                let status = run_locally(command).await.map_err(|e| failed(StepError::HookNotStarted(e)))?;
                if !status.success() {
                    return Err(failed(StepError::HookFailed(status)));
                }
            }
            Step::Run { command } => {
                let before = installed_engine(context, member).await;
                let script = ["sh", "-c", KEEP_ENGINE_SCRIPT, "sh", command];
                run_user_script(context.request.shell, &member.0, &script)
                    .await
                    .map_err(|e| no_access(e.into()))?;
                // The script stops only apt, so also check the result.
                let versions = before.zip(installed_engine(context, member).await);
                if let Some((from, to)) = versions.filter(|(from, to)| from != to) {
                    return Err(UpgradeError::EngineUpgraded { member: member.clone(), from, to });
                }
            }
            Step::BootImage { image } => {
                context.world.boot_image(&member.0, image).await.map_err(no_access)?
            }
            Step::Reboot => reboot(context, member, progress.boot_id.as_deref().unwrap_or_default()).await?,
            Step::Await => wait_until_healthy(context, member, progress.voters).await?,
            Step::Evacuate => evacuate(context, turn, progress).await?,
            Step::Restore => restore(context, member).await?,
        }
        progress.step += 1;
    }
    Ok(())
}

/// Evacuates a member. If an instance fails to start on a member that this upgrade has finished, that member is broken,
/// which its own turn cannot show if it had no instances. The evacuation is then undone.
async fn evacuate(context: Context<'_>, turn: &Turn, progress: &Progress) -> Result<(), UpgradeError> {
    let member = &turn.member;
    let client = retry(context, member, async || context.world.connect().await).await?;
    let request = Request { client: &client, windows: &[], ..context.request };
    let broken = RefCell::new(None);
    let emit = |event: rebalance::Event| {
        if let rebalance::Event::MovingBack { planned, reason } = &event
            && progress.options.selects(&planned.to.0)
            && progress.turns.iter().all(|turn| turn.member != planned.to)
        {
            let reasons = vec![format!("{} did not start: {reason}", planned.instance)];
            broken.replace(Some(UpgradeError::Broken { member: planned.to.clone(), reasons }));
        }
        (context.emit)(Event::Moves(event));
    };
    // Once a member's upgrade has started, never interrupt it.
    let (_keep, never) = watch::channel(false);
    let stop_unmovable = progress.options.stop_unmovable;
    let ended =
        Box::pin(evacuation::evacuate(request, member, stop_unmovable, context.clock, never, &emit)).await?;
    if let Some(broken) = broken.take() {
        if turn.steps.contains(&Step::Restore) {
            restore(context, member).await?;
        }
        return Err(broken);
    }
    let reason = match ended.summary.pending_restarts {
        stopped if !stopped.is_empty() => StepError::LeftStopped(stopped),
        _ if !ended.is_done => StepError::NotEvacuated,
        _ => return Ok(()),
    };
    Err(UpgradeError::Step { member: member.clone(), step: Step::Evacuate, reason })
}

/// Restores a member, and fails unless it has all its instances back in their original power states.
async fn restore(context: Context<'_>, member: &MemberName) -> Result<(), UpgradeError> {
    let client = retry(context, member, async || context.world.connect().await).await?;
    let request = Request { client: &client, windows: &[], ..context.request };
    let (_keep, never) = watch::channel(false);
    let emit = |event| (context.emit)(Event::Moves(event));
    let ended = Box::pin(evacuation::restore(request, member, context.clock, never, &emit)).await?;
    if !ended.summary.pending_restarts.is_empty() {
        let reason = StepError::LeftStopped(ended.summary.pending_restarts);
        return Err(UpgradeError::Step { member: member.clone(), step: Step::Restore, reason });
    }
    let explain = |(id, reason): (InstanceId, String)| match ended
        .summary
        .moves
        .iter()
        .rfind(|(planned, _)| planned.instance == id)
    {
        Some((_, Outcome::Failed(cause))) => format!("{id} was not moved back: {cause}"),
        _ => reason,
    };
    let reasons: Vec<String> = ended.remaining.into_iter().map(explain).collect();
    if reasons.is_empty() { Ok(()) } else { Err(UpgradeError::Broken { member: member.clone(), reasons }) }
}

/// Runs a shell command on this host with inherited stdout and stderr.
async fn run_locally(command: &str) -> io::Result<ExitStatus> {
    // The command is not logged, because it may contain secrets.
    tracing::debug!("running a hook with sh");
    let mut shell = tokio::process::Command::new("sh");
    stead_os::command::share_ctrl_c(shell.as_std_mut());
    shell.arg("-c").arg(command).stdin(Stdio::null()).kill_on_drop(true).status().await
}

/// Reboots a host unless its boot ID already differs from `before`, and waits until it has booted.
async fn reboot(context: Context<'_>, member: &MemberName, before: &str) -> Result<(), UpgradeError> {
    let poller = Poller::new(context.timeout, POLL_INTERVAL);
    let has_rebooted = async || context.world.boot_id(&member.0).await.is_ok_and(|now| now != before);
    let mut detail = String::new();
    if !has_rebooted().await
        && let Err(reason) = context.world.reboot(&member.0).await
    {
        // Not fatal: the connection often drops before the command returns.
        detail = format!(": {reason}");
    }
    while !has_rebooted().await {
        if !poller.wait().await {
            return Err(unhealthy(
                context,
                member,
                format!("its host has not come back from the reboot{detail}"),
            ));
        }
    }
    Ok(())
}

/// Waits until a member is healthy and can read the cluster's database.
async fn wait_until_healthy(
    context: Context<'_>,
    member: &MemberName,
    voters: usize,
) -> Result<(), UpgradeError> {
    let not_ready = async || match context.world.health().await {
        Ok(health) => match not_ready_reason(&health, member, voters) {
            None => check_database_access(context, member).await.err().map(|e| e.to_string()),
            reason => reason,
        },
        Err(e) => Some(e.to_string()),
    };
    wait_while(context, member, not_ready)
        .await
        .map_or(Ok(()), |reason| Err(unhealthy(context, member, reason)))
}

fn unhealthy(context: Context<'_>, member: &MemberName, reason: String) -> UpgradeError {
    UpgradeError::Unhealthy { member: member.clone(), after_s: context.timeout.as_secs(), reason }
}

/// Sends the member a request that needs the cluster's database.
async fn check_database_access(context: Context<'_>, member: &MemberName) -> Result<(), AccessError> {
    let client = context.world.connect().await?;
    match client.has(Feature::MemberState).await? {
        true => drop(client.member_state(&member.0).await?),
        false => drop(client.resources(Some(&member.0)).await?),
    }
    Ok(())
}

/// Retries a cluster request until the timeout. A request can fail temporarily because the member that was handling
/// requests is being upgraded.
async fn retry<T>(
    context: Context<'_>,
    member: &MemberName,
    request: impl AsyncFn() -> Result<T, AccessError>,
) -> Result<T, UpgradeError> {
    let result =
        Poller::new(context.timeout, POLL_INTERVAL).retry(|| async { request().await }, |_| true).await;
    result.map_err(|e| unhealthy(context, member, e.to_string()))
}
