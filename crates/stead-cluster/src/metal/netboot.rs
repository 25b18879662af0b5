//! `stead cluster serve`: connects the netboot server of `stead-metal` to a cluster or a directory of node specs.

use super::{
    joins,
    prepare::{Prepared, open_image, prepare},
    published,
    published::{Image, NodeConfig},
};
use crate::{
    ClusterError, Events, Host, Layout, Record,
    apply::prepare::UpRequest,
    blocking::blocking,
    error::{RequestError, chain},
};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use stead_core::{ImageName, MacAddress};
use stead_files::{Lock, state};
use stead_image::{boot_media::BootImage, digest};
use stead_metal::{EventSink, ImageFiles, Inventory, Machine, Server, Settings, read_spec_dir};
use tokio::sync::mpsc::Receiver;

/// How often the server reads what other commands have published.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// The machines to serve.
#[derive(Debug)]
pub enum Source {
    /// A directory of node specs, and the image that they boot.
    Directory { path: PathBuf, image: ImageName },
    /// A cluster file that has passed [`stead_cluster_file::metal::check`].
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
    served: Machines,
    origin: Origin,
    /// Prevents a second server from starting, because it would deliver each node spec a second time.
    _lock: Lock,
}

enum Origin {
    Directory(ImageFiles),
    Cluster(Layout, OpenImages),
}

/// The images that published configurations refer to.
type OpenImages = BTreeMap<Image, ImageFiles>;

/// The machines that the server knows.
struct Machines {
    settings: Settings,
    inventory: Arc<Mutex<Inventory>>,
}

impl Machines {
    fn check(&self, machines: &[Machine]) -> Result<(), ClusterError> {
        Ok(machines.iter().try_for_each(|machine| self.settings.check(machine))?)
    }

    fn replace(&self, machines: Vec<Machine>) -> Result<(), ClusterError> {
        self.check(&machines)?;
        Ok(self.inventory.lock().unwrap_or_else(PoisonError::into_inner).replace(machines)?)
    }
}

impl Netboot {
    /// Generates the node specs, binds the ports and publishes the specs. If this fails before the ports are bound,
    /// the files of an already running cluster are left unchanged.
    pub async fn bind(
        host: &Host,
        source: Source,
        options: NetbootOptions,
        boot_events: EventSink,
        events: &Events,
    ) -> Result<Self, ClusterError> {
        let NetbootOptions { settings, mut reissue, every_time } = options;
        state::private_dir(&host.metal())?;
        let (name, image) = match &source {
            Source::Cluster(request) => (request.spec.name.to_string(), request.spec.image.to_string()),
            Source::Directory { path, image } => {
                let real = path.canonicalize().map_err(ClusterError::file("resolve", path))?;
                (
                    format!("folder.{}", digest::of_bytes(real.as_os_str().as_encoded_bytes()).short()),
                    image.to_string(),
                )
            }
        };
        let path = published::server_lock(host, &name);
        let server_lock = crate::state::lock::try_lock(&path)?.ok_or(ClusterError::AlreadyServed)?;
        let mut pending = None;
        let (machines, origin) = match source {
            Source::Directory { path, image } => {
                let store = host.stores().of(&image)?;
                let stead_node = host.stead_node();
                let image =
                    blocking("read the image", move || BootImage::load(&store, &image, &[], &stead_node))
                        .await??;
                let image = ImageFiles::open(&image)?;
                (read_spec_dir(&path, &image)?, Origin::Directory(image))
            }
            Source::Cluster(request) => {
                let (layout, mut images) = (host.metal_layout(&request.spec.name), OpenImages::new());
                let configs = if let Some(cluster) = host.metal_cluster(layout.cluster())?.try_lock()? {
                    let prepared = prepare(host, *request, events).await?;
                    if prepared.is_new {
                        // An earlier cluster with the same name may have delivered specs to these machines.
                        reissue.extend(prepared.configs.iter().map(|config| config.boot.mac));
                    }
                    pending.insert((prepared, cluster)).0.to_publish()
                } else {
                    events.step(
                        "another command is changing the cluster; serving its configuration, not the file",
                    );
                    read_published(&layout)?
                };
                (machines(host, &configs, &mut images).await?, Origin::Cluster(layout, images))
            }
        };
        let (count, image_bytes) =
            (machines.len(), machines.first().map_or(0, |machine| machine.image.size()));
        let delivered = published::deliveries(host, &name);
        let inventory = Arc::new(Mutex::new(Inventory::open(machines, &delivered, &reissue, every_time)?));
        let server = Server::bind(settings.clone(), Arc::clone(&inventory), boot_events).await?;
        inventory.lock().unwrap_or_else(PoisonError::into_inner).commit()?;
        if let Some((prepared, _locked)) = pending {
            for (node, old, new) in prepared.changed_addresses()? {
                events.warning(format!(
                    "the address of {node} changes from {old} to {new}, so Stead cannot reach it until it reboots; \
                     to keep the address, set the node's `addresses` and restart the server"
                ));
            }
            prepared.publish()?;
            prepared.warnings().into_iter().for_each(|warning| events.warning(warning));
        }
        let served = Machines { settings, inventory };
        Ok(Self { machines: count, image, image_bytes, server, served, origin, _lock: server_lock })
    }

    pub fn port(&self) -> u16 {
        self.server.port()
    }

    /// Serves the machines and joins their nodes into a cluster, until the future is dropped.
    ///
    /// Each source from `changes` replaces the machines. If that fails, a warning is sent and nothing changes.
    pub async fn run(self, host: &Host, mut changes: Receiver<Source>, events: &Events) {
        let Self { server, served, origin, _lock, .. } = self;
        let reloads = async {
            while let Some(source) = changes.recv().await {
                match reload(host, source, &origin, &served, events).await {
                    Ok(()) => events.step("reloaded the machines; changes apply at their next boot"),
                    Err(e) => events.warning(format!("the change was not applied: {}", chain(&e))),
                }
            }
            std::future::pending().await
        };
        let manage = async {
            let Origin::Cluster(layout, images) = &origin else { return std::future::pending().await };
            tokio::select! {
                never = follow(host, layout, images.clone(), &served, events) => never,
                never = joins::run(host, layout, events) => never,
            }
        };
        tokio::select! {
            () = server.run() => {}
            never = reloads => never,
            never = manage => never,
        }
    }
}

impl Prepared {
    /// Returns the configurations for a server, whose first node initialises the engine until a member exists.
    fn to_publish(&self) -> Vec<NodeConfig> {
        let is_first = |at| at == 0 && self.record.members.is_empty();
        self.configs.iter().enumerate().map(|(at, config)| config.with_role(is_first(at))).collect()
    }

    /// Saves the certificates and the record, and publishes the configurations of all nodes.
    fn publish(&self) -> Result<(), ClusterError> {
        self.record.save(&self.layout)?;
        self.pki.save(&self.layout)?;
        self.downloads.save(&self.layout)?;
        self.to_publish().iter().try_for_each(|config| config.publish(&self.layout))
    }
}

fn read_published(layout: &Layout) -> Result<Vec<NodeConfig>, ClusterError> {
    Record::load(layout)?.map_or(Ok(Vec::new()), |record| NodeConfig::read_all(layout, &record))
}

/// Keeps the server's machines equal to the published configurations.
async fn follow(
    host: &Host,
    layout: &Layout,
    mut images: OpenImages,
    served: &Machines,
    events: &Events,
) -> Infallible {
    let (mut loaded, mut last_error) = (Vec::new(), None);
    loop {
        let load = async {
            let retired = published::retired_macs(layout)?;
            served.inventory.lock().unwrap_or_else(PoisonError::into_inner).forget(&retired)?;
            let configs = read_published(layout)?;
            if configs != loaded {
                served.replace(machines(host, &configs, &mut images).await?)?;
                published::acknowledge(layout, &configs)?;
                loaded = configs;
            }
            Ok::<_, ClusterError>(())
        };
        let error = load.await.err().map(|e| chain(&e));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            events.warning(format!("cannot load the cluster's configuration: {error}"));
        }
        last_error = error;
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

async fn reload(
    host: &Host,
    source: Source,
    origin: &Origin,
    served: &Machines,
    events: &Events,
) -> Result<(), ClusterError> {
    let refuse = |key: &str, reason: &str| {
        Err(RequestError::Key { key: key.to_owned(), reason: reason.to_owned() }.into())
    };
    match (source, origin) {
        (Source::Directory { path, .. }, Origin::Directory(image)) => {
            served.replace(read_spec_dir(&path, image)?)
        }
        (Source::Cluster(request), Origin::Cluster(layout, _)) if request.spec.name == *layout.cluster() => {
            let _locked = host.metal_cluster(layout.cluster())?.lock(events).await?;
            let new = prepare(host, *request, events).await?;
            new.check_addresses()?;
            // A machine that reboots by chance must not get an image before the others are ready for it.
            let differs = |old: &NodeConfig| {
                new.configs.iter().any(|config| {
                    let (new, is_same_node) = (&config.boot.image, config.spec.name == old.spec.name);
                    new.digest != old.boot.image.digest || is_same_node && *new != old.boot.image
                })
            };
            if read_published(layout)?.iter().any(differs) {
                return refuse(
                    "image",
                    "the image or its overlays have changed; run `stead up FILE` to update the nodes",
                );
            }
            served.check(&machines(host, &new.configs, &mut OpenImages::new()).await?)?;
            new.publish()
        }
        _ => refuse("name", "this is another cluster; restart `stead cluster serve`"),
    }
}

/// Converts configurations for the server. `images` is updated to hold exactly their images.
async fn machines(
    host: &Host,
    configs: &[NodeConfig],
    images: &mut OpenImages,
) -> Result<Vec<Machine>, ClusterError> {
    let mut machines = Vec::new();
    for config @ NodeConfig { boot, spec } in configs {
        if !images.contains_key(&boot.image) {
            images.insert(boot.image.clone(), open_image(host, &boot.image).await?);
        }
        let json = serde_json::to_string(spec);
        machines.push(Machine {
            mac: boot.mac,
            node: spec.name.to_string(),
            spec: json
                .map_err(|e| ClusterError::file("write", format!("the spec of {}", spec.name))(e.into()))?,
            arguments: boot.arguments.clone(),
            label: config.label().to_string(),
            image: images[&boot.image].clone(),
        });
    }
    images.retain(|image, _| configs.iter().any(|config| config.boot.image == *image));
    Ok(machines)
}
