//! `stead up`, and what it shares with `stead scale`: the report.

use super::status;
use crate::{
    cli::{App, Exit, Run},
    error::{Doing, Error, Result},
    progress, unit,
};
use clap::{Args, ValueHint};
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};
use stead_cluster::{
    ClusterError, Plan, Record,
    down::{self, DownMode},
    parcel,
    status::{ClusterStatus, NodeLine},
    up as cluster,
    up::{UpReport, UpRequest},
};
use stead_machine::{
    doctor::{self, Verdict},
    host,
};
use stead_model::{ClusterName, FailureKind, SpecError, Topology, cluster::BackendChoice};

/// How often an interrupted first `up` takes down what was still starting.
const LATE_STARTS: u32 = 5;
/// Pause before it does so again.
const LATE_START_PAUSE: Duration = Duration::from_millis(300);

/// Bring a cluster to the state that its file describes. Run it again at any time.
#[derive(Debug, Args)]
pub struct Up {
    /// The cluster file; `-` is standard input.
    #[arg(value_hint = ValueHint::FilePath, required_unless_present_any = ["from", "all"])]
    file: Option<PathBuf>,
    /// Start the cluster that `stead save` packed into this file. Trust it as you would a program.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["file", "all", "dry_run"])]
    from: Option<PathBuf>,
    /// Start all clusters that ran when this host went down.
    #[arg(long, conflicts_with_all = ["file", "dry_run", "json"])]
    all: bool,
    /// Only print a systemd unit that does this at each boot.
    #[arg(long, requires = "all", conflicts_with_all = ["file", "from"])]
    unit: bool,
    /// Only print the plan.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The output of `--dry-run --json`.
#[derive(Debug, Serialize)]
struct DryRun {
    #[serde(flatten)]
    plan: Plan,
    /// Absent for clusters without routers, routes, bonds and VLANs.
    #[serde(skip_serializing_if = "Option::is_none")]
    topology: Option<Topology>,
}

impl Run for Up {
    fn run(self, app: &App) -> Result<Exit> {
        if self.unit {
            app.output.print(unit::text(app))?;
            return Ok(Exit::SUCCESS);
        }
        if let Some(file) = &self.from {
            let shown = format!("cannot read {}", file.display());
            let file = app.context.absolute(file);
            file.metadata().named_by_user(shown)?;
            let request = app.wait(async { Ok(parcel::unpack(&app.host, &file).await?) })?;
            return app.wait(up(app, request, self.json));
        }
        let Some(file) = &self.file else { return all(app) };
        let (name, text) = super::read_text(app, file)?;
        let spec = crate::input::cluster_file(app, &name, &text)?;
        // What the file names is relative to it; read from stdin, to where we are.
        let file = app.context.absolute(file);
        let base_dir = file.parent().unwrap_or(Path::new("/")).to_owned();
        if let Some((key, path)) = spec.files().into_iter().find(|(_, path)| !base_dir.join(path).exists()) {
            let missing = base_dir.join(path);
            let why = format!("there is no {}", missing.display());
            return Err(SpecError::about(&name, &text, &key, why).into());
        }
        let request = UpRequest { spec, base_dir };
        match self.dry_run {
            true => app.wait(dry_run(app, request, self.json)),
            false => app.wait(up(app, request, self.json)),
        }
    }
}

/// All clusters except those that were stopped on purpose.
pub fn wanted(app: &App) -> Result<Vec<ClusterName>> {
    let mut wanted = app.host.clusters()?;
    // `up` reports damaged ones.
    wanted.retain(|name| {
        !matches!(Record::load(&app.host.layout(name)), Ok(None | Some(Record { stopped: true, .. })))
    });
    Ok(wanted)
}

/// Starts every cluster that was not stopped on purpose. Goes on after a failure.
fn all(app: &App) -> Result<Exit> {
    let mut failed = None;
    let clusters = wanted(app)?;
    if clusters.is_empty() {
        app.output.note("no cluster waits to be started");
    }
    for cluster in clusters {
        let done = Record::require(&app.host.layout(&cluster)).map_err(Error::from).and_then(|record| {
            let Record { spec, base_dir, .. } = record;
            app.wait(up(app, UpRequest { spec, base_dir }, false))
        });
        if let Err(e) = done {
            app.output.note(format_args!("cluster {cluster}: {}", e.message()));
            failed = Some(e);
        }
    }
    failed.map_or(Ok(Exit::SUCCESS), Err)
}

async fn dry_run(app: &App, request: UpRequest, json: bool) -> Result<Exit> {
    let topology = Topology::of(&request.spec).ok().filter(|topology| !topology.is_plain());
    let (events, display) = progress::start(app);
    let plan = cluster::dry_run(&app.host, request, &events).await;
    display.end(events).await;
    let plan = plan?;
    match (json, topology) {
        (true, topology) => app.output.json(&DryRun { plan, topology })?,
        (false, topology) => {
            let text = topology.map(|topology| topology.to_string()).unwrap_or_default();
            app.output.print(text + &plan.to_string())?;
        }
    }
    Ok(Exit::SUCCESS)
}

async fn up(app: &App, request: UpRequest, json: bool) -> Result<Exit> {
    let host = &app.host;
    let cluster = request.spec.name.clone();
    // Disks may exist without a record, and an interruption must not delete them.
    let layout = host.layout(&cluster);
    let is_new = Record::load(&layout).is_ok_and(|r| r.is_none()) && layout.existing_nodes()?.is_empty();
    let (events, display) = progress::start(app);
    let result = tokio::select! {
        result = cluster::up(host, request, &events) => Some(result),
        interrupted = progress::interrupted() => { interrupted?; None }
    };
    display.end(events).await;
    match result {
        Some(result) => finish(app, &cluster, &result?, json).await,
        None if is_new => {
            app.output.note("\ninterrupted: taking down what was started");
            let (events, display) = progress::start(app);
            let mut result = down::down(host, &cluster, DownMode::Delete, &events).await;
            for _ in 0..LATE_STARTS {
                if matches!(result, Ok(()) | Err(ClusterError::NoCluster(_))) {
                    break;
                }
                // A machine that was amid its start when `up` ended has come up since.
                tokio::time::sleep(LATE_START_PAUSE).await;
                result = down::down(host, &cluster, DownMode::Delete, &events).await;
            }
            display.end(events).await;
            match result {
                Ok(()) | Err(ClusterError::NoCluster(_)) => Ok(Exit(FailureKind::Interrupted.exit_code())),
                Err(e) => Err(e.into()),
            }
        }
        None => Err(Error::interrupted(format!(
            "interrupted: cluster {cluster} existed before and stays as it is now; `stead up` continues"
        ))),
    }
}

/// Says how many instances the host's kernel leaves room for, before there are any, where they run on it.
fn warn_of_few_containers(app: &App, status: &ClusterStatus) {
    let check = doctor::containers(host::containers());
    let holds_containers = |node: &NodeLine| {
        // Pods of Kubernetes have no init of their own, which is what needs the most.
        matches!(node.backend, BackendChoice::Fixed(backend) if !backend.has_kernel())
            && node.engine.kind.facts().is_some_and(|engine| !engine.control_planes)
    };
    if check.ok != Verdict::Ok && status.instances.is_empty() && status.nodes.iter().any(holds_containers) {
        app.output.note(format_args!("note: {} -> {}", check.detail, check.fix.unwrap_or_default()));
    }
}

/// Prints what `up` came to.
pub async fn finish(app: &App, cluster: &ClusterName, report: &UpReport, json: bool) -> Result<Exit> {
    if json {
        app.output.json(report)?;
        return Ok(Exit::SUCCESS);
    }
    let seconds = report.seconds;
    if report.plan.is_empty() && report.later.is_empty() {
        app.output.print(format!("cluster {cluster}: nothing to do ({seconds:.1} s)\n"))?;
        return Ok(Exit::SUCCESS);
    }
    let status = stead_cluster::status::status_through(&app.host, cluster, report.agents.clone()).await?;
    app.output.print(status::render(&status, false))?;
    app.output.print(format!("\ncluster {cluster} is up, in {seconds:.1} s\n"))?;
    warn_of_few_containers(app, &status);
    Ok(Exit::SUCCESS)
}
