//! `stead fleet replicate`.

use super::{
    PolicyFile, Target,
    audit::{self, Reason},
    print_result, reasons_json,
    session::Session,
};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use serde_json::json;
use stead_core::text::one_line;
use stead_fleet::{
    audit::Action as Logged,
    lock,
    replication::{self, Action, Pause, Report, Request, Step},
};

/// Create or refresh the replicas that are due.
///
/// An instance with `user.stead.replica=INTERVAL`, such as `1m` or `6h`, gets a stopped copy of its root disk and local
/// volumes in another failure domain. `stead fleet failover` starts that copy if the instance's member is lost. If you
/// unset the key, this command deletes the replica. Run it every minute, as the packaged timer does.
///
/// Example: stead fleet replicate --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Replicate {
    /// Replicate these instances now, as NAME or PROJECT/NAME [default: all that are due]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    #[command(flatten)]
    policy: PolicyFile,
    #[command(flatten)]
    reason: Reason,
    /// Take over the cluster lock from a command that exited without releasing it.
    #[arg(long)]
    take_over: bool,
    /// Print the plan without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Replicate {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let session = Session::open(app, &self.target, &self.shell, &self.policy, self.take_over).await?;
            session.require_shell().await?;
            let request =
                Request { client: &session.client, shell: session.shell.as_ref(), policy: &session.policy };
            if self.dry_run || !replication::has_work(request, &self.names).await? {
                let plan = Box::pin(replication::plan(request, &self.names)).await?;
                let done = plan.steps.into_iter().map(|step| (step, None)).collect();
                return self.report(app, &Report { done, failed: plan.refused });
            }
            self.reason.begin(app, &self.target, lock::REPLICATE, &self.names.join(" "))?;
            let on_step = |Step { instance, action, replica, member, .. }: &Step| {
                if *action == Action::Delete {
                    audit::record(app, Logged::Delete, replica, "its instance no longer asks for a replica");
                }
                app.output.print_err(one_line(match action {
                    Action::Create => format!("copying {instance} to {member}"),
                    Action::Refresh => format!("sending the changes of {instance} to {member}"),
                    Action::Delete => format!("deleting the replica of {instance} on {member}"),
                }));
            };
            let run = async |stop| {
                Ok(Box::pin(replication::replicate(request, &self.names, stop, &on_step)).await?)
            };
            self.report(app, &session.with_lock(app, lock::REPLICATE, run).await?)
        })
    }
}

/// Continues a sentence about a planned recovery point.
pub(super) fn describe_pause(pause: Pause) -> &'static str {
    match pause {
        Pause::None => "without a pause",
        Pause::Snapshots => "after a pause for its snapshots",
        Pause::FullCopy => "after a pause for a full copy of its disks, which a dir pool needs",
    }
}

impl Replicate {
    fn report(&self, app: &App, Report { done, failed }: &Report) -> Result<Exit> {
        let (mut lines, mut values) = (Vec::new(), Vec::new());
        for (step, result) in done {
            let (Step { instance, member, .. }, mut value) = (step, json!(step));
            lines.push(match (result, step.action) {
                (Some(replicated), _) => {
                    value["recovery_point"] = json!(replicated.taken);
                    value["pause_ms"] = json!(replicated.pause.as_millis());
                    let (taken, pause) = (replicated.taken.strftime("%F %T UTC"), replicated.pause.as_secs_f64());
                    format!("{instance} has a replica on {member} with the data of {taken}; it was paused for {pause:.1} s")
                }
                (None, Action::Delete) if !self.dry_run => format!("{instance} no longer has a replica on {member}"),
                (None, Action::Delete) => format!("{instance}: delete its replica on {member}"),
                (None, Action::Create) => format!("{instance}: copy it to {member}, {}", describe_pause(step.pause)),
                (None, Action::Refresh) => format!("{instance}: send its changes to {member}, {}", describe_pause(step.pause)),
            });
            values.push(value);
        }
        lines.extend(failed.iter().map(|(id, reason)| format!("cannot replicate {id}: {reason}")));
        if lines.is_empty() {
            lines.push(
                "no replica is due; an instance asks for one with user.stead.replica=INTERVAL".to_owned(),
            );
        }
        let text = String::from_iter(lines.iter().map(|line| one_line(line) + "\n"));
        print_result(app, self.json, &json!({ "replicas": values, "failed": reasons_json(failed) }), text)?;
        Ok(Exit::success_if(failed.is_empty()))
    }
}
