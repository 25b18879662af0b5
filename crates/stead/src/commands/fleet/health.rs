//! `stead fleet health`.

use super::{PolicyFile, Target};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_view::findings,
    member_shell::ShellArgument,
    output,
};
use clap::Args;
use jiff::ZonedDateTime;
use std::time::Duration;
use stead_fleet::health::{Health as Found, Kind, Level, MemberHealth, format_date, metrics};

const UNKNOWN: &str = "unknown";

/// Check a cluster's members, storage, networks, images and instances, and which members it can lose.
///
/// Members are contacted directly, so this also works without a quorum. The exit code follows the Nagios convention: 0
/// healthy, 1 warning, 2 critical, 3 unknown. A check that fails is a warning. A check that needs more access, such as
/// --shell, is listed as not checked and does not change the exit code.
///
/// Example: stead fleet health --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Health {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print metrics in the Prometheus text format.
    #[arg(long, conflicts_with = "json")]
    metrics: bool,
    /// Check again at this interval and print each change, until Ctrl-C. The default interval is 5 seconds.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "5", conflicts_with = "metrics",
          value_parser = clap::value_parser!(u64).range(1..))]
    watch: Option<u64>,
}

impl Run for Health {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let policy = self.policy.read(app)?;
        app.block_on(async {
            super::restore_database::warn_if_unfinished(app, &self.target).await;
            let mut last: Option<Found> = None;
            loop {
                let health = self.target.full_health(app, &self.shell, &policy).await?.health;
                if last.as_ref().is_none_or(|last| has_changed(last, &health)) {
                    self.show(app, &health)?;
                }
                if last.is_none() && health.quorum.holds == Some(true) {
                    // Connecting prints the warning about a newer engine, which must not change the exit code.
                    let _ = self.target.any_client(app).await;
                }
                let Some(pause_s) = self.watch else { return Ok(Exit(health.level.exit_code())) };
                last = Some(health);
                tokio::time::sleep(Duration::from_secs(pause_s)).await;
            }
        })
    }
}

impl Health {
    fn show(&self, app: &App, health: &Found) -> Result<()> {
        let text = match (self.json, self.metrics, self.watch) {
            (true, _, None) => return app.output.json(health),
            // One JSON object per line.
            (true, _, Some(_)) => serde_json::to_string(health)? + "\n",
            (_, true, _) => metrics::text(health, &self.target.name(), ZonedDateTime::now().timestamp()),
            (_, _, None) => table(health),
            (_, _, Some(_)) => format!("{}\n{}\n", ZonedDateTime::now().strftime("%F %T"), table(health)),
        };
        if self.watch.is_some() { app.output.print_update(text) } else { app.output.print(text) }
    }
}

/// Returns whether anything other than heartbeat ages, clock offsets and free space has changed.
fn has_changed(before: &Found, now: &Found) -> bool {
    let timeless = |health: &Found| {
        let mut health = health.clone();
        for m in &mut health.members {
            (m.heartbeat_age_ms, m.clock_ahead_s) = (None, None);
        }
        health.inspection.pools.clear();
        health.inspection.database_disks.clear();
        let measured =
            health.problems.iter_mut().filter(|p| matches!(p.kind, Kind::PoolFull | Kind::DatabaseDiskFull));
        measured.for_each(|problem| problem.text.clear());
        health
    };
    timeless(before) != timeless(now)
}

fn table(health: &Found) -> String {
    let rows: Vec<Vec<String>> = health.members.iter().map(row).collect();
    let head =
        ["MEMBER", "API", "STATE", "DATABASE", "HEARTBEAT", "CLOCK", "CERTIFICATE", "VERSION", "KERNEL"];
    let mut text = match rows.is_empty() {
        true => String::new(),
        false => output::table(&head, &rows) + "\n",
    };
    let q = health.quorum;
    if let Some(holds) = q.holds.filter(|_| q.voters > 0) {
        text += &format!("{} of {} voters available, {} required; ", q.answering, q.voters, q.needed);
        text += &match holds {
            true => format!("failure tolerance {}\n", q.may_lose),
            false => "the cluster's database is not responding\n".to_owned(),
        };
    }
    for line in findings(health) {
        text += &format!("{line}\n");
    }
    if health.level == Level::Healthy {
        text += &format!("{}\n", health.verdict());
    }
    text
}

fn row(m: &MemberHealth) -> Vec<String> {
    let shown = |value: Option<String>| value.unwrap_or_else(|| UNKNOWN.to_owned());
    vec![
        m.name.clone(),
        shown(m.api.map(|api| api.to_string())),
        shown(m.state.clone()),
        shown(m.role.map(|role| role.to_string())),
        shown(m.heartbeat_age_ms.map(|ms| format!("{} s ago", ms / 1000))),
        shown(m.clock_ahead_s.map(|s| if s == 0 { "0 s".to_owned() } else { format!("{s:+} s") })),
        shown(m.certificate_expires.map(|at| format!("until {}", format_date(at)))),
        shown(m.version.clone()),
        shown(m.kernel.clone()),
    ]
}
