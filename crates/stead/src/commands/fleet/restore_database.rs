//! `stead fleet restore-database`.

use super::{Target, directory, new_backup, print_result};
use crate::commands::fleet::audit::Reason;
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::{Args, ValueHint};
use std::{path::PathBuf, time::Duration};
use stead_fleet::{
    database::{
        restore,
        restore::{Backup, Context, Plan},
    },
    lock,
    lock::LockError,
};

/// If reading the cluster lock takes longer than this, the cluster's API is considered unavailable.
const API_TIMEOUT: Duration = Duration::from_secs(20);

/// Restore a cluster's database from a backup, and keep every instance where it is now.
///
/// Settings, profiles and networks return to their state in the backup. The trusted clients stay as they are now, so a
/// revoked client stays revoked; if no member has a readable database, other clients need new tokens. Each instance keeps its
/// current member, power state and snapshots, so none is started twice, and newer instances and volumes keep their
/// records. The current database is backed up first. All daemons are restarted, and instances keep running, except with
/// the LXD snap. The cluster needs no quorum, but every member's host must be reachable. Rerun an interrupted command
/// to complete it: until then, the daemons that it has stopped do not start, even after a reboot.
///
/// Example: stead fleet restore-database ./backup --remote lab --shell 'ssh root@{member}' --dry-run
#[derive(Debug, Args)]
pub struct RestoreDatabase {
    /// A directory that `stead fleet backup` created.
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    backup: PathBuf,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// Time allowed for the cluster to become available again.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout: u64,
    #[command(flatten)]
    reason: Reason,
    /// Ignore the cluster lock of a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for RestoreDatabase {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(run(app, self))
    }
}

async fn run(app: &App, args: RestoreDatabase) -> Result<Exit> {
    let backup = Backup::open(&app.context.absolute(&args.backup)).await?;
    let cluster = args.target.resolve(app).fingerprint().await?;
    let options = args.shell.options(app, args.target.cluster.as_ref());
    let shell = options.resolve_offline(&cluster, backup.certificates()).await?.shell;
    let operator = args.target.resolve(app).client_fingerprint()?;
    let context = Context {
        shell: shell.as_ref(),
        directory: &directory(app),
        cluster: &cluster,
        operator: operator.as_deref(),
        backup_dir: &new_backup(app, &args.target),
        timeout: Duration::from_secs(args.timeout),
        emit: &|step| app.output.print_err(step),
    };
    let taken = backup.manifest.at.strftime("%F %T UTC");
    let json = |plan: &Plan, previous: Option<PathBuf>| serde_json::json!({ "at": backup.manifest.at, "plan": plan, "previous": previous });
    if args.dry_run {
        let plan = Box::pin(restore::plan(context, &backup)).await?;
        let text = format!("the database returns to its state of {taken}, and all daemons restart\n{plan}");
        print_result(app, args.json, &json(&plan, None), text)?;
        return Ok(Exit::success_if(plan.obstacles.is_empty()));
    }
    check_lock(app, &args).await?;
    args.reason.begin(app, &args.target, "restore-database", &format!("the backup of {taken}"))?;
    let restore::Report { plan, previous } = Box::pin(restore::restore(context, &backup)).await?;
    let text = format!(
        "{plan}restored the database of {taken}; the previous one is saved in {}\n",
        previous.display()
    );
    print_result(app, args.json, &json(&plan, Some(previous)), text)?;
    Ok(Exit::SUCCESS)
}

/// Warns if a restore of the target is unfinished. The cluster cannot report that, because its daemons are stopped.
pub(super) async fn warn_if_unfinished(app: &App, target: &Target) {
    let mut records = restore::unfinished(&directory(app));
    if !records.is_empty()
        && let Ok(cluster) = target.resolve(app).fingerprint().await
        && let Some(record) = records.remove(&cluster)
    {
        app.output.print_err(format!(
            "warning: {} records an unfinished database restore, which keeps the daemons stopped; unless it is \
             still running, rerun `stead fleet restore-database`",
            record.display()
        ));
    }
}

/// Fails if another command holds the cluster lock. The restore cannot take the lock, because it replaces the database
/// that stores it, and it must also work while that database is unavailable.
async fn check_lock(app: &App, args: &RestoreDatabase) -> Result<()> {
    let check = async {
        let client = args.target.client(app).await.ok()?;
        lock::check_free(&client, &directory(app), args.take_over).await.err()
    };
    match tokio::time::timeout(API_TIMEOUT, check).await {
        Ok(Some(error @ (LockError::Held(_) | LockError::HeldLocally(_)))) => Err(error.into()),
        _ => Ok(()),
    }
}
