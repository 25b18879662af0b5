//! Finds the volumes whose records and files do not agree. The engines list such instances as usual, and fail only at
//! the next start, move or restore of a snapshot.

use super::{
    Command, Host, Survey, VolumeError, VolumePath, Volumes,
    leftover::{has_record, own_records},
    path::{has_directories, pool_dir},
};
use crate::{copy_names as names, id_from_host_name, id_of, project_or_default};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use stead_core::engine_names::{InstanceId, MemberName};
use stead_incus::types::{Instance, Volume};

/// How many members are searched at once.
const CONCURRENCY: usize = 16;

/// Lists the volumes, snapshots and custom volumes of the pool `$1`, the containers without files, and the missing links to
/// volumes. Prints nothing unless the pool is mounted. A directory that this user cannot read does not count as empty.
const INSPECT: &str = r#"cd "$1" 2>/dev/null && [ -r containers ] || exit 0
printf 'mounted \000'
for path in custom/* containers-snapshots/*/* containers-snapshots/*/.[!.]* containers-snapshots/*/..?* \
  virtual-machines-snapshots/*/* virtual-machines-snapshots/*/.[!.]* virtual-machines-snapshots/*/..?*; do
  [ ! -e "$path" ] || printf 'directory %s\000' "$path"
done
for path in containers/* virtual-machines/*; do
  [ ! -e "$path/backup.yaml" ] || printf 'volume %s\000' "$path"
  [ ! -e "$path" ] || [ -L "$STEAD_ENGINE_DIR/$path" ] || printf 'unlinked %s\000' "$path"
done
for path in containers/*; do
  [ -x "$path" ] && { [ -r "$path/rootfs" ] || [ ! -e "$path/rootfs" ]; } || continue
  for file in "$path"/rootfs/*; do [ -e "$file" ] || [ -L "$file" ] || printf 'empty %s\000' "$path"; break; done
done"#;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Damage {
    /// The database has no record of the instance's volume on its member.
    NoRecord,
    /// The instance was created from an image, but its root directory is empty.
    NoFiles,
    /// The engine's link to the volume is missing. The command creates it.
    NoLink(Command),
    SnapshotWithoutFiles(String),
    SnapshotWithoutRecord {
        name: String,
        path: String,
    },
    /// The volume belongs to no instance. Stead leaves it alone, because the engine's `recover` can import it.
    NoInstance(VolumePath),
    /// A custom volume has a record, but no directory.
    NoCustomVolume {
        pool: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damaged {
    pub member: MemberName,
    /// The instance, or the project and name of a custom volume.
    pub subject: InstanceId,
    pub damage: Damage,
}

/// The output of [`INSPECT`], as pairs of a label and a path below the pool.
struct Listing<'a>(BTreeSet<(&'a str, &'a str)>);

impl<'a> Listing<'a> {
    fn parse(output: &'a str) -> Self {
        Self(output.split('\0').filter_map(|entry| entry.split_once(' ')).collect())
    }

    fn has(&self, label: &str, path: &str) -> bool {
        self.0.contains(&(label, path))
    }

    fn volumes(&self, pool_dir: &str) -> impl Iterator<Item = VolumePath> {
        let volumes = self.0.iter().filter(|(label, _)| *label == "volume");
        volumes.filter_map(move |(_, path)| VolumePath::parse(pool_dir, &format!("{pool_dir}/{path}")))
    }

    /// Returns the names of the snapshots of a volume.
    fn snapshots(&self, volume: &VolumePath) -> BTreeSet<String> {
        let prefix = format!("{}-snapshots/{}/", volume.kind, volume.name);
        let following = self.0.range(("directory", prefix.as_str())..);
        following.map_while(|(_, path)| Some(path.strip_prefix(&prefix)?.to_owned())).collect()
    }
}

impl Volumes<'_> {
    /// Examines the records that `survey` has read, and the disks of the members that it could search.
    ///
    /// Leaves out the instances that have a leftover or no volume. Their own problem says what to do first.
    pub async fn damage(self, survey: &Survey) -> Result<Vec<Damaged>, VolumeError> {
        let mut found: Vec<Damaged> =
            survey.instances.values().filter_map(|own| lacks_record(survey, own)).collect();
        let searches: Vec<_> = survey.searched().map(|member| self.damage_on(member, survey)).collect();
        let on_disks: Vec<Vec<Damaged>> = stream::iter(searches).buffered(CONCURRENCY).try_collect().await?;
        found.extend(on_disks.into_iter().flatten());
        found.retain(|damaged| !names::has_role(&damaged.subject.name, names::Role::Diverged));
        found.retain(|damaged| {
            let has_leftover = survey.leftovers.iter().any(|leftover| leftover.instance == damaged.subject);
            let is_explained = has_leftover || survey.missing.contains_key(&damaged.subject);
            !is_explained || matches!(damaged.damage, Damage::NoCustomVolume { .. })
        });
        Ok(found)
    }

    async fn damage_on(self, member: &MemberName, survey: &Survey) -> Result<Vec<Damaged>, VolumeError> {
        let host = self.host(&member.0).await?;
        let mut found = Vec::new();
        for (pool, records) in survey.pools.iter().filter(|(pool, _)| has_directories(&pool.driver)) {
            let dir = pool_dir(host.engine_dir, &pool.name);
            let output = host.script("inspect the volumes", INSPECT, &[&dir]).await?;
            let listing = Listing::parse(&output);
            if !listing.has("mounted", "") {
                continue;
            }
            let damaged = |subject, damage| Damaged { member: member.clone(), subject, damage };
            let is_here = |own: &&Instance| own.location == member.0 && own.root_pool() == Some(&pool.name);
            for instance in survey.instances.values().filter(is_here) {
                let faults = of_instance(&host, instance, records, &listing);
                found.extend(faults.into_iter().map(|damage| damaged(id_of(instance), damage)));
            }
            for path in listing.volumes(&dir) {
                let owner = id_from_host_name(&path.name);
                let is_leftover =
                    survey.leftovers.iter().any(|known| known.member == *member && known.path == path);
                if !is_leftover && !survey.instances.contains_key(&owner) {
                    found.push(damaged(owner, Damage::NoInstance(path)));
                }
            }
            for volume in
                records.iter().filter(|volume| volume.kind == "custom" && volume.location == member.0)
            {
                let project = project_or_default(&volume.project);
                let is_snapshot = volume.name.contains('/');
                if !is_snapshot && !listing.has("directory", &format!("custom/{project}_{}", volume.name)) {
                    let subject = InstanceId { project: project.to_owned(), name: volume.name.clone() };
                    found.push(damaged(subject, Damage::NoCustomVolume { pool: pool.name.clone() }));
                }
            }
        }
        Ok(found)
    }
}

fn lacks_record(survey: &Survey, instance: &Instance) -> Option<Damaged> {
    let (_, records) = survey.pools.iter().find(|(pool, _)| instance.root_pool() == Some(&pool.name))?;
    (!has_record(instance, records)).then(|| Damaged {
        member: instance.location.as_str().into(),
        subject: id_of(instance),
        damage: Damage::NoRecord,
    })
}

fn of_instance(
    host: &Host<'_>,
    instance: &Instance,
    records: &[Volume],
    listing: &Listing<'_>,
) -> Vec<Damage> {
    let Some(volume) = host.place_of(instance).filter(|_| has_record(instance, records)) else {
        return Vec::new();
    };
    let relative = format!("{}/{}", volume.kind, volume.name);
    let mut found = Vec::new();
    // `init --empty` and OpenNebula's driver create containers without files.
    let has_image = instance.config.get("volatile.base_image").is_some_and(|image| !image.is_empty());
    if has_image && !instance.is_opennebula_vm() && listing.has("empty", &relative) {
        found.push(Damage::NoFiles);
    } else if listing.has("unlinked", &relative) {
        let link = format!("{}/{relative}", host.engine_dir);
        found.push(Damage::NoLink(Command::new(&["ln", "-s", &volume.to_string(), &link])));
    }
    let snapshot_of = |name: &str| Some(name.split_once('/')?.1.to_owned());
    let recorded: BTreeSet<String> = own_records(instance, records).filter_map(snapshot_of).collect();
    let on_disk = listing.snapshots(&volume);
    found.extend(recorded.difference(&on_disk).cloned().map(Damage::SnapshotWithoutFiles));
    for name in on_disk.difference(&recorded) {
        found.push(Damage::SnapshotWithoutRecord {
            name: name.clone(),
            path: format!("{}/{name}", volume.snapshots()),
        });
    }
    found
}
