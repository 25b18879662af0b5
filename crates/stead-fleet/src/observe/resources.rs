//! Collects the volumes, interfaces and projects that instances depend on, and finds the members that lack them.
//!
//! The planner and the preflight check of a move share these constraints. Capacity is left to `stead-placement`.

use crate::instance::{id_of, project_of, project_or_default, units};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use stead_core::instance::{EVACUATE, UNPROTECTED_MOVE, is_true};
use stead_incus::{
    Client, Error, Feature, Scope,
    mobility::{MoveRules, is_dependent},
    requests,
    types::{Devices, Instance, Member, Network, Project, StoragePool, Volume},
};
use stead_instance::{mover::Arrival, protection::Storage, unit};
use stead_placement::snapshot::{Constraint, MemberName, PoolName};

/// Number of requests in flight.
const CONCURRENCY: usize = 8;

/// The volumes of one storage pool.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    /// Lookup keys: (is an instance volume, member, project, name without the snapshot suffix).
    index: HashSet<(bool, String, String, String)>,
    /// The member, project and full name of each volume of an instance or of its snapshots.
    of_instances: HashSet<[String; 3]>,
    /// The custom volumes, by member, project and name.
    custom: HashMap<[String; 3], Volume>,
}

impl Volumes {
    pub fn new(all: Vec<Volume>) -> Self {
        let key = |v: &Volume| {
            let is_instance = is_instance_volume(v);
            (is_instance || v.kind == "custom").then(|| {
                (
                    is_instance,
                    v.location.clone(),
                    project_or_default(&v.project).to_owned(),
                    base(&v.name).to_owned(),
                )
            })
        };
        let record =
            |v: &Volume| [v.location.clone(), project_or_default(&v.project).to_owned(), v.name.clone()];
        Self {
            custom: all.iter().filter(|v| v.kind == "custom").map(|v| (record(v), v.clone())).collect(),
            index: all.iter().filter_map(key).collect(),
            of_instances: all.iter().filter(|v| is_instance_volume(v)).map(record).collect(),
        }
    }

    /// Returns whether an instance's volume, and that of each snapshot that it lists, has a record on its member. The
    /// engines neither move nor start an instance otherwise.
    pub fn has_records_of(&self, instance: &Instance) -> bool {
        let snapshots = instance
            .snapshots
            .iter()
            .flatten()
            .map(|snapshot| format!("{}/{}", instance.name, snapshot.name));
        let project = project_or_default(&instance.project);
        let mut names = snapshots.chain([instance.name.clone()]);
        names.all(|name| self.of_instances.contains(&[instance.location.clone(), project.to_owned(), name]))
    }

    fn has(&self, is_instance: bool, member: &str, project: &str, name: &str) -> bool {
        self.index.contains(&(is_instance, member.to_owned(), project.to_owned(), name.to_owned()))
    }
}

/// The storage, networks and projects of a cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterResources {
    pub pools: Vec<StoragePool>,
    /// The volumes of each member-local pool, by pool name.
    pub volumes: BTreeMap<String, Volumes>,
    /// The networks of all projects.
    pub networks: Vec<Network>,
    pub projects: Vec<Project>,
    /// (member, interface) pairs in which an instance's NIC uses the interface as its `parent`, but the member does not
    /// have that interface.
    pub missing_parents: BTreeSet<(String, String)>,
    /// Decides which instances can leave their members, and which pools are shared.
    pub rules: MoveRules,
}

impl ClusterResources {
    /// Collects the resources that `instances` need on `members`, which must be online.
    pub async fn gather(client: &Client, members: &[&str], instances: &[&Instance]) -> Result<Self, Error> {
        let (pools, projects) = tokio::try_join!(client.storage_pools(), client.projects())?;
        let networks = networks_of(client, &projects).await?;
        let rules = MoveRules::fetch(client, &pools, &networks).await?;
        let mut volumes = BTreeMap::new();
        for pool in pools.iter().filter(|p| !rules.is_shared(&p.name)) {
            volumes.insert(pool.name.clone(), Volumes::new(client.all_volumes(&pool.name, &projects).await?));
        }
        let parents: BTreeSet<&str> = instances.iter().flat_map(|i| parents(&i.expanded_devices)).collect();
        let mut without_parent = BTreeSet::new();
        if !parents.is_empty() && client.has(Feature::NetworkState).await? {
            let pairs = members.iter().flat_map(|m| parents.iter().map(move |p| (*m, *p)));
            let found: Vec<Option<(String, String)>> = stream::iter(pairs)
                .map(|(member, parent)| async move {
                    match client.network_state("default", parent, Some(member)).await {
                        Err(e) if e.is_not_found() => Ok(Some((member.to_owned(), parent.to_owned()))),
                        // Some interface types report no state, so other API errors do not exclude the member.
                        Ok(_) | Err(Error::Api { .. } | Error::Shape { .. }) => Ok(None),
                        Err(e) => Err(e),
                    }
                })
                .buffered(CONCURRENCY)
                .try_collect()
                .await?;
            without_parent = found.into_iter().flatten().collect();
        }
        Ok(Self { pools, volumes, networks, projects, missing_parents: without_parent, rules })
    }

    /// Returns whether all members can access the pool.
    pub fn is_shared(&self, pool: &str) -> bool {
        self.rules.is_shared(pool)
    }

    /// Returns the parts that decide how a move is protected.
    pub fn storage(&self) -> Storage {
        let shared = self.pools.iter().map(|pool| pool.name.clone()).filter(|pool| self.is_shared(pool));
        Storage {
            pools: self.pools.clone(),
            shared: shared.collect(),
            networks: self.networks.clone(),
            projects: self.projects.clone(),
        }
    }

    /// Returns whether an instance asks for the engine's refresh migration, and its pools support it.
    ///
    /// As in the engine's own evacuation, it is never the default. It kills a container that is slow to shut down, and
    /// deletes the original before the copy has started (`migrateInstanceNearLive` in Incus).
    pub fn uses_refresh(&self, instance: &Instance) -> bool {
        instance.setting(EVACUATE) == Some("refresh-migrate")
            && (is_true(instance.setting(UNPROTECTED_MOVE))
                || instance.root_pool().is_some_and(|pool| self.is_shared(pool)))
            && self.rules.pool_supports_refresh(instance, &self.pools)
    }

    /// Returns the constraint that prevents moving `instance` to `member`, if there is one.
    pub fn constraint(&self, instance: &Instance, member: &Member) -> Option<Constraint> {
        let name = member.server_name.as_str();
        let project = project_of(instance);
        if self.projects.iter().any(|p| p.name == project && p.excludes(member)) {
            return Some(Constraint::Project(project.to_owned()));
        }
        // A new instance has no member yet, and must be created beside its volumes.
        let moving = if instance.location.is_empty() { BTreeSet::new() } else { self.own_volumes(instance) };
        for (pool, source) in disks(&instance.expanded_devices) {
            let Some(volumes) = self.volumes.get(pool) else { continue };
            match source.map(base) {
                Some(volume) if moving.contains(&(pool, volume)) => {
                    // A move deletes the copy that an earlier attempt has left.
                    let is_own =
                        |there: &Volume| Arrival::of(there).is_some_and(|a| a.instance == id_of(instance));
                    if self.custom_volume(project, name, pool, volume).is_some_and(|there| !is_own(there)) {
                        return Some(Constraint::VolumeTaken { pool: pool.into(), name: volume.to_owned() });
                    }
                }
                Some(volume) if !volumes.has(false, name, self.volume_project(project), volume) => {
                    return Some(Constraint::Volume {
                        pool: PoolName(pool.to_owned()),
                        name: volume.to_owned(),
                    });
                }
                None if volumes.has(true, name, project, &instance.name) => {
                    return Some(Constraint::LeftOver(PoolName(pool.to_owned())));
                }
                _ => {}
            }
        }
        parents(&instance.expanded_devices)
            .find(|parent| self.missing_parents.contains(&(name.to_owned(), (*parent).to_owned())))
            .map(|parent| Constraint::Parent(parent.to_owned()))
    }

    /// Returns, for each member that cannot accept `instance`, the constraint that rules the member out.
    pub fn constraints(&self, instance: &Instance, members: &[&Member]) -> BTreeMap<MemberName, Constraint> {
        let others = members.iter().filter(|m| m.server_name != instance.location);
        others
            .filter_map(|m| Some((MemberName(m.server_name.clone()), self.constraint(instance, m)?)))
            .collect()
    }

    /// Returns the size in bytes of a custom volume that `instance` mounts from a local pool, if the volume has one.
    pub fn volume_size(&self, instance: &Instance, pool: &str, source: &str) -> Option<u64> {
        let volume = self.custom_volume(project_of(instance), &instance.location, pool, base(source))?;
        units::bytes(volume.config.get("size")?)
    }

    /// Returns the custom volume that an instance of `project` on `member` finds in a local pool.
    pub fn custom_volume(&self, project: &str, member: &str, pool: &str, name: &str) -> Option<&Volume> {
        self.volumes.get(pool)?.custom.get(&[member, self.volume_project(project), name].map(str::to_owned))
    }

    /// Lists the custom volumes of local pools, without snapshots, each with its pool.
    pub fn custom_volumes(&self) -> impl Iterator<Item = (&str, &Volume)> {
        let all =
            self.volumes.iter().flat_map(|(pool, all)| all.custom.values().map(move |v| (pool.as_str(), v)));
        all.filter(|(_, volume)| !volume.name.contains('/'))
    }

    /// Returns the pool and name of each custom volume that moves with `instance`.
    pub fn own_volumes<'a>(&self, instance: &'a Instance) -> BTreeSet<(&'a str, &'a str)> {
        instance.own_volumes(|pool| self.is_shared(pool))
    }

    /// Returns what ties an instance or one of its volumes to its member.
    pub fn tie(&self, instance: &Instance) -> Option<String> {
        let of_volume = |(pool, name)| {
            unit::tie(instance, self.custom_volume(project_of(instance), &instance.location, pool, name)?)
        };
        let blocker = self.rules.blocker_besides_volumes(instance).map(|blocker| blocker.to_string());
        blocker.or_else(|| self.own_volumes(instance).into_iter().find_map(of_volume))
    }

    /// Returns the project that stores the custom volumes of `project`.
    fn volume_project<'a>(&self, project: &'a str) -> &'a str {
        let own = self.projects.iter().any(|p| p.name == project && p.is("features.storage.volumes"));
        if own { project } else { "default" }
    }
}

async fn networks_of(client: &Client, projects: &[Project]) -> Result<Vec<Network>, Error> {
    if client.has(Feature::NetworksAllProjects).await? {
        return client.list(&requests::networks::list(Scope::AllProjects)).await;
    }
    let mut all = Vec::new();
    for project in projects {
        // A project without its own networks lists the networks of the default project. The duplicates are harmless.
        all.extend(client.networks(&project.name).await?);
    }
    Ok(all)
}

fn is_instance_volume(volume: &Volume) -> bool {
    matches!(volume.kind.as_str(), "container" | "virtual-machine")
}

/// Strips the snapshot suffix from a volume name.
fn base(name: &str) -> &str {
    name.split('/').next().unwrap_or(name)
}

/// Lists the disks in storage pools as (pool, custom volume), with `None` for the root disk. Dependent volumes are
/// skipped because they move with the instance.
fn disks(devices: &Devices) -> impl Iterator<Item = (&str, Option<&str>)> {
    devices.values().filter(|d| d.get("type").is_some_and(|t| t == "disk") && !is_dependent(d)).filter_map(
        |d| {
            let pool = d.get("pool").map(String::as_str).filter(|p| !p.is_empty())?;
            Some((pool, d.get("source").map(String::as_str).filter(|s| !s.is_empty())))
        },
    )
}

/// Lists the host interfaces that the NIC devices name in their `parent` setting.
fn parents(devices: &Devices) -> impl Iterator<Item = &str> {
    devices
        .values()
        .filter(|d| d.get("type").is_some_and(|t| t == "nic") && d.contains_key("nictype"))
        .filter_map(|d| d.get("parent").map(String::as_str).filter(|p| !p.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::types::Config;

    fn map(pairs: &[(&str, &str)]) -> Config {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }
    fn volume(kind: &str, name: &str, location: &str) -> Volume {
        Volume {
            kind: kind.into(),
            name: name.into(),
            location: location.into(),
            project: "p".into(),
            ..Volume::default()
        }
    }
    fn member(name: &str, groups: &[&str]) -> Member {
        let groups = groups.iter().map(|g| (*g).to_owned()).collect();
        Member { server_name: name.into(), groups, ..Member::default() }
    }
    fn instance(devices: &[&[(&str, &str)]]) -> Instance {
        let devices = devices.iter().enumerate().map(|(n, d)| (format!("d{n}"), map(d)));
        Instance {
            name: "c1".into(),
            project: "p".into(),
            location: "a".into(),
            expanded_devices: devices.collect(),
            ..Instance::default()
        }
    }
    const ROOT: &[(&str, &str)] = &[("type", "disk"), ("path", "/"), ("pool", "local")];

    fn resources(volumes: Vec<Volume>, project: &[(&str, &str)]) -> ClusterResources {
        let project = &[project, &[("features.storage.volumes", "Yes")]].concat();
        ClusterResources {
            volumes: BTreeMap::from([("local".into(), Volumes::new(volumes))]),
            projects: vec![Project { name: "p".into(), config: map(project), ..Project::default() }],
            missing_parents: BTreeSet::from([("b".into(), "br7".into())]),
            ..ClusterResources::default()
        }
    }

    #[test]
    fn missing_resources_exclude_members() {
        let (a, b) = (member("a", &["default"]), member("b", &["default", "east"]));
        let data: &[(&str, &str)] =
            &[("type", "disk"), ("path", "/srv"), ("pool", "local"), ("source", "data/snap")];
        let with_data = Instance { location: String::new(), ..instance(&[ROOT, data]) };
        let lacking = resources(vec![volume("container", "c1", "a"), volume("custom", "data", "a")], &[]);
        let want = Constraint::Volume { pool: PoolName("local".into()), name: "data".into() };
        assert_eq!(lacking.constraint(&with_data, &b), Some(want.clone()));
        // A volume with the same name in another project does not count.
        let mut other_project = volume("custom", "data", "b");
        other_project.project = "other".into();
        assert_eq!(resources(vec![other_project], &[]).constraint(&with_data, &b), Some(want));
        let has = resources(vec![volume("custom", "data", "b")], &[]);
        assert_eq!(has.constraint(&with_data, &b), None);
        // An existing instance takes its volume along.
        let taken = Constraint::VolumeTaken { pool: "local".into(), name: "data".into() };
        assert_eq!([&lacking, &has].map(|r| r.constraint(&instance(&[ROOT, data]), &b)), [None, Some(taken)]);

        let nic: &[(&str, &str)] = &[("type", "nic"), ("nictype", "macvlan"), ("parent", "br7")];
        assert_eq!(has.constraint(&instance(&[ROOT, nic]), &b), Some(Constraint::Parent("br7".into())));
        assert_eq!(has.constraint(&instance(&[ROOT, nic]), &a), None);
        let managed: &[(&str, &str)] = &[("type", "nic"), ("network", "br7")];
        assert_eq!(has.constraint(&instance(&[ROOT, managed]), &b), None);

        let east = [("restricted", "true"), ("restricted.cluster.groups", "east, west")];
        assert_eq!(
            resources(vec![], &east).constraint(&instance(&[ROOT]), &a),
            Some(Constraint::Project("p".into()))
        );
        assert_eq!(resources(vec![], &east).constraint(&instance(&[ROOT]), &b), None);
        assert_eq!(resources(vec![], &east[1..]).constraint(&instance(&[ROOT]), &a), None);
    }

    #[test]
    fn volume_on_a_second_member_is_a_leftover() {
        let (b, c) = (member("b", &[]), member("c", &[]));
        let i = instance(&[ROOT]);
        let g = resources(
            vec![
                volume("container", "c1", "a"),
                volume("container", "c1", "b"),
                volume("container", "c1/s", "c"),
                volume("custom", "c1", "d"),
            ],
            &[],
        );
        let left = Some(Constraint::LeftOver(PoolName("local".into())));
        assert_eq!((g.constraint(&i, &b), g.constraint(&i, &c)), (left.clone(), left));
        assert_eq!(g.constraint(&i, &member("d", &[])), None);
    }
}
