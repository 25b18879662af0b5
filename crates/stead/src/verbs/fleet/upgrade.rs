//! `stead fleet upgrade`.

use super::{directory, rebalance::text};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    fleet_work::{Moving, Work, clock},
    fleet_world::{Hosts, check_image},
};
use clap::{ArgGroup, Args};
use std::{
    cell::Cell,
    time::{Duration, Instant},
};
use stead_fleet::{
    lock::LockError,
    rebalance::{Outside, Request},
    upgrade::{self, Event, Report, Wanted, apply::Way, progress::taken_away},
    window::Window,
};
use stead_incus::Endpoint;
use stead_model::ImageName;
use stead_placement::snapshot::MemberName;

/// Retry interval while resuming an upgrade whose current member is down.
const AGAIN: Duration = Duration::from_secs(1);

/// Upgrade or reboot a cluster's hosts one at a time while its instances run on the other members.
///
/// Before each member, the cluster must be healthy, keep its quorum without that member, and have capacity for its
/// instances. The member is then evacuated, upgraded, and restored once it is healthy and has rejoined the database.
/// Any failure stops the upgrade before the next member. Rerun a failed or interrupted command to resume it. Ctrl-C
/// stops after the current member.
///
/// Example: stead fleet upgrade --remote lab --shell 'ssh root@{member}' --run 'apt-get update && apt-get -y dist-upgrade' --reboot
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["run", "image", "reboot"]))]
pub struct Upgrade {
    #[command(flatten)]
    moving: Moving,
    /// A member to upgrade. May be repeated [default: all]
    #[arg(long, value_name = "NAME")]
    member: Vec<String>,
    /// A shell command to run on each member. It must be idempotent, because it is repeated after an interruption.
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Boot each member from this Stead image. Requires --cluster.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    image: Option<ImageName>,
    /// Reboot each member.
    #[arg(long)]
    reboot: bool,
    /// Skip members that already run their newest installed kernel.
    #[arg(long)]
    only_needed: bool,
    /// A shell command to run on this host before each member, with {member} replaced by its name. A failure stops the
    /// upgrade.
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// Like --before, but runs after each member.
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    /// Time to pause between members.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    pause: u64,
    /// Stop instances that cannot be moved. They are started again when their member is restored.
    #[arg(long)]
    stop: bool,
    /// Start on a member only in this maintenance window, in this host's time zone. May be repeated. Outside a window,
    /// the command waits.
    #[arg(long, value_name = "HH:MM-HH:MM")]
    window: Vec<Window>,
    /// Exit instead of waiting when no window is open.
    #[arg(long, requires = "window")]
    no_wait: bool,
    /// Time allowed for a member to become healthy again.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    patience: u64,
    /// Discard an unfinished upgrade and start again with the first member.
    #[arg(long)]
    anew: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Upgrade {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(upgrade(app, self))
    }
}

async fn upgrade(app: &App, args: Upgrade) -> Result<Exit> {
    // Check the image now, because it is booted only after the evacuation and after --run, which cannot be undone.
    if let Some(image) = &args.image {
        check_image(app, &args.moving.target, image)?;
    }
    let wanted = Wanted {
        members: args.member.iter().cloned().map(MemberName).collect(),
        before: args.before.clone(),
        run: args.run.clone(),
        image: args.image.as_ref().map(ToString::to_string),
        reboot: args.reboot,
        after: args.after.clone(),
        pause_s: args.pause,
        only_needed: args.only_needed,
        stop_stuck: args.stop,
    };
    // An interrupted run may have just started rebooting a member, possibly the one that handles our requests.
    let away = taken_away(&directory(app), &wanted).filter(|_| !args.anew && !args.dry_run);
    let (began, mut told) = (Instant::now(), String::new());
    loop {
        let has_lock = Cell::new(false);
        let error = match attempt(app, &args, &wanted, &has_lock).await {
            Ok(exit) => return Ok(exit),
            Err(error) => error,
        };
        let is_taken = matches!(error.source_as(), Some(LockError::Held(_) | LockError::Here(_)));
        let is_final = has_lock.get() || is_taken || error.is_bad_input();
        let Some(member) = away.clone().filter(|_| !is_final && began.elapsed().as_secs() < args.patience)
        else {
            return Err(error);
        };
        if told != error.message() {
            told = error.message();
            app.output.note(line(Event::Waits(member, told.clone())));
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn attempt(app: &App, args: &Upgrade, wanted: &Wanted, has_lock: &Cell<bool>) -> Result<Exit> {
    let work = args.moving.work(app).await?;
    let hosts =
        Hosts { app, target: &args.moving.target, argument: &args.moving.shell, shell: work.shell.as_ref() };
    is_possible(&work, &hosts, wanted).await?;
    let request = Request {
        windows: &args.window,
        outside: if args.no_wait { Outside::End } else { Outside::Wait },
        ..work.request()
    };
    let tell = |event| app.output.note(line(event));
    let patience = Duration::from_secs(args.patience);
    let way = Way { world: &hosts, request, patience, clock: &clock, tell: &tell };
    if args.dry_run {
        let plan = upgrade::apply::plan(way, wanted).await?;
        match args.json {
            true => app.output.json(&plan)?,
            false => app.output.print(plan.to_string())?,
        }
        return Ok(Exit::success_if(plan.obstacles.is_empty()));
    }
    let report = work
        .alone(app, "upgrade", async |stop| {
            has_lock.set(true);
            Ok(upgrade::upgrade(way, wanted, args.anew, stop).await?)
        })
        .await?;
    conclude(app, &report, args.json)
}

/// Checks that every affected member has shell access and keeps its state across a reboot, and that this host is not
/// among those to reboot.
async fn is_possible(work: &Work, hosts: &Hosts<'_>, wanted: &Wanted) -> Result<()> {
    let concerns = |member: &str| wanted.members.is_empty() || wanted.members.iter().any(|m| m.0 == member);
    let members = work.client.members().await?;
    let names = members.iter().map(|m| m.server_name.as_str()).filter(|m| concerns(m));
    if let Endpoint::Unix(_) = work.client.endpoint() {
        let own = work.client.server_info().await?.environment.server_name.clone();
        if wanted.reboot && concerns(&own) {
            return Err(Error::bad_input_hint(
                format!("this host is the member {own}, and rebooting it would kill the upgrade"),
                "run the command from another host with --remote, or select the other members with --member",
            ));
        }
    }
    for member in names {
        if !work.shell.reaches(member) {
            return Err(Error::bad_input_hint(
                format!("no shell access to {member}"),
                "provide shell access, for example with --shell 'ssh root@{member}'",
            ));
        }
        if wanted.reboot || wanted.image.is_some() {
            hosts.must_keep_state(member).await?;
        }
    }
    Ok(())
}

/// Formats an event as one line.
fn line(event: Event) -> String {
    match event {
        Event::Continues(member) => format!("resuming the upgrade at {member}"),
        Event::Begins(member, step) => format!("{member}: {step}"),
        Event::Moves(event) => text(event),
        Event::Waits(member, why) => format!("waiting for {member}: {why}"),
        Event::Done(member) => format!("{member}: done"),
        Event::Pauses(seconds) => format!("pausing for {seconds} s"),
    }
}

fn conclude(app: &App, report: &Report, json: bool) -> Result<Exit> {
    if json {
        let staying: Vec<_> = report
            .staying
            .iter()
            .map(|(id, why)| serde_json::json!({ "instance": id, "why": why }))
            .collect();
        app.output
            .json(&serde_json::json!({ "done": report.done, "left": report.left, "staying": staying }))?;
    } else {
        let staying: String = report.staying.iter().map(|(_, why)| format!("{why}\n")).collect();
        let left = report.left.len();
        app.output.print(format!("{staying}{} upgraded, {left} remaining\n", report.done.len()))?;
        if left > 0 {
            app.output
                .note("rerun the command to continue with the remaining members, or pass --restart to start over");
        }
    }
    Ok(Exit::success_if(report.left.is_empty() && report.staying.is_empty()))
}
