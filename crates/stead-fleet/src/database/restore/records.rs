//! Reads records from a copy of the database, and writes the SQL that turns one set of records into another.
//!
//! A record is a row together with the rows that belong to it, such as an instance with its settings and snapshots.
//! Columns are copied without being interpreted, so one description serves the schemas of both engines.

use crate::{
    daemon::sql_string,
    database::sqlite::{Database, Row, Table, Value},
};
use std::collections::{BTreeMap, BTreeSet};

/// Describes a table of records.
#[derive(Debug)]
pub struct Kind {
    pub table: &'static str,
    /// The column that refers to the parent row. It is empty for a top-level record.
    parent: &'static str,
    /// The columns that distinguish the records of one parent.
    key: &'static [&'static str],
    children: &'static [Self],
}

const fn config(table: &'static str, parent: &'static str) -> Kind {
    Kind { table, parent, key: &["key"], children: &[] }
}

const fn named(table: &'static str, parent: &'static str, children: &'static [Kind]) -> Kind {
    Kind { table, parent, key: &["name"], children }
}

pub static INSTANCES: Kind = Kind {
    table: "instances",
    parent: "",
    key: &["project_id", "name"],
    children: &[
        config("instances_config", "instance_id"),
        named(
            "instances_devices",
            "instance_id",
            &[config("instances_devices_config", "instance_device_id")],
        ),
        Kind { table: "instances_profiles", parent: "instance_id", key: &["profile_id"], children: &[] },
        named("instances_backups", "instance_id", &[]),
        named(
            "instances_snapshots",
            "instance_id",
            &[
                config("instances_snapshots_config", "instance_snapshot_id"),
                named(
                    "instances_snapshots_devices",
                    "instance_snapshot_id",
                    &[config("instances_snapshots_devices_config", "instance_snapshot_device_id")],
                ),
            ],
        ),
    ],
};

pub static VOLUMES: Kind = Kind {
    table: "storage_volumes",
    parent: "",
    key: &["storage_pool_id", "node_id", "project_id", "name", "type"],
    children: &[
        config("storage_volumes_config", "storage_volume_id"),
        named("storage_volumes_backups", "storage_volume_id", &[]),
        named(
            VOLUME_SNAPSHOTS,
            "storage_volume_id",
            &[config("storage_volumes_snapshots_config", "storage_volume_snapshot_id")],
        ),
    ],
};

/// LXD 5.0 has no buckets, and only Incus has backups of them.
pub static BUCKETS: Kind = Kind {
    table: "storage_buckets",
    parent: "",
    key: &["storage_pool_id", "node_id", "project_id", "name"],
    children: &[
        config("storage_buckets_config", "storage_bucket_id"),
        named("storage_buckets_backups", "storage_bucket_id", &[]),
        named(BUCKET_KEYS, "storage_bucket_id", &[]),
    ],
};
pub const BUCKET_KEYS: &str = "storage_buckets_keys";

pub static MEMBERS: Kind = named("nodes", "", &[config("nodes_config", "node_id")]);

/// Volume snapshots take their IDs from the sequence of volumes.
const VOLUME_SNAPSHOTS: &str = "storage_volumes_snapshots";

/// The columns that refer to other tables, each with that table and its name in messages.
const REFERENCES: [(&str, &str, &str); 5] = [
    ("node_id", "nodes", "member"),
    ("project_id", "projects", "project"),
    ("storage_pool_id", "storage_pools", "pool"),
    ("profile_id", "profiles", "profile"),
    ("auth_group_id", "auth_groups", "group"),
];

/// The tables and columns that a restore interprets, besides those that each [`Kind`] names. Every release since Incus
/// 6.0 and LXD 5.0 has them.
const REQUIRED: [(&str, &[&str]); 15] = [
    ("nodes", &["address", "heartbeat", "state"]),
    ("nodes_config", &["value"]),
    ("instances", &["node_id", "ephemeral", "description"]),
    ("instances_config", &["value"]),
    ("instances_devices_config", &["value"]),
    ("instances_snapshots_config", &["value"]),
    ("instances_snapshots_devices_config", &["value"]),
    ("storage_volumes_config", &["value"]),
    ("projects", &["id", "name"]),
    ("storage_pools", &["id", "name"]),
    ("profiles", &["id", "name", "project_id"]),
    ("networks", &["name"]),
    ("config", &["key", "value"]),
    ("schema", &["version"]),
    ("sqlite_sequence", &["name", "seq"]),
];

/// A table in which an engine lists the certificates that it trusts.
pub struct TrustStore {
    pub table: &'static str,
    /// The column with the certificate's fingerprint.
    pub fingerprint: &'static str,
    /// The value of the column `type` for a member's server certificate.
    pub server_type: &'static str,
    /// The tables that give a client a project or a group, each with its column in [`REFERENCES`].
    pub grants: &'static [(&'static str, &'static str)],
    /// The column with which those tables refer to the client.
    pub reference: &'static str,
}

pub static TRUST_STORES: [TrustStore; 2] = [
    // Incus and LXD 5.0. LXD 6.8 and later have a table of this name too, but without the types and names.
    TrustStore {
        table: "certificates",
        fingerprint: "fingerprint",
        server_type: "2",
        grants: &[("certificates_projects", "project_id")],
        reference: "certificate_id",
    },
    // LXD 5.21 and later (`identityTypeCertificateServer` in lxd/identity).
    TrustStore {
        table: "identities",
        fingerprint: "identifier",
        server_type: "3",
        grants: &[("identities_projects", "project_id"), ("identities_auth_groups", "auth_group_id")],
        reference: "identity_id",
    },
];

/// The tables with the settings that pools and networks have on one member, each with its column for the owner and the
/// table of the owners.
pub const MEMBER_SETTINGS: [(&str, &str, &str); 2] = [
    ("storage_pools_config", "storage_pool_id", "storage_pools"),
    ("networks_config", "network_id", "networks"),
];

/// The tables in which LXD 5.21 and later grant rights to groups.
pub const GROUP_RIGHTS: [&str; 2] = ["auth_groups_permissions", "auth_groups_identity_provider_groups"];
/// With this table, LXD 6.8 and later store a client in several rows.
pub const SPLIT_CLIENTS: &str = "identities_certificates";

#[derive(Debug, Clone)]
pub struct Record {
    pub kind: &'static Kind,
    id: i64,
    /// The columns except the ID and the reference to the parent.
    pub values: Row,
    pub children: Vec<Self>,
}

impl Record {
    pub fn text(&self, column: &str) -> String {
        text(&self.values, column)
    }

    /// Returns the value of a key in the record's configuration.
    pub fn setting(&self, key: &str) -> Option<String> {
        self.children.iter().find(|child| child.text("key") == key).map(|child| child.text("value"))
    }

    /// Changes a key that the record's configuration already has.
    pub fn replace_setting(&mut self, key: &str, value: &str) {
        for child in self.children.iter_mut().filter(|child| child.text("key") == key) {
            child.values.insert("value".to_owned(), Value::Text(value.to_owned()));
        }
    }

    /// Identifies the record among its siblings.
    pub fn key(&self) -> Vec<String> {
        let columns = self.kind.key.iter().map(|column| self.text(column));
        [self.kind.table.to_owned()].into_iter().chain(columns).collect()
    }
}

pub fn text(row: &Row, column: &str) -> String {
    row.get(column).map(Value::text).unwrap_or_default()
}

pub fn integer(row: &Row, column: &str) -> i64 {
    match row.get(column) {
        Some(Value::Integer(number)) => *number,
        _ => 0,
    }
}

/// The tables of one copy of the database that a restore needs.
#[derive(Debug, Clone, Default)]
pub struct Tables {
    tables: BTreeMap<&'static str, Table>,
    /// For each column in [`REFERENCES`], the names of the rows that it can refer to, by ID.
    names: BTreeMap<&'static str, BTreeMap<i64, String>>,
}

impl Tables {
    /// Returns `None` if a table is damaged, or if the database is not an engine's.
    pub fn read(database: &Database) -> Option<Self> {
        let existing = database.table_names()?;
        let wanted = table_names().into_iter().filter(|name| existing.contains(*name));
        let tables =
            Self::new(wanted.map(|name| Some((name, database.table(name)?))).collect::<Option<_>>()?);
        (!tables.rows("nodes").is_empty()).then_some(tables)
    }

    fn new(tables: BTreeMap<&'static str, Table>) -> Self {
        let mut all = Self { tables, names: BTreeMap::new() };
        for (column, table, _) in REFERENCES {
            // Profiles are named within their projects.
            let name = |row: &Row| match all.name(row, "project_id") {
                Some(project) => format!("{project}/{}", text(row, "name")),
                None => text(row, "name"),
            };
            let names = all.rows(table).iter().map(|row| (integer(row, "id"), name(row))).collect();
            all.names.insert(column, names);
        }
        all
    }

    pub fn rows(&self, table: &str) -> &[Row] {
        self.tables.get(table).map_or(&[][..], |table| &table.rows)
    }

    pub fn has(&self, table: &str) -> bool {
        self.tables.contains_key(table)
    }

    pub fn has_column(&self, table: &str, column: &str) -> bool {
        self.tables.get(table).is_some_and(|table| table.columns.iter().any(|name| name == column))
    }

    /// Returns the required tables and columns that the schema lacks, as `TABLE` or `TABLE.COLUMN`.
    pub fn missing(&self) -> BTreeSet<String> {
        let mut missing = BTreeSet::new();
        for (table, column) in required_columns() {
            match self.tables.get(table) {
                Some(found) if found.columns.iter().any(|name| name == column) => continue,
                Some(_) => missing.insert(format!("{table}.{column}")),
                None => missing.insert(table.to_owned()),
            };
        }
        missing
    }

    /// Returns the members' names by the fingerprints of their server certificates.
    pub fn server_certificates(&self) -> BTreeMap<String, String> {
        let mut names = BTreeMap::new();
        for store in &TRUST_STORES {
            let servers = self.rows(store.table).iter().filter(|row| text(row, "type") == store.server_type);
            names.extend(servers.map(|row| (text(row, store.fingerprint), text(row, "name"))));
        }
        names
    }

    /// Returns whether the cluster trusts a certificate, of any type.
    pub fn trusts(&self, fingerprint: &str) -> bool {
        let lists = |store: &TrustStore| {
            self.rows(store.table).iter().any(|row| text(row, store.fingerprint) == fingerprint)
        };
        !fingerprint.is_empty() && TRUST_STORES.iter().any(lists)
    }

    /// Returns the name of the row that a column such as `node_id` refers to.
    pub fn name(&self, row: &Row, column: &str) -> Option<&str> {
        self.names.get(column)?.get(&integer(row, column)).map(String::as_str)
    }

    /// Returns the value with which a column such as `node_id` refers to the row with this name.
    pub fn reference(&self, column: &str, name: &str) -> Option<Value> {
        self.names.get(column)?.iter().find(|(_, other)| *other == name).map(|(id, _)| Value::Integer(*id))
    }

    pub fn records(&self, kind: &'static Kind) -> Vec<Record> {
        self.records_by_parent(kind).into_values().flatten().collect()
    }

    fn records_by_parent(&self, kind: &'static Kind) -> BTreeMap<i64, Vec<Record>> {
        let mut children: Vec<_> = kind.children.iter().map(|child| self.records_by_parent(child)).collect();
        let mut records: BTreeMap<i64, Vec<Record>> = BTreeMap::new();
        for row in self.rows(kind.table) {
            let id = integer(row, "id");
            let mut values = row.clone();
            values.retain(|column, _| column != "id" && column != kind.parent);
            let children =
                children.iter_mut().filter_map(|by_parent| by_parent.remove(&id)).flatten().collect();
            records.entry(integer(row, kind.parent)).or_default().push(Record { kind, id, values, children });
        }
        records
    }

    /// Converts a record of `source` to this copy's schema and IDs. Fails with the name of a missing dependency, such
    /// as `project shop`.
    pub fn import(&self, source: &Self, mut record: Record) -> Result<Record, String> {
        let columns = self.tables.get(record.kind.table).map_or(&[][..], |table| &table.columns);
        record.values.retain(|column, _| columns.contains(column));
        for (column, _, noun) in REFERENCES {
            if let Some(name) = source.name(&record.values, column) {
                let id = self.reference(column, name).ok_or_else(|| format!("{noun} {name}"))?;
                record.values.insert(column.to_owned(), id);
            }
        }
        let children = record.children.into_iter().filter(|child| self.tables.contains_key(child.kind.table));
        record.children = children.map(|child| self.import(source, child)).collect::<Result<_, _>>()?;
        Ok(record)
    }

    /// Builds tables from lines of the form `TABLE COLUMN=VALUE...`, with `-` for NULL.
    #[cfg(test)]
    pub fn parse(text: &str) -> Self {
        let columns = "name node_id project_id storage_pool_id profile_id key value type state ephemeral fingerprint restricted";
        let empty = Table { columns: columns.split(' ').map(str::to_owned).collect(), rows: Vec::new() };
        let mut tables: BTreeMap<_, _> = table_names()
            .into_iter()
            .filter(|name| *name != SPLIT_CLIENTS)
            .map(|name| (name, empty.clone()))
            .collect();
        for mut words in text.lines().filter(|line| !line.trim().is_empty()).map(str::split_whitespace) {
            let table = tables.get_mut(words.next().unwrap()).unwrap();
            let value = |text: &str| match text.parse() {
                Ok(number) => Value::Integer(number),
                Err(_) if text == "-" => Value::Null,
                Err(_) => Value::Text(text.to_owned()),
            };
            let pairs = words.map(|word| word.split_once('=').unwrap());
            table.rows.push(pairs.map(|(column, text)| (column.to_owned(), value(text))).collect());
        }
        Self::new(tables)
    }
}

/// Returns pairs of a table and one of its columns.
fn required_columns() -> Vec<(&'static str, &'static str)> {
    let mut required = Vec::new();
    for (table, columns) in REQUIRED {
        required.extend(columns.iter().map(|column| (table, *column)));
    }
    let mut pending = vec![&INSTANCES, &VOLUMES, &MEMBERS];
    while let Some(kind) = pending.pop() {
        let columns = ["id", kind.parent].into_iter().chain(kind.key.iter().copied());
        required.extend(columns.filter(|column| !column.is_empty()).map(|column| (kind.table, column)));
        pending.extend(kind.children);
    }
    required
}

fn table_names() -> BTreeSet<&'static str> {
    let required = required_columns().into_iter().map(|(table, _)| table);
    let grants = TRUST_STORES.iter().flat_map(|store| store.grants).map(|(table, _)| *table);
    let trust =
        TRUST_STORES.iter().map(|store| store.table).chain(grants).chain(GROUP_RIGHTS).chain([SPLIT_CLIENTS]);
    let buckets = BUCKETS.children.iter().chain([&BUCKETS]).map(|kind| kind.table);
    required
        .chain(trust)
        .chain(buckets)
        .chain(MEMBER_SETTINGS.map(|(table, ..)| table))
        .chain(REFERENCES.map(|(_, table, _)| table))
        .collect()
}

/// The changes to one copy of the database. Each statement ends in a `WHERE` clause, to which a condition can be added.
pub struct Changes<'a> {
    base: &'a Tables,
    /// The last ID that each sequence has given out.
    last_ids: BTreeMap<&'static str, i64>,
    statements: Vec<String>,
}

impl<'a> Changes<'a> {
    pub fn new(base: &'a Tables) -> Self {
        Self { base, last_ids: BTreeMap::new(), statements: Vec::new() }
    }

    /// Turns `old`, which are records of the base, into `new`. Records that exist in both keep their IDs.
    pub fn replace(&mut self, old: &[Record], new: &[Record]) {
        self.replace_children(0, old, new);
    }

    pub fn into_statements(mut self) -> Vec<String> {
        if let Some(last) = self.last_ids.get(VOLUMES.table) {
            self.statements
                .push(format!("UPDATE sqlite_sequence SET seq = {last} WHERE name = '{}'", VOLUMES.table));
        }
        self.statements
    }

    fn replace_children(&mut self, parent: i64, old: &[Record], new: &[Record]) {
        let mut old: BTreeMap<Vec<String>, &Record> =
            old.iter().map(|record| (record.key(), record)).collect();
        let pairs: Vec<_> = new.iter().map(|record| (old.remove(&record.key()), record)).collect();
        old.into_values().for_each(|record| self.delete(record));
        for (old, new) in pairs {
            match old {
                Some(old) => self.update(old, new),
                None => self.insert(parent, new),
            }
        }
    }

    fn delete(&mut self, record: &Record) {
        record.children.iter().for_each(|child| self.delete(child));
        self.statements.push(format!("DELETE FROM {} WHERE id = {}", record.kind.table, record.id));
    }

    fn update(&mut self, old: &Record, new: &Record) {
        let changed = new.values.iter().filter(|(column, value)| old.values.get(*column) != Some(*value));
        let changed: Vec<String> =
            changed.map(|(column, value)| format!("\"{column}\" = {}", literal(value))).collect();
        if !changed.is_empty() {
            self.statements.push(format!(
                "UPDATE {} SET {} WHERE id = {}",
                old.kind.table,
                changed.join(", "),
                old.id
            ));
        }
        self.replace_children(old.id, &old.children, &new.children);
    }

    fn insert(&mut self, parent: i64, record: &Record) {
        let Kind { table, parent: parent_column, .. } = *record.kind;
        let id = self.next_id(table);
        let mut row = record.values.clone();
        row.insert("id".to_owned(), Value::Integer(id));
        if !parent_column.is_empty() {
            row.insert(parent_column.to_owned(), Value::Integer(parent));
        }
        let columns: Vec<String> = row.keys().map(|column| format!("\"{column}\"")).collect();
        let values: Vec<String> = row.values().map(literal).collect();
        self.statements.push(format!(
            "INSERT INTO {table} ({}) SELECT {} WHERE 1",
            columns.join(", "),
            values.join(", ")
        ));
        record.children.iter().for_each(|child| self.insert(id, child));
    }

    fn next_id(&mut self, table: &'static str) -> i64 {
        let sharing = match table == VOLUMES.table || table == VOLUME_SNAPSHOTS {
            true => vec![VOLUMES.table, VOLUME_SNAPSHOTS],
            false => vec![table],
        };
        let base = self.base;
        let last = self.last_ids.entry(sharing[0]).or_insert_with(|| {
            let sequence = base.rows("sqlite_sequence").iter().filter(|row| text(row, "name") == sharing[0]);
            let ids = sharing.iter().flat_map(|table| base.rows(table)).map(|row| integer(row, "id"));
            sequence.map(|row| integer(row, "seq")).chain(ids).max().unwrap_or(0)
        });
        *last += 1;
        *last
    }
}

pub fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => format!("{number:?}"),
        // SQLite stops reading SQL at a NUL byte.
        Value::Text(text) => sql_string(text).replace('\0', "' || char(0) || '"),
        Value::Blob(bytes) => {
            format!("X'{}'", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_in_the_trust_store_of_every_schema() {
        let identities = "identities id=1 type=3 identifier=server name=a
                          identities id=2 type=2 identifier=client name=admin";
        let incus = "certificates id=1 type=2 fingerprint=server name=a
                     certificates id=2 type=1 fingerprint=client name=admin";
        let lxd_6_8 = format!("{identities}\ncertificates id=1 fingerprint=server");
        for rows in [incus, identities, lxd_6_8.as_str()] {
            let tables = Tables::parse(rows);
            assert_eq!(
                tables.server_certificates(),
                [("server".to_owned(), "a".to_owned())].into(),
                "{rows}"
            );
            assert!(tables.trusts("server") && !tables.trusts("other"), "{rows}");
        }
    }

    #[test]
    fn missing_tables_and_columns_are_named() {
        let mut tables = Tables::default();
        for (table, column) in required_columns() {
            tables.tables.entry(table).or_default().columns.push(column.to_owned());
        }
        tables.tables.remove("instances_devices");
        tables.tables.get_mut("nodes").unwrap().columns.retain(|column| column != "state");
        assert_eq!(Vec::from_iter(tables.missing()), ["instances_devices", "nodes.state"]);
    }
}
