//! `stead fleet backup`.

use super::{Target, audit, audit::Reason, new_backup, print_result};
use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
    member_shell::ShellArgument,
    output,
};
use clap::{Args, ValueHint};
use jiff::Timestamp;
use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
};
use stead_fleet::{
    audit::Action,
    database::{
        backup::{BackupOptions, Manifest, Saved, back_up, members_down},
        retention,
    },
};
use stead_placement::snapshot::MemberName;

/// Back up a cluster's database and its members' keys to this host.
///
/// Every archive is verified after it is downloaded. A member that is down is left out with a warning. Instances and
/// images are not included. The backup is readable only by you, because anyone who has its keys can join the cluster as
/// a member. `stead fleet restore-database` restores it.
///
/// Example: stead fleet backup --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Backup {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// Directory to create for the backup [default: a new one in the state directory]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    to: Option<PathBuf>,
    /// Afterwards, delete all but the last N backups that were made with this option. Cannot be combined with --to.
    #[arg(long, value_name = "N", conflicts_with = "to", value_parser = at_least_one)]
    keep: Option<NonZeroUsize>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Backup {
    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.target.client(app).await?;
            let listed = self.target.with_quorum(app, client.members()).await?;
            let members: Vec<MemberName> = listed.into_iter().map(|m| MemberName(m.server_name)).collect();
            let shell = self.target.shell(app, &self.shell, &client).await?;
            let dir = match &self.to {
                Some(dir) => app.context.absolute(dir),
                None if self.keep.is_some() => {
                    new_backup(app, &self.target).with_file_name(retention::name(Timestamp::now()))
                }
                None => new_backup(app, &self.target),
            };
            let down = members_down(&client, &members).await;
            let options = BackupOptions { with_dump: true, optional: &down };
            let Saved { manifest, skipped } = back_up(shell.as_ref(), &members, &dir, options).await?;
            for (member, reason) in &skipped {
                app.output.print_err(format!(
                    "warning: the backup has no archive of {member}, which is down: {reason}"
                ));
            }
            match self.keep {
                // Older backups may be the only ones with the keys of a member that is down.
                Some(_) if !skipped.is_empty() => app.output.print_err("no older backup was deleted"),
                Some(keep) => delete(app, &self.target, &retention::surplus(&dir, keep)?)?,
                None => {}
            }
            let skipped: Vec<&MemberName> = skipped.iter().map(|(member, _)| member).collect();
            print_result(
                app,
                self.json,
                &serde_json::json!({ "folder": dir, "manifest": manifest, "skipped": skipped }),
                table(&manifest, &dir),
            )?;
            Ok(Exit::SUCCESS)
        })
    }
}

fn delete(app: &App, target: &Target, backups: &[PathBuf]) -> Result<()> {
    if !backups.is_empty() {
        Reason::default().begin(app, target, "backup", "")?;
    }
    for old in backups {
        audit::record(app, Action::Delete, old.display(), "it is older than the backups to keep");
        std::fs::remove_dir_all(old).context(format!("cannot delete {}", old.display()))?;
        app.output.print_err(format!("deleted {}", old.display()));
    }
    Ok(())
}

fn at_least_one(count: &str) -> Result<NonZeroUsize, &'static str> {
    count.parse().map_err(|_| "expected a number of at least 1")
}

/// Renders the contents of a backup.
pub fn table(manifest: &Manifest, dir: &Path) -> String {
    let row = |(member, kept): (&MemberName, &stead_fleet::database::backup::MemberArchive)| {
        let position = kept.position.map_or_else(|| "none".to_owned(), |position| position.to_string());
        vec![member.to_string(), position, output::size(kept.bytes)]
    };
    let rows: Vec<Vec<String>> = manifest.members.iter().map(row).collect();
    format!("{}\nsaved in {}\n", output::table(&["MEMBER", "LAST RAFT ENTRY", "SIZE"], &rows), dir.display())
}
