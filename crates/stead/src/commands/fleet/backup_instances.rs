//! `stead fleet backup-instances`.

use super::{PolicyFile, print_result, reasons_json, replicate::describe_pause, repository::RepositoryArgs};
use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
    output,
};
use clap::Args;
use serde::Serialize;
use std::num::NonZeroU32;
use stead_core::text::one_line;
use stead_fleet::{
    backups::{self, Done, Retention, Step},
    lock,
};
use stead_placement::snapshot::InstanceId;

/// Back up instances with their local volumes to a restic repository.
///
/// An instance with `user.stead.backup=INTERVAL`, such as `6h` or `1d`, is backed up when that interval has passed. Run
/// this command every hour, as the packaged timer does. Each backup is one snapshot, which is deduplicated, encrypted and
/// readable with restic and tar alone. The --keep options delete older backups of the instances that have just got a new
/// one. Without them, nothing is deleted.
///
/// Example: stead fleet backup-instances --remote lab --shell 'ssh root@{member}' --repo /srv/backups --password-file key --init
#[derive(Debug, Args)]
pub struct BackupInstances {
    /// Back up these instances now, as NAME or PROJECT/NAME [default: all that are due]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Back up every instance now.
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Create the repository and the --password-file, unless they exist.
    #[arg(long)]
    init: bool,
    /// Keep the last N backups.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_last: Option<NonZeroU32>,
    /// Keep the last backup of each of the last N days that have one.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_daily: Option<NonZeroU32>,
    /// Keep the last backup of each of the last N weeks that have one.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_weekly: Option<NonZeroU32>,
    /// Keep the last backup of each of the last N months that have one.
    #[arg(long, value_name = "N", value_parser = parse_count)]
    keep_monthly: Option<NonZeroU32>,
    #[command(flatten)]
    shared: RepositoryArgs,
}

fn parse_count(text: &str) -> Result<NonZeroU32, &'static str> {
    text.parse().map_err(|_| "expected a number from 1")
}

impl Run for BackupInstances {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let keep = Retention {
            last: self.keep_last,
            daily: self.keep_daily,
            weekly: self.keep_weekly,
            monthly: self.keep_monthly,
        };
        app.block_on(self.shared.run(app, lock::BACKUP, &PolicyFile { policy: None }, async |context| {
            if self.shared.dry_run {
                if !self.init {
                    context.repository.open().await?;
                }
                let plan = Box::pin(backups::plan(context, &self.names, self.all)).await?;
                let describe = |step: &Step| {
                    format!(
                        "{}: back up {}, {}{}{}",
                        step.instance,
                        contents(step),
                        describe_pause(step.pause),
                        omitted(step),
                        if keep == Retention::default() {
                            ""
                        } else {
                            "; then delete its backups that --keep does not keep"
                        }
                    )
                };
                return self.report(app, &plan.steps, describe, &plan.refused);
            }
            if self.init {
                self.shared.init(app, context.repository).await?;
            }
            let report = Box::pin(backups::back_up(context, (&self.names, self.all), keep)).await?;
            let describe = |Done { step, snapshot, pause_ms, .. }: &Done| {
                let (instance, pause) = (&step.instance, *pause_ms as f64 / 1e3);
                format!(
                    "{instance}: snapshot {snapshot} has {}; it was paused for {pause:.1} s{}",
                    contents(step),
                    omitted(step)
                )
            };
            let exit = self.report(app, &report.done, describe, &report.failed)?;
            let deleted = report.retention.context("the new backups are complete, but older ones remain")?;
            if deleted > 0 {
                app.output.print_err(format_args!("older backups deleted: {deleted}"));
            }
            Ok(exit)
        }))
    }
}

fn contents(step: &Step) -> String {
    let volumes = String::from_iter(step.volumes.iter().map(|name| format!(" and volume {name}")));
    format!("its root disk{volumes} ({})", output::size(step.bytes))
}

fn omitted(step: &Step) -> String {
    if step.omitted.is_empty() {
        String::new()
    } else {
        format!("; not included: {}", step.omitted.join(", "))
    }
}

impl BackupInstances {
    fn report<T: Serialize>(
        &self,
        app: &App,
        backups: &[T],
        describe: impl Fn(&T) -> String,
        failed: &[(InstanceId, String)],
    ) -> Result<Exit> {
        let mut lines = Vec::from_iter(backups.iter().map(describe));
        lines.extend(failed.iter().map(|(id, reason)| format!("cannot back up {id}: {reason}")));
        if lines.is_empty() {
            lines.push(
                "no backup is due; an instance asks for backups with user.stead.backup=INTERVAL".to_owned(),
            );
        }
        let value = serde_json::json!({ "backups": backups, "failed": reasons_json(failed) });
        print_result(
            app,
            self.shared.json,
            &value,
            String::from_iter(lines.iter().map(|line| one_line(line) + "\n")),
        )?;
        Ok(Exit::success_if(failed.is_empty()))
    }
}
