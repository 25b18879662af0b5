//! `stead image gc`.

use crate::{
    cli::{App, Exit, Run},
    error::{Result, ResultExt},
    output,
};
use clap::Args;
use std::collections::BTreeSet;
use stead_cluster::{Layout, Record, metal};
use stead_core::Digest;
use stead_files::state;
use stead_image::Store;
use stead_machine::{NodeMachine, backend};
use stead_operations::snapshot;
use stead_standalone::Detached;

/// Delete boot snapshots, and image files that no image, cluster, snapshot or machine uses.
///
/// For a non-root user this cleans the user's own store, which also holds copies of the shared images that their
/// machines and clusters need.
#[derive(Debug, Args)]
pub struct Gc {
    /// Also empty the pull-through cache of Kubernetes clusters (`kubernetes.image_cache`).
    #[arg(long)]
    cache: bool,
    /// Print what would be deleted, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Gc {
    const IS_DESTRUCTIVE: bool = true;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        let keep = in_use(app).context("cannot determine which images are in use")?;
        let store = app.host.store()?;
        if store.is_building()? {
            app.output.print_err("stead: waiting for running image and kernel builds to finish");
        }
        let collect = |store: &Store| if self.dry_run { store.garbage(&keep) } else { store.gc(&keep) };
        let mut report = collect(&store)?;
        if app.host.user_dir.join("containers").exists() {
            let container_report = collect(&app.standalone_host().container_store()?)?;
            report.blobs += container_report.blobs;
            report.freed.0 += container_report.freed.0;
            report.cache_entries += container_report.cache_entries;
            report.kept += container_report.kept;
        }
        report.freed.0 += backend::remove_templates(&app.host.templates(), self.dry_run)?;
        if self.cache {
            let dir = stead_cluster::downloads::cache_dir(&app.host);
            let (files, bytes) = stead_image::oci::cache::clear(&dir, self.dry_run)
                .context(format!("cannot empty {}", dir.display()))?;
            report.blobs += files;
            report.freed.0 += bytes;
        }
        if self.json {
            app.output.json(&report)?;
        } else {
            let freed = output::size(report.freed.0);
            let (deleted, kept) = (report.blobs, report.kept);
            let would = if self.dry_run { " would be" } else { "" };
            app.output.print(format!("{deleted} files{would} deleted, {freed} freed, {kept} kept\n"))?;
        }
        Ok(Exit::SUCCESS)
    }
}

/// Returns the blobs that this user's clusters and machines need in order to restart. Other users have their own
/// copies.
fn in_use(app: &App) -> Result<BTreeSet<Digest>> {
    let host = &app.host;
    let mut keep = BTreeSet::new();
    for machine in Detached::list(&app.standalone_host())? {
        keep.extend(machine.files()?);
    }
    for cluster in host.clusters()? {
        keep.extend(used_by_cluster(&host.layout(&cluster))?);
    }
    keep.extend(metal::images_in_use(host)?);
    for name in snapshot::names(host)? {
        keep.extend(snapshot::describe(host, &name)?.images.into_values());
    }
    Ok(keep)
}

fn used_by_cluster(layout: &Layout) -> Result<Vec<Digest>> {
    let mut used = Vec::from_iter(Record::load(layout)?.map(|record| record.image));
    for node in layout.existing_nodes()? {
        let path = layout.node(&node).join("machine.json");
        let Some(machine) = state::read_json::<NodeMachine>(&path)? else { continue };
        let boots = machine.vmlinux.iter().chain(&machine.initrd).chain([&machine.stead_node]);
        let supplied = machine.supplied.iter().flat_map(|node| node.initrd.iter().chain([&node.stead_node]));
        let boots = boots.chain(supplied);
        used.extend(machine.layers.iter().chain(boots).filter_map(|path| Digest::from_blob_path(path)));
    }
    Ok(used)
}
