//! `stead fleet sysctl`: the list of subcommands, their shared arguments and the rendering of plans.

mod apply;
mod plan;
mod status;

use super::Target;
use crate::{
    cli::{App, command_group},
    error::Result,
    member_shell::ShellArgument,
    output,
};
use clap::Args;
use stead_fleet::{
    shell::Shell,
    sysctl,
    sysctl::plan::{Item, MemberPlan, Plan, State},
};
use stead_incus::Client;

command_group! {
    /// Manage the kernel parameters and modules that instances require on every member.
    ///
    /// Instances and profiles declare requirements in their configuration. `user.stead.sysctl.vm.max_map_count=262144` sets
    /// a minimum, a value such as `=10` requires an exact match, and `user.stead.module.br_netfilter=true` requires a
    /// module.
    Sysctl {
        Plan(plan::Plan),
        Apply(apply::Apply),
        Status(status::Status),
    }
}

/// The cluster and the shell access to its members.
#[derive(Debug, Args)]
struct SysctlArgs {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    shell: ShellArgument,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl SysctlArgs {
    /// Connects to the cluster and compares its members' kernels with the requirements.
    async fn plan(&self, app: &App) -> Result<(Client, Box<dyn Shell>, Plan)> {
        let client = self.target.quorate_client(app).await?;
        let shell = self.target.shell(app, &self.shell, &client).await?;
        let plan = sysctl::plan(&client, shell.as_ref()).await?;
        Ok((client, shell, plan))
    }
}

/// Renders the items selected by `include`, followed by all problems.
fn text(plan: &Plan, include: impl Fn(&Item) -> bool, if_empty: &str) -> String {
    let row = |m: &MemberPlan, item: &Item| {
        let state = match &item.state {
            State::Met => "ok".to_owned(),
            State::Differs(value) => format!("will be {value}"),
            State::Unused(value) => format!("no longer required; will be {value}"),
            State::Unsatisfiable(reason) => format!("cannot be met: {reason}"),
            State::NotPersistent(reason) => format!("ok until reboot: {reason}"),
        };
        vec![
            m.member.clone(),
            item.what.clone(),
            item.has.clone(),
            item.needs.clone(),
            item.by.join(", "),
            state,
        ]
    };
    let items = plan.members.iter().flat_map(|m| m.items.iter().map(move |item| (m, item)));
    let rows: Vec<Vec<String>> =
        items.filter(|(_, item)| include(item)).map(|(m, item)| row(m, item)).collect();
    let mut text = match rows.is_empty() {
        true => String::new(),
        false => output::table(&["MEMBER", "PARAMETER", "CURRENT", "REQUIRED", "BY", "STATE"], &rows),
    };
    for m in &plan.members {
        for item in m.items.iter().filter(|item| !item.missed_by.is_empty()) {
            text += &format!(
                "{} on {}: the requirement for {} is not met\n",
                item.missed_by.join(", "),
                m.member,
                item.what
            );
        }
        text.extend(m.unknown.iter().map(|reason| format!("cannot inspect {}: {reason}\n", m.member)));
    }
    text.extend(plan.refused.iter().map(|refused| format!("refused: {refused}\n")));
    if text.is_empty() { if_empty.to_owned() } else { text }
}
