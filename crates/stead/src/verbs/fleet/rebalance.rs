//! `stead fleet rebalance`, and the rendering of its progress.

use super::{
    directory,
    plan::{self, Planning},
    ratio,
};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_work::alone,
};
use clap::Args;
use jiff::Zoned;
use serde::Serialize;
use std::{num::NonZeroU64, time::Duration};
use stead_fleet::{
    aim::Aim,
    rebalance::{self, Event, Limits, Outcome, Outside, Report},
    window::Window,
};
use stead_model::text::one_line;
use stead_placement::plan::Move;

/// Move instances to balance the load and satisfy the placement rules.
///
/// Every step is written to a journal first, so rerunning an interrupted command finishes its moves and continues.
/// Ctrl-C stops after the running moves.
#[derive(Debug, Args)]
pub struct Rebalance {
    #[command(flatten)]
    plan: Planning,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Maximum number of moves to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 1)]
    at_once: usize,
    /// Limit the average copy rate by delaying the start of moves.
    #[arg(long, value_name = "MIB_PER_S")]
    bandwidth: Option<NonZeroU64>,
    /// Time allowed for an instance to shut down. An instance that takes longer is not moved.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    /// Start moves only in this maintenance window, in this host's time zone. May be repeated. Outside a window, the
    /// command waits for the next one and then replans.
    #[arg(long, value_name = "HH:MM-HH:MM")]
    window: Vec<Window>,
    /// Exit instead of waiting when no window is open.
    #[arg(long, requires = "window")]
    no_wait: bool,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
}

impl Run for Rebalance {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(rebalance(app, self))
    }
}

async fn rebalance(app: &App, args: Rebalance) -> Result<Exit> {
    let policy = args.plan.policy(app)?;
    let client = args.plan.target.client(app).await?;
    if args.dry_run {
        let planned = args.plan.made(app, &client, &policy, &|who| app.output.note(who)).await?;
        note_cleanup(app, &client).await?;
        return plan::show(app, &planned.plan, args.plan.json);
    }
    // Fail early if the cluster has no quorum, because later requests would hang.
    args.plan.target.answer(app, client.members()).await?;
    let limits = Limits {
        at_once: args.at_once,
        mib_per_s: args.bandwidth,
        stop_timeout: Duration::from_secs(args.stop_timeout.into()),
        ..Limits::default()
    };
    let shell = args.plan.shell.of(app, args.plan.target.cluster.as_ref(), &client).await?;
    let request = rebalance::Request {
        client: &client,
        policy: &policy,
        aim: &Aim::Balance,
        windows: &args.window,
        outside: if args.no_wait { Outside::End } else { Outside::Wait },
        limits: &limits,
        journals: &directory(app),
        shell: shell.as_ref(),
    };
    let tell = |event| app.output.note(text(event));
    alone(app, &client, "rebalance", args.take_over, async |stopping| {
        let report = rebalance::rebalance(request, &Zoned::now, stopping, tell).await?;
        conclude(app, &report, args.plan.json)
    })
    .await
}

/// Lists the temporary instances that a real run would delete. Used by dry runs.
pub async fn note_cleanup(app: &App, client: &stead_incus::Client) -> Result<()> {
    for instance in rebalance::temporary_instances(client).await? {
        app.output.note(format!(
            "{} was left by an interrupted move; a real run deletes either it or the unused copy that has \
             taken its name", one_line(instance)
        ));
    }
    Ok(())
}

/// Formats an event as one line.
pub fn text(event: Event) -> String {
    one_line(describe(event))
}

fn describe(event: Event) -> String {
    match event {
        Event::Begins { planned: Move { instance, from, to, .. }, resumed } => {
            let what = if resumed { "resuming the move of" } else { "moving" };
            format!("{what} {instance} from {from} to {to}")
        }
        Event::Ended { planned: Move { instance, to, .. }, outcome } => match outcome {
            Outcome::Moved { downtime } if downtime.is_zero() => format!("{instance} is on {to}"),
            Outcome::Moved { downtime } => {
                format!("{instance} is on {to}, after {:.1} s of downtime", downtime.as_secs_f64())
            }
            Outcome::AlreadyThere => format!("{instance} is already on {to}"),
            Outcome::Failed(why) => format!("{instance} was not moved: {why}"),
            Outcome::Stranded(why) => format!("{instance} was running and is now stopped: {why}"),
            Outcome::Unfinished(why) => format!("the move of {instance} is unfinished, and the next run resumes it: {why}"),
            Outcome::Left => format!("{instance} was not moved"),
        },
        Event::CopiesStopped { planned: Move { instance, .. }, why } => {
            format!("{instance} must be stopped before it is copied: {why}")
        }
        Event::LacksAddress { planned: Move { instance, to, .. }, after } => {
            format!("warning: {instance} is running on {to} but has no IPv4 address after {} s", after.as_secs())
        }
        Event::MovesBack { planned: Move { instance, from, .. }, why } => {
            format!("moving {instance} back to {from}: {why}")
        }
        Event::Debt { instance, still: None } => {
            format!("{instance} had been left stopped and is running again")
        }
        Event::Debt { instance, still: Some(why) } => {
            format!("{instance} had been left stopped and still cannot be started: {why}")
        }
        Event::WaitsForRate { planned: Move { instance, size_mib, .. }, wait } => format!(
            "waiting {} s for the bandwidth limit before moving {instance} ({} MiB)",
            wait.as_secs_f64().ceil(),
            size_mib.unwrap_or(0)
        ),
        Event::GoesRound => "replanning to avoid the members that rejected an instance".to_owned(),
        Event::Waits(who) => who,
        Event::ServerAway(why) => format!("waiting for the server: {why}"),
        Event::OutsideWindows { opens, waits } => {
            let what = if waits { "waiting until" } else { "the next one opens on" };
            format!("no maintenance window is open: {what} {}", opens.strftime("%A %H:%M %Z"))
        }
        Event::WindowClosed => "the maintenance window has closed".to_owned(),
    }
}

/// The result of one move in the `--json` output.
#[derive(Serialize)]
pub struct MoveResult<'a> {
    #[serde(flatten)]
    planned: &'a Move,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    downtime_ms: Option<u128>,
}

fn conclude(app: &App, report: &Report, json: bool) -> Result<Exit> {
    let Report { plan, summary } = report;
    let failed =
        summary.count(|o| matches!(o, Outcome::Failed(_) | Outcome::Stranded(_) | Outcome::Unfinished(_)));
    let left = summary.count(|o| *o == Outcome::Left);
    if json {
        let results: Vec<MoveResult<'_>> = summary.moves.iter().map(result).collect();
        let owed: Vec<_> = summary
            .owed
            .iter()
            .map(|(instance, why)| serde_json::json!({ "instance": instance, "why": why }))
            .collect();
        app.output.json(&serde_json::json!({ "moves": results, "owed": owed, "report": plan.report }))?;
    } else {
        let refusals = plan.report.refusals.iter().map(ToString::to_string);
        let findings = plan.report.findings.iter().map(ToString::to_string);
        let owed = summary.owed.iter().map(|(id, why)| format!("{id} was running and is now stopped: {why}"));
        let text: String =
            refusals.chain(findings).chain(owed).map(|line| format!("{}\n", one_line(line))).collect();
        let moved = summary.moves.len() - failed - left;
        app.output.print(match summary.moves.len() {
            0 => format!("{text}nothing to move; imbalance {}\n", ratio(plan.report.imbalance.before_ppm)),
            _ => format!("{text}{moved} moved, {failed} failed, {left} remaining\n"),
        })?;
    }
    Ok(Exit::success_if(summary.is_whole()))
}

pub fn result((planned, outcome): &(Move, Outcome)) -> MoveResult<'_> {
    let (word, why, downtime_ms) = match outcome {
        Outcome::Moved { downtime } => ("moved", None, Some(downtime.as_millis())),
        Outcome::AlreadyThere => ("already-there", None, None),
        Outcome::Failed(why) => ("failed", Some(why.as_str()), None),
        Outcome::Stranded(why) => ("stranded", Some(why.as_str()), None),
        Outcome::Unfinished(why) => ("unfinished", Some(why.as_str()), None),
        Outcome::Left => ("left", None, None),
    };
    MoveResult { planned, outcome: word, why, downtime_ms }
}
