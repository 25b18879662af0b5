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
        backup::{BackupError, BackupOptions, Manifest, Saved, back_up, members_down},
        restore::Restorable,
        retention,
        retention::Superseded,
    },
};
use stead_incus::types::Member;
use stead_os::chain;
use stead_placement::snapshot::MemberName;

/// Back up a cluster's database and its members' keys to this host.
///
/// The backup is read back, and the command fails if `stead fleet restore-database` could not restore it. A member that
/// cannot be archived is left out with a warning. Instances and images are not included. The backup is readable only by
/// you, because anyone who has its keys can join the cluster as a member.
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
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let client = self.target.client(app).await?;
            let listed = self.target.with_quorum(app, client.members()).await?;
            let members: Vec<MemberName> = listed.iter().map(|m| MemberName(m.server_name.clone())).collect();
            let shell = self.target.shell(app, &self.shell, &client).await?;
            let dir = match &self.to {
                Some(dir) => app.context.absolute(dir),
                None if self.keep.is_some() => {
                    new_backup(app, &self.target).with_file_name(retention::name(Timestamp::now()))
                }
                None => new_backup(app, &self.target),
            };
            let down = members_down(&client, &members).await;
            let options = BackupOptions { with_dump: true, optional: &members };
            let Saved { manifest, skipped } = back_up(shell.as_ref(), &members, &dir, options).await?;
            for (member, reason) in &skipped {
                let state = if down.contains(member) { ", which is down" } else { "" };
                let reason = chain(reason);
                app.output.print_err(format!("warning: the backup has no archive of {member}{state}: {reason}"));
            }
            let evidence = Restorable::check(&dir, &replicas(&listed, &down)).await?;
            for member in evidence.lacking().iter().filter(|member| manifest.members.contains_key(member)) {
                app.output.print_err(format!(
                    "warning: the cluster does not trust the server certificate of {member}, which blocks a restore"
                ));
            }
            let left_out: Vec<MemberName> = skipped.iter().map(|(member, _)| member.clone()).collect();
            // If a member responds but its shell reaches another host, --shell is probably wrong.
            let misdirected =
                skipped.into_iter().find(|(member, reason)| reason.is_wrong_host() && !down.contains(member));
            if let Some((_, reason)) = misdirected {
                return Err(reason).context(format!("the backup in {} is incomplete", dir.display()));
            }
            match self.keep {
                Some(_) if !evidence.lacking().is_empty() => app.output.print_err("no older backup was deleted"),
                Some(keep) => delete(app, &self.target, retention::surplus(&evidence, keep)?)?,
                None => {}
            }
            print_result(
                app,
                self.json,
                &serde_json::json!({ "folder": dir, "manifest": manifest, "skipped": left_out }),
                table(&manifest, &dir),
            )?;
            Ok(Exit::SUCCESS)
        })
    }
}

/// Returns the members that respond and receive every change to the database.
fn replicas(listed: &[Member], down: &[MemberName]) -> Vec<MemberName> {
    let is_replica =
        |member: &&Member| member.is_voter() || member.roles.iter().any(|role| role == "database-standby");
    let names = listed.iter().filter(is_replica).map(|member| MemberName(member.server_name.clone()));
    names.filter(|name| !down.contains(name)).collect()
}

fn delete(app: &App, target: &Target, backups: Vec<Superseded>) -> Result<()> {
    if !backups.is_empty() {
        Reason::default().begin(app, target, "backup", "")?;
    }
    for old in backups {
        let path = old.path().display().to_string();
        audit::record(app, Action::Delete, &path, "it is older than the backups to keep");
        old.delete().map_err(BackupError::from)?;
        app.output.print_err(format!("deleted {path}"));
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
