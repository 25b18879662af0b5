//! `stead up`, and the code that it shares with `stead create` and `stead cluster scale`.

use super::{image::missing, preflight, status};
use crate::{
    cli::{App, Exit, Run},
    compose_file::ComposeFile,
    error::{Error, Result, ResultExt},
    input, logout_note,
    naming::{default_cluster, takeover::Takeover},
    progress, systemd_unit,
};
use clap::{Args, ValueHint};
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    time::Instant,
};
use stead_cluster::{Capability, LockedCluster};
use stead_cluster::{
    Cluster, ClusterError, Plan, up as cluster,
    up::{Consent, Origin, UpReport, UpRequest},
};
use stead_cluster_file::{ClusterSpec, Topology};
use stead_compose::{Purpose, is_compose_file};
use stead_core::{
    ClusterName, Failure as _, FailureKind, ImageName, NodeName, SpecError,
    parameters::{Assignment, Parameters},
};
use stead_machine::{doctor, doctor::Verdict, host};
use stead_operations::{
    archive, snapshot,
    status::{ClusterStatus, NodeLine},
};
use stead_spec::BackendChoice;

pub const INTERRUPTED: Exit = Exit(FailureKind::Interrupted.exit_code());

/// Apply a cluster file or a compose file, or start an existing cluster. Safe to rerun.
///
/// Given a cluster's name instead of a file, the command starts or repairs that cluster with the settings that it last
/// had. A file with the same name takes precedence.
#[derive(Debug, Args)]
pub struct Up {
    /// A cluster file, a compose file, `-` for stdin, or the name of an existing cluster [default: the only cluster]
    #[arg(id = "cluster", value_name = "FILE|CLUSTER", value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// Use this name instead of the one in the cluster file, to run several clusters from one file.
    #[arg(long, value_name = "NAME", requires = "cluster", conflicts_with_all = ["all", "from"])]
    name: Option<ClusterName>,
    /// Set a parameter of the cluster file, or a variable of the compose file.
    #[arg(long, value_name = "NAME=VALUE", requires = "cluster", conflicts_with_all = ["all", "from"])]
    set: Vec<Assignment>,
    /// Start a cluster from a file written by `stead cluster save`. Only use files that you trust.
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with_all = ["cluster", "all", "dry_run"])]
    from: Option<PathBuf>,
    /// Let the saved cluster keep its keys, so that the original's clients still work. Requires --from.
    #[arg(long, requires = "from", conflicts_with_all = ["cluster", "all", "dry_run"])]
    keep_keys: bool,
    /// Start all clusters, except bare-metal ones and those stopped with `stead down CLUSTER --keep-disks`.
    #[arg(long, conflicts_with_all = ["cluster", "json"])]
    all: bool,
    /// Print a systemd unit that runs `up --all` at boot, and exit. Requires --all.
    #[arg(long)]
    unit: bool,
    /// Allow the plan to erase the data of these nodes. Without this, `up` refuses to reset a running member, or to
    /// delete a node that `stead cluster scale` added. A bare-metal server that has left the cluster file gets its disks
    /// wiped.
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with_all = ["all", "from"])]
    erase: Vec<NodeName>,
    /// Give a compose project copies of the host's files, as `stead test` does. The suites' libraries pass this.
    #[arg(long, hide = true, requires = "cluster")]
    for_test: bool,
    /// Print the plan without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The output of `--dry-run --json`.
#[derive(Debug, Serialize)]
struct DryRun<'a> {
    /// Omitted if a node image must be fetched first.
    #[serde(flatten)]
    plan: Option<Plan>,
    /// The images that would be pulled or built.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    fetch: &'a [ImageName],
    /// The instances that `stead create` would start.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    launch: &'a [String],
    /// Omitted for clusters without routers, routes, bonds or VLANs.
    #[serde(skip_serializing_if = "Option::is_none")]
    topology: Option<Topology>,
    /// The values that were read from a compose file.
    #[serde(skip_serializing_if = "Option::is_none")]
    compose: Option<&'a serde_json::Value>,
}

impl Run for Up {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    // The command joins the session itself, once it has its images.
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        if self.unit {
            return self.print_unit(app);
        }
        if let Some(file) = &self.from {
            let shown = format!("cannot read {}", file.display());
            let file = app.context.absolute(file);
            file.metadata().input_context(shown)?;
            app.join_session()?;
            let keys = snapshot::Keys::select(false, self.keep_keys);
            let (cluster, warning) =
                app.block_on(async { Ok(archive::unpack(&app.host, &file, keys).await?) })?;
            warning.iter().for_each(|warning| app.output.print_err(format_args!("warning: {warning}")));
            let request = cluster::recorded_request(&cluster)?;
            preflight::prepare(app, &request.spec, &[])?;
            return app.block_on(up(app, &cluster, request, Consent::default(), self.json));
        }
        match &self.file {
            None if self.all => self.resume_all(app),
            None => self.resume(app, &default_cluster::only(&app.host)?),
            Some(file) => match existing_cluster(app, file) {
                Some(name) if self.name.is_some() => Err(Error::bad_input_hint(
                    format!("--name requires a cluster file, but {name} is a cluster"),
                    "to copy a cluster, take a snapshot and pass it to `stead create --from-snapshot`",
                )),
                Some(name) if !self.set.is_empty() => {
                    Err(Error::bad_input(format!("--set requires a file, but {name} is a cluster")))
                }
                Some(name) => self.resume(app, &name),
                None => self.apply_file(app, file),
            },
        }
    }
}

impl Up {
    fn consent(&self, origin: Origin) -> Consent {
        Consent { origin, erase: self.erase.iter().cloned().collect() }
    }

    fn print_unit(&self, app: &App) -> Result<Exit> {
        if !self.all {
            return Err(Error::bad_input("--unit requires --all"));
        }
        app.output.print(systemd_unit::text(app))?;
        Ok(Exit::SUCCESS)
    }

    /// Applies a cluster file. An error about one of its keys gets the file's name and the line.
    fn apply_file(&self, app: &App, file: &Path) -> Result<Exit> {
        let (name, text) = read_file(app, file)?;
        let mut parameters = Parameters::new(&self.set);
        let (mut origin, mut values) = (None, None);
        let request = if is_compose_file(&text) {
            let mut compose = ComposeFile::read(&app.context, &name, &text, &mut parameters)?;
            input::refuse_unused(parameters.unused())?;
            match &self.name {
                Some(name) => compose.project.name = name.clone(),
                None => {
                    compose.refuse_other_owner(app)?;
                    origin = Some((compose.origin(), compose.project.name.clone()));
                }
            }
            compose.warn(app);
            values = (self.dry_run && self.json).then(|| compose.values());
            compose.refuse_erasure(app, &self.erase)?;
            compose.convert(app, if self.for_test { Purpose::Test } else { Purpose::Up })?.request
        } else {
            let request = parse_request(app, &name, &text, self.name.as_ref(), &mut parameters)?;
            input::refuse_unused(parameters.unused())?;
            request
        };
        let is_implicit = self.name.is_none() && file != "-";
        let applied = self.apply(app, request, is_implicit, values.as_ref());
        // A failed start may have created volumes too.
        if let Some((origin, cluster)) = origin.filter(|_| !self.dry_run) {
            origin.save(&app.host, &cluster)?;
        }
        applied.map_err(|e| match e.source_as::<ClusterError>().and_then(ClusterError::key) {
            Some((key, reason)) => SpecError::for_key(&name, &text, key, reason).into(),
            None => e,
        })
    }

    /// `is_implicit` is whether only the name in a file selects the cluster. `compose` is for a dry run.
    fn apply(
        &self,
        app: &App,
        request: UpRequest,
        is_implicit: bool,
        compose: Option<&serde_json::Value>,
    ) -> Result<Exit> {
        let takeover = |request: &UpRequest| Takeover::find(app, request).filter(|_| is_implicit);
        if let Some(takeover) = takeover(&request) {
            app.output.print_err(format_args!("warning: {takeover}"));
        }
        if self.dry_run {
            return self.print_plan(app, request, Origin::File, compose);
        }
        preflight::prepare(app, &request.spec, &[])?;
        app.block_on(async {
            let cluster = lock(app, &request.spec).await?;
            let consent = self.consent(Origin::File);
            // Another command may have created the cluster before this one got the lock.
            if let Some(takeover) = takeover(&request) {
                takeover.refuse_loss(app, &cluster, &request, &consent).await?;
            }
            up(app, &cluster, request, consent, self.json).await
        })
    }

    /// Starts or repairs a cluster with the settings that it last had.
    fn resume(&self, app: &App, name: &ClusterName) -> Result<Exit> {
        let request = cluster::recorded_request(&Cluster::inspect(&app.host, name)?)?;
        if self.dry_run {
            return self.print_plan(app, request, Origin::Record, None);
        }
        preflight::prepare(app, &request.spec, &[])?;
        app.block_on(async {
            // Read the settings again, because another command may have changed or deleted the cluster meanwhile.
            let cluster = open(app, name).await?;
            up(app, &cluster, cluster::recorded_request(&cluster)?, self.consent(Origin::Record), self.json)
                .await
        })
    }

    /// Starts every cluster that was not stopped deliberately, continuing after failures.
    fn resume_all(&self, app: &App) -> Result<Exit> {
        let mut failed = None;
        let clusters = cluster::autostart_clusters(&app.host)?;
        if clusters.is_empty() {
            app.output.print_err("no clusters to start");
        }
        for cluster in clusters {
            if let Err(e) = self.resume(app, &cluster) {
                app.output.print_err(format_args!("cluster {cluster}: {}", e.message()));
                failed = Some(e);
            }
        }
        failed.map_or(Ok(Exit::SUCCESS), Err)
    }

    fn print_plan(
        &self,
        app: &App,
        request: UpRequest,
        origin: Origin,
        compose: Option<&serde_json::Value>,
    ) -> Result<Exit> {
        let fetch = preflight::images_to_fetch(app, &request.spec, &[]);
        missing::ensure_release(app, &request.spec)?;
        preflight::join_session(app, &request.spec)?;
        app.block_on(dry_run(app, request, &self.consent(origin), &fetch, &[], compose, self.json))
    }
}

/// Returns the cluster that the argument names. A file of the same name takes precedence.
fn existing_cluster(app: &App, argument: &Path) -> Option<ClusterName> {
    let name: ClusterName = argument.to_str()?.parse().ok()?;
    let is_file = app.context.absolute(argument).metadata().is_ok_and(|metadata| !metadata.is_dir());
    let exists = app.host.any_layout(&name).dir().exists();
    if exists && is_file {
        app.output.print_err(format_args!(
            "note: applying the file ./{name}, not the recorded settings of cluster {name}"
        ));
    }
    (exists && !is_file).then_some(name)
}

/// Returns the file's name and text.
fn read_file(app: &App, file: &Path) -> Result<(String, String)> {
    if file.to_str().is_some_and(|word| word.parse::<ClusterName>().is_ok())
        && !app.context.absolute(file).exists()
    {
        let message = format!("{} is neither a file nor a cluster", file.display());
        return Err(Error::bad_input_hint(
            message,
            "run `stead ls` to list clusters, or `stead create` to create one",
        ));
    }
    super::read_text(app, file)
}

/// Parses the cluster file with this name and text. `cluster` replaces the name in the file.
pub fn parse_request(
    app: &App,
    name: &str,
    text: &str,
    cluster: Option<&ClusterName>,
    parameters: &mut Parameters,
) -> Result<UpRequest> {
    let mut spec = input::cluster_file_with(app, name, text, parameters)?;
    if let Some(cluster) = cluster.filter(|cluster| **cluster != spec.name) {
        spec.name = cluster.clone();
        spec.check().map_err(|e| SpecError::for_key(name, text, &e.key, e.reason))?;
        if !app.host.site_for(&spec).controls(Capability::Machines) {
            return Err(Error::bad_input("--name cannot rename a bare-metal cluster"));
        }
    }
    if !app.host.site_for(&spec).controls(Capability::Machines) {
        // A file that was written for local machines must not change physical ones.
        if !spec.is_bare_metal() && spec.machine.backend.is_some_and(|backend| backend != BackendChoice::Auto)
        {
            let reason = format!("is not supported, because {} is a bare-metal cluster", spec.name);
            return Err(SpecError::for_key(name, text, "machine.backend", reason).into());
        }
        if let Some(unsupported) = input::check_bare_metal(app, name, text, &spec)?.into_iter().next() {
            return Err(unsupported.into());
        }
    }
    // Paths in the file are relative to its directory, or to the working directory for stdin.
    let file = app.context.absolute(Path::new(name));
    let base_dir = file.parent().unwrap_or(Path::new("/")).to_owned();
    if let Some((key, path)) =
        spec.files().into_iter().chain(spec.mount_sources()).find(|(_, path)| !base_dir.join(path).exists())
    {
        let missing = base_dir.join(path);
        let reason = format!("{} does not exist", missing.display());
        return Err(SpecError::for_key(name, text, &key, reason).into());
    }
    Ok(UpRequest { spec, base_dir })
}

/// Locks an existing cluster for the rest of the command.
pub async fn open(app: &App, name: &ClusterName) -> Result<LockedCluster> {
    Ok(progress::show(app, async |events| Cluster::open(&app.host, name, events).await).await?)
}

/// Like [`open`], for a cluster that may not exist yet.
pub async fn lock(app: &App, spec: &ClusterSpec) -> Result<LockedCluster> {
    let cluster = Cluster::for_spec(&app.host, spec)?;
    Ok(progress::show(app, async |events| cluster.lock(events).await).await?)
}

/// Prints the plan, the images that would be fetched first, and the instances that would be launched afterwards.
pub async fn dry_run(
    app: &App,
    mut request: UpRequest,
    consent: &Consent,
    fetch: &[ImageName],
    launch: &[String],
    compose: Option<&serde_json::Value>,
    json: bool,
) -> Result<Exit> {
    if let Ok(Some(old)) = stead_cluster::Record::load(&app.host.layout(&request.spec.name)) {
        request.spec.keep_link_numbers(&old.spec);
    }
    let topology = Topology::from_spec(&request.spec).ok();
    let topology = topology.filter(|topology| !topology.is_plain() && !request.spec.has_only_containers());
    let (cluster, nodes) = (request.spec.name.clone(), request.spec.node_names().len());
    let mut plan = None;
    if preflight::images_to_fetch(app, &request.spec, &[]).is_empty() {
        let cluster = Cluster::for_spec(&app.host, &request.spec)?;
        plan = Some(
            progress::show(app, async |events| {
                cluster::dry_run_with(&cluster, request, consent, events).await
            })
            .await?,
        );
    }
    let sources = fetch.iter().map(|image| missing::sources(app, image)).collect::<Result<Vec<_>>>()?;
    if json {
        app.output.json(&DryRun { plan, fetch, launch, topology, compose })?;
        return Ok(Exit::SUCCESS);
    }
    let mut text = topology.map(|topology| topology.to_string()).unwrap_or_default();
    for (image, source) in fetch.iter().zip(sources) {
        text += &format!("image {image} is not in the store and would be {source}\n");
    }
    text += &plan.map_or_else(
        || {
            format!(
                "cluster {cluster} would then be brought up (nodes: {nodes}); the steps depend on the image\n"
            )
        },
        |plan| plan.to_string(),
    );
    text.extend(
        launch.iter().map(|name| format!("instance {name} would be started, unless it is running\n")),
    );
    app.output.print(text)?;
    Ok(Exit::SUCCESS)
}

async fn up(
    app: &App,
    cluster: &LockedCluster,
    request: UpRequest,
    consent: Consent,
    json: bool,
) -> Result<Exit> {
    match apply_with(app, cluster, request, consent).await? {
        Some(report) => finish(app, cluster.name(), &report, json).await,
        None => Ok(INTERRUPTED),
    }
}

/// Brings a cluster up, and gives it new keys if it is a copy that still lacks them. Returns `None` if the user interrupted the creation of a new cluster, which is then
/// removed.
pub async fn apply(app: &App, cluster: &LockedCluster, request: UpRequest) -> Result<Option<UpReport>> {
    apply_with(app, cluster, request, Consent::default()).await
}

async fn apply_with(
    app: &App,
    cluster: &LockedCluster,
    request: UpRequest,
    consent: Consent,
) -> Result<Option<UpReport>> {
    let (is_new, began) = (cluster::is_new(cluster)?, Instant::now());
    let (events, display) = progress::start(app);
    let converge = async {
        let report = cluster::up_with(cluster, request, consent, &events).await;
        if !snapshot::is_rotating(&cluster.layout) {
            return Ok(report?);
        }
        let first = report.map_err(|e| rotation_error(cluster, e))?;
        let last = Box::pin(snapshot::rotate_keys(cluster, &events))
            .await
            .map_err(|e| rotation_error(cluster, e))?;
        Ok(UpReport { seconds: began.elapsed().as_secs_f64(), plan: first.plan, ..last })
    };
    let result: Option<Result<UpReport>> = tokio::select! {
        result = converge => Some(result),
        interrupted = progress::interrupted() => { interrupted?; None }
    };
    display.end(events).await;
    let remembered = stead_operations::support::remember_secrets(&cluster.layout);
    match result {
        Some(result) => {
            let report = result?;
            remembered?;
            logout_note::print_once(app);
            Ok(Some(report))
        }
        None if is_new => {
            app.output.print_err("\ninterrupted; removing the partially created cluster");
            progress::show(app, async |events| cluster::roll_back(cluster, events).await).await?;
            Ok(None)
        }
        None => Err(Error::interrupted(format!(
            "interrupted; cluster {} already existed and was left as it is; rerun the command to resume",
            cluster.name()
        ))),
    }
}

fn rotation_error(cluster: &Cluster, error: ClusterError) -> Error {
    if error.is_bad_input() {
        return error.into();
    }
    let name = cluster.name();
    Error::failed_hint(
        format!("cannot start {name} with new keys: {}", stead_os::chain(&error)),
        format!(
            "retry with `stead up {name}`. Otherwise, delete the copy and its data with `stead down {name}`, and \
             create it again from its snapshot or file, with --keep-keys if it may share the original's keys"
        ),
    )
}

/// Warns if the host kernel's limits allow only a few containers. The warning is printed only for a cluster that has no
/// instances yet and whose containers would share the host's kernel.
fn warn_of_few_containers(app: &App, status: &ClusterStatus) {
    let check = doctor::containers(host::containers());
    let holds_containers = |node: &NodeLine| {
        // Kubernetes clusters are exempt. It is the init system in each container that uses up these limits, and pods
        // do not run one.
        matches!(node.backend, BackendChoice::Fixed(backend) if !backend.has_kernel())
            && node.engine.kind.facts().is_some_and(|engine| !engine.control_planes)
    };
    if check.ok != Verdict::Ok && status.instances.is_empty() && status.nodes.iter().any(holds_containers) {
        app.output.print_err(format_args!("note: {} -> {}", check.detail, check.fix.unwrap_or_default()));
    }
}

/// Prints the result of `up`.
pub async fn finish(app: &App, cluster: &ClusterName, report: &UpReport, json: bool) -> Result<Exit> {
    if json {
        app.output.json(report)?;
        return Ok(Exit::SUCCESS);
    }
    let seconds = report.seconds;
    for fault in &report.plan.ends_faults {
        app.output.print(format!("ended the fault {fault}\n"))?;
    }
    if report.plan.is_empty() && report.later.is_empty() {
        let outcome = match &report.applied[..] {
            [] if report.has_started_faults => "started the timeline of faults".to_owned(),
            [] if !report.plan.ends_faults.is_empty() => "no other changes".to_owned(),
            [] => "nothing to do".to_owned(),
            applied => format!("applied {}", stead_core::text::one_line(applied.join(", "))),
        };
        app.output.print(format!("cluster {cluster}: {outcome} ({seconds:.1} s)\n"))?;
        return Ok(Exit::SUCCESS);
    }
    show(app, cluster, report).await?;
    Ok(Exit::SUCCESS)
}

/// Prints the status of a cluster that has just been brought up.
pub async fn show(app: &App, cluster: &ClusterName, report: &UpReport) -> Result<()> {
    let seconds = report.seconds;
    let status =
        stead_operations::status::status_with_agents(&app.host, cluster, report.agents.clone()).await?;
    app.output.print(status::render(&status, false))?;
    for change in &report.plan.host_changes {
        app.output.print(format!("\nthis host: {change}\n"))?;
    }
    app.output.print(format!("\ncluster {cluster} is up ({seconds:.1} s)\n"))?;
    warn_of_few_containers(app, &status);
    Ok(())
}
