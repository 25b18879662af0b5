//! `stead fleet upgrade-engine`.

use super::{Target, directory, new_backup};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    fleet_work::alone,
    fleet_world::{Hosts, check_image},
    member_shell::ShellArgument,
};
use clap::{ArgGroup, Args};
use std::{cell::Cell, time::Duration};
use stead_fleet::{
    lock::LockError,
    version::{self, Event, Report, Wanted, Way, plan::How, plan::list, progress},
};
use stead_incus::Client;
use stead_model::ImageName;

/// How long a cluster may take to list its members before it counts as blocked.
const ANSWER: Duration = Duration::from_secs(10);

/// Upgrade the engine of a cluster to another version, on all members together.
///
/// Members with a newer version wait until all have it, and the API does not answer meanwhile. So the cluster must be
/// well, its database is backed up, and the new version is made ready on all members (--stage). Then one member goes
/// first, and when it has started, all others follow at the same time. At the end it says for how long the API was
/// blocked. The same command continues after an error, and after it was killed.
///
/// Example: stead fleet upgrade-engine --remote lab --shell 'ssh root@{member}' --stage 'apt-get update && apt-get -y --download-only
/// install incus' --run 'apt-get -y install incus'
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("how").required(true).args(["run", "image"]))]
pub struct UpgradeEngine {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// Run a command line in a shell on each member, which installs the new version and restarts the engine. It is
    /// run again if stead is killed in the middle.
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Boot another image, in a --cluster of Stead's.
    #[arg(long, value_name = "NAME", requires = "cluster")]
    image: Option<ImageName>,
    /// Before that, run a command line on all members that makes the new version ready, such as a download.
    #[arg(long, value_name = "COMMAND", requires = "run")]
    stage: Option<String>,
    /// How long members may take to be well again.
    #[arg(long, value_name = "SECONDS", default_value_t = 900)]
    patience: u64,
    /// After this time, let the others go on without members that are not back. They stay members, and work again
    /// once they have the new version.
    #[arg(long, value_name = "SECONDS")]
    give_up_after: Option<u64>,
    /// Forget an upgrade that did not end.
    #[arg(long)]
    anew: bool,
    /// Take the cluster's lock from a run that has ended without giving it back.
    #[arg(long)]
    take_over: bool,
    /// Only print the plan.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for UpgradeEngine {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(upgrade(app, self))
    }
}

async fn upgrade(app: &App, args: UpgradeEngine) -> Result<Exit> {
    let wanted = wanted(app, &args)?;
    let label = args.target.label();
    let progress = directory(app).join(format!("{label}.version"));
    // While members wait for each other, only an upgrade that was begun can go on.
    let client = match args.target.client(app).await {
        Ok(client) => answers(&client).await.then_some(client),
        Err(e) if e.is_bad_input() => return Err(e),
        Err(_) => None,
    };
    let is_begun = progress::is_begun(&progress) && !args.anew;
    let cluster = args.target.cluster.as_ref();
    let shell = match &client {
        Some(client) => args.shell.of(app, cluster, client).await?,
        None if is_begun => {
            args.shell.of_silent(app, cluster, &rustix::system::uname().nodename().to_string_lossy())?
        }
        None => {
            return Err(Error::failed_hint("the cluster does not answer", "`stead fleet health` says why"));
        }
    };
    let hosts = Hosts { app, target: &args.target, argument: &args.shell, shell: shell.as_ref() };
    // The run that began has asked them; now some may be away.
    if let Some(client) = client.as_ref().filter(|_| args.image.is_some() && !is_begun) {
        for member in client.members().await? {
            hosts.must_keep_state(&member.server_name).await?;
        }
    }
    let folder = new_backup(app, &args.target);
    let tell = |event| app.output.note(line(event));
    let way = Way {
        world: &hosts,
        shell: shell.as_ref(),
        folder: &folder,
        progress: &progress,
        patience: Duration::from_secs(args.patience),
        give_up_after: args.give_up_after.map(Duration::from_secs),
        tell: &tell,
    };
    if args.dry_run {
        let plan = version::apply::plan(way, &wanted).await?;
        match args.json {
            true => app.output.json(&plan)?,
            false => app.output.print(plan.to_string())?,
        }
        return Ok(Exit::success_if(plan.obstacles.is_empty()));
    }
    let upgraded = async || Ok::<_, Error>(version::upgrade(way, &wanted, args.anew).await?);
    if let Some(client) = &client {
        let has_lock = Cell::new(false);
        let locked = alone(app, client, "upgrade-engine", args.take_over, async |_| {
            has_lock.set(true);
            upgraded().await
        });
        match locked.await {
            // A member was upgraded by accident, and waits for the others.
            Err(e) if !has_lock.get() && e.source_as().is_some_and(LockError::is_for_nobody) => {
                app.output.note(
                    "going on without the cluster's lock, which nobody can take while a member is starting",
                );
            }
            report => return conclude(app, &report?, args.json),
        }
    }
    let report = upgraded().await?;
    // A killed run has left the cluster's lock, which is this run's as soon as the cluster answers.
    let client = args.target.client(app).await?;
    alone(app, &client, "upgrade-engine", args.take_over, async |_| Ok(())).await?;
    conclude(app, &report, args.json)
}

async fn answers(client: &Client) -> bool {
    matches!(tokio::time::timeout(ANSWER, client.members()).await, Ok(Ok(_)))
}

/// What was asked for; an image must have the cluster's engine.
fn wanted(app: &App, args: &UpgradeEngine) -> Result<Wanted> {
    let (way, version) = match (&args.run, &args.image) {
        (_, Some(image)) => (How::Image { name: image.to_string() }, check_image(app, &args.target, image)?),
        (line, None) => (How::Command { line: line.clone().unwrap_or_default() }, None),
    };
    Ok(Wanted { stage: args.stage.clone(), way, version })
}

/// What happens, in a line.
fn line(event: Event) -> String {
    match event {
        Event::Continues => "continuing".to_owned(),
        Event::Begins(step) => step.to_string(),
        Event::Fails(why) => format!("failed: {why}"),
        Event::Waits(why) => format!("waiting: {why}"),
        Event::Leaves(members) => {
            format!("going on without {}; the others notice within a minute", list(&members))
        }
    }
}

fn conclude(app: &App, report: &Report, json: bool) -> Result<Exit> {
    let Report { from, to, blocked_ms, saw_all, left, backup } = report;
    if json {
        app.output.json(&serde_json::json!({
            "from": from, "to": to, "blocked_ms": blocked_ms, "saw_all": saw_all, "left": left, "backup": backup,
        }))?;
        return Ok(Exit::success_if(left.is_empty()));
    }
    let at_least = if *saw_all { "" } else { "at least " };
    let seconds = *blocked_ms as f64 / 1000.0;
    let mut text =
        format!("upgraded from {from} to {to}; the API was blocked for {at_least}{seconds:.1} s\n");
    if !left.is_empty() {
        text += &format!("{} did not come back, and must have {to} to be a member again\n", list(left));
    }
    app.output.print(text)?;
    app.output.note(format_args!("the database of before is in {}", backup.display()));
    Ok(Exit::success_if(left.is_empty()))
}
