//! `stead create`: generates a cluster file and brings it up like `stead up`.

use super::{
    cluster_options::{ClusterOptions, DEFAULT_NAME},
    image::missing,
    preflight,
    snapshot::restore,
    up,
};
use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    naming::default_cluster,
    progress,
};
use clap::Args;
use serde::Serialize;
use std::time::Instant;
use stead_cluster::{
    Record, create,
    preflight::runs_instances,
    up::{Consent, UpReport, UpRequest},
};
use stead_core::{ClusterName, EngineKind, ImageName};
use stead_operations::{
    launch,
    snapshot::{Existing, SnapshotName},
};

/// The built-in image of the containers that `--launch` starts.
const INSTANCE_IMAGE: &str = "debian-12";

/// Create a cluster, without a cluster file
///
/// The nodes get internet access and a persistent disk. Missing built-in images are pulled or built first.
///
/// The command is safe to rerun: it finishes or starts a cluster with the same settings.
/// It refuses to change a cluster with different settings.
/// To edit the settings later, write them to a file with `stead init --from NAME`.
///
/// To pull images instead of building them, set STEAD_IMAGE_REGISTRY, or `image_registry` in
/// /etc/stead/config.yaml or ~/.config/stead/config.yaml.
///
/// Examples:
///   stead create --launch web
///   stead create k8s --engine kubernetes --nodes 5 --control-planes 3
///   stead create k8s --kubernetes-version 1.34.3
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Create {
    /// Cluster name [default: dev]
    name: Option<ClusterName>,
    #[command(flatten)]
    options: ClusterOptions,
    /// Also start a Debian 12 container with this name (Incus and LXD only); can be repeated.
    #[arg(long, value_name = "INSTANCE", value_parser = parse_instance_name)]
    launch: Vec<String>,
    /// Copy a snapshot, with its settings, workloads and images. Excludes the options for settings, --launch and
    /// --dry-run.
    #[arg(long, value_name = "SNAPSHOT", conflicts_with_all = ClusterOptions::IDS, conflicts_with_all = ["launch", "dry_run"])]
    from_snapshot: Option<SnapshotName>,
    /// Fail unless the copy's engine gets new keys. By default it gets them, except with `bootstrap: kubeadm`, etcd's
    /// `wal-dir`, or a snapshot with memory.
    #[arg(long, requires = "from_snapshot", conflicts_with_all = ClusterOptions::IDS, conflicts_with_all = ["launch", "dry_run"])]
    rotate_keys: bool,
    /// Let the copy keep the engine's keys, so that it starts faster and accepts the original's credentials.
    #[arg(long, requires = "from_snapshot", conflicts_with_all = ClusterOptions::IDS, conflicts_with_all = ["launch", "dry_run", "rotate_keys"])]
    keep_keys: bool,
    /// Print the plan without applying it.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The output of `--json`.
#[derive(Debug, Serialize)]
struct Created<'a> {
    cluster: &'a ClusterName,
    #[serde(flatten)]
    report: &'a UpReport,
    /// The instances that `--launch` named.
    launch: &'a [String],
}

impl Run for Create {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    // The command joins the session itself, once it has its images.
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let cluster = &self.cluster()?;
        if let Some(snapshot) = &self.from_snapshot {
            app.join_session()?;
            return app.block_on(async {
                let locked = restore::lock(app, cluster).await?;
                let keys = stead_operations::snapshot::Keys::select(self.rotate_keys, self.keep_keys);
                match restore::start(app, snapshot, &locked, Existing::Keep, keys).await? {
                    Some(report) => self.finish(app, &report, locked.record()?.engine).await,
                    None => Ok(up::INTERRUPTED),
                }
            });
        }
        // The default backend depends on the host, which may have changed since the cluster was created.
        let backend = Record::load(&app.host.layout(cluster))?.and_then(|record| record.spec.machine.backend);
        let (template, spec) = self.options.resolve(app, cluster.clone(), backend)?;
        if !self.launch.is_empty() && !runs_instances(template.engine) {
            return Err(Error::bad_input("--launch requires --engine incus or --engine lxd"));
        }
        let refuse_changes = || create::conflict(&app.host, &spec)?.map_or(Ok(()), |e| Err(Error::from(e)));
        refuse_changes()?;
        let image: ImageName = INSTANCE_IMAGE.parse()?;
        let more = if self.launch.is_empty() { &[][..] } else { std::slice::from_ref(&image) };
        let request = UpRequest { spec: spec.clone(), base_dir: "/".into() };
        if self.dry_run {
            let fetch = preflight::images_to_fetch(app, &spec, more);
            missing::ensure_release(app, &request.spec)?;
            app.join_session()?;
            return app.block_on(up::dry_run(
                app,
                request,
                &Consent::default(),
                &fetch,
                &self.launch,
                None,
                self.json,
            ));
        }
        preflight::prepare(app, &spec, more)?;
        app.block_on(async {
            let began = Instant::now();
            let locked = up::lock(app, &spec).await?;
            // Check again under the lock, because another command may have created the cluster meanwhile.
            refuse_changes()?;
            let is_unnamed = self.name.is_none() && stead_cluster::up::is_new(&locked)?;
            let applied = up::apply(app, &locked, request).await;
            // A failure may leave the cluster, which is then no longer new to a rerun.
            if is_unnamed && !stead_cluster::up::is_new(&locked)? {
                default_cluster::mark_unnamed(&app.host, cluster)?;
            }
            let Some(mut report) = applied? else { return Ok(up::INTERRUPTED) };
            if !self.launch.is_empty() {
                launch_instances(app, cluster, &image, &self.launch).await?;
                report.seconds = began.elapsed().as_secs_f64();
            }
            self.finish(app, &report, template.engine).await
        })
    }
}

impl Create {
    fn cluster(&self) -> Result<ClusterName> {
        Ok(self.name.clone().map_or_else(|| DEFAULT_NAME.parse(), Ok)?)
    }

    async fn finish(&self, app: &App, report: &UpReport, engine: EngineKind) -> Result<Exit> {
        let cluster = &self.cluster()?;
        if self.json {
            app.output.json(&Created { cluster, report, launch: &self.launch })?;
            return Ok(Exit::SUCCESS);
        }
        up::show(app, cluster, report).await?;
        let is_only = app.host.all_clusters()?.len() == 1;
        let name = if is_only { String::new() } else { format!(" {cluster}") };
        let to_delete = if default_cluster::is_unnamed(&app.host, cluster) {
            name.clone()
        } else {
            format!(" {cluster}")
        };
        app.output.print(next_commands(app, &name, &to_delete, engine, self.launch.first()))?;
        Ok(Exit::SUCCESS)
    }
}

async fn launch_instances(
    app: &App,
    cluster: &ClusterName,
    image: &ImageName,
    names: &[String],
) -> Result<()> {
    let (events, display) = progress::start(app);
    let result = tokio::select! {
        result = launch::launch(&app.host, cluster, image, names, &events) => result.map_err(Error::from),
        interrupted = progress::interrupted() => {
            interrupted?;
            let message = format!("interrupted; cluster {cluster} is up; rerun the command to start the instances");
            Err(Error::interrupted(message))
        }
    };
    display.end(events).await;
    result
}

/// Suggests commands to run next. `name` and `to_delete` are empty, or a space and the cluster's name.
fn next_commands(
    app: &App,
    name: &str,
    to_delete: &str,
    engine: EngineKind,
    instance: Option<&String>,
) -> String {
    let is_sudo = app.context.sudo_user.is_some();
    let stead = if is_sudo { "sudo stead" } else { "stead" };
    let mut rows = vec![
        (format!("{stead} status{name}"), "Show the cluster".to_owned()),
        (format!("{stead} shell{name} node1"), "Open a shell on a node".to_owned()),
    ];
    if let Some(facts) = engine.facts() {
        let client = facts.client_token.first().unwrap_or(&"kubectl");
        if let Some(instance) = instance {
            let command = format!("{stead} exec{name} node1 -- {client} exec {instance} -- bash");
            rows.push((command, format!("Open a shell in {instance}")));
        }
        let connect = format!("Point this host's {client} at the cluster");
        // The client files that `stead env` names are readable only by root.
        rows.push(match is_sudo {
            false => (format!("eval \"$(stead env{name})\""), connect),
            true => (format!("eval \"$({stead} env{name} --dir \"$(mktemp -d)\")\""), connect),
        });
    }
    rows.push((format!("{stead} down{to_delete}"), "Delete the cluster and its data".to_owned()));
    let width = rows.iter().map(|(command, _)| command.len()).max().unwrap_or_default();
    let lines: String =
        rows.iter().map(|(command, what)| format!("  {command:<width$}  # {what}\n")).collect();
    format!("\nNext:\n{lines}")
}

/// Applies the engines' rules for instance names, so that an invalid name is rejected before the cluster is created.
fn parse_instance_name(name: &str) -> Result<String, &'static str> {
    let is_valid = name.len() <= 63
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && !name.ends_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    is_valid
        .then(|| name.to_owned())
        .ok_or("expected up to 63 letters, digits and '-', starting with a letter and not ending with '-'")
}
