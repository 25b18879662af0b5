//! `stead fleet rebalance`, and the rendering of its progress.

use super::{
    directory,
    plan::PlanArgs,
    reasons_json,
    session::{OutageArgs, parallel_moves, with_lock},
};
use crate::commands::fleet::audit::{self, Reason};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_view::ratio,
};
use clap::Args;
use jiff::ZonedDateTime;
use serde::Serialize;
use std::{num::NonZeroU64, time::Duration};
use stead_core::text::one_line;
use stead_fleet::{
    plan::goal::Goal,
    rebalance,
    rebalance::{Event, Limits, Outcome, OutsideWindow, Report, window::Window},
};
use stead_instance::mover;
use stead_placement::plan::Move;

/// Move instances to balance the load and satisfy the placement rules.
///
/// Every step is written to a journal before it runs. If the command is interrupted, rerun it to finish the interrupted
/// moves and continue. Ctrl-C stops the command once the moves in progress have finished.
#[derive(Debug, Args)]
pub struct Rebalance {
    #[command(flatten)]
    plan: PlanArgs,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Maximum number of moves to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 1)]
    parallel: usize,
    /// Limit the average copy rate by delaying the start of moves.
    #[arg(long, value_name = "MIB_PER_S")]
    bandwidth: Option<NonZeroU64>,
    /// Time allowed for an instance to shut down. An instance that takes longer is not moved.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stop_timeout: u32,
    #[command(flatten)]
    outages: OutageArgs,
    /// Start moves only in this maintenance window, in this host's time zone. May be repeated. Outside a window, the
    /// command waits for the next one and then replans.
    #[arg(long, value_name = "HH:MM-HH:MM")]
    window: Vec<Window>,
    /// Exit instead of waiting when no window is open.
    #[arg(long, requires = "window")]
    no_wait: bool,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
}

impl Run for Rebalance {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(rebalance(app, self))
    }
}

async fn rebalance(app: &App, args: Rebalance) -> Result<Exit> {
    let parallel = parallel_moves(app, args.parallel);
    let policy = args.plan.policy(app)?;
    let client = args.plan.target.client(app).await?;
    if args.dry_run {
        let planned =
            args.plan.compute(app, &client, &policy, &|message| app.output.print_err(message)).await?;
        note_cleanup(app, &client).await?;
        return args.plan.show(app, &planned.snapshot, &policy, &planned.plan);
    }
    // Fail early if the cluster has no quorum, because later requests would hang.
    args.plan.target.with_quorum(app, client.members()).await?;
    let limits = Limits {
        parallel,
        mib_per_s: args.bandwidth,
        stop_timeout: Duration::from_secs(args.stop_timeout.into()),
        allowed_outages: args.outages.allow_outage.clone(),
        ..Limits::default()
    };
    let shell = args.plan.target.shell(app, &args.plan.shell, &client).await?;
    let request = rebalance::Request {
        client: &client,
        policy: &policy,
        goal: &Goal::Balance(args.plan.objective()),
        windows: &args.window,
        outside_window: if args.no_wait { OutsideWindow::Exit } else { OutsideWindow::Wait },
        limits: &limits,
        journals: &directory(app),
        shell: shell.as_ref(),
    };
    let emit = print_events(app);
    args.reason.begin(app, &args.plan.target, "rebalance", "")?;
    with_lock(app, &client, "rebalance", args.take_over, async |stopping| {
        let report = rebalance::rebalance(request, &ZonedDateTime::now, stopping, emit).await?;
        print_report(app, &report, args.plan.json)
    })
    .await
}

/// Lists the temporary instances that a real run would delete. Used by dry runs.
pub async fn note_cleanup(app: &App, client: &stead_incus::Client) -> Result<()> {
    for instance in rebalance::temporary_instances(client).await? {
        app.output.print_err(format!(
            "{} was left by an interrupted move; a real run deletes either it or the unused copy that has \
             taken its name",
            one_line(instance)
        ));
    }
    Ok(())
}

/// Returns an event sink that prints progress and writes the audit log.
pub fn print_events(app: &App) -> impl Fn(Event) {
    |event| {
        audit::record_move(app, &event);
        app.output.print_err(one_line(describe(event)));
    }
}

fn describe(event: Event) -> String {
    match event {
        Event::Started { planned: Move { instance, from, to, .. }, resumed } => {
            let what = if resumed { "resuming the move of" } else { "moving" };
            format!("{what} {instance} from {from} to {to}")
        }
        Event::Finished { planned: Move { instance, to, .. }, outcome } => match outcome {
            Outcome::Moved { downtime } if downtime.is_zero() => format!("{instance} is on {to}"),
            Outcome::Moved { downtime } => {
                format!("{instance} is on {to}, after {:.1} s of downtime", downtime.as_secs_f64())
            }
            Outcome::AlreadyThere => format!("{instance} is already on {to}"),
            Outcome::Failed(reason) => format!("{instance} was not moved: {reason}"),
            Outcome::Stranded(reason) => format!("{instance} was running and is now stopped: {reason}"),
            Outcome::Unfinished(reason) => {
                format!("the move of {instance} is unfinished, and the next run resumes it: {reason}")
            }
            Outcome::Skipped => format!("{instance} was not moved"),
        },
        Event::StopsBeforeCopy { planned: mover::Move { instance, .. }, reason } => {
            format!("{instance} must be stopped before it is copied: {reason}")
        }
        Event::AddressTimeout { planned: mover::Move { instance, to, .. }, after } => {
            format!(
                "warning: {instance} is running on {to} but has no IPv4 address after {} s",
                after.as_secs()
            )
        }
        Event::MovingBack { planned: mover::Move { instance, from, .. }, reason } => {
            format!("moving {instance} back to {from}: {reason}")
        }
        Event::Restarted { instance, error: None } => {
            format!("{instance} had been left stopped and is running again")
        }
        Event::Restarted { instance, error: Some(reason) } => {
            format!("{instance} had been left stopped and still cannot be started: {reason}")
        }
        Event::Throttled { planned: Move { instance, size_mib, .. }, wait } => format!(
            "waiting {} s for the bandwidth limit before moving {instance} ({} MiB)",
            wait.as_secs_f64().ceil(),
            size_mib.unwrap_or(0)
        ),
        Event::Stopping { instance, reason } => format!("stopping {instance}: {reason}"),
        Event::Replanning => "replanning to avoid the members that rejected an instance".to_owned(),
        Event::ScriptletBypassed => {
            "warning: this server does not apply its placement scriptlet to Stead's moves; \
             add the scriptlet's rules to the policy"
                .to_owned()
        }
        Event::Waiting(message) => message,
        Event::ServerUnavailable(reason) => format!("waiting for the server: {reason}"),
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

fn print_report(app: &App, report: &Report, json: bool) -> Result<Exit> {
    let Report { plan, summary } = report;
    let failed =
        summary.count(|o| matches!(o, Outcome::Failed(_) | Outcome::Stranded(_) | Outcome::Unfinished(_)));
    let left = summary.count(|o| *o == Outcome::Skipped);
    if json {
        let results: Vec<MoveResult<'_>> = summary.moves.iter().map(result).collect();
        let stopped = reasons_json(&summary.pending_restarts);
        app.output.json(&serde_json::json!({ "moves": results, "owed": stopped, "report": plan.report }))?;
    } else {
        let refusals = plan.report.refusals.iter().map(ToString::to_string);
        let findings = plan.report.findings.iter().map(ToString::to_string);
        let stopped = summary
            .pending_restarts
            .iter()
            .map(|(id, reason)| format!("{id} was running and is now stopped: {reason}"));
        let text: String =
            refusals.chain(findings).chain(stopped).map(|line| format!("{}\n", one_line(line))).collect();
        let moved = summary.moves.len() - failed - left;
        app.output.print(match summary.moves.len() {
            0 => format!("{text}nothing to move; imbalance {}\n", ratio(plan.report.imbalance.before_ppm)),
            _ => format!("{text}{moved} moved, {failed} failed, {left} remaining\n"),
        })?;
    }
    Ok(Exit::success_if(summary.is_success()))
}

pub fn result((planned, outcome): &(Move, Outcome)) -> MoveResult<'_> {
    let (word, reason, downtime_ms) = match outcome {
        Outcome::Moved { downtime } => ("moved", None, Some(downtime.as_millis())),
        Outcome::AlreadyThere => ("already-there", None, None),
        Outcome::Failed(reason) => ("failed", Some(reason.as_str()), None),
        Outcome::Stranded(reason) => ("stranded", Some(reason.as_str()), None),
        Outcome::Unfinished(reason) => ("unfinished", Some(reason.as_str()), None),
        Outcome::Skipped => ("left", None, None),
    };
    MoveResult { planned, outcome: word, why: reason, downtime_ms }
}
