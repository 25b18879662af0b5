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

/// Pause between two tries to continue while a member is away.
const AGAIN: Duration = Duration::from_secs(1);

/// Upgrade or reboot the hosts of a cluster, one member at a time, while its instances run on the others.
///
/// Before each member the cluster must be well, keep its quorum without it, and have room for its instances. The member is
/// evacuated, upgraded, waited for until it is well and part of the database again, and restored. Anything that fails ends the
/// upgrade before the next member. The same command continues after that, and after it was killed. Ctrl-C ends it after the
/// member whose turn it is.
///
/// Example: stead fleet upgrade --remote lab --shell 'ssh root@{member}' --run 'apt-get update && apt-get -y dist-upgrade' --reboot
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["run", "image", "reboot"]))]
pub struct Upgrade {
    #[command(flatten)]
    moving: Moving,
    /// A member to upgrade; may be repeated [default: all]
    #[arg(long, value_name = "NAME")]
    member: Vec<String>,
    /// Run a command line in a shell on each member. It is run again if stead is killed in the middle.
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Boot another image, in a --cluster of Stead's.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    image: Option<ImageName>,
    /// Reboot each member.
    #[arg(long)]
    reboot: bool,
    /// Leave out members that run their newest kernel.
    #[arg(long)]
    only_needed: bool,
    /// Run a command line on this host before each member; {member} is its name. If it fails, the upgrade ends.
    #[arg(long, value_name = "COMMAND")]
    before: Option<String>,
    /// The same after each member.
    #[arg(long, value_name = "COMMAND")]
    after: Option<String>,
    /// Pause between two members.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    pause: u64,
    /// Stop instances that cannot be moved; they start again when their member is restored.
    #[arg(long)]
    stop: bool,
    /// Begin with a member only at these times of day (this host's time zone); may be repeated. Outside them it waits.
    #[arg(long, value_name = "HH:MM-HH:MM")]
    window: Vec<Window>,
    /// Outside the windows, end instead of waiting.
    #[arg(long, requires = "window")]
    no_wait: bool,
    /// How long a member may take to be well again.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    patience: u64,
    /// Forget an upgrade that did not end, and begin with the first member.
    #[arg(long)]
    anew: bool,
    /// Only print the plan.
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
    // The image is booted after the evacuation and after --run, which cannot be undone.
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
    // A killed run may have just begun to reboot a member, even the one that is asked.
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

/// Programs must run on the members, which must survive a reboot; and none of them may be this host, which would end this run with
/// its reboot.
async fn is_possible(work: &Work, hosts: &Hosts<'_>, wanted: &Wanted) -> Result<()> {
    let concerns = |member: &str| wanted.members.is_empty() || wanted.members.iter().any(|m| m.0 == member);
    let members = work.client.members().await?;
    let names = members.iter().map(|m| m.server_name.as_str()).filter(|m| concerns(m));
    if let Endpoint::Unix(_) = work.client.endpoint() {
        let own = work.client.server_info().await?.environment.server_name.clone();
        if wanted.reboot && concerns(&own) {
            return Err(Error::bad_input_hint(
                format!("this host is {own}, whose reboot would end this run"),
                "run it on another host, with --remote; or name the other members with --member",
            ));
        }
    }
    for member in names {
        if !work.shell.reaches(member) {
            return Err(Error::bad_input_hint(
                format!("there is no way to run programs on {member}"),
                "give one: --shell 'ssh root@{member}'",
            ));
        }
        if wanted.reboot || wanted.image.is_some() {
            hosts.must_keep_state(member).await?;
        }
    }
    Ok(())
}

/// What happens, in a line.
fn line(event: Event) -> String {
    match event {
        Event::Continues(member) => format!("continuing with {member}"),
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
        app.output.print(format!("{staying}{} upgraded, {left} left\n", report.done.len()))?;
        if left > 0 {
            app.output
                .note("the same command continues with them; with --anew it begins with the first member");
        }
    }
    Ok(Exit::success_if(report.left.is_empty() && report.staying.is_empty()))
}
