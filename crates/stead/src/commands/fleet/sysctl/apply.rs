//! `stead fleet sysctl apply`.

use super::{SysctlArgs, text};
use crate::{
    cli::{App, Exit, Run},
    commands::fleet::print_result,
    error::Result,
};
use clap::Args;
use stead_fleet::{
    sysctl,
    sysctl::{
        MemberResult,
        plan::{State, Step},
    },
};

/// Apply the required kernel parameters and modules persistently, and revert those that are no longer required.
///
/// A value is lowered only if an instance requires an exact value. Only values that `apply` set are reverted. Members
/// that run in namespaces or containers share their host's kernel, which this command never changes. For these members,
/// it prints the commands to run on the host instead.
///
/// Example: stead fleet sysctl apply --remote lab --shell 'ssh root@{member}'
#[derive(Debug, Args)]
pub struct Apply {
    #[command(flatten)]
    members: SysctlArgs,
}

impl Run for Apply {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(async {
            let (client, shell, plan) = self.members.plan(app).await?;
            let emit = |result| line(result).into_iter().for_each(|line| app.output.print_err(line));
            let after = sysctl::apply(&client, shell.as_ref(), &plan, &emit).await?;
            let text =
                text(&after, |item| item.state != State::Met, "all members meet the kernel requirements\n");
            print_result(app, self.members.json, &after, text)?;
            Ok(Exit::success_if(after.is_satisfied()))
        })
    }
}

/// Describes the changes on a member, one per line.
fn line((member, done): MemberResult) -> Vec<String> {
    let step = |step: Step| match step {
        Step::Set(key, value) => Some(format!("{member}: set {key} to {value}")),
        Step::Load(name) => Some(format!("{member}: loaded module {name}")),
        Step::Write(..) => None,
    };
    match done {
        Ok(steps) => steps.into_iter().filter_map(step).collect(),
        Err(reason) => vec![format!("{member}: {reason}")],
    }
}
