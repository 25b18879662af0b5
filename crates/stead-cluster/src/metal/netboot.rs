//! `stead serve`: connects the netboot server of `stead-metal` to a cluster file or a directory of node specs.

use super::{MetalCluster, MetalNode};
use crate::{ClusterError, Events, Host, apply::prepare::UpRequest, blocking::blocking, error::RequestError};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use stead_files::{Lock, state};
use stead_image::{boot_media::BootImage, digest};
use stead_metal::{EventSink, Inventory, Machine, Server, Settings, read_spec_dir};
use stead_model::{ImageName, MacAddress};
use tokio::sync::mpsc::Receiver;

/// The machines to serve.
#[derive(Debug)]
pub enum Source {
    /// A directory of node specs, and the image that they boot.
    Directory { path: PathBuf, image: ImageName },
    /// A cluster file that has passed [`stead_model::metal::check::cluster`].
    Cluster(Box<UpRequest>),
}

#[derive(Debug)]
pub struct NetbootOptions {
    pub settings: Settings,
    /// Machines that have already claimed their node spec and are allowed to claim it one more time.
    pub reissue: Vec<MacAddress>,
    /// Whether every machine may claim its spec on every boot.
    pub every_time: bool,
}

/// A netboot server that is listening but not serving yet.
pub struct Netboot {
    pub machines: usize,
    pub image: String,
    /// Total size of the boot files.
    pub image_bytes: u64,
    server: Server,
    settings: Settings,
    inventory: Arc<Mutex<Inventory>>,
    cluster: Option<MetalCluster>,
    /// Prevents a second server from starting, because it would deliver each node spec a second time.
    _lock: Lock,
}

impl Netboot {
    /// Generates the node specs, binds the HTTP port and saves the cluster. If this fails before the port is bound, the
    /// files of an already running cluster are left unchanged.
    pub async fn bind(
        host: &Host,
        source: Source,
        options: NetbootOptions,
        boot_events: EventSink,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let NetbootOptions { settings, mut reissue, every_time } = options;
        state::private_dir(&host.metal())?;
        let name = match &source {
            Source::Cluster(request) => request.spec.name.to_string(),
            Source::Directory { path, .. } => {
                let real = path.canonicalize().map_err(ClusterError::file("resolve", path))?;
                format!("folder.{}", digest::of_bytes(real.as_os_str().as_encoded_bytes()).short())
            }
        };
        let lock = host.metal().join(format!("{name}.lock"));
        let lock = Lock::take(&lock, Duration::ZERO).map_err(ClusterError::file("lock", &lock))?;
        let lock = lock.ok_or(ClusterError::AlreadyServed)?;
        let (machines, image, overlays, cluster) = match source {
            Source::Directory { path, image } => (read_spec_dir(&path)?, image, Vec::new(), None),
            Source::Cluster(request) => {
                let cluster = MetalCluster::prepare(host, *request, events).await?;
                let machines = machines(&cluster.nodes)?;
                if cluster.is_new {
                    // An earlier cluster with the same name may have delivered specs to these machines. Let them claim
                    // their specs again.
                    reissue.extend(machines.iter().map(|machine| machine.mac));
                }
                (machines, cluster.record.spec.image.clone(), cluster.inputs.overlays.clone(), Some(cluster))
            }
        };
        let count = machines.len();
        let delivered = host.metal().join(format!("{name}.given.json"));
        let inventory = Arc::new(Mutex::new(Inventory::open(machines, &delivered, &reissue, every_time)?));
        let store = host.stores().of(&image)?;
        let image = blocking("read the image", move || BootImage::load(&store, &image, &overlays)).await??;
        // The server keeps the image's files open, so the store may be pruned once `image` is dropped.
        let server = Server::bind(settings.clone(), &image, Arc::clone(&inventory), boot_events).await?;
        inventory.lock().unwrap_or_else(PoisonError::into_inner).commit()?;
        if let Some(cluster) = &cluster {
            cluster.save()?;
            cluster.warnings().into_iter().for_each(|warning| events.warning(warning));
        }
        let image_bytes = image.files.iter().filter_map(|(_, path)| Some(path.metadata().ok()?.len())).sum();
        let image = image.contents.name.to_string();
        Ok(Self { machines: count, image, image_bytes, server, settings, inventory, cluster, _lock: lock })
    }

    pub fn port(&self) -> u16 {
        self.server.port()
    }

    /// Serves the machines and joins their nodes into a cluster, until the future is dropped.
    ///
    /// Each source from `changes` replaces the machines. If that fails, a warning is sent and nothing changes.
    pub async fn run(
        self,
        host: &Host,
        mut changes: Receiver<Source>,
        events: &Events,
    ) -> Result<(), ClusterError> {
        let Self { server, settings, inventory, mut cluster, _lock, .. } = self;
        let publish = |machines: Vec<Machine>| -> Result<(), ClusterError> {
            machines.iter().try_for_each(|machine| settings.check_arguments(machine))?;
            Ok(inventory.lock().unwrap_or_else(PoisonError::into_inner).replace(machines)?)
        };
        let manage = async {
            loop {
                let joining = async {
                    let Some(cluster) = &mut cluster else { return std::future::pending().await };
                    cluster.run_join_loop(events, |nodes| publish(machines(nodes)?)).await
                };
                let source = tokio::select! {
                    result = joining => return result,
                    Some(source) = changes.recv() => source,
                };
                match reload(host, source, &mut cluster, publish, events).await {
                    Ok(()) => events.step("reloaded the machines; changes apply at their next boot"),
                    Err(e) => {
                        events.warning(format!("the change was not applied: {}", crate::error::chain(&e)))
                    }
                }
            }
        };
        tokio::select! {
            result = server.run() => Ok(result?),
            result = manage => result,
        }
    }
}

async fn reload(
    host: &Host,
    source: Source,
    cluster: &mut Option<MetalCluster>,
    publish: impl Fn(Vec<Machine>) -> Result<(), ClusterError>,
    events: &Events,
) -> Result<(), ClusterError> {
    match (source, cluster) {
        (Source::Directory { path, .. }, None) => publish(read_spec_dir(&path)?),
        (Source::Cluster(request), Some(old)) if request.spec.name == old.record.spec.name => {
            let new = MetalCluster::prepare(host, *request, events).await?;
            old.check_replacement(&new)?;
            publish(machines(&new.nodes)?)?;
            if let Err(e) = new.save() {
                // Never deliver a certificate that is not stored.
                publish(machines(&old.nodes)?)?;
                return Err(e);
            }
            *old = new;
            Ok(())
        }
        _ => {
            let reason = "this is another cluster; restart `stead serve`".to_owned();
            Err(RequestError::Key { key: "name".to_owned(), reason }.into())
        }
    }
}

fn machines(nodes: &[MetalNode]) -> Result<Vec<Machine>, ClusterError> {
    nodes.iter().map(machine).collect()
}

fn machine(node: &MetalNode) -> Result<Machine, ClusterError> {
    let (spec, arguments) = (node.spec_json()?, node.arguments.clone());
    Ok(Machine { mac: node.mac, node: node.spec.name.to_string(), spec, arguments })
}
