//! `stead fleet repair`.

use super::{Target, directory, session::with_lock};
use crate::commands::fleet::audit::{self, Reason};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use stead_fleet::audit::Action;
use stead_fleet::maintenance::{
    repair::RepairError,
    sweep::{Leftover, sweep},
};
use stead_incus::Client;
use stead_model::text::one_line;

/// Remove volumes and directories left behind by interrupted moves.
///
/// If a member's daemon or network fails while the member is receiving an instance, a partial volume may be left
/// behind. The member then rejects that instance until the volume is removed. A killed daemon may also leave its
/// transfer directory behind. With shell access to the members, this command removes both kinds of leftover. Without
/// shell access, it prints the commands that remove them.
///
/// Example: stead fleet repair --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Repair {
    /// The instances to repair, as NAME or PROJECT/NAME [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// List the leftovers and the commands to remove them, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Repair {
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
    let (found, unsearched) =
        sweep(client, shell.as_ref(), &facts, &directory(app), &args.names, args.dry_run).await?;
    for error in &unsearched {
        app.output.print_err(format!("warning: {}", stead_os::chain(error)));
    }
    for removed in found.iter().filter(|leftover| matches!(leftover.removal, Some(Ok(())))) {
        audit::record(app, Action::Delete, &removed.member, &removed.description);
    }
    let text: String = found.iter().map(describe).collect();
    app.output.print(if found.is_empty() { "no leftovers found\n" } else { &text })?;
    Ok(Exit::success_if(found.iter().all(|l| matches!(l.removal, Some(Ok(())))) || args.dry_run))
}

/// Describes a leftover and its removal. The commands that remove it are included only in a dry run, or if Stead cannot
/// run them itself. They are omitted after a failed check, because they could then delete live data.
fn describe(Leftover { description, member, commands, removal }: &Leftover) -> String {
    let mut text = format!("{}\n", one_line(description));
    match removal {
        Some(Ok(())) => text += &format!("removed from {member}\n"),
        Some(Err(error)) => text += &format!("not removed: {}\n", stead_os::chain(error)),
        None => {}
    }
    let is_manual = matches!(removal, None | Some(Err(RepairError::NoShell(_) | RepairError::Driver { .. })));
    if commands.is_empty() || !is_manual {
        return text;
    }
    text += &format!(
        "these commands delete it permanently when run on {member}, without the checks that `repair` makes:\n"
    );
    text.extend(commands.iter().map(|command| format!("  {command}\n")));
    text
}
