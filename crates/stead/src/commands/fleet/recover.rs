//! `stead fleet recover`.

use super::{Target, new_backup, print_evidence};
use crate::commands::fleet::audit::{self, Reason};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_core::NodeName;
use stead_fleet::audit::Action;
use stead_fleet::{
    database::{
        backup::{BackupError, BackupOptions, back_up},
        partial::PartialDir,
    },
    recovery::{Observed, Plan, confirm_lost, observe, read_inventory, recover},
    upgrade::engine::join_names,
};
use stead_operations::fleet::OfflineShell;
use stead_placement::snapshot::MemberName;

/// Recover a cluster that has permanently lost its quorum.
///
/// Without --lost, the command shows which members are reachable. With --lost, it prints the recovery plan; add --yes
/// to run the plan. The cluster restarts from the surviving member that has the newest database. The other survivors
/// then rejoin, and the lost members are removed.
///
/// Instances on surviving members keep running, except with the LXD snap, which shuts them down. Instances on lost
/// members are moved if their disks are on shared storage; otherwise their records are deleted. The plan lists each of
/// these instances. Never start a lost member again, because the lost members could form a quorum of the old cluster.
///
/// Example: stead fleet recover --remote lab --shell 'ssh root@{member}' --lost node2 --lost node3
#[derive(Debug, Args)]
pub struct Recover {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// A member that is permanently gone. May be repeated.
    #[arg(long, value_name = "NAME")]
    lost: Vec<String>,
    #[command(flatten)]
    reason: Reason,
    /// Run the recovery instead of printing its plan.
    #[arg(long, requires = "lost")]
    yes: bool,
    /// Print the plan without running it, which is the default.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Time allowed for the cluster to become available again.
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout: u64,
}

impl Run for Recover {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(run(app, self))
    }
}

async fn run(app: &App, args: Recover) -> Result<Exit> {
    let health = args.target.health(app, &args.shell).await?;
    let target = args.target.resolve(app);
    let options = args.shell.options(app, args.target.cluster.as_ref());
    let OfflineShell { shell, local_member } =
        options.resolve_offline(&target.fingerprint().await?, BTreeMap::new()).await?;
    let observed = observe(shell.as_ref(), &health, local_member.as_deref()).await;
    if args.lost.is_empty() {
        app.output.print(situation(&observed))?;
        return Ok(Exit::success_if(observed.has_quorum));
    }
    let lost: BTreeSet<MemberName> = args.lost.into_iter().map(MemberName).collect();
    let survivors = observed.survivors(&lost)?;
    for member in &lost {
        let facts = target.host_facts(&member.0).await;
        let evidence = Box::pin(confirm_lost(shell.as_ref(), &observed, member, &facts)).await?;
        print_evidence(app, member, &evidence, "--lost");
    }
    let dry_run = args.dry_run || !args.yes;
    let kept = new_backup(app, &args.target);
    // A dry run takes the backup only to read the databases.
    let scratch = dry_run.then(|| PartialDir::beside(&kept)).transpose().map_err(BackupError::from)?;
    let dir = scratch.as_ref().map_or(kept, |scratch| scratch.path().join("current"));
    let copies = back_up(shell.as_ref(), &survivors, &dir, BackupOptions::default()).await?.manifest;
    let inventory = read_inventory(shell.as_ref(), &observed, &copies, &dir).await?;
    let plan = Plan::new(&observed, &lost, &copies, inventory.as_ref())?;
    if dry_run {
        app.output.print(format!(
            "{plan}nothing was changed; pass --yes to take a backup and run these commands\n"
        ))?;
        return Ok(Exit::SUCCESS);
    }
    app.output.print_err(format_args!("backup saved in {}", dir.display()));
    args.reason.begin(app, &args.target, "recover", "")?;
    for member in &lost {
        audit::record(app, Action::Delete, member, "the operator has declared it lost");
    }
    plan.consequences().iter().for_each(|line| app.output.print_err(line));
    if let Some(cluster) = &args.target.cluster {
        let nodes: Vec<NodeName> = lost.iter().filter_map(|m| NodeName::new(&m.0).ok()).collect();
        for disks in
            stead_faults::quarantine_disks(&crate::commands::up::open(app, cluster).await?, &nodes).await?
        {
            app.output.print_err(format_args!(
                "the lost node's disks are kept in {} until the cluster is taken down",
                disks.display()
            ));
        }
    }
    recover(shell.as_ref(), &plan, &dir, Duration::from_secs(args.timeout), &|step| {
        app.output.print_err(step)
    })
    .await?;
    let stopped = match args.target.client(app).await {
        Ok(client) => plan.left_stopped(&client.instances().await.unwrap_or_default(), &survivors),
        // The recovery does not need the API, which may be unreachable from this host.
        Err(_) => Vec::new(),
    };
    let stopped: String =
        stopped.iter().map(|name| format!("{name} was running and is now stopped\n")).collect();
    let moved: String = plan.moved().map(|item| format!("{item}\n")).collect();
    app.output.print(format!(
        "{moved}{stopped}the cluster is available again with {}; new members can now join\n",
        join_names(&survivors)
    ))?;
    Ok(Exit::success_if(stopped.is_empty()))
}

/// Describes which members are reachable and what to do next.
fn situation(observed: &Observed) -> String {
    let mut text = String::new();
    for (member, daemon) in &observed.daemons {
        text += &match daemon {
            Ok(_) => format!("{member} is reachable\n"),
            Err(reason) => format!("{member}: {reason}\n"),
        };
    }
    text += match observed.has_quorum {
        true => "the cluster has a quorum; use --lost NAME to remove a member that is permanently gone\n",
        false => {
            "the cluster has no quorum; start the unreachable members to recover without data loss, or \
             name those that are permanently gone with --lost\n"
        }
    };
    text
}
