//! `stead fleet restore-instances`.

use super::{PolicyFile, print_result, reasons_json, repository::RepositoryArgs};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::Args;
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use stead_core::text::one_line;
use stead_fleet::backups::{self, Restoration, RestoreOptions, Restored, Selection};
use stead_placement::snapshot::MemberName;

/// Restore instances with their volumes from a restic repository, or test their backups.
///
/// The cluster can be a new one. It needs pools with the original names, and gets the missing projects, profiles and
/// bridges. Nothing that exists is overwritten, and a restored instance is left stopped. Rerun an interrupted command to
/// finish it.
///
/// Example: stead fleet restore-instances db --trial --remote lab --shell 'ssh root@{member}' --repo /srv/backups --password-file key
#[derive(Debug, Args)]
pub struct RestoreInstances {
    /// The instances to restore, as NAME or PROJECT/NAME.
    #[arg(value_name = "NAME", required_unless_present = "all")]
    names: Vec<String>,
    /// Restore every instance that has a backup by the cluster of --from, and does not exist. With --trial, test all backups.
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Start a temporary copy without a network, wait for its user.stead.check, and delete the copy.
    #[arg(long)]
    trial: bool,
    /// The member to restore to [default: the original member, or the best other one]
    #[arg(long, value_name = "MEMBER")]
    to: Option<String>,
    /// Use the last backup whose data is not newer than this time, such as `2030-01-31 14:00` in this host's time zone, or
    /// `2030-01-31T13:00Z` [default: the newest backup]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<Timestamp>,
    /// The cluster that made the backups, as `restic snapshots` shows it under Host [default: this cluster, or else the
    /// only one]
    #[arg(long, value_name = "HOST")]
    from: Option<String>,
    #[command(flatten)]
    policy: PolicyFile,
    #[command(flatten)]
    shared: RepositoryArgs,
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    let utc = text.strip_suffix(" UTC").map(|time| format!("{time}Z"));
    let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>().ok()?).ok();
    let parsed = utc.as_deref().unwrap_or(text).parse().ok().or_else(local);
    parsed.ok_or_else(|| "expected a time such as `2030-01-31 14:00` or `2030-01-31T13:00Z`".to_owned())
}

impl Run for RestoreInstances {
    const IS_DESTRUCTIVE: bool = true;

    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let options = RestoreOptions {
            selection: Selection {
                names: self.names.clone(),
                before: self.before,
                source: self.from.clone(),
            },
            member: self.to.clone().map(MemberName),
            is_trial: self.trial,
            dry_run: self.shared.dry_run,
        };
        app.block_on(self.shared.run(app, "restore-instances", &self.policy, async |context| {
            let Restored { done, skipped, failed, elsewhere } = Box::pin(backups::restore(context, &options)).await?;
            let mut lines = Vec::from_iter(done.iter().map(|restoration| self.describe(restoration)));
            lines.extend(skipped.iter().map(|id| format!("{id} exists, and is left as it is")));
            let elsewhere = Vec::from_iter(elsewhere.into_iter().map(|(id, source)| {
                (id, format!("only another cluster has backed it up; pass --from {source}"))
            }));
            lines.extend(elsewhere.iter().map(|(id, reason)| format!("{id} is left out, because {reason}")));
            let failure = |(id, reason): &(_, _)| match self.trial {
                true => format!("the trial of {id} has failed: {reason}"),
                false => format!("cannot restore {id}: {reason}"),
            };
            lines.extend(failed.iter().map(failure));
            let value =
                serde_json::json!({ "restored": done, "skipped": skipped, "failed": reasons_json(&failed), "left_out": reasons_json(&elsewhere) });
            print_result(
                app,
                self.shared.json,
                &value,
                String::from_iter(lines.iter().map(|line| one_line(line) + "\n")),
            )?;
            Ok(Exit::success_if(failed.is_empty()))
        }))
    }
}

impl RestoreInstances {
    fn describe(&self, restoration: &Restoration) -> String {
        let Restoration { backup, taken, member, bytes, creates, keeps, has_check, .. } = restoration;
        let (instance, taken) = (&backup.instance, taken.strftime("%F %T UTC"));
        let backup = format!("the backup of {taken} ({}, by {})", output::size(*bytes), backup.source);
        let mut text = match (self.shared.dry_run, self.trial) {
            (true, true) => format!("{instance}: try {backup} on {member}"),
            (true, false) => format!("{instance}: restore {backup} on {member}"),
            (false, true) if *has_check => format!("{instance}: {backup} starts and passes its check"),
            (false, true) => format!(
                "{instance}: {backup} starts; its data was not checked, because it has no user.stead.check"
            ),
            (false, false) => format!("{instance} is on {member} and stopped, with {backup}"),
        };
        for (label, names) in [("new", creates), ("existing shared volumes are kept", keeps)] {
            text.extend((!names.is_empty()).then(|| format!("; {label}: {}", names.join(", "))));
        }
        text
    }
}
