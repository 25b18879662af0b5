//! `stead down`.

use crate::{
    cli::{App, Exit, Run},
    compose_file::{hides_external_volumes, project_in, project_with_origin},
    error::{Error, Result},
    naming::default_cluster,
    progress,
};
use clap::Args;
use std::{path::Path, time::Instant};
use stead_cluster::{
    Capability, Cluster, ClusterError, LockedCluster,
    apply::machines::volumes::{keep_anonymous, with_anonymous},
    down,
    down::DownMode,
    migrate::nodes_with_volumes,
    plan::Deletion,
    state::volumes::{self, StoredVolume},
};
use stead_core::ClusterName;

/// Stop a cluster and delete its disks. A compose project's volumes are kept.
///
/// Without a name, the command deletes the only cluster if `stead create` made it without a name, or if its file is in
/// the current directory. Otherwise it asks on a terminal, and refuses in a script.
#[derive(Debug, Args)]
pub struct Down {
    /// Cluster name or cluster file [default: the only cluster]
    cluster: Option<ClusterName>,
    /// Also delete the named and anonymous volumes of the compose project, even if it is already down. External volumes
    /// and bind mounts are never deleted.
    #[arg(long, conflicts_with = "keep_disks")]
    volumes: bool,
    /// Shut the nodes down cleanly and keep their disks, so that `up` can restart the cluster.
    #[arg(long)]
    keep_disks: bool,
    /// Stop all running clusters, except bare-metal ones. Requires --keep-disks. `stead up --all` restarts
    /// them.
    #[arg(long, requires = "keep_disks", conflicts_with = "cluster")]
    all: bool,
    /// Let `stead up --all` restart the cluster (used when systemd stops its scope).
    #[arg(long, hide = true, requires = "keep_disks")]
    until_boot: bool,
    /// Succeed even if the cluster does not exist.
    #[arg(long)]
    if_exists: bool,
    /// Print what would be stopped or deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

impl Run for Down {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        let cluster = match &self.cluster {
            Some(cluster) => cluster.clone(),
            None if self.all => return self.all(app),
            None if self.if_exists && app.host.all_clusters()?.is_empty() => return Ok(Exit::SUCCESS),
            None if self.keep_disks => default_cluster::only(&app.host)?,
            None => default_cluster::to_delete(app, self.volumes, self.dry_run)?,
        };
        let began = Instant::now();
        let mode = match (self.keep_disks, self.until_boot) {
            (false, _) => DownMode::Delete,
            (true, false) => DownMode::KeepDisks,
            (true, true) => DownMode::UntilBoot,
        };
        match self.down(app, &cluster, mode) {
            Err(e) if self.if_exists && matches!(e.source_as(), Some(ClusterError::NoCluster(_))) => {}
            Err(e) => return Err(e),
            Ok(()) if self.dry_run => {}
            Ok(()) => {
                let is_restartable = self.keep_disks
                    && app.host.site(&cluster).map_or(true, |site| site.controls(Capability::Disks));
                let kept = if is_restartable { "; its disks were kept for the next `stead up`" } else { "" };
                let seconds = began.elapsed().as_secs_f64();
                app.output.print(format!("cluster {cluster} is down ({seconds:.1} s){kept}\n"))?;
            }
        }
        Ok(Exit::SUCCESS)
    }
}

impl Down {
    fn down(&self, app: &App, name: &ClusterName, mode: DownMode) -> Result<()> {
        app.block_on(async {
            let cluster = match Cluster::existing(&app.host, name) {
                Err(ClusterError::NoCluster(_))
                    if self.volumes && !StoredVolume::owned_by(&app.host, name)?.is_empty() =>
                {
                    Cluster::inspect(&app.host, name)?
                }
                cluster => cluster?,
            };
            if self.dry_run {
                self.check(&cluster, mode)?;
                print_plan(app, &cluster, mode).await?;
                return self.handle_volumes(app, name, mode);
            }
            let cluster = progress::show(app, async |events| cluster.lock(events).await).await?;
            self.check(&cluster, mode)?;
            if mode == DownMode::Delete {
                for line in Deletion::by_node(&down::deletions(&cluster).await) {
                    app.output.print_err(format_args!("deleting {line}"));
                }
                stop_writers(app, &cluster).await;
                if !self.volumes {
                    for (node, disk) in keep_anonymous(&cluster)? {
                        let disk = disk.display();
                        app.output.print_err(format_args!(
                            "keeping the anonymous volumes of {node} in the disk image {disk}"
                        ));
                    }
                }
            }
            progress::show(app, async |events| down::down(&cluster, mode, events).await).await?;
            self.handle_volumes(app, name, mode)
        })
    }

    fn check(&self, cluster: &Cluster, mode: DownMode) -> Result<()> {
        down::check_mode(cluster, mode)?;
        let nodes = Vec::from_iter(nodes_with_volumes(&cluster.layout).iter().map(ToString::to_string));
        if mode != DownMode::Delete || self.volumes || nodes.is_empty() {
            return Ok(());
        }
        let name = cluster.name();
        Err(Error::bad_input_hint(
            format!(
                "an earlier release kept the volumes of cluster {name} on the disks of {}",
                nodes.join(", ")
            ),
            "run `stead up` with the compose file first, which moves them; to delete them instead, pass --volumes",
        ))
    }

    /// Deletes the project's volumes, or reports that they are kept.
    fn handle_volumes(&self, app: &App, name: &ClusterName, mode: DownMode) -> Result<()> {
        let mut owned =
            if mode == DownMode::Delete { StoredVolume::owned_by(&app.host, name)? } else { Vec::new() };
        owned.retain(|volume| self.volumes || !volume.is_external());
        if !self.volumes && !owned.is_empty() {
            app.output.print_err(format_args!(
                "keeping the volumes {} in {}; `stead down {name} --volumes` deletes them",
                Vec::from_iter(owned.iter().map(StoredVolume::name)).join(", "),
                volumes::root(&app.host.user_dir).display()
            ));
            return Ok(());
        }
        for volume in owned {
            let shown = volume.name();
            if let Some(reason) = reason_to_keep(app, name, &volume)? {
                app.output.print_err(format_args!("keeping volume {shown}, because {reason}"));
            } else if self.dry_run {
                app.output.print(format!("would delete volume {shown}\n"))?;
            } else {
                app.output.print_err(format_args!("deleting volume {shown}"));
                volume.remove()?;
            }
        }
        Ok(())
    }

    /// Stops every running cluster, continuing after failures.
    fn all(&self, app: &App) -> Result<Exit> {
        let mut failed = None;
        for cluster in stead_cluster::up::autostart_clusters(&app.host)? {
            match self.down(app, &cluster, DownMode::UntilBoot) {
                Ok(()) if self.dry_run => {}
                Ok(()) => app.output.print(format!("cluster {cluster} is down\n"))?,
                Err(e) => {
                    app.output.print_err(format_args!("cluster {cluster}: {}", e.message()));
                    failed = Some(e);
                }
            }
        }
        failed.map_or(Ok(Exit::SUCCESS), Err)
    }
}

/// Returns why `--volumes` must not delete a volume that the project has created.
fn reason_to_keep(app: &App, name: &ClusterName, volume: &StoredVolume) -> Result<Option<String>> {
    if let Some(other) = volume.other_user(&app.host, name)? {
        return Ok(Some(format!("cluster {other} may use it")));
    }
    if volume.is_external() {
        let path = volume.0.display();
        return Ok(Some(format!("a project has used it as an external volume; to delete it, remove {path}")));
    }
    // The files may have changed since the last `up`.
    let project = |file: &Path| project_in(&app.context, file);
    let here = default_cluster::files_here(app);
    let mut files = app.cluster_file.iter().chain(&here);
    if let Some(error) = files.clone().find_map(|file| hides_external_volumes(&app.context, file)) {
        return Ok(Some(format!("it may be external in a file that cannot be loaded: {error}")));
    }
    if let Some(file) =
        files.find(|file| project(file).is_some_and(|it| it.has_external_volume(&volume.name())))
    {
        return Ok(Some(format!("it is external in {}", file.display())));
    }
    let given = app.cluster_file.as_ref();
    if let Some((own, origin)) = given.and_then(|file| project_with_origin(&app.context, file))
        && let Some(other) = origin.other_owner(&app.host, name, own.is_named)?
    {
        return Ok(Some(format!(
            "it belongs to the project {} in {}",
            other.project,
            other.directory.display()
        )));
    }
    let is_anonymous = volume.name().contains(".anonymous-");
    let unrelated = given
        .filter(|file| !project(file).is_some_and(|it| is_anonymous || it.mounts_volume(&volume.name())));
    Ok(unrelated.map(|file| {
        format!("no service of {} mounts it; `stead down {name} --volumes` deletes it", file.display())
    }))
}

/// Lets services save their data to the files that outlive the cluster. A damaged cluster can still be deleted.
async fn stop_writers(app: &App, cluster: &LockedCluster) {
    let has_volumes = cluster.record().is_ok_and(|record| record.spec.has_volumes_on_host());
    if (has_volumes || !with_anonymous(&cluster.layout).is_empty())
        && let Err(e) = progress::show(app, async |events| down::shut_down(cluster, events).await).await
    {
        app.output
            .print_err(format_args!("warning: the services did not stop cleanly: {}", stead_os::chain(&e)));
    }
}

async fn print_plan(app: &App, cluster: &Cluster, mode: DownMode) -> Result<()> {
    if mode != DownMode::Delete {
        return app.output.print(down::shutdown_plan(cluster).await?.to_string());
    }
    let deletions = down::deletions(cluster).await;
    let lost: String = Deletion::by_node(&deletions).map(|line| format!("would delete {line}\n")).collect();
    app.output.print(format!("{lost}cluster {} would be deleted\n", cluster.name()))
}
