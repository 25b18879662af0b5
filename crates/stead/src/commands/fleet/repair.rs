//! `stead fleet repair`.

use super::{Target, directory, session::with_lock};
use crate::commands::fleet::audit::{self, Reason};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use stead_core::text::one_line;
use stead_fleet::{
    audit::Action,
    maintenance::repair::{Finding, Outcome, Task, repair},
    volumes::{VolumeError, Volumes, choices},
};
use stead_incus::Client;

/// Remove or put back the volumes that interrupted moves have left behind.
///
/// An interrupted move can leave a volume or a transfer directory on its source or target. The member then rejects that
/// instance. After a power cut, such a volume can be the only good copy. This command therefore deletes a leftover only
/// if it can prove that the instance does not need it. Otherwise it prints the commands that put the volume back or
/// discard it. Without shell access to the members, it only lists the leftovers that have a record.
///
/// Example: stead fleet repair --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Repair {
    /// The instances to repair, as NAME or PROJECT/NAME [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Make this leftover the volume of its stopped instance. The instance's present volume is kept as a leftover, unless
    /// it is redundant. MEMBER:INSTANCE promotes a replica whose instance no longer exists.
    #[arg(long, value_name = "MEMBER:PATH", conflicts_with_all = ["names", "discard"])]
    put_back: Option<String>,
    /// Delete this leftover permanently, even if it has the only copy of some data. MEMBER:INSTANCE deletes a diverged
    /// original or a replica, with its volumes.
    #[arg(long, value_name = "MEMBER:PATH", conflicts_with = "names")]
    discard: Option<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// List the leftovers, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Repair {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(run(app, self))
    }
}

async fn run(app: &App, args: Repair) -> Result<Exit> {
    if args.dry_run {
        return remove(app, &args, &args.target.client(app).await?).await;
    }
    let client = args.target.quorate_client(app).await?;
    args.reason.begin(app, &args.target, "repair", "")?;
    // Take the cluster lock, because a volume that another operator is moving would look like a leftover.
    with_lock(app, &client, "repair", args.take_over, async |_| remove(app, &args, &client).await).await
}

async fn remove(app: &App, args: &Repair, client: &Client) -> Result<Exit> {
    let shell = args.target.shell(app, &args.shell, client).await?;
    let facts = args.target.facts(app, client).await?;
    let task = match (&args.put_back, &args.discard) {
        (Some(name), _) => Task::PutBack(name),
        (None, Some(name)) => Task::Discard(name),
        (None, None) => Task::Remove(&args.names),
    };
    let volumes = Volumes { client, shell: shell.as_ref() };
    let report = Box::pin(repair(volumes, &facts, &directory(app), task, args.dry_run)).await?;
    for error in &report.unsearched {
        app.output.print_err(format!("warning: {}", stead_os::chain(error)));
    }
    if report.lacks_shell {
        app.output.print_err("warning: the members' disks were not searched, because that needs --shell");
    }
    for name in &report.unknown_names {
        app.output.print_err(format!("warning: instance {} not found", one_line(name)));
    }
    for finding in report.findings.iter().filter(|finding| matches!(finding.outcome, Outcome::Removed(_))) {
        audit::record(app, Action::Delete, &finding.member, &finding.description);
    }
    let flags = args.target.flags() + &args.shell.flag();
    let text: String = report.findings.iter().map(|finding| describe(finding, task, &flags)).collect();
    app.output.print(if text.is_empty() { "no leftovers found\n" } else { &text })?;
    let has_failed = |finding: &Finding| match finding.outcome {
        // A put-back is meant to keep the volume that it replaces.
        Outcome::Kept(VolumeError::MayBeNeeded(_)) => !matches!(task, Task::PutBack(_)),
        Outcome::Kept(_) => true,
        Outcome::Listed | Outcome::Removed(_) | Outcome::PutBack { .. } | Outcome::Promoted(_) => false,
    };
    Ok(Exit::success_if(!report.findings.iter().any(has_failed)))
}

/// Describes a leftover and what has become of it. `flags` select the cluster in the commands that this suggests.
fn describe(finding: &Finding, task: Task<'_>, flags: &str) -> String {
    let member = &finding.member;
    let mut lines = vec![finding.description.clone()];
    match &finding.outcome {
        Outcome::Listed if matches!(task, Task::PutBack(_)) => lines.push("it would be put back".to_owned()),
        Outcome::Listed if matches!(task, Task::Discard(_)) => {
            lines.push("it would be deleted permanently".to_owned())
        }
        Outcome::Listed => lines.push(format!("its name is {}", finding.name)),
        Outcome::Kept(VolumeError::MayBeNeeded(_)) if matches!(task, Task::PutBack(_)) => {
            lines.push("kept: this is the replaced volume or another copy, and it differs from the one that was put back".to_owned());
            lines.push(choices(&finding.name, false, flags));
        }
        Outcome::Removed(evidence) => lines.extend([evidence.to_string(), format!("removed from {member}")]),
        Outcome::PutBack { instance, missing_snapshots } => {
            lines.push(format!(
                "put back: {instance} is on {member} and stopped; if a move stopped it, rerun that command to start it"
            ));
            let warning =
                |name| format!("warning: this copy lacks the snapshot {name}; delete that snapshot");
            lines.extend(missing_snapshots.iter().map(warning));
        }
        Outcome::Promoted(instance) => lines.push(format!("put back: {instance} is on {member} and stopped")),
        Outcome::Kept(error) => {
            lines.push(format!("not removed: {}", stead_os::chain(error)));
            match error {
                VolumeError::MayBeNeeded(_) => {
                    lines.push(choices(&finding.name, finding.can_be_put_back, flags))
                }
                VolumeError::NoShell(_) | VolumeError::Driver { .. } => match task {
                    Task::Discard(_) => lines.extend(manual_removal(finding)),
                    _ => lines.push(format!(
                        "it was not checked, and may be the only good copy; {}",
                        choices(&finding.name, false, flags)
                    )),
                },
                // After a failed check, the commands could delete live data.
                _ => {}
            }
        }
    }
    lines.iter().map(|line| one_line(line) + "\n").collect()
}

/// Lists the commands for a leftover that the user has named, but that Stead cannot delete.
fn manual_removal(Finding { member, commands, .. }: &Finding) -> Vec<String> {
    if commands.is_empty() {
        return Vec::new();
    }
    let warning = format!("these commands delete it permanently when run on {member}:");
    std::iter::once(warning).chain(commands.iter().map(|command| format!("  {command}"))).collect()
}
