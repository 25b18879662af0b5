//! `stead fleet repair`.

use super::{Target, directory};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    fleet_work::alone,
    member_shell::ShellArgument,
};
use clap::Args;
use jiff::Timestamp;
use stead_fleet::{
    facts::{self, Asking},
    journal::{Entry, Journal},
    repair::{Command, LeftOver, RepairError, left_overs, remnants, repair, sweep},
};
use stead_incus::Client;
use stead_model::text::one_line;
use stead_placement::snapshot::{InstanceId, MemberName};

/// Remove what moves that were cut short have left on members.
///
/// A member whose daemon or link fails while an instance is copied to it may keep a volume of that instance, and then
/// refuses it; a daemon that was killed may keep the folder that it copied in. Both are listed with the commands that remove
/// them; on members where programs can be run, they are removed.
///
/// Example: stead fleet repair --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Repair {
    /// The instances, as plans show them: NAME or PROJECT/NAME [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// Take the cluster's lock from a run that has ended without giving it back.
    #[arg(long)]
    take_over: bool,
    /// Only print what is left over, and the commands.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Repair {
    fn run(self, app: &App) -> Result<Exit> {
        app.wait(run(app, self))
    }
}

async fn run(app: &App, args: Repair) -> Result<Exit> {
    let client = args.target.client(app).await?;
    if args.dry_run {
        return remove(app, &args, &client).await;
    }
    // Without a majority the lock would not be answered.
    args.target.answer(app, client.members()).await?;
    // The volume of another operator's move looks like one that is left over.
    alone(app, &client, "repair", args.take_over, async |_| remove(app, &args, &client).await).await
}

async fn remove(app: &App, args: &Repair, client: &Client) -> Result<Exit> {
    let shell = args.shell.of(app, args.target.cluster.as_ref(), client).await?;
    let (memory, tell) = (directory(app), |who: String| app.output.note(who));
    let asking = Asking { memory: Some(&memory), tell: &tell };
    let facts = args.target.answer(app, facts::gather(client, asking)).await?;
    // No rebalance meanwhile: it may be what is at work on the volumes.
    let (mut journal, past) = Journal::open(&directory(app), &facts.fingerprint)?;
    let meant = |id: &InstanceId| {
        args.names.is_empty()
            || args.names.iter().any(|n| *n == id.to_string() || *n == format!("{}/{}", id.project, id.name))
    };
    let found: Vec<LeftOver> =
        left_overs(&facts, &past, client.dialect()).into_iter().filter(|l| meant(&l.instance)).collect();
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
        text += &not_removed(repaired.and_then(Result::err), &l.member, &l.remedy());
    }
    let (copies, unsearched) = match args.names.is_empty() {
        true => remnants(client, shell.as_ref(), &facts).await,
        false => Default::default(),
    };
    for copy in &copies {
        text += &format!("{}\n", one_line(copy));
        let swept = match args.dry_run {
            true => None,
            false => Some(sweep(client, shell.as_ref(), &facts.fingerprint, copy).await),
        };
        if let Some(Ok(())) = swept {
            text += &format!("removed from {}\n", copy.member);
            continue;
        }
        left += 1;
        text += &not_removed(swept.and_then(Result::err), &copy.member, &copy.remedy());
    }
    for error in &unsearched {
        app.output.note(format!("warning: {}", stead_os::chain(error)));
    }
    if found.is_empty() && copies.is_empty() {
        text += "nothing is left over\n";
    }
    app.output.print(text)?;
    Ok(Exit::success_if(left == 0 || args.dry_run))
}

/// The commands are printed only for a dry run, or if Stead cannot run them. After a failed check they could delete live data.
fn not_removed(error: Option<RepairError>, member: &MemberName, remedy: &[Command]) -> String {
    let mut text = error.iter().map(|e| format!("not removed: {}\n", stead_os::chain(e))).collect::<String>();
    let is_manual = |e: &RepairError| matches!(e, RepairError::NoShell(_) | RepairError::Driver { .. });
    if remedy.is_empty() || !error.as_ref().is_none_or(is_manual) {
        return text;
    }
    text += &format!(
        "on {member}, these commands delete it permanently, without the checks that `repair` makes:\n"
    );
    text.extend(remedy.iter().map(|command| format!("  {command}\n")));
    text
}
