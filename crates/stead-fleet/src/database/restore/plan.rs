//! Plans a restore: compares the backup with the cluster as it is now, and computes the changes that the backup needs
//! before a daemon may start from it. This module does no I/O.
//!
//! Settings come from the backup. The records that describe processes and disks stay current: each instance's member,
//! power state and snapshots, the volumes and buckets, and the members' evacuation state. So do the trusted clients.

use super::{
    records::{BUCKET_KEYS, BUCKETS, Changes, INSTANCES, MEMBERS, Record, Tables, VOLUMES, integer, text},
    successors,
    trust::Trust,
};
use crate::database::hosts::Host;
use crate::{
    database::sqlite::Row,
    instance::own,
    maintenance::record::{KEY as EVACUATION_KEY, UUIDS_KEY},
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use stead_core::instance::{BACKED_UP, BACKUP_COPY, HOME, IDENTITY, PAUSED, REPLICA_OF, UNIT, UNPROVEN};
use stead_core::text::one_line;
use stead_incus::should_run;
use stead_incus::types::Instance;
use stead_instance::unit::names::is_auxiliary;
use stead_placement::snapshot::{InstanceId, MemberName};

/// Values of `storage_volumes.type`. The remaining type is the cached image, which the engine creates on demand.
const ROOT_VOLUMES: [&str; 2] = ["0", "3"];
const CUSTOM_VOLUME: &str = "2";
/// Volatile keys that the engine derives from the settings, so they are restored together with the settings.
const DERIVED_KEYS: [&str; 2] = ["volatile.idmap.next", "volatile.idmap.base"];
/// Stead's records of an instance's replicas and backups, which are not settings.
const STATE_KEYS: [&str; 5] = [BACKED_UP, BACKUP_COPY, HOME, PAUSED, UNIT];

pub(super) struct Observed<'a> {
    pub backup: &'a Tables,
    /// `None` if no member has a readable database.
    pub current: Option<&'a Tables>,
    pub hosts: &'a BTreeMap<MemberName, Host>,
    /// Without `current`: the members that joined after the backup, and whether each one's host is up. `None` if they
    /// cannot be found.
    pub later_members: Option<&'a BTreeMap<MemberName, bool>>,
    /// See [`super::Context::operator`].
    pub operator: Option<&'a str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// The instance gets its settings from the backup.
    RestoreSettings,
    /// The instance was created, renamed or moved to another pool after the backup, and keeps its current record. So does
    /// one with an unfinished move in either database.
    Keep,
    /// The cluster has lost the instance's record, and gets it from the backup.
    RestoreRecord,
    /// The instance was deleted or renamed after the backup, and its old record is left out.
    Omit,
}

/// What a restore does with one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Entry {
    pub instance: InstanceId,
    pub action: Action,
    pub member_in_backup: Option<MemberName>,
    /// The instance's member after the restore.
    pub member: Option<MemberName>,
    pub running: bool,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let instance = &self.instance;
        let Some(member) = &self.member else {
            return write!(f, "{instance} no longer exists, and is left out");
        };
        write!(f, "{instance} {} on {member}", if self.running { "keeps running" } else { "stays" })?;
        if let Some(old) = self.member_in_backup.as_ref().filter(|old| *old != member) {
            write!(f, " (the backup has it on {old})")?;
        }
        f.write_str(match self.action {
            Action::RestoreSettings | Action::Omit => ", with the settings from the backup",
            Action::Keep => ", with its current settings, because it is newer than the backup",
            Action::RestoreRecord => ", and gets its lost record from the backup",
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub instances: Vec<Entry>,
    pub warnings: Vec<String>,
    /// Problems that block the restore.
    pub obstacles: Vec<String>,
    /// The changes to the backup's database. Each ends in a `WHERE` clause.
    #[serde(skip)]
    pub(super) statements: Vec<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let instances = self.instances.iter().map(ToString::to_string);
        let warnings = self.warnings.iter().map(|text| format!("warning: {text}"));
        let obstacles = self.obstacles.iter().map(|text| format!("blocked: {text}"));
        instances.chain(warnings).chain(obstacles).try_for_each(|line| writeln!(f, "{}", one_line(line)))
    }
}

/// The instances and volumes of one copy of the database.
struct Contents<'a> {
    tables: &'a Tables,
    instances: BTreeMap<InstanceId, Record>,
    roots: BTreeMap<InstanceId, Vec<Record>>,
    custom: Vec<Record>,
}

impl<'a> Contents<'a> {
    fn new(tables: &'a Tables) -> Self {
        let mut contents =
            Self { tables, instances: BTreeMap::new(), roots: BTreeMap::new(), custom: Vec::new() };
        for instance in tables.records(&INSTANCES) {
            contents.instances.insert(contents.id(&instance), instance);
        }
        for volume in tables.records(&VOLUMES) {
            match volume.text("type").as_str() {
                CUSTOM_VOLUME => contents.custom.push(volume),
                kind if ROOT_VOLUMES.contains(&kind) => {
                    let id = contents.id(&volume);
                    contents.roots.entry(id).or_default().push(volume);
                }
                _ => {}
            }
        }
        contents
    }

    fn id(&self, record: &Record) -> InstanceId {
        let project = self.tables.name(&record.values, "project_id").unwrap_or_default();
        InstanceId { project: project.to_owned(), name: record.text("name") }
    }

    fn member(&self, id: &InstanceId) -> Option<MemberName> {
        self.tables.name(&self.instances.get(id)?.values, "node_id").map(MemberName::from)
    }

    fn root_pools(&self, id: &InstanceId) -> BTreeSet<&str> {
        let roots = self.roots.get(id).into_iter().flatten();
        roots.filter_map(|volume| self.tables.name(&volume.values, "storage_pool_id")).collect()
    }
}

struct Planner<'a> {
    backup: Contents<'a>,
    current: Contents<'a>,
    is_current_readable: bool,
    hosts: &'a BTreeMap<MemberName, Host>,
    plan: Plan,
    /// The records after the restore.
    records: Vec<Record>,
}

impl Plan {
    pub(super) fn new(observed: &Observed<'_>) -> Self {
        let nothing = Tables::default();
        let mut planner = Planner {
            backup: Contents::new(observed.backup),
            current: Contents::new(observed.current.unwrap_or(&nothing)),
            is_current_readable: observed.current.is_some(),
            hosts: observed.hosts,
            plan: Self::default(),
            records: Vec::new(),
        };
        planner.check_members();
        planner.check_later_members(observed.later_members);
        if !planner.plan.obstacles.is_empty() {
            return planner.plan;
        }
        planner.add_members();
        let mut ids: BTreeSet<InstanceId> = planner.backup.instances.keys().cloned().collect();
        ids.extend(planner.current.instances.keys().cloned());
        ids.extend(observed.hosts.values().flat_map(|host| host.running.union(&host.stored)).cloned());
        for id in &ids {
            if let Err(obstacle) = planner.add_instance(id) {
                planner.plan.obstacles.push(obstacle);
            }
        }
        planner.add_custom_volumes();
        planner.add_buckets();

        let Planner { backup, mut plan, records, .. } = planner;
        let mut old = observed.backup.records(&MEMBERS);
        old.extend(
            backup.instances.into_values().chain(backup.roots.into_values().flatten()).chain(backup.custom),
        );
        old.extend(observed.backup.records(&BUCKETS));
        let mut changes = Changes::new(observed.backup);
        changes.replace(&old, &records);
        plan.statements.extend(changes.into_statements());
        let trust = Trust::plan(observed.backup, observed.current, observed.operator);
        plan.statements.extend(trust.statements);
        plan.warnings.extend(trust.warnings);
        plan
    }
}

impl Planner<'_> {
    /// Checks that the backup has the same members. Any other member would keep running with its own database.
    fn check_members(&mut self) {
        let backup = self.backup.tables;
        let current = self.current.tables;
        let is_related = self.hosts.values().any(|host| backup.trusts(&host.server));
        for (member, host) in self.hosts {
            let is_trusted = backup.trusts(&host.server);
            if !is_trusted
                && is_related
                && let Some(statements) = successors::adopt(backup, current, member, &host.server)
            {
                self.plan.statements.extend(statements);
                self.plan
                    .warnings
                    .push(format!("{member} was replaced after the backup, and keeps its new certificate"));
            } else if !is_trusted {
                self.plan.obstacles.push(format!(
                    "the backup does not trust the certificate of {member}, so it is from another cluster or from \
                     before {member} was replaced"
                ));
            }
            if host.stops_instances {
                self.plan
                    .warnings
                    .push(format!("{member} runs the LXD snap, which restarts all its instances"));
                self.plan.obstacles.extend(host.own.iter().map(|own| {
                    format!("stopping the LXD snap on {member} would stop {own}, and {}", own::REASON)
                }));
            }
        }
        for node in current.rows("nodes") {
            let name = text(node, "name");
            let is_same =
                |old: &Row| ["name", "address"].iter().all(|column| text(old, column) == text(node, column));
            if !backup.rows("nodes").iter().any(is_same) {
                self.plan
                    .obstacles
                    .push(format!("{name} joined the cluster or changed its address after the backup"));
            }
        }
        let schema = |tables: &Tables| tables.rows("schema").iter().map(|row| integer(row, "version")).max();
        if self.is_current_readable && schema(backup) > schema(current) {
            self.plan.obstacles.push("the backup is from a newer version of the engine".to_owned());
        }
        if !self.is_current_readable {
            self.plan.warnings.push(
                "no member has a readable database, so the instances were located by their processes and files".to_owned(),
            );
        }
    }

    /// The restored cluster does not know these members, and would start the instances on shared storage that they run a
    /// second time.
    fn check_later_members(&mut self, later: Option<&BTreeMap<MemberName, bool>>) {
        let Some(later) = later else {
            let warning = "no database lists the current members; if any joined after the backup, keep their hosts powered off";
            return self.plan.warnings.push(warning.to_owned());
        };
        for (member, is_up) in later {
            let joined = format!("{member} joined the cluster after the backup");
            if *is_up {
                self.plan.obstacles.push(format!("{joined}, and its host is still up"));
            } else {
                self.plan.warnings.push(format!("{joined}; keep its host powered off"));
            }
        }
    }

    /// Keeps the current evacuation state, so that evacuated members can still be restored and start nothing.
    fn add_members(&mut self) {
        let current = self.current.tables.records(&MEMBERS);
        // Which instances a move has stopped is also a matter of the present.
        let is_power_record = |child: &Record| child.text("key").starts_with(should_run::KEY_PREFIX);
        for mut member in self.backup.tables.records(&MEMBERS) {
            member.children.retain(|child| !is_power_record(child));
            if let Some(now) = current.iter().find(|now| now.key() == member.key()) {
                member.children.extend(now.children.iter().filter(|child| is_power_record(child)).cloned());
                member
                    .values
                    .extend(now.values.get("state").map(|state| ("state".to_owned(), state.clone())));
                if member.setting(EVACUATION_KEY).is_some() || now.setting(EVACUATION_KEY).is_some() {
                    let is_evacuation = |child: &Record| {
                        [EVACUATION_KEY, UUIDS_KEY, "scheduler.instance"].contains(&&*child.text("key"))
                    };
                    member.children.retain(|child| !is_evacuation(child));
                    member.children.extend(now.children.iter().filter(|child| is_evacuation(child)).cloned());
                }
            }
            self.records.push(member);
        }
    }

    fn add_instance(&mut self, id: &InstanceId) -> Result<(), String> {
        let hosts = self.hosts;
        let having = |list: fn(&Host) -> &BTreeSet<InstanceId>| -> Vec<&MemberName> {
            hosts.iter().filter(|(_, host)| list(host).contains(id)).map(|(member, _)| member).collect()
        };
        let running = having(|host| &host.running);
        let was_running = having(|host| &host.was_running);
        let stored = having(|host| &host.stored);
        if let [first, second, ..] = running[..] {
            return Err(format!("{id} already runs on both {first} and {second}; stop one copy now"));
        }
        let member_in_backup = self.backup.member(id);
        let stored_on =
            stored.iter().find(|member| Some(**member) == member_in_backup.as_ref()).or(stored.first());
        let member = (running.first().map(|member| (*member).clone()))
            .or_else(|| self.current.member(id))
            .or_else(|| was_running.first().map(|member| (*member).clone()))
            .or_else(|| stored_on.map(|member| (*member).clone()))
            .or_else(|| member_in_backup.clone().filter(|_| !self.is_current_readable));
        let mut entry = Entry {
            instance: id.clone(),
            action: Action::Omit,
            member_in_backup,
            member,
            running: !running.is_empty(),
        };
        if let Some(member) = &entry.member {
            let Some((action, record)) = self.instance_record(id)? else {
                let problem =
                    format!("{id} is on {member}, but neither the backup nor the cluster has its record");
                if entry.running {
                    return Err(format!("{problem}; shut it down from inside first"));
                }
                self.plan
                    .warnings
                    .push(format!("{problem}; import it with `incus admin recover` or `lxd recover`"));
                return Ok(());
            };
            entry.action = action;
            self.place(&entry, member, record)?;
        }
        self.plan.instances.push(entry);
        Ok(())
    }

    /// Combines the instance's records in the backup and in the current database.
    fn instance_record(&self, id: &InstanceId) -> Result<Option<(Action, Record)>, String> {
        let old = self.backup.instances.get(id);
        let Some(mut now) = self.current.instances.get(id).cloned() else {
            return Ok(old.map(|old| (Action::RestoreRecord, old.clone())));
        };
        let is_same = |old: &&Record| {
            let uuids = old.setting("volatile.uuid").zip(now.setting("volatile.uuid"));
            let pools = self.current.root_pools(id);
            uuids.is_none_or(|(old, now)| old == now)
                && (pools.is_empty() || pools == self.backup.root_pools(id))
        };
        // A move or a copy has autostart off, and records how to finish it. Neither may be undone or brought back.
        let is_moving = |record: &Record| {
            [IDENTITY, UNPROVEN, REPLICA_OF].iter().any(|key| record.setting(key).is_some())
                || is_auxiliary(&id.name)
        };
        let Some(old) = old.filter(is_same).filter(|old| !is_moving(old) && !is_moving(&now)) else {
            let is_missing = |name: &String| {
                !self.backup.tables.rows("networks").iter().any(|row| text(row, "name") == *name)
            };
            let devices = now.children.iter().filter(|child| child.kind.table == "instances_devices");
            if let Some(network) = devices.filter_map(|device| device.setting("network")).find(is_missing) {
                return Err(missing(id, &format!("network {network}")));
            }
            return Ok(Some((Action::Keep, self.import(id, now)?)));
        };
        now.children.retain(|child| !is_setting(child));
        let mut record = self.import(id, now)?;
        record.children.extend(old.children.iter().filter(|child| is_setting(child)).cloned());
        record
            .values
            .extend(old.values.get("description").map(|text| ("description".to_owned(), text.clone())));
        Ok(Some((Action::RestoreSettings, record)))
    }

    /// Assigns an instance and its root volume to `member`.
    fn place(&mut self, entry: &Entry, member: &MemberName, mut record: Record) -> Result<(), String> {
        let id = &entry.instance;
        let node = self.backup.tables.reference("node_id", &member.0);
        let node = node.ok_or_else(|| missing(id, &format!("member {member}")))?;
        if entry.running && record.text("ephemeral") == "1" && self.hosts[member].stops_instances {
            return Err(format!("{id} is ephemeral, so stopping the LXD snap on {member} would delete it"));
        }
        record.values.insert("node_id".to_owned(), node.clone());
        if entry.running || entry.action == Action::RestoreRecord {
            let was_running = self.hosts.get(member).is_some_and(|host| host.was_running.contains(id));
            let should_run = entry.running || was_running;
            record.replace_setting(Instance::LAST_POWER, if should_run { "RUNNING" } else { "STOPPED" });
        }
        let mut roots: Vec<Record> = match self.current.roots.get(id) {
            Some(roots) => {
                roots.iter().map(|root| self.import(id, root.clone())).collect::<Result<_, _>>()?
            }
            None => self.backup.roots.get(id).cloned().unwrap_or_default(),
        };
        // A volume in a shared pool belongs to no member.
        if let [root] = &mut roots[..]
            && !root.text("node_id").is_empty()
        {
            root.values.insert("node_id".to_owned(), node);
        }
        self.records.push(record);
        self.records.extend(roots);
        Ok(())
    }

    /// Keeps all current custom volumes, and brings back the records that only the backup has.
    fn add_custom_volumes(&mut self) {
        let mut now = Vec::new();
        for volume in &self.current.custom {
            match self.import(&format!("custom volume {}", self.current.id(volume)), volume.clone()) {
                Ok(volume) => now.push(volume),
                Err(obstacle) => self.plan.obstacles.push(obstacle),
            }
        }
        let name =
            |volume: &Record| ["storage_pool_id", "project_id", "name"].map(|column| volume.text(column));
        let old_keys: BTreeSet<_> = self.backup.custom.iter().map(Record::key).collect();
        let keys: BTreeSet<_> = now.iter().map(Record::key).collect();
        let moved: BTreeSet<_> =
            now.iter().filter(|volume| !old_keys.contains(&volume.key())).map(name).collect();
        // Its files were on a host that has left, or Stead has deleted them.
        let is_gone = |old: &Record| {
            let host =
                self.backup.tables.name(&old.values, "node_id").map(|member| self.hosts.get(&member.into()));
            let has_left =
                host.is_some_and(|host| host.is_none_or(|host| !self.backup.tables.trusts(&host.server)));
            self.is_current_readable && (has_left || is_auxiliary(&old.text("name")))
        };
        for volume in self
            .backup
            .custom
            .iter()
            .filter(|old| !keys.contains(&old.key()) && !moved.contains(&name(old)) && !is_gone(old))
        {
            if self.is_current_readable {
                self.plan.warnings.push(format!(
                    "custom volume {} gets its record back, but has no data if it was deleted after the backup",
                    self.backup.id(volume)
                ));
            }
            self.records.push(volume.clone());
        }
        self.records.extend(now);
    }

    /// Keeps all current buckets with their keys. A bucket that only the backup has gets its record back, but no key that
    /// may have been revoked.
    fn add_buckets(&mut self) {
        let mut now = Vec::new();
        let has_buckets = self.backup.tables.has(BUCKETS.table);
        for bucket in self.current.tables.records(&BUCKETS).into_iter().filter(|_| has_buckets) {
            match self.import(&format!("bucket {}", self.current.id(&bucket)), bucket) {
                Ok(bucket) => now.push(bucket),
                Err(obstacle) => self.plan.obstacles.push(obstacle),
            }
        }
        for mut bucket in self.backup.tables.records(&BUCKETS) {
            if !now.iter().any(|kept| kept.key() == bucket.key()) {
                let id = self.backup.id(&bucket);
                self.plan.warnings.push(format!("bucket {id} gets its record back, but needs new keys"));
                bucket.children.retain(|child| child.kind.table != BUCKET_KEYS);
                self.records.push(bucket);
            }
        }
        self.records.extend(now);
    }

    fn import(&self, owner: &impl fmt::Display, record: Record) -> Result<Record, String> {
        self.backup
            .tables
            .import(self.current.tables, record)
            .map_err(|dependency| missing(owner, &dependency))
    }
}

fn missing(owner: &impl fmt::Display, dependency: &str) -> String {
    format!("{owner} uses {dependency}, which the backup does not have")
}

/// Returns whether a part of an instance's record is a setting, as opposed to a description of its state.
fn is_setting(part: &Record) -> bool {
    match part.kind.table {
        "instances_devices" | "instances_profiles" => true,
        "instances_config" => {
            let key = part.text("key");
            DERIVED_KEYS.contains(&key.as_str())
                || !(key.starts_with("volatile.")
                    || key.starts_with("image.")
                    || STATE_KEYS.contains(&key.as_str()))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "
        nodes id=1 name=a state=0
        nodes id=2 name=b state=0
        certificates id=1 fingerprint=trusted
        projects id=1 name=default
        storage_pools id=1 name=local
        sqlite_sequence name=storage_volumes seq=9";

    /// The instance db, running on the member with this ID.
    fn db(node: u8, memory: &str) -> String {
        format!(
            "instances id=1 name=db project_id=1 node_id={node}
             instances_config id=1 instance_id=1 key=volatile.last_state.power value=RUNNING
             instances_config id=2 instance_id=1 key=limits.memory value={memory}
             storage_volumes id=1 name=db type=0 project_id=1 storage_pool_id=1 node_id={node}\n"
        )
    }

    /// `hosts` has the instances of a and b. A leading `+` marks a running instance, and `-` one that ran when the
    /// restore began.
    fn plan(backup: &str, current: Option<&str>, hosts: [&str; 2]) -> Plan {
        let tables = |text: &str| Tables::parse(&format!("{CLUSTER}\n{text}"));
        let id = |name: &str| InstanceId {
            project: "default".into(),
            name: name.trim_start_matches(['+', '-']).into(),
        };
        let host = |names: &str| Host {
            running: names.split_whitespace().filter(|name| name.starts_with('+')).map(id).collect(),
            was_running: names.split_whitespace().filter(|name| name.starts_with('-')).map(id).collect(),
            stored: names.split_whitespace().map(id).collect(),
            server: "trusted".into(),
            ..Host::default()
        };
        let hosts = BTreeMap::from([("a".into(), host(hosts[0])), ("b".into(), host(hosts[1]))]);
        Plan::new(&Observed {
            backup: &tables(backup),
            current: current.map(tables).as_ref(),
            hosts: &hosts,
            later_members: Some(&BTreeMap::new()),
            operator: None,
        })
    }

    #[test]
    fn a_daemon_that_would_stop_this_commands_instance_blocks_the_restore() {
        let tables = Tables::parse(&format!("{CLUSTER}\n{}", db(1, "1GiB")));
        let own = InstanceId { project: "default".into(), name: "db".into() };
        let obstacles = |stops_instances| {
            let host = Host {
                running: [own.clone()].into(),
                server: "trusted".into(),
                stops_instances,
                own: Some(own.clone()),
                ..Host::default()
            };
            let observed = Observed {
                backup: &tables,
                current: Some(&tables),
                hosts: &BTreeMap::from([("a".into(), host)]),
                later_members: Some(&BTreeMap::new()),
                operator: None,
            };
            Plan::new(&observed).obstacles
        };
        assert_eq!(obstacles(false), [""; 0]);
        assert_eq!(
            obstacles(true),
            ["stopping the LXD snap on a would stop db, and this command is running inside it"]
        );
    }

    #[test]
    fn a_moved_instance_stays_where_it_is_and_gets_its_old_settings() {
        let plan = plan(&db(1, "1GiB"), Some(&db(2, "2GiB")), ["db", "+db"]);
        assert_eq!(
            plan.to_string(),
            "db keeps running on b (the backup has it on a), with the settings from the backup\n"
        );
        assert_eq!(
            plan.statements,
            [
                "DELETE FROM storage_volumes WHERE id = 1",
                r#"UPDATE instances SET "node_id" = 2 WHERE id = 1"#,
                r#"INSERT INTO storage_volumes ("id", "name", "node_id", "project_id", "storage_pool_id", "type") SELECT 10, 'db', 2, 1, 1, 0 WHERE 1"#,
                "UPDATE sqlite_sequence SET seq = 10 WHERE name = 'storage_volumes'",
            ]
        );
    }

    #[test]
    fn without_a_readable_database_the_processes_decide() {
        let moved = plan(&db(1, "1GiB"), None, ["db", "+db"]);
        assert_eq!(moved.instances[0].member, Some("b".into()));
        let stopped = plan(&db(1, "1GiB"), None, ["", ""]);
        assert_eq!(stopped.statements, [r#"UPDATE instances_config SET "value" = 'STOPPED' WHERE id = 1"#]);
    }

    #[test]
    fn an_instance_that_stops_during_the_restore_starts_again_where_it_ran() {
        let plan = plan(&db(1, "1GiB"), None, ["db", "-db"]);
        assert_eq!(plan.instances[0].member, Some("b".into()));
        assert!(!plan.statements.iter().any(|statement| statement.contains("STOPPED")), "{plan:?}");
    }

    #[test]
    fn newer_instances_are_kept_and_deleted_ones_are_left_out() {
        let newer = plan("", Some(&db(2, "it's")), ["", "+db"]);
        assert_eq!(newer.instances[0].action, Action::Keep);
        assert!(newer.statements[2].ends_with("SELECT 2, 1, 'limits.memory', 'it''s' WHERE 1"), "{newer:?}");
        let deleted = plan(&db(1, "1GiB"), Some(""), ["", ""]);
        assert_eq!(deleted.to_string(), "db no longer exists, and is left out\n");
        assert!(deleted.statements.contains(&"DELETE FROM instances WHERE id = 1".to_owned()));
        let lost = plan(&db(1, "1GiB"), Some(""), ["+db", ""]);
        assert_eq!((lost.instances[0].action, lost.statements.len()), (Action::RestoreRecord, 0));
    }

    #[test]
    fn an_instance_that_would_be_unmanaged_blocks_the_restore() {
        let in_new_project = "projects id=2 name=shop\ninstances id=1 name=web project_id=2 node_id=1";
        for (current, hosts, obstacle) in [
            (in_new_project, ["", ""], "shop/web uses project shop, which the backup does not have"),
            ("", ["+web", ""], "web is on a, but neither the backup nor the cluster has its record"),
            ("", ["+web", "+web"], "web already runs on both a and b"),
            ("nodes id=3 name=c", ["", ""], "c joined the cluster"),
        ] {
            let plan = plan("", Some(current), hosts);
            assert!(matches!(&plan.obstacles[..], [only] if only.starts_with(obstacle)), "{plan}");
        }
    }

    #[test]
    fn an_unproven_copy_keeps_autostart_off() {
        let with = |more: &str| format!("{}{more}", db(1, "1GiB"));
        let backup = with("instances_config id=3 instance_id=1 key=boot.autostart value=true");
        let current = with(
            "instances_config id=3 instance_id=1 key=boot.autostart value=false
             instances_config id=4 instance_id=1 key=user.stead.unproven value=b",
        );
        let plan = plan(&backup, Some(&current), ["db", ""]);
        assert_eq!(plan.statements[0], r#"UPDATE instances_config SET "value" = 'false' WHERE id = 3"#);
    }

    #[test]
    fn newer_buckets_are_kept_and_revoked_keys_stay_revoked() {
        let bucket =
            |name: &str| format!("storage_buckets id=1 name={name} project_id=1 storage_pool_id=1\n");
        let backup = bucket("logs") + "storage_buckets_keys id=7 storage_bucket_id=1 name=leaked";
        for current in [Some(bucket("logs")), Some(bucket("newer")), None] {
            let plan = plan(&backup, current.as_deref(), ["", ""]);
            assert_eq!(plan.statements[0], "DELETE FROM storage_buckets_keys WHERE id = 7");
        }
        let plan = plan("", Some(&bucket("newer")), ["", ""]);
        assert!(plan.statements[0].starts_with("INSERT INTO storage_buckets "), "{plan:?}");
    }
}
