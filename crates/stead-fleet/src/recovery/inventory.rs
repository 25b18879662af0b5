//! Lists the database records that belong to lost members, and decides what a recovery does with each.
//!
//! `cluster remove --force` deletes the records of a member's instances, local custom volumes and buckets. It also
//! deletes the records of images that no other member has (see `ClearNode` in the engines' `db/node.go`, and the
//! schema's cascades). It does not touch any disk. An instance on remote storage can be moved off an offline member,
//! because such a move only updates the instance's record.
//!
//! The tables are read from a running cluster or from a backup.

use crate::{
    daemon::{Daemon, sql_list},
    database::sqlite::Database,
    query::{Connection, QueryError},
    shell::Shell,
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use stead_placement::snapshot::MemberName;

/// Storage drivers that keep their data on a single member. A pool with any other driver may be shared, so the records
/// of its volumes are never deleted.
const LOCAL_DRIVERS: [&str; 4] = ["btrfs", "dir", "lvm", "zfs"];
/// Values of `storage_volumes.type`.
const ROOT_VOLUMES: [&str; 2] = ["0", "3"];
const CUSTOM_VOLUME: &str = "2";
/// `nodes.state` of a member that is neither pending nor evacuated.
const MEMBER_CREATED: &str = "0";
/// Settings that restrict an instance, or the instances of a project, to cluster groups.
const GROUP_KEYS: [&str; 3] = [
    stead_core::instance::CLUSTER_GROUP,
    stead_core::instance::SAVED_CLUSTER_GROUP,
    "restricted.cluster.groups",
];

/// The option of a disk device that names its volume or host path.
const SOURCE: &str = "source";

/// The columns to read. Tables with a `key` column are filtered by [`wanted_keys`].
const TABLES: [(&str, &[&str]); 17] = [
    ("nodes", &["id", "name", "arch", "state"]),
    ("projects", &["id", "name"]),
    ("instances", &["id", "name", "node_id", "project_id", "architecture", "ephemeral"]),
    ("storage_pools", &["id", "name", "driver"]),
    ("storage_volumes", &["name", "node_id", "project_id", "storage_pool_id", "type"]),
    ("storage_buckets", &["name", "node_id", "project_id", "storage_pool_id"]),
    ("images", &["id", "fingerprint", "project_id"]),
    ("images_nodes", &["image_id", "node_id"]),
    ("cluster_groups", &["id", "name"]),
    ("nodes_cluster_groups", &["node_id", "group_id"]),
    ("instances_config", &["instance_id", "key", "value"]),
    ("projects_config", &["project_id", "key", "value"]),
    ("instances_devices", &["id", "instance_id"]),
    ("instances_devices_config", &["instance_device_id", "key", "value"]),
    ("instances_profiles", &["instance_id", "profile_id"]),
    ("profiles_devices", &["id", "profile_id"]),
    ("profiles_devices_config", &["profile_device_id", "key", "value"]),
];
/// LXD 5.0 does not have this table.
const OPTIONAL_TABLE: &str = "storage_buckets";

fn wanted_keys() -> impl Iterator<Item = &'static str> {
    GROUP_KEYS.into_iter().chain([SOURCE])
}

/// Values by column name. NULL is the empty string.
type Row = BTreeMap<&'static str, String>;

/// The tables of the cluster's database that a recovery needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory(BTreeMap<&'static str, Vec<Row>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A container or virtual machine, with its snapshots.
    Instance,
    /// A custom storage volume, with its snapshots.
    Volume,
    Bucket,
    /// An image that no surviving member has.
    Image,
}

/// What a recovery does with an [`Item`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disposition {
    /// The record is moved to this member.
    Moved(MemberName),
    /// The record is deleted, because the data existed only on the lost member.
    Deleted,
    /// The data may be intact, but the record cannot be moved. While such a record exists, no lost member is removed.
    Undecided,
    /// Like `Undecided`, for an instance that would get another member's host path or volume in place of its own.
    Tied,
}

/// A record that belongs to a lost member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Item {
    pub member: MemberName,
    pub kind: Kind,
    pub project: String,
    /// The name, or the fingerprint of an image.
    pub name: String,
    /// Name and driver of the storage pool. `None` for an image or for an instance without a root volume.
    pub pool: Option<(String, String)>,
    #[serde(rename = "fate")]
    pub disposition: Disposition,
}

impl Item {
    /// Identifies the item, as in `instance web on node2 (project shop)`. Control characters are escaped.
    pub fn label(&self) -> String {
        let kind = match self.kind {
            Kind::Instance => "instance",
            Kind::Volume => "custom volume",
            Kind::Bucket => "bucket",
            Kind::Image => "image",
        };
        let [name, member, project] =
            [&self.name, &self.member.0, &self.project].map(|text| text.escape_debug());
        format!("{kind} {name} on {member} (project {project})")
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.label())?;
        let pool =
            self.pool.as_ref().map(|(name, driver)| format!("pool {} ({driver})", name.escape_debug()));
        match (&self.disposition, pool) {
            (Disposition::Moved(to), pool) => {
                write!(f, "moved to {to} and left stopped; its disk is in {}", pool.unwrap_or_default())
            }
            (Disposition::Deleted, Some(pool)) => {
                write!(f, "deleted; its data is in the lost member's {pool}")
            }
            (Disposition::Deleted, None) => write!(f, "deleted; no surviving member has a copy"),
            (Disposition::Tied, _) => {
                write!(
                    f,
                    "blocks the removal; on any survivor, it would use that member's volume or host path"
                )
            }
            (Disposition::Undecided, Some(pool)) => {
                write!(f, "blocks the removal; {pool} may still hold its data")
            }
            (Disposition::Undecided, None) => write!(f, "blocks the removal; its storage pool is unknown"),
        }
    }
}

impl Inventory {
    /// Reads a database that was reconstructed from a backup. Returns `None` if its schema is unknown.
    pub fn from_database(database: &Database) -> Option<Self> {
        let mut inventory = Self::default();
        for (table, columns) in TABLES {
            let rows = database.select(table, columns).or((table == OPTIONAL_TABLE).then(Vec::new))?;
            inventory.add(table, columns, rows);
        }
        Some(inventory)
    }

    /// Queries a cluster that has a quorum.
    pub async fn query(shell: &dyn Shell, member: &MemberName, daemon: &Daemon) -> Result<Self, QueryError> {
        let mut inventory = Self::default();
        let database = Connection { shell, member: &member.0, dialect: daemon.dialect };
        for (table, columns) in TABLES {
            let filter = match columns.contains(&"key") {
                true => format!("WHERE key IN ({})", sql_list(wanted_keys())),
                false => String::new(),
            };
            match database.select(columns, table, &filter).await {
                Err(QueryError::Table { table: OPTIONAL_TABLE, stderr })
                    if stderr.contains("no such table") => {}
                rows => inventory.add(table, columns, rows?),
            }
        }
        Ok(inventory)
    }

    fn add(&mut self, table: &'static str, columns: &[&'static str], rows: Vec<Vec<String>>) {
        let rows = rows.into_iter().map(|row| columns.iter().copied().zip(row).collect::<Row>());
        let wanted = rows.filter(|row| {
            row.get("key").is_none_or(|key| wanted_keys().any(|wanted| wanted == key.as_str()))
        });
        self.0.insert(table, wanted.collect());
    }

    fn rows(&self, table: &str) -> impl Iterator<Item = &Row> {
        self.0.get(table).into_iter().flatten()
    }

    fn find(&self, table: &str, column: &str, value: &str) -> Option<&Row> {
        self.rows(table).find(|row| row[column] == value)
    }

    fn name(&self, table: &str, id: &str) -> String {
        self.find(table, "id", id).map(|row| row["name"].clone()).unwrap_or_default()
    }

    /// Returns the name and driver of a volume's or bucket's pool.
    fn pool(&self, volume: &Row) -> Option<(String, String)> {
        let pool = self.find("storage_pools", "id", &volume["storage_pool_id"])?;
        Some((pool["name"].clone(), pool["driver"].clone()))
    }

    /// Lists everything on the lost members, each with its disposition.
    pub fn items_on(&self, lost: &BTreeSet<MemberName>) -> Vec<Item> {
        let member = |row: &Row| MemberName(self.name("nodes", &row["node_id"]));
        let is_lost = |row: &&Row| lost.contains(&member(row));
        let item = |kind, row: &Row, pool: Option<(String, String)>| {
            let is_local = pool.as_ref().is_some_and(|(_, driver)| LOCAL_DRIVERS.contains(&driver.as_str()));
            let disposition = if is_local { Disposition::Deleted } else { Disposition::Undecided };
            let project = self.name("projects", &row["project_id"]);
            Item { member: member(row), kind, project, name: row["name"].clone(), pool, disposition }
        };
        let mut load: BTreeMap<&str, usize> = BTreeMap::new();
        self.rows("instances").for_each(|instance| *load.entry(&instance["node_id"]).or_default() += 1);
        let mut items = Vec::new();
        for instance in self.rows("instances").filter(is_lost) {
            // Volumes in remote pools belong to no member.
            let root = self.rows("storage_volumes").find(|volume| {
                ROOT_VOLUMES.contains(&volume["type"].as_str())
                    && ["name", "project_id"].iter().all(|column| volume[column] == instance[column])
                    && ["", instance["node_id"].as_str()].contains(&volume["node_id"].as_str())
            });
            let mut item = item(Kind::Instance, instance, root.and_then(|volume| self.pool(volume)));
            let survivors = self.rows("nodes").filter(|node| !lost.iter().any(|m| m.0 == node["name"]));
            let rank =
                |node: &&Row| (self.mismatches(instance, node), load.get(node["id"].as_str()).copied());
            if item.disposition == Disposition::Undecided && item.pool.is_some() {
                let sources = self.sources(instance);
                let is_safe =
                    |node: &&Row| !sources.iter().any(|source| self.has_other_data(node, instance, source));
                let target = survivors.filter(is_safe).min_by_key(rank);
                item.disposition = match target {
                    Some(target) => {
                        *load.entry(&target["id"]).or_default() += 1;
                        Disposition::Moved(MemberName(target["name"].clone()))
                    }
                    None => Disposition::Tied,
                };
            }
            items.push(item);
        }
        let volumes = self.rows("storage_volumes").filter(|volume| volume["type"] == CUSTOM_VOLUME);
        items.extend(volumes.filter(is_lost).map(|volume| item(Kind::Volume, volume, self.pool(volume))));
        let buckets = self.rows("storage_buckets").filter(is_lost);
        items.extend(buckets.map(|bucket| item(Kind::Bucket, bucket, self.pool(bucket))));
        for image in self.rows("images") {
            let copies = || self.rows("images_nodes").filter(|copy| copy["image_id"] == image["id"]);
            if let Some(member) = copies().map(member).max().filter(|_| copies().all(|copy| is_lost(&copy))) {
                let (project, name) =
                    (self.name("projects", &image["project_id"]), image["fingerprint"].clone());
                items.push(Item {
                    member,
                    kind: Kind::Image,
                    project,
                    name,
                    pool: None,
                    disposition: Disposition::Deleted,
                });
            }
        }
        items.sort_by_key(|item| (item.kind, item.project.clone(), item.name.clone()));
        items
    }

    /// Returns the `source` of each device of an instance and of its profiles.
    fn sources(&self, instance: &Row) -> Vec<&str> {
        let profiles = self.rows("instances_profiles").filter(|row| row["instance_id"] == instance["id"]);
        let profiles: Vec<&String> = profiles.map(|row| &row["profile_id"]).collect();
        let own = self.rows("instances_devices_config").filter(|option| {
            let device = self.find("instances_devices", "id", &option["instance_device_id"]);
            device.is_some_and(|device| device["instance_id"] == instance["id"])
        });
        let inherited = self.rows("profiles_devices_config").filter(|option| {
            let device = self.find("profiles_devices", "id", &option["profile_device_id"]);
            device.is_some_and(|device| profiles.contains(&&device["profile_id"]))
        });
        own.chain(inherited).map(|option| option["value"].as_str()).collect()
    }

    /// Returns whether `source` may name other data on `node` than on the instance's member. The engine starts the
    /// instance with its daemon, and would attach that data.
    fn has_other_data(&self, node: &Row, instance: &Row, source: &str) -> bool {
        // A source may continue with a path inside the volume.
        let name = source.split('/').next().unwrap_or_default();
        let named =
            || self.rows("storage_volumes").filter(|v| v["type"] == CUSTOM_VOLUME && v["name"] == name);
        let has_twin = |own: &Row| {
            let is_twin = |other: &Row| ["project_id", "storage_pool_id"].iter().all(|c| other[c] == own[c]);
            named().any(|other| other["node_id"] == node["id"] && is_twin(other))
        };
        source.starts_with('/') || named().any(|own| own["node_id"] == instance["node_id"] && has_twin(own))
    }

    /// Returns one flag for each reason not to move `instance` to `node`, most important reason first. The flags only
    /// rank the candidate targets; the engine decides whether the move is allowed.
    fn mismatches(&self, instance: &Row, node: &Row) -> [bool; 4] {
        let memberships = self.rows("nodes_cluster_groups").filter(|row| row["node_id"] == node["id"]);
        let groups: Vec<String> =
            memberships.map(|row| self.name("cluster_groups", &row["group_id"])).collect();
        let is_outside = |setting: Option<&Row>| {
            setting.is_some_and(|row| {
                !row["value"].split(',').any(|name| groups.iter().any(|g| g == name.trim()))
            })
        };
        [
            is_outside(self.find("projects_config", "project_id", &instance["project_id"])),
            node["arch"] != instance["architecture"],
            node["state"] != MEMBER_CREATED,
            is_outside(self.find("instances_config", "instance_id", &instance["id"])),
        ]
    }

    /// Lists the ephemeral instances on a member as `PROJECT/NAME`. Stopping such an instance deletes it.
    pub fn ephemeral_on(&self, member: &MemberName) -> Vec<String> {
        self.rows("instances")
            .filter(|row| row["ephemeral"] != "0" && self.name("nodes", &row["node_id"]) == member.0)
            .map(|row| {
                format!("{}/{}", self.name("projects", &row["project_id"]).escape_debug(), row["name"])
            })
            .collect()
    }

    /// Builds an inventory from lines of the form `TABLE VALUE...`, with `-` for NULL.
    #[cfg(test)]
    pub(super) fn parse(text: &str) -> Self {
        let mut inventory = Self::default();
        for (table, columns) in TABLES {
            let lines = text.lines().filter_map(|line| line.trim().strip_prefix(table)?.strip_prefix(' '));
            let rows =
                lines.map(|line| line.split(' ').map(|value| value.trim_matches('-').to_owned()).collect());
            inventory.add(table, columns, rows.collect());
        }
        inventory
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A cluster with the members a to d. The tests treat b and c as lost.
    pub const CLUSTER: &str = "
        nodes 1 a 2 0
        nodes 2 b 2 0
        nodes 3 c 2 0
        nodes 4 d 2 0
        projects 1 default
        projects 2 shop
        storage_pools 1 local zfs
        storage_pools 2 remote ceph
        storage_pools 3 novel future
        instances 1 scratch 1 1 2 1
        instances 2 db 2 2 2 0
        storage_volumes db - 2 2 3
        instances 3 db 2 1 2 0
        storage_volumes db 2 1 1 0
        instances 4 web 3 1 2 0
        storage_volumes web 3 1 3 0
        storage_volumes data 2 1 1 2
        storage_volumes data 1 1 1 2
        storage_volumes shared - 1 2 2
        storage_buckets logs 3 1 1
        images 1 aaaa 1
        images_nodes 1 2
        images_nodes 1 3
        images 2 bbbb 1
        images_nodes 2 1
        images_nodes 2 2";

    fn describe_items(more: &str) -> Vec<String> {
        let items =
            Inventory::parse(&format!("{CLUSTER}\n{more}")).items_on(&["b".into(), "c".into()].into());
        items.iter().map(Item::to_string).collect()
    }

    #[test]
    fn only_records_of_local_data_are_deleted() {
        assert_eq!(
            describe_items("instances 5 broken 2 1 2 0\nstorage_volumes odd 2 1 3 2"),
            [
                "instance broken on b (project default): blocks the removal; its storage pool is unknown",
                "instance db on b (project default): deleted; its data is in the lost member's pool local (zfs)",
                "instance web on c (project default): moved to a and left stopped; its disk is in pool novel (future)",
                "instance db on b (project shop): moved to d and left stopped; its disk is in pool remote (ceph)",
                "custom volume data on b (project default): deleted; its data is in the lost member's pool local (zfs)",
                "custom volume odd on b (project default): blocks the removal; pool novel (future) may still hold its data",
                "bucket logs on c (project default): deleted; its data is in the lost member's pool local (zfs)",
                "image aaaa on c (project default): deleted; no surviving member has a copy",
            ]
        );
    }

    #[test]
    fn a_restricted_project_stays_in_its_cluster_groups() {
        let groups =
            "cluster_groups 1 g\nnodes_cluster_groups 1 1\nprojects_config 2 restricted.cluster.groups f,g";
        assert!(describe_items(groups)[2].starts_with("instance db on b (project shop): moved to a "));
    }

    #[test]
    fn an_instance_is_not_moved_to_another_members_data() {
        let shop_db =
            |more: &str| describe_items(more).into_iter().find(|item| item.contains("shop")).unwrap();
        let volume = "instances_devices 1 2\ninstances_devices_config 1 source data";
        // The members a and b have volumes of this name, and d has more instances than a.
        let busy = "instances 7 x 4 1 2 0\ninstances 8 y 4 1 2 0";
        assert!(shop_db(busy).contains("moved to a "));
        assert!(shop_db(&format!("{busy}\n{volume}")).contains("moved to d "));
        let host_path = "instances_profiles 2 5\nprofiles_devices 3 5\nprofiles_devices_config 3 source /srv";
        for tied in [&format!("{volume}\nstorage_volumes data 4 1 1 2"), host_path] {
            assert!(shop_db(tied).contains("blocks the removal; on any survivor"), "{tied}");
        }
    }
}
