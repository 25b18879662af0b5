//! Creates and deletes a cluster's instances, networks, volumes and images on its remote.
//!
//! Each step checks the current state first, so an interrupted command can be resumed.

use super::{
    image,
    member::{assigned_member, member_of, member_of_volumes},
    objects,
    objects::{ITSELF, NODE, OWNER, PROJECT, SPEC_DIR},
};
use crate::machine::{Drive, Hosting, Machine};
use futures_util::future::join_all;
use ipnet::IpNet;
use std::{
    collections::BTreeSet,
    fs,
    future::pending,
    io,
    net::SocketAddr,
    path::Path,
    time::{Duration, SystemTime},
};
use stead_core::{Bytes, RemoteName, format::Plain};
use stead_incus::{
    Client, Error, Request, Scope, Source,
    client::image_fingerprint,
    remote::{RemoteError, Remotes},
    requests::{
        files::{Attributes, NewFile},
        instances::{InstanceSource, NewInstance, StateAction},
        networks, storage,
    },
    types::{Config, ImageAlias, Instance, Member, Network, Volume, VolumePut},
};
use stead_network::HostNetworkSpec;
use stead_os::{PathContext, PathError, chain, note, poll::poll_until};
use stead_spec::node::{LAYER_KEYS, NamespaceBoot, Neighbour};
use stead_supervisor::files::{Durability, wait_for_lock};
use tokio::time::sleep;

/// The timeout for quick create and delete operations.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of attempts to delete an instance. Deletion fails while the instance is starting or stopping.
const MAX_DELETE_ATTEMPTS: u32 = 30;
/// The file in the cluster's network directory that lists the fingerprints of uploaded images.
const IMAGES: &str = "remote-images.json";

/// A failure to create or delete a machine's resources on its remote.
#[derive(Debug, thiserror::Error)]
pub enum RemoteMachineError {
    /// The remote is unknown or unreachable.
    #[error(
        "cannot connect to remote {remote} (if it no longer exists, run `stead fleet forget {remote}` so \
         that `stead down` can finish without it)"
    )]
    Connect {
        remote: RemoteName,
        #[source]
        source: RemoteError,
    },
    #[error("remote {remote}: cannot {action}")]
    Request {
        remote: RemoteName,
        /// The attempted action, as a verb phrase.
        action: String,
        #[source]
        source: Box<Error>,
    },
    #[error("remote {remote}: {problem}")]
    Blocked { remote: RemoteName, problem: Box<RemoteProblem> },
    /// A local file operation failed.
    #[error(transparent)]
    Path(#[from] PathError),
}

/// A state of the remote that prevents an operation.
#[derive(Debug, thiserror::Error)]
pub enum RemoteProblem {
    #[error("cannot {action} while member {member} is offline: start the member or remove it from its cluster ({})", chain(.cause))]
    MemberOffline { action: String, member: String, cause: Error },
    #[error(
        "instance {instance} is on offline member {member}: start the member or remove it from its cluster"
    )]
    InstanceOffline { instance: String, member: String },
    #[error("instance {0} already exists and does not belong to this cluster: choose another cluster name")]
    ForeignInstance(String),
    #[error("no member was chosen for instance {0}: run `stead up` again")]
    NotPlaced(String),
    #[error("cannot choose a storage pool: the profile `default` has no root disk")]
    NoRootDisk,
    #[error(
        "network {network} uses {subnet}, which overlaps {user}: choose other addresses under `networks`"
    )]
    Overlap { network: String, subnet: IpNet, user: String },
    #[error(
        "network {network} is still used by {users}: delete the instance or detach its NIC, then try again"
    )]
    NetworkInUse { network: String, users: String },
}

type Result<T> = std::result::Result<T, RemoteMachineError>;

/// A connection to a remote, scoped to the objects of one cluster.
pub(super) struct RemoteClient<'a> {
    hosting: &'a Hosting,
    pub(super) client: Client,
}

impl<'a> RemoteClient<'a> {
    /// Connects to the first member that responds.
    pub(super) async fn connect(hosting: &'a Hosting) -> Result<Self> {
        let client = async { Remotes::of_fleet(&hosting.fleet).get(&hosting.remote)?.connect().await };
        let failed = |source| RemoteMachineError::Connect { remote: hosting.remote.clone(), source };
        Ok(Self { hosting, client: client.await.map_err(failed)? })
    }

    fn request_error(&self, what: impl Into<String>) -> impl FnOnce(Error) -> RemoteMachineError {
        let (remote, what) = (self.hosting.remote.clone(), what.into());
        move |source| RemoteMachineError::Request { remote, action: what, source: Box::new(source) }
    }

    fn blocked(&self, problem: RemoteProblem) -> RemoteMachineError {
        RemoteMachineError::Blocked { remote: self.hosting.remote.clone(), problem: Box::new(problem) }
    }

    fn owns(&self, config: &Config, itself: &str) -> bool {
        config.get(OWNER) == Some(&self.hosting.owner)
            && config.get(ITSELF).is_some_and(|name| name == itself)
    }

    async fn run(&self, request: &Request, what: impl Into<String>) -> Result<()> {
        self.client.run(request, TIMEOUT).await.map(drop).map_err(self.request_error(what))
    }

    /// Runs a request that requires every member to be online, such as a network change.
    async fn run_on_all(&self, request: &Request, what: String) -> Result<()> {
        match self.client.run(request, TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(e) => Err(self.explain_error(e, what).await),
        }
    }

    /// Converts an engine error. If a member is offline, the result names that member, which the engine's own message
    /// does not.
    async fn explain_error(&self, error: Error, what: String) -> RemoteMachineError {
        let members = self.members().await.unwrap_or_default();
        match members.iter().find(|member| member.status == "Offline") {
            Some(offline) => self.blocked(RemoteProblem::MemberOffline {
                action: what,
                member: offline.server_name.clone(),
                cause: error,
            }),
            None => self.request_error(what)(error),
        }
    }

    /// Recreates a machine's instance and starts it. Cancel-safe.
    pub(super) async fn launch(&self, spec: &Machine, network: &HostNetworkSpec) -> Result<()> {
        let name = objects::instance_name(spec);
        if self.instance(&name).await?.is_some_and(|existing| !self.owns(&existing.config, &name)) {
            return Err(self.blocked(RemoteProblem::ForeignInstance(name)));
        }
        // Launch one machine at a time, so that shared objects are created once.
        let path = self.hosting.network.join("remote.lock");
        let lock = wait_for_lock(&path, POLL_INTERVAL).await.at("lock", &path)?;
        let members = self.members().await?;
        self.ensure_networks(network, &members).await?;
        let fingerprint = self.ensure_image(spec).await?;
        let (pool, unwanted) = self.profile().await?;
        // Remove any instance left by a killed supervisor.
        self.remove_instance(&name, Duration::from_secs(spec.stop_timeout_s.into())).await?;
        let names = spec.disks().map(|disk| volume_name(&name, disk)).collect::<Result<Vec<_>>>()?;
        let new = NewInstance {
            source: InstanceSource::Fingerprint(fingerprint),
            ..objects::instance(spec, self.hosting, &pool, &unwanted, &names)
        };
        let volumes = self.volumes(&pool).await?;
        let member = match member_of_volumes(&volumes, &names) {
            _ if members.is_empty() => None,
            Some(member) => Some(member),
            None => Some(
                assigned_member(spec)?.ok_or_else(|| self.blocked(RemoteProblem::NotPlaced(name.clone())))?,
            ),
        };
        let member = member.as_deref();
        for (disk, volume) in spec.disks().zip(&names) {
            let size = disk.size.unwrap_or_default();
            if let Some(existing) = volumes.iter().find(|existing| existing.name == *volume) {
                self.grow_volume(&pool, existing, size).await?;
            } else {
                let config = objects::volume(spec, self.hosting, &format!("{pool}/{volume}"), size);
                let create = storage::create_volume(&pool, PROJECT, volume, "filesystem", &config, member);
                self.run(&create, format!("create volume {volume}")).await?;
            }
        }
        note(format!("creating instance {name} on {}", member.unwrap_or(self.hosting.remote.as_str())));
        let is_listed = async {
            poll_until(Duration::MAX, POLL_INTERVAL, || async {
                self.client.instance(PROJECT, &name).await.ok()
            })
            .await;
            // Unpacking the image is slow and does not affect other machines, so release the lock now.
            drop(lock);
            pending().await
        };
        let created = tokio::select! {
            created = self.client.create_instance(PROJECT, member, &new) => created,
            never = is_listed => never,
        };
        created.map_err(self.request_error(format!("create instance {name}")))?;
        self.push_spec(spec, &name, self.routers(spec, network, member).await?).await?;
        let started = self.client.set_instance_state(PROJECT, &name, StateAction::Start, TIMEOUT).await;
        started.map_err(self.request_error(format!("start instance {name}")))
    }

    /// Raises a volume's quota to `size`. A larger quota stays as it is.
    async fn grow_volume(&self, pool: &str, volume: &Volume, size: Bytes) -> Result<()> {
        let quota = volume.config.get("size").and_then(|quota| quota.parse::<Bytes>().ok());
        if quota.is_none_or(|quota| quota >= size) {
            return Ok(());
        }
        let what = format!("enlarge volume {}", volume.name);
        let member = member_of(volume);
        let current = self.client.volume(pool, PROJECT, "custom", &volume.name, member).await;
        let current = current.map_err(self.request_error(what.clone()))?;
        let mut put = VolumePut { config: current.value.config, description: current.value.description };
        put.config.insert("size".to_owned(), size.0.to_string());
        let update =
            storage::update_volume(pool, PROJECT, "custom", &volume.name, member, &put, current.etag);
        self.run(&update, what).await
    }

    async fn instance(&self, name: &str) -> Result<Option<Instance>> {
        match self.client.instance(PROJECT, name).await {
            Ok(found) => Ok(Some(found.value)),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(self.explain_error(e, format!("inspect instance {name}")).await),
        }
    }

    /// Lists the cluster members. The list is empty for a standalone server.
    pub(super) async fn members(&self) -> Result<Vec<Member>> {
        let members = async {
            match self.client.server_info().await?.environment.server_clustered {
                true => self.client.members().await,
                false => Ok(Vec::new()),
            }
        };
        members.await.map_err(self.request_error("list members"))
    }

    async fn networks(&self) -> Result<Vec<Network>> {
        self.client.networks(PROJECT).await.map_err(self.request_error("list networks"))
    }

    /// Lists the volumes in `pool` that belong to this cluster.
    pub(super) async fn volumes(&self, pool: &str) -> Result<Vec<Volume>> {
        let all = self
            .client
            .volumes(pool, Scope::Project(PROJECT))
            .await
            .map_err(self.request_error("list volumes"))?;
        Ok(all
            .into_iter()
            .filter(|volume| {
                volume.kind == "custom" && self.owns(&volume.config, &format!("{pool}/{}", volume.name))
            })
            .collect())
    }

    /// Returns the storage pool of the default profile's root disk, and the names of all devices in that profile.
    pub(super) async fn profile(&self) -> Result<(String, Vec<String>)> {
        let profile = self
            .client
            .profile(PROJECT, "default")
            .await
            .map_err(self.request_error("read the default profile"))?;
        let is_root = |device: &&Config| device.get("path").is_some_and(|path| path == "/");
        let pool = profile.value.devices.values().find(is_root).and_then(|root| root.get("pool")).cloned();
        let pool = pool.ok_or_else(|| self.blocked(RemoteProblem::NoRootDisk))?;
        Ok((pool, profile.value.devices.into_keys().collect()))
    }

    /// Returns the IP prefixes that are in use on the remote, ignoring the network `except`. They include the subnets
    /// of the other networks, the subnets of the host interfaces on the member that responds, and each member's cluster
    /// address.
    async fn used_prefixes(
        &self,
        networks: &[Network],
        members: &[Member],
        except: &str,
    ) -> Vec<(IpNet, String)> {
        let mut taken = Vec::new();
        for network in networks.iter().filter(|network| network.name != except) {
            let mut prefixes: Vec<IpNet> = objects::prefixes(network).collect();
            if !network.managed
                && let Ok(state) = self.client.network_state(PROJECT, &network.name, None).await
            {
                let global = state.addresses.iter().filter(|one| one.scope == "global");
                prefixes.extend(
                    global.filter_map(|one| format!("{}/{}", one.address, one.netmask).parse::<IpNet>().ok()),
                );
            }
            let user = match network.description.as_str() {
                "" => format!("the remote's network {}", network.name),
                description => format!("the remote's network {} ({description})", network.name),
            };
            taken.extend(prefixes.into_iter().map(|prefix| (prefix, user.clone())));
        }
        for member in members {
            let address = member.url.trim_start_matches("https://").parse::<SocketAddr>();
            taken.extend(address.map(|address| {
                (address.ip().into(), format!("the address of member {}", member.server_name))
            }));
        }
        taken
    }

    async fn ensure_networks(&self, network: &HostNetworkSpec, members: &[Member]) -> Result<()> {
        let existing = self.networks().await?;
        for bridge in &network.bridges {
            let name = objects::network_name(self.hosting, &bridge.name);
            let config =
                objects::network(self.hosting, network.cluster.as_str(), bridge, !members.is_empty());
            let what = || format!("create network {name} for {}", bridge.name);
            let old = existing.iter().find(|other| other.name == name);
            let created = old.filter(|old| old.status == "Created");
            let has =
                |key: &str| created.and_then(|old| old.config.get(key)).map_or("", |value| value.trim());
            let changed: Vec<&String> = config.keys().filter(|key| has(key) != config[*key].trim()).collect();
            let patch = networks::patch(PROJECT, &name, &config);
            match changed[..] {
                [] => continue,
                // This update fails if any member is offline. That is not fatal: the node can start without the new DNS
                // records, and the update is retried at the next start.
                [only] if only == "raw.dnsmasq" => {
                    self.run(&patch, "update the nodes' DNS records")
                        .await
                        .unwrap_or_else(|e| note(chain(&e)));
                    continue;
                }
                _ => {}
            }
            if let Some((subnet, user)) =
                objects::find_overlap(bridge, &self.used_prefixes(&existing, members, &name).await)
            {
                return Err(self.blocked(RemoteProblem::Overlap {
                    network: bridge.name.clone(),
                    subnet,
                    user,
                }));
            }
            if created.is_some() {
                self.run_on_all(&patch, what()).await?;
                continue;
            }
            if old.is_some() {
                self.run_on_all(&networks::delete(PROJECT, &name), what()).await?;
            }
            // Incus 7 rejects a description in a request that targets one member.
            let on_one = networks::create(PROJECT, &name, "bridge", &Config::new(), "");
            for member in members {
                self.run_on_all(&on_one.clone().query("target", &member.server_name), what()).await?;
            }
            let description = format!("network {} of Stead's cluster {}", bridge.name, network.cluster);
            self.run_on_all(&networks::create(PROJECT, &name, "bridge", &config, &description), what())
                .await?;
        }
        Ok(())
    }

    /// Uploads the machine's image if the remote does not have it, and returns its fingerprint. One upload is enough,
    /// because the members copy the image from each other.
    async fn ensure_image(&self, spec: &Machine) -> Result<String> {
        let alias = image::alias(spec, self.hosting);
        if let Some(existing) = self.aliases().await?.into_iter().find(|one| one.name == alias) {
            return Ok(existing.target);
        }
        note("packing and uploading the image");
        // Use a fixed path, so that the next attempt cleans up after an interrupted one.
        let dir = self.hosting.network.join("image");
        clear(&dir)?;
        stead_files::private_dir(&dir).at("create", &dir)?;
        let uploaded = async {
            let [metadata, root] = image::pack(spec, &alias, &dir).await?;
            let fingerprint = image_fingerprint([&*metadata, &*root].into_iter()).await;
            let fingerprint = fingerprint.map_err(self.request_error("read the image"))?;
            // Record the fingerprint first: until the alias is set, nothing on the remote identifies the image's owner.
            let mut noted = self.uploaded_images()?;
            noted.insert(fingerprint.clone());
            let file = self.hosting.network.join(IMAGES);
            stead_files::write_json(&file, &Plain(noted), Durability::Durable).at("write", &file)?;
            let uploaded = async {
                self.client.upload_image(PROJECT, &metadata, Some(&root)).await?;
                self.client.set_image_alias(PROJECT, &alias, &fingerprint).await
            };
            uploaded.await.map_err(self.request_error("upload the image")).map(|()| fingerprint)
        };
        let uploaded = uploaded.await;
        clear(&dir)?;
        uploaded
    }

    /// Lists the aliases of this cluster's images.
    async fn aliases(&self) -> Result<Vec<ImageAlias>> {
        let all = self.client.image_aliases(PROJECT).await.map_err(self.request_error("list images"))?;
        Ok(all.into_iter().filter(|alias| alias.name.starts_with(&image::prefix(self.hosting))).collect())
    }

    /// Returns the fingerprints of all images that this cluster has uploaded.
    fn uploaded_images(&self) -> Result<BTreeSet<String>> {
        let file = self.hosting.network.join(IMAGES);
        Ok(stead_files::read_json::<Plain<_>>(&file).at("read", &file)?.unwrap_or_default().0)
    }

    /// Returns static neighbour entries for the bridges on the instance's member.
    ///
    /// The bridges on all members have the same IP addresses but, since Incus 6.0.5, different MAC addresses. Without
    /// static entries, a node would send its traffic to whichever bridge last answered its ARP or NDP request.
    async fn routers(
        &self,
        spec: &Machine,
        network: &HostNetworkSpec,
        member: Option<&str>,
    ) -> Result<Vec<Neighbour>> {
        let mut all = Vec::new();
        for (nic, _) in spec.bridge_ports() {
            let name = objects::network_name(self.hosting, &nic.bridge);
            let state = self.client.network_state(PROJECT, &name, member).await;
            let Ok(mac) =
                state.map_err(self.request_error(format!("inspect network {name}")))?.hwaddr.parse()
            else {
                continue;
            };
            let addresses =
                network.bridges.iter().filter(|one| one.name == nic.bridge).flat_map(|one| &one.addresses);
            all.extend(addresses.map(|own| Neighbour {
                interface: nic.interface.clone(),
                address: own.addr(),
                mac,
            }));
        }
        Ok(all)
    }

    /// Writes the node spec and boot configuration into the instance. The files are made readable only by root, because
    /// the spec contains keys.
    async fn push_spec(&self, spec: &Machine, name: &str, routers: Vec<Neighbour>) -> Result<()> {
        let boot = stead_files::to_json(&objects::boot(spec, routers))
            .at("write", Path::new(NamespaceBoot::IN_INSTANCE))?;
        let spec_dir = spec.node.as_ref().map_or(&spec.dir, |node| &node.dir);
        for (path, source) in [
            (format!("{SPEC_DIR}/node.json"), Source::File(spec_dir.join("node.json"))),
            (format!("{SPEC_DIR}/{LAYER_KEYS}"), Source::Bytes(spec.layer_keys().join("\n").into())),
            (NamespaceBoot::IN_INSTANCE.to_owned(), Source::Bytes(boot.into())),
        ] {
            let private = Attributes { uid: Some(0), gid: Some(0), mode: Some(0o600) };
            let written = self.client.write_file(PROJECT, name, &path, &NewFile::File(source), private).await;
            written.map_err(self.request_error(format!("write {path} in instance {name}")))?;
        }
        Ok(())
    }

    /// Kills and deletes the named instances, skipping any that do not belong to this cluster.
    pub(super) async fn remove_instances(&self, names: &[String]) -> Result<()> {
        join_all(names.iter().map(|name| self.remove_instance(name, Duration::ZERO)))
            .await
            .into_iter()
            .collect()
    }

    /// Deletes an instance. A running instance gets `grace` to shut down before it is killed.
    async fn remove_instance(&self, name: &str, grace: Duration) -> Result<()> {
        let mut tries = 0;
        loop {
            let Some(instance) =
                self.instance(name).await?.filter(|instance| self.owns(&instance.config, name))
            else {
                return Ok(());
            };
            let member = self.client.member(&instance.location).await;
            if member.is_ok_and(|member| member.value.status == "Offline") {
                return Err(self.blocked(RemoteProblem::InstanceOffline {
                    instance: name.to_owned(),
                    member: instance.location,
                }));
            }
            if instance.status != "Stopped" {
                let (how, limit) = if tries == 0 && !grace.is_zero() {
                    (StateAction::Stop, grace)
                } else {
                    (StateAction::Kill, TIMEOUT)
                };
                // Ignore the result; the deletion below reports any failure.
                let _ = self.client.set_instance_state(PROJECT, name, how, limit).await;
            }
            tries += 1;
            match self.client.delete_instance(PROJECT, name).await {
                Ok(()) => return Ok(()),
                Err(e) if tries == MAX_DELETE_ATTEMPTS => {
                    return Err(self.request_error(format!("delete instance {name}"))(e));
                }
                Err(_) => sleep(POLL_INTERVAL * 10).await,
            }
        }
    }

    /// Deletes the volumes of the nodes for which `selected` returns true.
    pub(super) async fn remove_volumes(&self, selected: impl Fn(&str) -> bool) -> Result<()> {
        let pools = self.client.storage_pools().await.map_err(self.request_error("list pools"))?;
        for pool in pools.iter().filter(|pool| pool.status == "Created") {
            let volumes = self.volumes(&pool.name).await?;
            for volume in
                volumes.iter().filter(|volume| volume.config.get(NODE).is_some_and(|node| selected(node)))
            {
                let member = member_of(volume);
                let delete = storage::delete_volume(&pool.name, PROJECT, "custom", &volume.name, member);
                self.run(&delete, format!("delete volume {}", volume.name)).await?;
            }
        }
        Ok(())
    }

    /// Deletes everything the cluster has on the remote, including objects of machines that this host no longer tracks.
    pub(super) async fn remove_all(&self, machines: &[&Machine]) -> Result<()> {
        let instances = self.client.instances().await.map_err(self.request_error("list instances"))?;
        let own =
            instances.into_iter().filter(|one| one.project == PROJECT && self.owns(&one.config, &one.name));
        self.remove_instances(&own.map(|one| one.name).collect::<Vec<_>>()).await?;
        self.remove_volumes(|_| true).await?;
        // A partly created network has no owner label yet, so also match by name.
        let nics = machines.iter().flat_map(|machine| machine.bridge_ports());
        let names: Vec<String> =
            nics.map(|(nic, _)| objects::network_name(self.hosting, &nic.bridge)).collect();
        for Network { name, config, used_by, .. } in self.networks().await? {
            if config.get(OWNER) == Some(&self.hosting.owner) || names.contains(&name) {
                if !used_by.is_empty() {
                    return Err(self.blocked(RemoteProblem::NetworkInUse {
                        network: name,
                        users: used_by.join(", ").replace("/1.0/", ""),
                    }));
                }
                self.run_on_all(&networks::delete(PROJECT, &name), format!("delete network {name}")).await?;
            }
        }
        let noted = self.uploaded_images()?;
        for image in self.client.images(PROJECT).await.map_err(self.request_error("list images"))? {
            if noted.contains(&image.fingerprint) {
                let deleted = self.client.delete_image(PROJECT, &image.fingerprint).await;
                deleted.map_err(self.request_error(format!("delete image {}", image.fingerprint)))?;
            }
        }
        Ok(())
    }
}

/// Returns the name of a disk's volume, generating one on first use.
///
/// The name is stored at the path where other backends keep the disk file. As a result, a node gets new volumes if its
/// disk files are moved away.
fn volume_name(instance: &str, disk: &Drive) -> Result<String> {
    let path = disk.path.with_extension("volume");
    if let Some(Plain(name)) = stead_files::read_json(&path).at("read", &path)? {
        return Ok(name);
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let name = format!("{instance}-{}-{:x}", disk.serial, now.as_millis());
    stead_files::write_json(&path, &Plain(name.clone()), Durability::Durable).at("write", &path)?;
    Ok(name)
}

fn clear(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => Ok(removed.at("remove", dir)?),
    }
}
