//! `stead fleet repair`.

use super::{Target, directory, session::with_lock};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use jiff::Timestamp;
use stead_fleet::{
    maintenance::repair::{
        Command, LeftoverVolume, RepairError, find_leftovers, find_stale_dirs, remove_stale_dir, repair,
    },
    observe,
    observe::GatherOptions,
    rebalance::journal::{Entry, Journal},
};
use stead_incus::Client;
use stead_model::text::one_line;
use stead_placement::snapshot::{InstanceId, MemberName};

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
    let client = args.target.client(app).await?;
    if args.dry_run {
        return remove(app, &args, &client).await;
    }
    // Fail early if the cluster has no quorum, because the lock request would hang.
    args.target.with_quorum(app, client.members()).await?;
    // Take the cluster lock, because a volume that another operator is moving would look like a leftover.
    with_lock(app, &client, "repair", args.take_over, async |_| remove(app, &args, &client).await).await
}

async fn remove(app: &App, args: &Repair, client: &Client) -> Result<Exit> {
    let shell = args.shell.resolve(app, args.target.cluster.as_ref(), client).await?;
    let (cache_dir, on_wait) = (directory(app), |message: String| app.output.print_err(message));
    let gather = GatherOptions { cache_dir: Some(&cache_dir), on_wait: &on_wait };
    let facts = args.target.with_quorum(app, observe::gather(client, gather)).await?;
    // Locking the journal prevents a concurrent rebalance, which might be using these volumes.
    let (mut journal, state) = Journal::open(&directory(app), &facts.fingerprint)?;
    let is_selected = |id: &InstanceId| {
        args.names.is_empty()
            || args.names.iter().any(|n| *n == id.to_string() || *n == format!("{}/{}", id.project, id.name))
    };
    let found: Vec<LeftoverVolume> = find_leftovers(&facts, &state, client.dialect())
        .into_iter()
        .filter(|l| is_selected(&l.instance))
        .collect();
    let mut left = 0;
    let mut text = String::new();
    for l in &found {
        text += &format!("{}\n", one_line(l));
        let repaired = match args.dry_run {
            true => None,
            false => Some(repair(client, shell.as_ref(), &facts.fingerprint, l).await),
        };
        if let Some(Ok(())) = repaired {
            let (instance, member) = (l.instance.clone(), l.member.clone());
            let at_s = Timestamp::now().as_second().try_into().unwrap_or(0);
            journal.write(&Entry::Cleared { instance, member, at_s })?;
            text += &format!("removed from {}\n", l.member);
            continue;
        }
        left += 1;
        text += &not_removed(repaired.and_then(Result::err), &l.member, &l.removal_commands());
    }
    let (copies, unsearched) = match args.names.is_empty() {
        true => find_stale_dirs(client, shell.as_ref(), &facts).await,
        false => Default::default(),
    };
    for copy in &copies {
        text += &format!("{}\n", one_line(copy));
        let removed = match args.dry_run {
            true => None,
            false => Some(remove_stale_dir(client, shell.as_ref(), &facts.fingerprint, copy).await),
        };
        if let Some(Ok(())) = removed {
            text += &format!("removed from {}\n", copy.member);
            continue;
        }
        left += 1;
        text += &not_removed(removed.and_then(Result::err), &copy.member, &copy.removal_commands());
    }
    for error in &unsearched {
        app.output.print_err(format!("warning: {}", stead_os::chain(error)));
    }
    if found.is_empty() && copies.is_empty() {
        text += "no leftovers found\n";
    }
    app.output.print(text)?;
    Ok(Exit::success_if(left == 0 || args.dry_run))
}

/// Describes a leftover that was not removed. The commands that remove it are included only in a dry run, or if Stead
/// cannot run them itself. They are omitted after a failed check, because they could then delete live data.
fn not_removed(error: Option<RepairError>, member: &MemberName, commands: &[Command]) -> String {
    let mut text = error.iter().map(|e| format!("not removed: {}\n", stead_os::chain(e))).collect::<String>();
    let is_manual = |e: &RepairError| matches!(e, RepairError::NoShell(_) | RepairError::Driver { .. });
    if commands.is_empty() || !error.as_ref().is_none_or(is_manual) {
        return text;
    }
    text += &format!(
        "these commands delete it permanently when run on {member}, without the checks that `repair` makes:\n"
    );
    text.extend(commands.iter().map(|command| format!("  {command}\n")));
    text
}
