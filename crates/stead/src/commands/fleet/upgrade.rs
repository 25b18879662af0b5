//! `stead fleet upgrade`.

use super::{
    directory, print_result,
    rebalance::print_events,
    session::{MoveArgs, clock},
};
use crate::commands::fleet::audit;
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
};
use clap::{ArgGroup, Args};
use std::{cell::Cell, time::Duration};
use stead_core::ImageName;
use stead_fleet::audit::Action;
use stead_fleet::{
    health::Problem,
    lock::LockError,
    rebalance::{OutsideWindow, Request, window::Window},
    upgrade::{
        Wait, host,
        host::{Context, Event, Report, Step, UpgradeOptions, member_in_downtime},
    },
};
use stead_operations::fleet::check_image;
use stead_placement::snapshot::MemberName;

/// How often to retry when resuming an upgrade while the member being upgraded is down.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Upgrade or reboot a cluster's hosts one at a time while its instances run on the other members.
///
/// A member is upgraded only if the cluster is healthy, keeps its quorum without that member, and has capacity for the
/// member's instances. The member is evacuated and upgraded, and is restored once it is healthy and has rejoined the
/// database. Any failure stops the upgrade before the next member, and so does an instance that cannot return to its
/// member. Rerun a failed or interrupted command to resume it. Ctrl-C stops the upgrade after the current member.
///
/// Example: stead fleet upgrade --remote lab --shell 'ssh root@{member}' --run 'apt-get update && apt-get -y dist-upgrade' --reboot
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["run", "image", "reboot"]))]
pub struct Upgrade {
    #[command(flatten)]
    moving: MoveArgs,
    /// The members to upgrade, separated by commas. May be repeated [default: all]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    member: Vec<String>,
    /// A shell command to run on each member. It must be idempotent, because it is repeated after an interruption.
    /// It must not install another release of the engine.
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Boot each member from this Stead image. Requires --cluster.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    image: Option<ImageName>,
    /// Reboot each member.
    #[arg(long)]
    reboot: bool,
    /// Skip members that already run their newest installed kernel, or whose kernels cannot be inspected. The
    /// kernels are checked before --run is executed.
    #[arg(long)]
    only_needed: bool,
    /// A shell command to run on this host before each member is upgraded. {member} is replaced by the member's name.
    /// If the command fails, the upgrade stops.
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// Like --before, but runs after each member is upgraded.
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    /// Time to pause between members.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    pause: u64,
    /// Stop instances that cannot be moved. They are started again when their member is restored.
    #[arg(long)]
    stop: bool,
    /// Start a member's upgrade only in this maintenance window, in this host's time zone. May be repeated. Outside a
    /// window, the command waits.
    #[arg(long, value_name = "HH:MM-HH:MM")]
    window: Vec<Window>,
    /// Exit instead of waiting when no window is open.
    #[arg(long, requires = "window")]
    no_wait: bool,
    /// Time allowed for a member to become healthy again.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    timeout: u64,
    /// Do not wait for Ceph to be healthy before each member.
    #[arg(long)]
    skip_storage_check: bool,
    /// Start only if the cluster has no problem at all, stop before the next member if an instance is stopped or fails
    /// its check, and never resume an upgrade that has failed.
    #[arg(long, conflicts_with = "restart")]
    unattended: bool,
    /// Discard an unfinished upgrade and start again with the first member.
    #[arg(long)]
    restart: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Upgrade {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(upgrade(app, self))
    }
}

async fn upgrade(app: &App, args: Upgrade) -> Result<Exit> {
    // Check the image now. It is not booted until after the evacuation and --run, and --run cannot be undone.
    if let Some(image) = &args.image {
        check_image(&args.moving.target.resolve(app), image)?;
    }
    let options = UpgradeOptions {
        members: args.member.iter().cloned().map(MemberName).collect(),
        before: args.before.clone(),
        run: args.run.clone(),
        image: args.image.as_ref().map(ToString::to_string),
        reboot: args.reboot,
        after: args.after.clone(),
        pause_s: args.pause,
        only_needed: args.only_needed,
        stop_unmovable: args.stop,
    };
    // An interrupted run may have just started rebooting a member, possibly the one that handles our requests.
    let cluster = match args.restart || args.dry_run {
        true => None,
        false => args.moving.target.resolve(app).fingerprint().await.ok(),
    };
    let away = cluster.and_then(|cluster| member_in_downtime(&directory(app), &cluster, &options));
    let mut wait = Wait::new(Duration::from_secs(args.timeout), RETRY_INTERVAL);
    loop {
        let has_lock = Cell::new(false);
        let error = match attempt(app, &args, &options, &has_lock).await {
            Ok(exit) => return Ok(exit),
            Err(error) => error,
        };
        let is_taken = matches!(error.source_as(), Some(LockError::Held(_) | LockError::HeldLocally(_)));
        let is_final = has_lock.get() || is_taken || error.is_bad_input();
        let Some(member) = away.clone().filter(|_| !is_final) else {
            return Err(error);
        };
        let report = |reason| report_event(app, Event::Waiting(member, reason));
        if !wait.because(&error.message(), report).await {
            return Err(error);
        }
    }
}

async fn attempt(app: &App, args: &Upgrade, options: &UpgradeOptions, has_lock: &Cell<bool>) -> Result<Exit> {
    let session = args.moving.connect(app).await?;
    let hosts = args.moving.target.hosts(app, &args.moving.shell, session.shell.as_ref());
    let request = Request {
        windows: &args.window,
        outside_window: if args.no_wait { OutsideWindow::Exit } else { OutsideWindow::Wait },
        ..session.request()
    };
    let emit = |event| report_event(app, event);
    let timeout = Duration::from_secs(args.timeout);
    let context = Context {
        world: &hosts,
        request,
        timeout,
        check_storage: !args.skip_storage_check,
        is_unattended: args.unattended,
        clock: &clock,
        emit: &emit,
    };
    if !args.restart && !args.dry_run {
        host::check_options(context, options).await?;
    }
    let members = host::check_access::<Error>(&session.client, session.shell.as_ref(), options).await?;
    for member in members.iter().filter(|_| options.reboot || options.image.is_some()) {
        hosts.check_persistent(&member.0).await?;
    }
    let require_health = async || {
        if !args.unattended {
            return Ok(());
        }
        let health = args.moving.target.full_health(app, &args.moving.shell, &session.policy).await?.health;
        let problems = Vec::from_iter(health.problems.iter().map(Problem::sentence)).join("; ");
        let text = format!("the cluster is not healthy, so no member was upgraded: {problems}");
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Error::failed_hint(text, "`stead fleet health` says what to do"))
        }
    };
    if args.dry_run {
        require_health().await?;
        let plan = host::plan(context, options).await?;
        print_result(app, args.json, &plan, plan.to_string())?;
        return Ok(Exit::success_if(plan.obstacles.is_empty()));
    }
    args.moving.reason.begin(app, &args.moving.target, "upgrade", "")?;
    let report = session
        .with_lock(app, "upgrade", async |stop| {
            has_lock.set(true);
            // Under the lock, no replication has paused an instance.
            require_health().await?;
            Ok(host::upgrade(context, options, args.restart, stop).await?)
        })
        .await?;
    print_report(app, &report, args.json)
}

fn report_event(app: &App, event: Event) {
    app.output.print_err(match event {
        Event::Resumed(member) => format!("resuming the upgrade at {member}"),
        Event::StepStarted(member, step) => {
            match &step {
                Step::Run { .. } => audit::record(app, Action::Upgrade, &member, "run the --run command"),
                Step::BootImage { .. } | Step::Reboot => audit::record(app, Action::Upgrade, &member, &step),
                _ => {}
            }
            format!("{member}: {step}")
        }
        Event::Moves(event) => return print_events(app)(event),
        Event::Waiting(member, reason) => format!("waiting for {member}: {reason}"),
        Event::Done(member) => format!("{member}: done"),
        Event::Pausing(seconds) => format!("pausing for {seconds} s"),
    });
}

fn print_report(app: &App, report: &Report, json: bool) -> Result<Exit> {
    if json {
        // An instance that stays away from its member is an error. The key remains for scripts that read it.
        app.output
            .json(&serde_json::json!({ "done": report.done, "left": report.remaining, "staying": [] }))?;
    } else {
        let left = report.remaining.len();
        app.output.print(format!("{} upgraded, {left} remaining\n", report.done.len()))?;
        if left > 0 {
            app.output.print_err(
                "rerun the command to continue with the remaining members, or pass --restart to start over",
            );
        }
    }
    Ok(Exit::success_if(report.remaining.is_empty()))
}
