//! `stead fleet failover`.

use super::{PolicyFile, Target, directory, print_evidence, print_result, reasons_json, session::Session};
use crate::commands::fleet::audit::{self, Reason};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    member_shell::ShellArgument,
};
use clap::Args;
use jiff::Timestamp;
use stead_core::text::one_line;
use stead_fleet::audit::Action;
use stead_fleet::{
    liveness::Evidence,
    lock,
    maintenance::evacuation::{
        failover,
        failover::{Relocation, Replacement},
    },
};
use stead_instance::interval;
use stead_placement::snapshot::{InstanceId, MemberName};

/// Start the instances of a dead member on other members.
///
/// The member must be offline. An instance on shared storage, such as Ceph, moves. An instance with a replica is replaced by
/// that replica, and loses what it wrote after the replica's recovery point. Nothing is changed until
/// the fence command has succeeded, because an instance that runs twice destroys its disk. The command also refuses if
/// the host then answers or refuses a connection on any of its known addresses. When the member is back,
/// `stead fleet restore` moves the instances back. Rerun an interrupted command to resume it.
///
/// Example: stead fleet failover node2 --remote lab --shell 'ssh root@{member}' --fence './power-off {member}'
#[derive(Debug, Args)]
pub struct Failover {
    /// The dead member.
    member: String,
    /// A shell command to run on this host. It must power the member off, and exit with 0 only when the
    /// member is off. `{member}` is replaced by the member's name. If you have powered the member off
    /// yourself, pass `true`. Required unless --dry-run is given.
    #[arg(long, value_name = "COMMAND", required_unless_present = "dry_run", value_parser = non_blank)]
    fence: Option<String>,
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
    /// Print the plan without changing anything. For a member that works, show what its loss would mean.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// An empty command succeeds, so an unset shell variable would otherwise skip the fencing.
pub(super) fn non_blank(command: &str) -> Result<String, &'static str> {
    if command.trim().is_empty() { Err("the command is empty") } else { Ok(command.to_owned()) }
}

impl Run for Failover {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member.clone());
        app.block_on(async {
            let session = Session::open(app, &self.target, &self.shell, &self.policy, self.take_over).await?;
            let progress = |message: String| app.output.print_err(message);
            let make_plan = || Box::pin(failover::plan(session.request(), &member, &progress));
            let plan = match self.dry_run {
                true => Box::pin(failover::preview(session.request(), &member, &progress)).await?,
                false => make_plan().await?,
            };
            let Some(fence) = self.fence.as_deref().filter(|_| !self.dry_run && !plan.is_empty()) else {
                let planned = plan
                    .relocations
                    .iter()
                    .map(|r| &r.instance)
                    .chain(plan.replacements.iter().map(|r| &r.instance));
                return self.report(app, &plan, &planned.cloned().collect::<Vec<_>>(), &[], None);
            };
            for replacement in &plan.replacements {
                progress(one_line(format!(
                    "{} will continue {}",
                    replacement.instance,
                    from_replica(replacement)
                )));
            }
            lock::check_available(&session.client, &directory(app), self.take_over).await?;
            self.reason.begin(app, &self.target, "failover", &member.0)?;
            audit::record(app, Action::Fence, &member, "");
            progress(format!("fencing {member}"));
            let facts = async || self.target.resolve(app).host_facts(&member.0).await;
            let fenced = Box::pin(failover::power_off(session.request(), &member, fence, facts)).await?;
            let evidence = fenced.evidence().clone();
            print_evidence(app, &member, &evidence, "the fence command's exit status");
            let (mut moved, mut failed) = (Vec::new(), Vec::new());
            let mut record = |instance: &InstanceId, to: &MemberName, error: Option<String>| match error {
                None => {
                    progress(one_line(format!("{instance} is on {to}")));
                    audit::record(app, Action::Moved, instance, format!("from {member} to {to}"));
                    moved.push(instance.clone());
                }
                Some(error) => {
                    audit::record(app, Action::NotMoved, instance, &error);
                    failed.push((instance.clone(), error));
                }
            };
            let run = async |stop| {
                // The cluster may have changed before the lock was taken.
                let plan = make_plan().await?;
                failover::apply(session.request(), &plan, fenced, stop, &mut record).await?;
                Ok(plan)
            };
            let plan = session.with_lock(app, lock::FAILOVER, run).await?;
            let relocated = plan.relocations.iter().map(|r| (&r.instance, r.start));
            let started = relocated.chain(plan.replacements.iter().map(|r| (&r.instance, r.start)));
            let started = Vec::from_iter(
                started.filter(|(id, start)| *start && moved.contains(id)).map(|(id, _)| id.clone()),
            );
            failed.extend(Box::pin(failover::failing_checks(&session.client, &started, &progress)).await);
            self.report(app, &plan, &moved, &failed, Some(&evidence))
        })
    }
}

fn from_replica(Replacement { to, recovery_point, .. }: &Replacement) -> String {
    let age = interval::show(Timestamp::now().duration_since(*recovery_point));
    format!("from its replica on {to}, with the data of {} ({age} ago)", recovery_point.strftime("%F %T UTC"))
}

impl Failover {
    fn report(
        &self,
        app: &App,
        plan: &failover::Failover,
        done: &[InstanceId],
        failed: &[(InstanceId, String)],
        evidence: Option<&Evidence>,
    ) -> Result<Exit> {
        let member = &plan.member;
        let describe = |Relocation { instance, to, start, .. }: &Relocation| {
            let verb = if self.dry_run { "would be moved" } else { "was moved" };
            format!("{instance} {verb} to {to} and {}", if *start { "started" } else { "left stopped" })
        };
        let moved = Vec::from_iter(plan.relocations.iter().filter(|r| done.contains(&r.instance)));
        let promoted = Vec::from_iter(plan.replacements.iter().filter(|r| done.contains(&r.instance)));
        let mut lines: Vec<String> = moved.iter().copied().map(describe).collect();
        lines.extend(promoted.iter().map(|replacement| {
            let verb = match (self.dry_run, replacement.start) {
                (true, true) => "would start",
                (true, false) => "would be recovered, and left stopped,",
                (false, true) => "has started",
                (false, false) => "was recovered, and left stopped,",
            };
            format!("{} {verb} {}", replacement.instance, from_replica(replacement))
        }));
        lines.extend(failed.iter().map(|(id, error)| format!("cannot move or start {id}: {error}")));
        lines.extend(plan.remaining.iter().map(|(id, reason)| format!("{id} stays on {member}: {reason}")));
        let is_complete = done.len() == plan.relocations.len() + plan.replacements.len();
        if plan.is_empty() {
            let verb = if self.dry_run { "would not be" } else { "is not" };
            lines.push(format!("{member} has no instance that can move, so it {verb} fenced"));
        } else if !is_complete {
            lines.push("the failover is incomplete; rerun the command to retry".to_owned());
        } else if !self.dry_run {
            let flags = self.target.flags();
            lines.push(format!("when {member} is back, run `stead fleet restore {member}{flags}`"));
        }
        let is_done = is_complete && plan.remaining.is_empty() && failed.is_empty();
        let value = serde_json::json!({
            "done": is_done, "moves": moved, "failed": reasons_json(failed), "staying": reasons_json(&plan.remaining),
            "promotions": promoted, "fencing": evidence,
        });
        print_result(
            app,
            self.json,
            &value,
            lines.iter().map(|line| one_line(line) + "\n").collect::<String>(),
        )?;
        Ok(Exit::success_if(is_done))
    }
}
