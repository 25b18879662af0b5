//! Makes and removes what a cluster has on its remote. Each step looks before it acts, so whatever was killed is gone on with.

use super::{
    image,
    objects::{self, ITSELF, NODE, OWNER, PROJECT, SPEC_DIR},
};
use crate::{
    MachineSpec,
    files::{Durability, Lock},
    network::HostNetworkSpec,
    spec::{Hosting, MachineDisk},
};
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
use stead_fleet::{
    facts::{self, Asking},
    newcomers::{self, Asked},
    remote::{RemoteError, Remotes},
    shell::NoShell,
};
use stead_incus::{
    Client, Error, Request, Scope, Source,
    client::image_fingerprint,
    requests::{
        files::{Attributes, NewFile},
        instances::{InstanceSource, NewInstance, StateAction},
        networks, storage,
    },
    types::{Config, ImageAlias, Instance, Member, Network, Volume},
};
use stead_model::format::Plain;
use stead_model::{
    RemoteName,
    node::{NamespaceBoot, Neighbour},
};
use stead_os::{PathContext, PathError, chain, note};
use stead_placement::{Policy, snapshot::InstanceKind};
use tokio::time::sleep;

/// Time limit for the server to make or remove something small.
const PATIENCE: Duration = Duration::from_secs(120);
/// Pause between two looks at what another process does.
const LOOK: Duration = Duration::from_millis(100);
/// An instance that is being started or stopped is deleted at the next try, at most so often.
const TRIES: u32 = 30;
/// The fingerprints of the images that were sent, in the directory of the cluster's network.
const IMAGES: &str = "remote-images.json";

/// Why something of a machine is not made or removed on its remote.
#[derive(Debug, thiserror::Error)]
pub enum RemoteMachineError {
    /// It is not known, or does not answer.
    #[error(
        "cannot use remote {remote} (if it is gone for good, `stead fleet forget {remote}` lets `stead down` end without it)"
    )]
    Connect {
        /// The remote.
        remote: RemoteName,
        /// Why.
        #[source]
        source: RemoteError,
    },
    /// A request failed.
    #[error("remote {remote}: cannot {what}")]
    Ask {
        /// The remote.
        remote: RemoteName,
        /// What was tried.
        what: String,
        /// Why.
        #[source]
        source: Box<Error>,
    },
    /// What is there is in the way.
    #[error("remote {remote}: {why}")]
    Refused {
        /// The remote.
        remote: RemoteName,
        /// What, and what helps.
        why: String,
    },
    /// A file on this host.
    #[error(transparent)]
    Path(#[from] PathError),
}

type Result<T> = std::result::Result<T, RemoteMachineError>;

/// A remote, for one cluster.
pub(super) struct Site<'a> {
    hosting: &'a Hosting,
    pub(super) client: Client,
}

impl<'a> Site<'a> {
    /// Connects to whichever member answers.
    pub(super) async fn connect(hosting: &'a Hosting) -> Result<Self> {
        let client = async { Remotes::of_fleet(&hosting.fleet).get(&hosting.remote)?.connect().await };
        let failed = |source| RemoteMachineError::Connect { remote: hosting.remote.clone(), source };
        Ok(Self { hosting, client: client.await.map_err(failed)? })
    }

    fn asking(&self, what: impl Into<String>) -> impl FnOnce(Error) -> RemoteMachineError {
        let (remote, what) = (self.hosting.remote.clone(), what.into());
        move |source| RemoteMachineError::Ask { remote, what, source: Box::new(source) }
    }

    fn refused(&self, why: String) -> RemoteMachineError {
        RemoteMachineError::Refused { remote: self.hosting.remote.clone(), why }
    }

    fn owns(&self, config: &Config, itself: &str) -> bool {
        config.get(OWNER) == Some(&self.hosting.owner)
            && config.get(ITSELF).is_some_and(|name| name == itself)
    }

    async fn run(&self, request: &Request, what: impl Into<String>) -> Result<()> {
        self.client.run(request, PATIENCE).await.map(drop).map_err(self.asking(what))
    }

    /// Runs a request that needs every member, as those about networks do.
    async fn run_on_all(&self, request: &Request, what: String) -> Result<()> {
        match self.client.run(request, PATIENCE).await {
            Ok(_) => Ok(()),
            Err(e) => Err(self.explained(e, what).await),
        }
    }

    /// The engine's words for a member that is away do not name it.
    async fn explained(&self, error: Error, what: String) -> RemoteMachineError {
        let members = self.members().await.unwrap_or_default();
        match members.iter().find(|member| member.status == "Offline") {
            Some(away) => self.refused(format!(
                "cannot {what} while member {} is offline: start it, or remove it from its cluster ({})",
                away.server_name,
                chain(&error)
            )),
            None => self.asking(what)(error),
        }
    }

    /// Makes a machine's instance anew, and starts it. May be dropped at any moment.
    pub(super) async fn launch(&self, spec: &MachineSpec, network: &HostNetworkSpec) -> Result<()> {
        let name = objects::instance_name(spec);
        if self.instance(&name).await?.is_some_and(|there| !self.owns(&there.config, &name)) {
            return Err(
                self.refused(format!("instance {name} is not this cluster's: give the cluster another name"))
            );
        }
        // Machines take turns: what they share is made once, and each is placed where the others are known.
        let turn = self.turn().await?;
        let members = self.members().await?;
        self.make_networks(network, &members).await?;
        let fingerprint = self.make_image(spec).await?;
        let (pool, unwanted) = self.profile().await?;
        // That of a supervisor that was killed.
        self.remove_instance(&name, Duration::from_secs(spec.stop_timeout_s.into())).await?;
        let names = spec.disks.iter().map(|disk| volume_name(&name, disk)).collect::<Result<Vec<_>>>()?;
        let new = NewInstance {
            source: InstanceSource::Fingerprint(fingerprint),
            ..objects::instance(spec, self.hosting, &pool, &unwanted, &names)
        };
        let volumes = self.volumes(&pool).await?;
        let kept = volumes.iter().find(|volume| names.contains(&volume.name) && is_bound(volume));
        let member = match kept {
            _ if members.is_empty() => None,
            Some(volume) => Some(volume.location.clone()),
            None => Some(self.place(&new).await?),
        };
        let member = member.as_deref();
        for (disk, volume) in spec.disks.iter().zip(&names) {
            if !volumes.iter().any(|there| there.name == *volume) {
                let config = objects::volume(spec, self.hosting, &format!("{pool}/{volume}"), disk.size);
                let make = storage::create_volume(&pool, PROJECT, volume, "filesystem", &config, member);
                self.run(&make, format!("make volume {volume}")).await?;
            }
        }
        note(format!("instance {name} is made on {}", member.unwrap_or(self.hosting.remote.as_str())));
        let is_listed = async {
            while self.client.instance(PROJECT, &name).await.is_err() {
                sleep(LOOK).await;
            }
            // Unpacking takes long, and concerns nobody else.
            drop(turn);
            pending().await
        };
        let made = tokio::select! {
            made = self.client.create_instance(PROJECT, member, &new) => made,
            never = is_listed => never,
        };
        made.map_err(self.asking(format!("make instance {name}")))?;
        self.give_spec(spec, &name, self.routers(spec, network, member).await?).await?;
        let started = self.client.set_instance_state(PROJECT, &name, StateAction::Start, PATIENCE).await;
        started.map_err(self.asking(format!("start instance {name}")))
    }

    async fn turn(&self) -> Result<Lock> {
        let path = self.hosting.network.join("remote.lock");
        loop {
            match Lock::take(&path, Duration::ZERO).at("lock", &path)? {
                Some(lock) => return Ok(lock),
                None => sleep(LOOK).await,
            }
        }
    }

    async fn instance(&self, name: &str) -> Result<Option<Instance>> {
        match self.client.instance(PROJECT, name).await {
            Ok(found) => Ok(Some(found.value)),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(self.explained(e, format!("look at instance {name}")).await),
        }
    }

    /// None of a server that is in no cluster.
    async fn members(&self) -> Result<Vec<Member>> {
        let members = async {
            match self.client.server_info().await?.environment.server_clustered {
                true => self.client.members().await,
                false => Ok(Vec::new()),
            }
        };
        members.await.map_err(self.asking("list members"))
    }

    async fn networks(&self) -> Result<Vec<Network>> {
        self.client.networks(PROJECT).await.map_err(self.asking("list networks"))
    }

    /// The cluster's own.
    async fn volumes(&self, pool: &str) -> Result<Vec<Volume>> {
        let all =
            self.client.volumes(pool, Scope::Project(PROJECT)).await.map_err(self.asking("list volumes"))?;
        Ok(all
            .into_iter()
            .filter(|volume| {
                volume.kind == "custom" && self.owns(&volume.config, &format!("{pool}/{}", volume.name))
            })
            .collect())
    }

    /// The pool of the usual profile's root disk, and the names of all its devices.
    async fn profile(&self) -> Result<(String, Vec<String>)> {
        let profile =
            self.client.profile(PROJECT, "default").await.map_err(self.asking("read its profile"))?;
        let is_root = |device: &&Config| device.get("path").is_some_and(|path| path == "/");
        let pool = profile.value.devices.values().find(is_root).and_then(|root| root.get("pool")).cloned();
        let pool = pool.ok_or_else(|| {
            self.refused("the profile `default` has no root disk, which would name the pool".into())
        })?;
        Ok((pool, profile.value.devices.into_keys().collect()))
    }

    /// The prefixes that members use apart from one network: in other networks, on the interfaces of the one that answers, and for
    /// each other.
    async fn taken(&self, networks: &[Network], members: &[Member], but: &str) -> Vec<(IpNet, String)> {
        let mut taken = Vec::new();
        for network in networks.iter().filter(|network| network.name != but) {
            let mut prefixes: Vec<IpNet> = objects::prefixes(network).collect();
            if !network.managed
                && let Ok(state) = self.client.network_state(PROJECT, &network.name, None).await
            {
                let global = state.addresses.iter().filter(|one| one.scope == "global");
                prefixes.extend(
                    global.filter_map(|one| format!("{}/{}", one.address, one.netmask).parse::<IpNet>().ok()),
                );
            }
            let whose = match network.description.as_str() {
                "" => format!("its network {}", network.name),
                description => format!("its network {} ({description})", network.name),
            };
            taken.extend(prefixes.into_iter().map(|prefix| (prefix, whose.clone())));
        }
        for member in members {
            let address = member.url.trim_start_matches("https://").parse::<SocketAddr>();
            taken.extend(
                address.map(|address| (address.ip().into(), format!("its member {}", member.server_name))),
            );
        }
        taken
    }

    async fn make_networks(&self, network: &HostNetworkSpec, members: &[Member]) -> Result<()> {
        let there = self.networks().await?;
        for bridge in &network.bridges {
            let name = objects::network_name(self.hosting, &bridge.name);
            let config =
                objects::network(self.hosting, network.cluster.as_str(), bridge, !members.is_empty());
            let what = || format!("make network {name} for {}", bridge.name);
            let old = there.iter().find(|other| other.name == name);
            let whole = old.filter(|old| old.status == "Created");
            let has = |key: &str| whole.and_then(|old| old.config.get(key)).map_or("", |value| value.trim());
            let changed: Vec<&String> = config.keys().filter(|key| has(key) != config[*key].trim()).collect();
            let patch = networks::patch(PROJECT, &name, &config);
            match changed[..] {
                [] => continue,
                // Any member that is away makes it fail. The node does without the names of new ones, until the next start.
                [only] if only == "raw.dnsmasq" => {
                    self.run(&patch, "name all nodes").await.unwrap_or_else(|e| note(chain(&e)));
                    continue;
                }
                _ => {}
            }
            if let Some(why) = objects::clash(bridge, &self.taken(&there, members, &name).await) {
                return Err(self.refused(why));
            }
            if whole.is_some() {
                self.run_on_all(&patch, what()).await?;
                continue;
            }
            if old.is_some() {
                self.run_on_all(&networks::delete(PROJECT, &name), what()).await?;
            }
            // Incus 7 refuses a description for a single member.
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

    /// Returns its fingerprint. Members fetch it from each other.
    async fn make_image(&self, spec: &MachineSpec) -> Result<String> {
        let alias = image::alias(spec, self.hosting);
        if let Some(there) = self.aliases().await?.into_iter().find(|one| one.name == alias) {
            return Ok(there.target);
        }
        note("the image is packed and uploaded");
        // Where the next turn finds what a killed one left.
        let dir = self.hosting.network.join("image");
        clear(&dir)?;
        stead_files::private_dir(&dir).at("make", &dir)?;
        let uploaded = async {
            let [metadata, root] = image::pack(spec, &alias, &dir).await?;
            let fingerprint = image_fingerprint([&*metadata, &*root].into_iter()).await;
            let fingerprint = fingerprint.map_err(self.asking("read the image"))?;
            // Until it has its alias, nothing there says whose it is.
            let mut noted = self.noted_images()?;
            noted.insert(fingerprint.clone());
            let file = self.hosting.network.join(IMAGES);
            stead_files::write_json(&file, &Plain(noted), Durability::Durable).at("write", &file)?;
            let uploaded = async {
                self.client.upload_image(PROJECT, &metadata, Some(&root)).await?;
                self.client.set_image_alias(PROJECT, &alias, &fingerprint).await
            };
            uploaded.await.map_err(self.asking("upload the image")).map(|()| fingerprint)
        };
        let uploaded = uploaded.await;
        clear(&dir)?;
        uploaded
    }

    /// Those of the cluster's own images.
    async fn aliases(&self) -> Result<Vec<ImageAlias>> {
        let all = self.client.image_aliases(PROJECT).await.map_err(self.asking("list images"))?;
        Ok(all.into_iter().filter(|alias| alias.name.starts_with(&image::prefix(self.hosting))).collect())
    }

    /// Fingerprints of all images that were ever sent.
    fn noted_images(&self) -> Result<BTreeSet<String>> {
        let file = self.hosting.network.join(IMAGES);
        Ok(stead_files::read_json::<Plain<_>>(&file).at("read", &file)?.unwrap_or_default().0)
    }

    /// The bridges of an instance's own member. Those of all members have the same addresses, and since Incus 6.0.5 not the same
    /// hardware addresses: a node would take whichever it has heard last.
    async fn routers(
        &self,
        spec: &MachineSpec,
        network: &HostNetworkSpec,
        member: Option<&str>,
    ) -> Result<Vec<Neighbour>> {
        let mut all = Vec::new();
        for nic in &spec.nics {
            let name = objects::network_name(self.hosting, &nic.bridge);
            let state = self.client.network_state(PROJECT, &name, member).await;
            let Ok(mac) = state.map_err(self.asking(format!("look at network {name}")))?.hwaddr.parse()
            else {
                continue;
            };
            let addresses =
                network.bridges.iter().filter(|one| one.name == nic.bridge).flat_map(|one| &one.addresses);
            all.extend(addresses.map(|own| Neighbour {
                interface: nic.name.clone(),
                address: own.addr(),
                mac,
            }));
        }
        Ok(all)
    }

    /// The member that Stead's placement chooses.
    async fn place(&self, new: &NewInstance) -> Result<String> {
        let (memory, names) = (&self.hosting.fleet, [new.name.clone()]);
        let asked = Asked {
            kind: InstanceKind::Container,
            architecture: Some(std::env::consts::ARCH.to_owned()),
            project: PROJECT.to_owned(),
            profiles: Vec::new(),
            config: new.config.clone(),
            devices: new.devices.clone(),
            cluster_group: None,
        };
        let asking = Asking { memory: Some(memory), tell: &|who| note(who) };
        let facts = facts::gather(&self.client, asking).await.map_err(|e| self.refused(chain(&e)))?;
        let placed =
            newcomers::place(&self.client, facts, &Policy::default(), &names, &asked, memory, &NoShell).await;
        let placement = placed.map_err(|e| self.refused(chain(&e)))?;
        placement.placed.first().map(|placed| placed.member.0.clone()).ok_or_else(|| {
            let why: Vec<&str> = placement.refused.iter().map(|refused| refused.why.as_str()).collect();
            self.refused(format!("no member takes instance {}: {}", new.name, why.join("; ")))
        })
    }

    /// The node's spec has its keys: it is a file that only root reads.
    async fn give_spec(&self, spec: &MachineSpec, name: &str, routers: Vec<Neighbour>) -> Result<()> {
        let boot = stead_files::to_json(&objects::boot(spec, routers))
            .at("write", Path::new(NamespaceBoot::IN_INSTANCE))?;
        for (path, source) in [
            (format!("{SPEC_DIR}/node.json"), Source::File(spec.spec_dir.join("node.json"))),
            (NamespaceBoot::IN_INSTANCE.to_owned(), Source::Bytes(boot.into())),
        ] {
            let private = Attributes { uid: Some(0), gid: Some(0), mode: Some(0o600) };
            let written = self.client.write_file(PROJECT, name, &path, &NewFile::File(source), private).await;
            written.map_err(self.asking(format!("write {path} in instance {name}")))?;
        }
        Ok(())
    }

    /// Kills and deletes those of these instances that are the cluster's own.
    pub(super) async fn remove_instances(&self, names: &[String]) -> Result<()> {
        join_all(names.iter().map(|name| self.remove_instance(name, Duration::ZERO)))
            .await
            .into_iter()
            .collect()
    }

    /// If it runs, it has `grace` to shut down.
    async fn remove_instance(&self, name: &str, grace: Duration) -> Result<()> {
        let mut tries = 0;
        loop {
            let Some(there) = self.instance(name).await?.filter(|there| self.owns(&there.config, name))
            else {
                return Ok(());
            };
            let member = self.client.member(&there.location).await;
            if member.is_ok_and(|member| member.value.status == "Offline") {
                return Err(self.refused(format!(
                    "instance {name} is on member {}, which is offline: start that member, or remove it from its cluster",
                    there.location
                )));
            }
            if there.status != "Stopped" {
                let (how, limit) = if tries == 0 && !grace.is_zero() {
                    (StateAction::Stop, grace)
                } else {
                    (StateAction::Kill, PATIENCE)
                };
                // What counts is whether it can be deleted.
                let _ = self.client.set_instance_state(PROJECT, name, how, limit).await;
            }
            tries += 1;
            match self.client.delete_instance(PROJECT, name).await {
                Ok(()) => return Ok(()),
                Err(e) if tries == TRIES => return Err(self.asking(format!("delete instance {name}"))(e)),
                Err(_) => sleep(LOOK * 10).await,
            }
        }
    }

    /// Deletes the volumes of the nodes that are `meant`.
    pub(super) async fn remove_volumes(&self, meant: impl Fn(&str) -> bool) -> Result<()> {
        let pools = self.client.storage_pools().await.map_err(self.asking("list pools"))?;
        for pool in pools.iter().filter(|pool| pool.status == "Created") {
            let volumes = self.volumes(&pool.name).await?;
            for volume in
                volumes.iter().filter(|volume| volume.config.get(NODE).is_some_and(|node| meant(node)))
            {
                let member = is_bound(volume).then_some(volume.location.as_str());
                let delete = storage::delete_volume(&pool.name, PROJECT, "custom", &volume.name, member);
                self.run(&delete, format!("delete volume {}", volume.name)).await?;
            }
        }
        Ok(())
    }

    /// Removes all that the cluster has there, also of machines that this host has forgotten.
    pub(super) async fn remove_all(&self, machines: &[&MachineSpec]) -> Result<()> {
        let instances = self.client.instances().await.map_err(self.asking("list instances"))?;
        let own =
            instances.into_iter().filter(|one| one.project == PROJECT && self.owns(&one.config, &one.name));
        self.remove_instances(&own.map(|one| one.name).collect::<Vec<_>>()).await?;
        self.remove_volumes(|_| true).await?;
        // One that was never finished has no mark yet.
        let nics = machines.iter().flat_map(|machine| &machine.nics);
        let names: Vec<String> = nics.map(|nic| objects::network_name(self.hosting, &nic.bridge)).collect();
        for Network { name, config, used_by, .. } in self.networks().await? {
            if config.get(OWNER) == Some(&self.hosting.owner) || names.contains(&name) {
                if !used_by.is_empty() {
                    return Err(self.refused(format!(
                        "network {name} is used by {}: delete that, or take its interface away, and try again",
                        used_by.join(", ").replace("/1.0/", "")
                    )));
                }
                self.run_on_all(&networks::delete(PROJECT, &name), format!("delete network {name}")).await?;
            }
        }
        let noted = self.noted_images()?;
        for image in self.client.images(PROJECT).await.map_err(self.asking("list images"))? {
            if noted.contains(&image.fingerprint) {
                let deleted = self.client.delete_image(PROJECT, &image.fingerprint).await;
                deleted.map_err(self.asking(format!("delete image {}", image.fingerprint)))?;
            }
        }
        Ok(())
    }
}

/// Whether a volume is on one member only.
fn is_bound(volume: &Volume) -> bool {
    !volume.location.is_empty() && volume.location != "none"
}

/// The name of a disk's volume, which is noted where other backends have the disk: a node whose disks are put aside gets new ones.
fn volume_name(instance: &str, disk: &MachineDisk) -> Result<String> {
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
