//! `stead doctor`: prints the results of the host checks.

use super::{cluster_options::DEFAULT_ENGINE, preflight};
use crate::{
    cli::{App, Exit, Run},
    error::Result,
    output,
};
use clap::{Args, ValueEnum};
use stead_cluster::preflight::{inspect_node, runs_instances};
use stead_cluster_file::template::default_image;
use stead_core::{EngineFacts, EngineKind, ImageName};
use stead_machine::{
    doctor,
    doctor::{Check, Facts, Needs, Verdict},
};

/// Check that this host has what a task needs, and suggest fixes.
///
/// Prints one command that installs all missing packages. Exits with status 1 if any check fails.
#[derive(Debug, Args)]
pub struct Doctor {
    /// The task to check for [default: create]
    #[arg(value_enum)]
    task: Option<Task>,
    /// Print the results as JSON. Without a task, this also lists the checks that `create` does not need.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Task {
    /// Run `stead create` as this user. This includes building the image if it is missing.
    Create,
    /// Run `stead create --engine kubernetes` as this user.
    Kubernetes,
    /// Build images.
    Images,
    /// Run standalone VMs and clusters of VMs.
    Vms,
    /// Build images and boot media for bare-metal machines.
    Metal,
    /// Report on everything that Stead can use.
    All,
}

/// Runs the checks for a task. With `everything`, also runs the other checks, whose problems are only warnings.
pub fn checks(app: &App, task: Task, everything: bool) -> Result<Vec<Check>> {
    let mut host = doctor::observe(&app.host.user_dir);
    host.root = app.context.is_root;
    let cluster = Needs { network: true, nat: true, ..Needs::default() };
    let create = |engine: EngineKind| -> Result<Needs> {
        let backends = vec![doctor::starter_backend(&host)];
        let pods = engine.has_control_planes();
        let needs = Needs { backends, containers: runs_instances(engine), pods, ..cluster.clone() };
        preflight::with_builds(app, needs, &[default_image(engine).parse::<ImageName>()?])
    };
    let needs = match task {
        Task::Create => create(DEFAULT_ENGINE)?,
        Task::Kubernetes => create(EngineFacts::KUBERNETES.kind)?,
        Task::Images => Needs { build: true, ..Needs::default() },
        Task::Vms => Needs {
            backends: vec![doctor::vm_backend()],
            user_network: true,
            optional_backends: true,
            ..cluster
        },
        Task::Metal => Needs { build: true, boot_media: true, ..Needs::default() },
        Task::All => Needs { everything: true, network: true, ..Needs::default() },
    };
    let needs = Needs { everything: everything || needs.everything, ..needs };
    Ok(doctor::checks(&Facts::complete(host, inspect_node(&app.host), &needs), &needs))
}

/// Renders the table of checks, followed by the install command.
pub fn render(checks: &[Check]) -> String {
    let (packages, checks): (Vec<&Check>, _) = checks.iter().partition(|c| c.name == doctor::PACKAGES);
    let row = |c: &&Check| {
        let verdict = match c.ok {
            Verdict::Ok => "ok",
            Verdict::Warn => "warn",
            Verdict::Fail => "FAIL",
        };
        let fix = c.fix.as_ref().filter(|_| c.missing_package.is_none());
        let fix = fix.map(|fix| format!(" -> {fix}")).unwrap_or_default();
        vec![verdict.to_owned(), c.name.clone(), format!("{}{fix}", c.detail)]
    };
    let table = output::table(&["", "CHECK", "FOUND"], &checks.iter().map(row).collect::<Vec<_>>());
    match packages.first().and_then(|check| check.fix.as_ref()) {
        Some(command) => format!("{table}\nTo install the missing packages:\n  {command}\n"),
        None => table,
    }
}

impl Run for Doctor {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        // Programs that were written before tasks existed look for any check by name.
        let checks = checks(app, self.task.unwrap_or(Task::Create), self.json && self.task.is_none())?;
        match self.json {
            true => app.output.json(&checks)?,
            false => app.output.print(render(&checks))?,
        }
        Ok(Exit::success_if(checks.iter().all(|c| c.ok != Verdict::Fail)))
    }
}
