//! `stead fleet remove`.

use super::{
    PolicyFile, Target,
    audit::{self, Reason},
    directory,
    failover::non_blank,
    print_evidence, print_result,
    session::Session,
};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    member_shell::ShellArgument,
};
use clap::Args;
use stead_core::text::one_line;
use stead_fleet::{
    audit::Action,
    lock,
    maintenance::{evacuation::failover, removal::Removal},
    shell::quote,
    volumes::Volumes,
};
use stead_placement::snapshot::MemberName;

/// Remove a member from the cluster, or make way for a new host with its name.
///
/// A working member must be empty, so evacuate it first. A dead member is fenced and then removed by force, so run `stead
/// fleet failover` first. The command refuses to drop an instance or a volume that --discard does not name. It does not
/// erase a dead member's disks.
///
/// Example: stead fleet remove node2 --replace --remote lab --shell 'ssh root@{member}' --fence './power-off {member}'
#[derive(Debug, Args)]
pub struct Remove {
    /// The member to remove.
    member: String,
    /// Keep the member's settings and its list of instances. When a new host has joined under its name, `stead fleet
    /// restore` gives it those settings and moves the instances back.
    #[arg(long)]
    replace: bool,
    /// For a member that does not respond: a shell command that powers it off, as for `stead fleet failover`.
    #[arg(long, value_name = "COMMAND", value_parser = non_blank)]
    fence: Option<String>,
    /// Give up these instances and volumes of a dead member, as the plan names them. May be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    discard: Vec<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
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

impl Run for Remove {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let member = MemberName(self.member.clone());
        app.block_on(async {
            let session =
                Session::open(app, &self.target, &self.shell, &PolicyFile { policy: None }, self.take_over)
                    .await?;
            let make_plan = || Box::pin(Removal::plan(&session.client, &member, &self.discard));
            let plan = make_plan().await?;
            if self.dry_run {
                return self.report(app, &session, &plan);
            }
            plan.check()?;
            let fence = self.fence.as_deref().filter(|_| plan.forced);
            if plan.forced && fence.is_none() {
                let text = format!("{member} does not respond, and its instances may still run");
                return Err(Error::bad_input_hint(text, "pass --fence with a command that powers it off"));
            }
            lock::check_available(&session.client, &directory(app), self.take_over).await?;
            self.reason.begin(app, &self.target, "remove", &member.0)?;
            let mut fenced = None;
            if let Some(fence) = fence {
                audit::record(app, Action::Fence, &member, "");
                let facts = async || self.target.resolve(app).host_facts(&member.0).await;
                let proof = Box::pin(failover::fence_host(session.request(), &member, fence, facts)).await?;
                print_evidence(app, &member, proof.evidence(), "the fence command's exit status");
                fenced = Some(proof);
            }
            let run = async |_| {
                // The cluster may have changed before the lock was taken.
                let plan = make_plan().await?;
                audit::record(app, Action::Delete, &member, plan.dropped.join(", "));
                let volumes = Volumes { client: &session.client, shell: session.shell.as_ref() };
                Box::pin(plan.apply(volumes, fenced, self.replace)).await?;
                Ok(plan)
            };
            let plan = session.with_lock(app, "remove", run).await?;
            self.report(app, &session, &plan)
        })
    }
}

impl Remove {
    fn report(&self, app: &App, session: &Session, plan: &Removal) -> Result<Exit> {
        let (member, verb) = (quote(&plan.member.0), if self.dry_run { "would be" } else { "was" });
        let names = plan.dropped.iter().cloned().chain(plan.copies.iter().map(ToString::to_string));
        let mut lines = Vec::from_iter(plan.obstacles.iter().map(|obstacle| format!("blocked: {obstacle}")));
        if lines.is_empty() {
            lines.extend(names.map(|name| format!("{name} {verb} dropped")));
            lines.push(format!(
                "{member} {verb} removed{}",
                if plan.forced { " by force, after fencing" } else { "" }
            ));
        }
        if self.replace && !self.dry_run {
            let (client, flags) =
                (session.client.dialect().client(), self.target.flags() + &self.shell.flag());
            lines.push(format!(
                "join a blank host with the token from `{client} cluster add {member}`, then run `stead fleet restore {member}{flags}`"
            ));
        }
        print_result(
            app,
            self.json,
            plan,
            String::from_iter(lines.iter().map(|line| one_line(line) + "\n")),
        )?;
        Ok(Exit::success_if(plan.obstacles.is_empty()))
    }
}
