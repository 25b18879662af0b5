//! Finds the volumes that interrupted moves have left in the database or on disk, and the instances that have none.

use super::{
    Command, VolumeError, VolumePath, Volumes,
    path::{has_directories, pool_dir},
};
use crate::{
    copy_names as names,
    engine_commands::{sql_command, sql_string},
    id_from_host_name, id_of, project_or_default,
    shell::quote,
    temporary::LXD_MOVE_PREFIX,
};
use futures_util::{StreamExt, stream};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use stead_core::{
    engine_names::{InstanceId, MemberName, PoolName},
    instance::DIVERGED,
};
use stead_incus::{
    Dialect, Scope,
    requests::instances::Detail,
    types::{Instance, StoragePool, Volume},
};

/// How many members are searched at once.
const CONCURRENCY: usize = 16;

/// Lists the pool `$1`, if it is mounted: its type of filesystem, its volumes, and the volumes that have snapshots.
const LIST: &str = r#"[ -d "$1/containers" ] || exit 0
printf 'filesystem %s\000' "$(stat -f -c %T "$1")"
for base in "$1" "$1"/stead-kept/*; do for kind in containers virtual-machines; do
  for path in "$base/$kind"/* "$base/$kind"/.stead-left-*; do
    [ ! -e "$path" ] || printf 'volume %s\000' "$path"
  done
  for path in "$base/$kind-snapshots"/*; do for snapshot in "$path"/* "$path"/.[!.]* "$path"/..?*; do
    if [ -e "$snapshot" ]; then printf 'snapshots %s\000' "$base/$kind/${path##*/}"; break; fi
  done; done
done; done"#;
/// Prefixes of the filesystems on which a `dir` pool may show the volumes of other members.
const NETWORK_FILESYSTEMS: [&str; 8] = ["nfs", "ceph", "cifs", "smb", "fuse", "gfs", "ocfs", "lustre"];

/// A volume with an instance's data that the instance does not use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leftover {
    pub instance: InstanceId,
    /// The member that has the volume.
    pub member: MemberName,
    /// The volume's path on the member, which may not exist.
    pub path: VolumePath,
    pub pool: PoolName,
    /// The pool's storage driver.
    pub driver: String,
    /// Whether the volume has a record in the database.
    pub recorded: bool,
    /// The member that hosts the instance, or `None` if the instance no longer exists.
    pub home: Option<MemberName>,
}

impl Leftover {
    /// Returns `MEMBER:PATH`, by which users name the volume.
    pub fn name(&self) -> String {
        format!("{}:{}", self.member, self.path)
    }

    /// Says what the volume is and where, but not on which member.
    pub fn describe(&self) -> String {
        let Self { instance, path, .. } = self;
        match path.is_safety_copy() {
            true => format!("a safety copy of {instance} from before a move, in {path}"),
            false => format!("a leftover volume of {instance}, in {path}"),
        }
    }

    pub fn can_be_put_back(&self) -> bool {
        self.home.is_some() && has_directories(&self.driver) && !self.path.is_scratch()
    }

    /// Returns the commands that remove the volume when run on its member: first from disk, if the driver stores
    /// volumes as directories, then from the database.
    pub fn removal_commands(&self, dialect: Dialect) -> Vec<Command> {
        let volume = self.path.to_string();
        let snapshots = self.path.snapshots();
        let mut commands = Vec::new();
        if self.driver == "btrfs" {
            let subvolumes = ["find", &snapshots, &volume, "-depth", "-type", "d", "-inum", "256"];
            let delete = ["-exec", "btrfs", "subvolume", "delete", "{}", ";"];
            commands.push(Command::new(&[&subvolumes[..], &delete].concat()));
        }
        if has_directories(&self.driver) {
            commands.push(Command::new(&["rm", "-rf", "--one-file-system", "--", &snapshots, &volume]));
        }
        if self.recorded {
            commands.push(Command(sql_command(dialect, &self.delete_record())));
        }
        commands
    }

    /// Returns the SQL condition for the record of this instance's volume on `member`.
    pub(super) fn record_on(&self, member: &MemberName) -> String {
        let kind = if self.path.kind == "virtual-machines" { 3 } else { 0 };
        format!(
            "type={kind} AND storage_pool_id=(SELECT id FROM storage_pools WHERE name={}) AND {}",
            sql_string(&self.pool.0),
            self.instance_on(member)
        )
    }

    /// Returns the SQL condition for the instance's row if it is on `member`.
    pub(super) fn instance_on(&self, member: &MemberName) -> String {
        format!(
            "name={} AND project_id=(SELECT id FROM projects WHERE name={}) AND node_id={}",
            sql_string(&self.instance.name),
            sql_string(&self.instance.project),
            member_id(member)
        )
    }

    /// Returns the statement that deletes the volume's record. It checks again that the instance is not on this member.
    pub(super) fn delete_record(&self) -> String {
        format!(
            "DELETE FROM storage_volumes WHERE {} AND NOT EXISTS (SELECT 1 FROM instances WHERE {})",
            self.record_on(&self.member),
            self.instance_on(&self.member)
        )
    }
}

/// Returns the commands that put back or discard the leftover `name`. `flags` select the cluster.
pub fn choices(name: &str, can_be_put_back: bool, flags: &str) -> String {
    let command = |flag: &str| format!("`stead fleet repair {flag} {}{flags}`", quote(name));
    let discard = format!("to delete it with its data, run {}", command("--discard"));
    match can_be_put_back {
        true => format!("to make it the instance's volume, run {}; {discard}", command("--put-back")),
        false => discard,
    }
}

pub(super) fn member_id(member: &MemberName) -> String {
    format!("(SELECT id FROM nodes WHERE name={})", sql_string(&member.0))
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has {}", self.member, self.describe())?;
        match &self.home {
            Some(home) => write!(f, "; the instance is on {home}"),
            None => f.write_str("; the instance no longer exists"),
        }
    }
}

/// The result of searching some members.
#[derive(Debug, Default)]
pub struct Survey {
    /// Sorted so that the engine's own remains come before a safety copy, which may be the evidence for them.
    pub leftovers: Vec<Leftover>,
    /// The instances whose volumes are missing from their members' disks.
    pub missing: BTreeMap<InstanceId, MemberName>,
    /// The members whose disks could not be searched, each with the reason.
    pub unsearched: Vec<(MemberName, VolumeError)>,
    /// The directory below which each searched member has its pools.
    engine_dirs: BTreeMap<MemberName, &'static str>,
    pub(super) instances: Instances,
    /// The local pools, each with the records of its volumes.
    pub(super) pools: Vec<(StoragePool, Vec<Volume>)>,
}

/// The volumes on one member's disk in one pool.
#[derive(Debug, Default)]
struct Listing {
    is_on_network: bool,
    volumes: BTreeSet<VolumePath>,
    /// Includes volumes of which only snapshots remain.
    traces: BTreeSet<VolumePath>,
}

impl Listing {
    /// Returns `None` if the pool is not mounted.
    fn parse(pool_dir: &str, output: &str) -> Option<Self> {
        let entries = || output.split('\0').filter_map(|entry| entry.split_once(' '));
        let (_, filesystem) = entries().find(|(label, _)| *label == "filesystem")?;
        let parse = |(_, path): (&str, &str)| VolumePath::parse(pool_dir, path);
        Some(Self {
            is_on_network: NETWORK_FILESYSTEMS.iter().any(|prefix| filesystem.starts_with(prefix)),
            volumes: entries().filter(|(label, _)| *label == "volume").filter_map(parse).collect(),
            traces: entries().filter_map(parse).collect(),
        })
    }
}

type Instances = BTreeMap<InstanceId, Instance>;

impl Volumes<'_> {
    /// Searches the database, and the disks of `members`, which must be online.
    pub async fn survey(self, members: &[&str]) -> Result<Survey, VolumeError> {
        let client = self.client;
        let (mut pools, listed) = tokio::try_join!(
            client.storage_pools(),
            client.list_instances(Scope::AllProjects, Detail::Settings, None)
        )?;
        let shared = client.shared_pools(&pools).await?;
        pools.retain(|pool| !shared.contains(&pool.name));
        let instances: Instances = listed.into_iter().map(|i| (id_of(&i), i)).collect();

        let search =
            async |member: &&str| (MemberName::from(*member), self.search(member, &pools, &instances).await);
        let searched: Vec<_> = stream::iter(members).map(search).buffered(CONCURRENCY).collect().await;
        let mut survey = Survey::default();
        for (member, result) in searched {
            match result {
                Ok(found) => {
                    survey.leftovers.extend(found.leftovers);
                    survey.missing.extend(found.missing);
                    survey.engine_dirs.extend(found.engine_dirs);
                }
                Err(error) => survey.unsearched.push((member, error)),
            }
        }
        self.add_recorded(&mut survey, &pools, &instances).await?;
        survey.leftovers.sort();
        survey.instances = instances;
        Ok(survey)
    }

    async fn add_recorded(
        self,
        survey: &mut Survey,
        pools: &[StoragePool],
        instances: &Instances,
    ) -> Result<(), VolumeError> {
        let projects = self.client.projects().await?;
        for pool in pools {
            let records = self.client.all_volumes(&pool.name, &projects).await?;
            for volume in &records {
                let project = project_or_default(&volume.project).to_owned();
                let Some(instance) = instances.get(&InstanceId { project, name: volume.name.clone() }) else {
                    continue;
                };
                let is_of_instance = ["container", "virtual-machine"].contains(&volume.kind.as_str());
                if !is_of_instance || volume.location.is_empty() || volume.location == instance.location {
                    continue;
                }
                // An instance's only record is not a leftover, even if it names the wrong member.
                if instance.root_pool() == Some(&pool.name) && !has_record(instance, &records) {
                    continue;
                }
                // An offline member lists its instances without their types.
                let instance = Instance { kind: volume.kind.clone(), ..instance.clone() };
                survey.add(self.client.dialect(), &instance, &volume.location.as_str().into(), pool, true);
            }
            survey.pools.push((pool.clone(), records));
        }
        Ok(())
    }

    async fn search(
        self,
        member: &str,
        pools: &[StoragePool],
        instances: &Instances,
    ) -> Result<Survey, VolumeError> {
        let mut survey = Survey::default();
        for pool in pools.iter().filter(|pool| has_directories(&pool.driver)) {
            let host = self.host(member).await?;
            survey.engine_dirs.insert(host.member.clone(), host.engine_dir);
            let dir = pool_dir(host.engine_dir, &pool.name);
            let output = host.script("list the volumes", LIST, &[&dir]).await?;
            let Some(listing) = Listing::parse(&dir, &output) else { continue };
            let is_missing = |instance: &Instance| {
                let is_here = instance.location == member && instance.root_pool() == Some(&pool.name);
                is_here
                    && !instance.config.contains_key(DIVERGED)
                    && host.place_of(instance).is_some_and(|path| !listing.volumes.contains(&path))
            };
            let missing: Vec<InstanceId> = instances.values().filter(|i| is_missing(i)).map(id_of).collect();
            for path in listing.traces.iter().filter(|path| is_leftover(path, member, &listing, instances)) {
                let instance = owner(path, &missing);
                survey.leftovers.push(Leftover {
                    home: instances.get(&instance).map(|i| i.location.as_str().into()),
                    instance,
                    member: host.member.clone(),
                    path: path.clone(),
                    pool: PoolName(pool.name.clone()),
                    driver: pool.driver.clone(),
                    recorded: false,
                });
            }
            survey.missing.extend(missing.into_iter().map(|id| (id, host.member.clone())));
        }
        Ok(survey)
    }
}

impl Survey {
    /// Returns the members whose disks were searched.
    pub(super) fn searched(&self) -> impl Iterator<Item = &MemberName> {
        self.engine_dirs.keys()
    }

    pub fn is_searched(&self, member: &MemberName) -> bool {
        self.engine_dirs.contains_key(member)
    }

    /// Adds the volume that `instance` would have on another member. The search of the disks may have found it already.
    pub fn add(
        &mut self,
        dialect: Dialect,
        instance: &Instance,
        member: &MemberName,
        pool: &StoragePool,
        recorded: bool,
    ) {
        let engine_dir = self.engine_dirs.get(member).copied().unwrap_or(dialect.facts().directory);
        let Some(path) = VolumePath::of(engine_dir, &pool.name, instance) else { return };
        match self.leftovers.iter_mut().find(|known| known.member == *member && known.path == path) {
            Some(known) => known.recorded |= recorded,
            None => self.leftovers.push(Leftover {
                instance: id_of(instance),
                member: member.clone(),
                path,
                pool: PoolName(pool.name.clone()),
                driver: pool.driver.clone(),
                recorded,
                home: Some(instance.location.as_str().into()),
            }),
        }
    }
}

/// Returns the names of the records of an instance's volume and snapshots on its own member. A snapshot is `NAME/SNAPSHOT`.
pub(super) fn own_records<'a>(
    instance: &'a Instance,
    records: &'a [Volume],
) -> impl Iterator<Item = &'a str> {
    let is_own = |volume: &&Volume| {
        volume.name.split('/').next() == Some(&instance.name)
            && ["container", "virtual-machine"].contains(&volume.kind.as_str())
            && project_or_default(&volume.project) == project_or_default(&instance.project)
            && volume.location == instance.location
    };
    records.iter().filter(is_own).map(|volume| volume.name.as_str())
}

pub(super) fn has_record(instance: &Instance, records: &[Volume]) -> bool {
    own_records(instance, records).any(|name| name == instance.name)
}

/// Returns the instance that a leftover belongs to. If a power cut has undone the rename with which LXD ends a move, the
/// volume has a name that does not show this. It then belongs to the one instance of its project that has no volume.
fn owner(path: &VolumePath, missing: &[InstanceId]) -> InstanceId {
    let named = path.instance();
    let candidates: Vec<&InstanceId> = missing.iter().filter(|id| id.project == named.project).collect();
    match candidates[..] {
        [only] if named.name.starts_with(LXD_MOVE_PREFIX) => only.clone(),
        _ => named,
    }
}

/// A volume of an unknown instance is not a leftover, because the engine's `recover` command can import it.
fn is_leftover(path: &VolumePath, member: &str, listing: &Listing, instances: &Instances) -> bool {
    if !path.is_in_place() {
        return true;
    }
    let named = id_from_host_name(&path.name);
    // A failover has renamed this volume's instance, but not its files yet.
    let is_diverged = instances.iter().any(|(id, instance)| {
        instance.config.contains_key(DIVERGED)
            && instance.location == member
            && id.project == named.project
            && names::parse(&id.name).is_some_and(|(_, of)| of == named.name)
    });
    if is_diverged
        || listing.is_on_network
        || instances.get(&named).is_some_and(|owner| owner.location == member)
    {
        return false;
    }
    instances.contains_key(&path.instance()) || named.name.starts_with(LXD_MOVE_PREFIX)
}
