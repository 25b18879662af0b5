//! `stead fleet upgrade-engine`.

use super::{Target, audit, audit::Reason, directory, new_backup, print_result, session::with_lock};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    member_shell::ShellArgument,
    progress::interrupted,
};
use clap::{ArgGroup, Args};
use std::{cell::Cell, collections::BTreeMap, time::Duration};
use stead_core::{FailureKind, ImageName, text::one_line};
use stead_fleet::{
    audit::Action,
    lock::LockError,
    migrate::engine_upgrade_path,
    upgrade::{
        engine,
        engine::{
            Context, EngineUpgradeError, Event, InstallMethod, Rehearsal, Report, Step, UpgradeOptions,
            join_names,
        },
    },
};
use stead_incus::Client;
use stead_operations::fleet::{FleetError, check_image, fingerprint_of};

/// If listing the members takes longer than this, the cluster's API is considered blocked.
const API_TIMEOUT: Duration = Duration::from_secs(10);

/// Upgrade Incus or LXD to a new version on all members of a cluster.
///
/// Upgraded members wait until all members have the new version, and the API is unavailable during that time. The
/// command therefore requires a healthy cluster, backs up its database, and prepares the new version on all members
/// (--stage). It then rehearses the schema update on a copy of the database, for which --run also runs once in a sandbox
/// without network access. One member is upgraded first. Once that member has started the new version, the others are upgraded in
/// parallel. The total API downtime is reported at the end. Rerun a failed or interrupted command to resume it; the
/// checks and the backup are repeated while the API is available.
///
/// Example: stead fleet upgrade-engine --remote lab --shell 'ssh root@{member}' --stage 'apt-get update && apt-get -y
/// --download-only install incus' --run 'apt-get -y install incus'
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("how").required(true).args(["run", "image"]))]
pub struct UpgradeEngine {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// A shell command that installs the new version on a member and restarts the engine. It must be idempotent,
    /// because it is repeated after an interruption.
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Boot each member from this Stead image. Requires --cluster.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    image: Option<ImageName>,
    /// A shell command that prepares the new version, for example by downloading it. It runs on all members before any
    /// member is upgraded.
    #[arg(long, value_name = "COMMAND", requires = "run")]
    stage: Option<String>,
    /// Time allowed for the members to become healthy again.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    timeout: u64,
    /// Continue without members that have not come back after this time. They stay in the cluster and rejoin once they
    /// have the new version. This time is added to --timeout.
    #[arg(long, value_name = "SECONDS")]
    give_up_after: Option<u64>,
    /// Only rehearse the new version's schema update on a copy of the database. --stage runs on one member.
    #[arg(long, conflicts_with_all = ["dry_run", "restart", "skip_rehearsal", "timeout", "give_up_after", "take_over"])]
    rehearse: bool,
    /// Upgrade without rehearsing the schema update.
    #[arg(long)]
    skip_rehearsal: bool,
    /// Discard an unfinished upgrade and start over.
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for UpgradeEngine {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(upgrade(app, self))
    }
}

async fn upgrade(app: &App, args: UpgradeEngine) -> Result<Exit> {
    let options = upgrade_options(app, &args)?;
    // The API is blocked while upgraded members wait for the others. In that state, this command can only resume an
    // unfinished upgrade.
    let client = match args.target.client(app).await {
        Ok(client) => is_responding(&client).await.then_some(client),
        Err(e) if e.is_bad_input() => return Err(e),
        Err(_) => None,
    };
    let fingerprint = match &client {
        Some(client) => fingerprint_of(client).await?,
        None => args.target.resolve(app).fingerprint().await?,
    };
    let progress = engine_upgrade_path(&directory(app), &fingerprint, &args.target.label(), client.is_some())
        .map_err(EngineUpgradeError::Progress)?;
    let is_begun = progress.exists() && !args.restart;
    let cluster = args.target.cluster.as_ref();
    let shell = match &client {
        Some(client) => args.shell.resolve(app, cluster, client).await?,
        None if is_begun => {
            args.shell.options(app, cluster).resolve_offline(&fingerprint, BTreeMap::new()).await?.shell
        }
        None => return Err(FleetError::NotResponding.into()),
    };
    let hosts = args.target.hosts(app, &args.shell, shell.as_ref());
    // Skip this check when resuming. The first run has already done it, and some members may be down now.
    if let Some(client) = client.as_ref().filter(|_| args.image.is_some() && !is_begun) {
        for member in client.members().await? {
            hosts.check_persistent(&member.server_name).await?;
        }
    }
    let backup_dir = new_backup(app, &args.target);
    let emit = |event| {
        if let Event::StepStarted(Step::Switch { members, .. }) = &event {
            members
                .iter()
                .for_each(|member| audit::record(app, Action::Upgrade, member, "install the new engine"));
        }
        app.output.print_err(line(event));
    };
    let context = Context {
        world: &hosts,
        shell: shell.as_ref(),
        backup_dir: &backup_dir,
        progress: &progress,
        is_api_up: client.is_some(),
        timeout: Duration::from_secs(args.timeout),
        give_up_after: args.give_up_after.map(Duration::from_secs),
        rehearses: !args.skip_rehearsal,
        emit: &emit,
    };
    if args.dry_run {
        let plan = engine::plan(context, &options).await?;
        print_result(app, args.json, &plan, plan.to_string())?;
        return Ok(Exit::success_if(plan.obstacles.is_empty()));
    }
    if args.rehearse {
        args.reason.begin(app, &args.target, "upgrade-engine --rehearse", "")?;
        let rehearsal = tokio::select! {
            rehearsal = Box::pin(engine::rehearse_only(context, &options)) => rehearsal?,
            signal = interrupted() => {
                signal?;
                if args.image.is_some() {
                    Box::pin(hosts.remove_temporary_node()).await?;
                }
                return Err(Error::interrupted("interrupted; the copy of the database was deleted"));
            }
        };
        print_result(app, args.json, &rehearsal, format!("{}\n", one_line(&rehearsal)))?;
        return Ok(Exit::success_if(matches!(rehearsal, Rehearsal::Passed { .. })));
    }
    args.reason.begin(app, &args.target, "upgrade-engine", "")?;
    let upgraded = async || Ok::<_, Error>(engine::upgrade(context, &options, args.restart).await?);
    if let Some(client) = &client {
        let has_lock = Cell::new(false);
        let locked = with_lock(app, client, "upgrade-engine", args.take_over, async |_| {
            has_lock.set(true);
            upgraded().await
        });
        match locked.await {
            // The lock cannot be written because a member was upgraded by accident and is waiting for the others.
            Err(e) if !has_lock.get() && e.source_as().is_some_and(LockError::is_unwritable) => {
                app.output.print_err(
                    "continuing without the cluster lock, which cannot be acquired while a member is starting",
                );
            }
            // The rehearsal may have been aborted while its temporary cluster was running.
            Err(e) if e.kind() == Some(FailureKind::Interrupted) && args.image.is_some() => {
                Box::pin(hosts.remove_temporary_node()).await?;
                return Err(e);
            }
            report => return print_report(app, &report?, args.json),
        }
    }
    let report = upgraded().await?;
    // Release the lock that the interrupted run left, now that the cluster responds again.
    let client = args.target.client(app).await?;
    with_lock(app, &client, "upgrade-engine", args.take_over, async |_| Ok(())).await?;
    print_report(app, &report, args.json)
}

async fn is_responding(client: &Client) -> bool {
    matches!(tokio::time::timeout(API_TIMEOUT, client.members()).await, Ok(Ok(_)))
}

/// Builds the upgrade options, and checks that an image contains the cluster's engine.
fn upgrade_options(app: &App, args: &UpgradeEngine) -> Result<UpgradeOptions> {
    let (method, version) = match (&args.run, &args.image) {
        (_, Some(image)) => {
            (InstallMethod::Image { name: image.to_string() }, check_image(&args.target.resolve(app), image)?)
        }
        (line, None) => (InstallMethod::Command { line: line.clone().unwrap_or_default() }, None),
    };
    Ok(UpgradeOptions { stage: args.stage.clone(), method, version })
}

/// Formats an event as one line.
fn line(event: Event) -> String {
    match event {
        Event::Resumed => "resuming the upgrade".to_owned(),
        Event::StepStarted(step) => step.to_string(),
        Event::Rehearsing => "rehearsing the schema update on a copy of the database".to_owned(),
        Event::Rehearsed(passed @ Rehearsal::Passed { .. }) => one_line(passed),
        Event::Rehearsed(other) => format!("warning: {}", one_line(other)),
        Event::PartialFailure(reason) => format!("failed: {reason}"),
        Event::Waiting(reason) => format!("waiting: {reason}"),
        Event::GivingUp(members) => {
            format!(
                "continuing without {}; the other members will notice within a minute",
                join_names(&members)
            )
        }
    }
}

fn print_report(app: &App, report: &Report, json: bool) -> Result<Exit> {
    let Report { from, to, blocked_ms, is_complete_measurement: saw_all, remaining: left, backup } = report;
    audit::record(app, Action::Upgrade, "", format!("from {from} to {to}"));
    if json {
        app.output.json(&serde_json::json!({
            "from": from, "to": to, "blocked_ms": blocked_ms, "saw_all": saw_all, "left": left, "backup": backup,
        }))?;
        return Ok(Exit::success_if(left.is_empty()));
    }
    let at_least = if *saw_all { "" } else { "at least " };
    let seconds = *blocked_ms as f64 / 1000.0;
    let mut text =
        format!("upgraded from {from} to {to}; the API was unavailable for {at_least}{seconds:.1} s\n");
    if !left.is_empty() {
        text += &format!(
            "{} did not come back and must be upgraded to {to} to rejoin the cluster\n",
            join_names(left)
        );
    }
    app.output.print(text)?;
    app.output.print_err(format_args!("the backup from before the upgrade is in {}", backup.display()));
    Ok(Exit::success_if(left.is_empty()))
}
