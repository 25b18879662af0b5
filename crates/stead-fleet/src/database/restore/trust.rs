//! Plans which clients a restored cluster trusts. This module does no I/O.
//!
//! Access never comes from the backup alone, because it may have been revoked since. The members' own certificates are
//! left to the rest of the plan.

use super::records::{GROUP_RIGHTS, SPLIT_CLIENTS, TRUST_STORES, Tables, TrustStore, integer, literal, text};
use crate::{daemon::sql_string, database::sqlite::Row};
use std::collections::{BTreeMap, BTreeSet};

/// The prefixes of the server settings that admit or authorise clients.
const ACCESS_SETTINGS: [&str; 6] = ["authorization.", "candid.", "core.trust_", "oidc.", "openfga.", "rbac."];
/// The setting with which anyone who knows a password can become a client of LXD 5.0.
const TRUST_PASSWORD: &str = "core.trust_password";
/// `identityTypeCertificateClientUnrestricted` in LXD's lxd/identity.
const UNRESTRICTED_IDENTITY: &str = "2";

/// The changes to the backup's trust store.
#[derive(Debug, Default)]
pub(super) struct Trust {
    /// Each ends in a `WHERE` clause.
    pub statements: Vec<String>,
    pub warnings: Vec<String>,
}

struct Client<'a> {
    tables: &'a Tables,
    store: &'static TrustStore,
    row: &'a Row,
}

impl Client<'_> {
    /// Returns the columns, and the names of the client's projects and groups for each of the store's grants.
    fn access(&self) -> (Row, Vec<BTreeSet<&str>>) {
        let names = |(table, column): &(&str, &str)| {
            let own = self
                .tables
                .rows(table)
                .iter()
                .filter(|row| row.get(self.store.reference) == self.row.get("id"));
            own.filter_map(|row| self.tables.name(row, column)).collect()
        };
        let mut columns = self.row.clone();
        columns.remove("id");
        (columns, self.store.grants.iter().map(names).collect())
    }

    fn name(&self) -> String {
        let fingerprint: String = text(self.row, self.store.fingerprint).chars().take(12).collect();
        format!("{} ({fingerprint})", text(self.row, "name"))
    }
}

/// Returns the trusted clients by fingerprint.
fn clients(tables: &Tables) -> BTreeMap<String, Client<'_>> {
    let mut clients = BTreeMap::new();
    for store in &TRUST_STORES {
        let is_client = |row: &&Row| row.contains_key("type") && text(row, "type") != store.server_type;
        let rows = tables.rows(store.table).iter().filter(is_client);
        clients.extend(rows.map(|row| (text(row, store.fingerprint), Client { tables, store, row })));
    }
    clients
}

impl Trust {
    /// Without `current`, only the client with the fingerprint `operator` stays. It belongs to the user who runs the
    /// restore, and who is therefore root on the members.
    pub fn plan(backup: &Tables, current: Option<&Tables>, operator: Option<&str>) -> Self {
        let nothing = Tables::default();
        let mut trust = Self::default();
        let mut now = clients(current.unwrap_or(&nothing));
        let mut untrusted = Vec::new();
        for (fingerprint, old) in clients(backup) {
            match now.remove(&fingerprint) {
                Some(new) if new.store.table == old.store.table => trust.update(backup, &old, &new),
                // The engine has been upgraded since the backup, and stores restrictions differently.
                Some(new) if text(new.row, "type") == UNRESTRICTED_IDENTITY => {}
                None if current.is_none() && operator == Some(&fingerprint) => {}
                None if current.is_some() => trust.delete(backup, &old),
                _ => {
                    trust.delete(backup, &old);
                    untrusted.push(old.name());
                }
            }
        }
        for new in now.values() {
            let has_same_store = backup.rows(new.store.table).iter().any(|row| row.contains_key("type"));
            match has_same_store && !backup.has(SPLIT_CLIENTS) {
                true => trust.insert(backup, new),
                false => untrusted.push(new.name()),
            }
        }
        if !untrusted.is_empty() {
            let reason = if current.is_some() {
                "the backup cannot store their current rights"
            } else {
                "they may have been revoked"
            };
            trust.warnings.push(format!(
                "these clients need new tokens from `incus config trust add` or `lxc config trust add`, because {reason}: {}",
                untrusted.join(", ")
            ));
        }
        for table in GROUP_RIGHTS {
            let withdrawn = backup
                .rows(table)
                .iter()
                .filter(|row| current.is_some_and(|now| !now.rows(table).contains(row)));
            trust.statements.extend(
                withdrawn.map(|row| format!("DELETE FROM {table} WHERE id = {}", integer(row, "id"))),
            );
        }
        trust.keep_settings(backup, current);
        trust
    }

    fn delete(&mut self, backup: &Tables, client: &Client<'_>) {
        self.delete_grants(backup, client);
        self.statements.push(format!(
            "DELETE FROM {} WHERE id = {}",
            client.store.table,
            integer(client.row, "id")
        ));
    }

    fn delete_grants(&mut self, backup: &Tables, Client { store, row, .. }: &Client<'_>) {
        for (table, _) in store.grants.iter().filter(|(table, _)| backup.has(table)) {
            self.statements.push(format!(
                "DELETE FROM {table} WHERE {} = {}",
                store.reference,
                integer(row, "id")
            ));
        }
    }

    fn update(&mut self, backup: &Tables, old: &Client<'_>, new: &Client<'_>) {
        if old.access() == new.access() {
            return;
        }
        let changes: Vec<String> =
            columns(backup, new).map(|(column, value)| format!("{column} = {value}")).collect();
        let id = integer(old.row, "id");
        self.statements.push(format!(
            "UPDATE {} SET {} WHERE id = {id}",
            old.store.table,
            changes.join(", ")
        ));
        self.delete_grants(backup, old);
        self.insert_grants(backup, new);
    }

    fn insert(&mut self, backup: &Tables, client: &Client<'_>) {
        let (names, values): (Vec<_>, Vec<_>) = columns(backup, client).unzip();
        let table = client.store.table;
        self.statements.push(format!(
            "INSERT INTO {table} ({}) SELECT {} WHERE 1",
            names.join(", "),
            values.join(", ")
        ));
        self.insert_grants(backup, client);
    }

    /// Leaves out the projects and groups that the backup lacks.
    fn insert_grants(&mut self, backup: &Tables, client: &Client<'_>) {
        let TrustStore { table: clients, fingerprint, reference, grants, .. } = client.store;
        let is_client = format!("{fingerprint} = {}", sql_string(&text(client.row, fingerprint)));
        for ((table, column), names) in grants.iter().zip(client.access().1) {
            for id in names.into_iter().filter_map(|name| backup.reference(column, name)) {
                self.statements.push(format!(
                    "INSERT INTO {table} ({reference}, {column}) SELECT id, {} FROM {clients} WHERE {is_client}",
                    literal(&id)
                ));
            }
        }
    }

    /// An old trust password, for example, would let a revoked client add itself again.
    fn keep_settings(&mut self, backup: &Tables, current: Option<&Tables>) {
        let settings = |tables: &Tables| -> BTreeMap<String, String> {
            let all = tables.rows("config").iter().map(|row| (text(row, "key"), text(row, "value")));
            all.filter(|(key, _)| ACCESS_SETTINGS.iter().any(|prefix| key.starts_with(prefix))).collect()
        };
        let old = settings(backup);
        let new = current.map(settings).unwrap_or_else(|| {
            // The other settings refer to a service that has its own list of users, or restrict the clients.
            old.clone().into_iter().filter(|(key, _)| key != TRUST_PASSWORD).collect()
        });
        for key in old.keys().filter(|key| new.get(*key) != old.get(*key)) {
            self.statements.push(format!("DELETE FROM config WHERE key = {}", sql_string(key)));
        }
        for (key, value) in new.iter().filter(|(key, value)| old.get(*key) != Some(*value)) {
            let [key, value] = [key, value].map(|text| sql_string(text));
            self.statements.push(format!("INSERT INTO config (key, value) SELECT {key}, {value} WHERE 1"));
        }
        if current.is_none() && old.contains_key(TRUST_PASSWORD) {
            self.warnings.push(format!(
                "{TRUST_PASSWORD} is removed, because it may have been changed after the backup"
            ));
        }
    }
}

/// Returns the quoted names and the values of those of a client's columns that the backup has, except for the ID.
fn columns<'a>(backup: &'a Tables, client: &'a Client<'_>) -> impl Iterator<Item = (String, String)> + 'a {
    let shared = client
        .row
        .iter()
        .filter(|(column, _)| *column != "id" && backup.has_column(client.store.table, column));
    shared.map(|(column, value)| (format!("\"{column}\""), literal(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: &str = "certificates id=1 type=2 fingerprint=a name=a\nprojects id=1 name=default";
    const LAPTOP: &str = "certificates id=2 type=1 fingerprint=f2 name=laptop restricted=0";

    fn plan(backup: &str, current: Option<&str>) -> Trust {
        let tables = |rows: &str| Tables::parse(&format!("{MEMBER}\n{rows}"));
        Trust::plan(&tables(backup), current.map(tables).as_ref(), Some("own"))
    }

    #[test]
    fn a_revoked_client_is_deleted_and_an_unchanged_one_is_left() {
        assert_eq!(
            plan(LAPTOP, Some("")).statements,
            [
                "DELETE FROM certificates_projects WHERE certificate_id = 2",
                "DELETE FROM certificates WHERE id = 2"
            ]
        );
        assert_eq!(plan(LAPTOP, Some(LAPTOP)).statements, [""; 0]);
    }

    #[test]
    fn a_restricted_client_gets_only_the_projects_that_the_backup_has() {
        let now = "certificates id=7 type=1 fingerprint=f2 name=laptop restricted=1
                   projects id=2 name=later
                   certificates_projects certificate_id=7 project_id=1
                   certificates_projects certificate_id=7 project_id=2";
        let grant = "INSERT INTO certificates_projects (certificate_id, project_id) SELECT id, 1 FROM certificates \
                     WHERE fingerprint = 'f2'";
        assert_eq!(
            plan(LAPTOP, Some(now)).statements,
            [
                r#"UPDATE certificates SET "fingerprint" = 'f2', "name" = 'laptop', "restricted" = 1, "type" = 1 WHERE id = 2"#,
                "DELETE FROM certificates_projects WHERE certificate_id = 2",
                grant
            ]
        );
        let added = plan("", Some(now)).statements;
        assert!(
            matches!(&added[..], [client, last] if client.starts_with("INSERT INTO certificates (") && last == grant)
        );
    }

    #[test]
    fn without_a_current_database_only_the_operator_stays() {
        let backup = format!(
            "{LAPTOP}\ncertificates id=3 type=1 fingerprint=own name=stead
             config key=core.trust_password value=hash\nconfig key=oidc.issuer value=here"
        );
        let Trust { statements, warnings } = plan(&backup, None);
        assert_eq!(
            statements[1..],
            ["DELETE FROM certificates WHERE id = 2", "DELETE FROM config WHERE key = 'core.trust_password'"]
        );
        assert!(warnings[0].ends_with("may have been revoked: laptop (f2)"), "{warnings:?}");
    }

    #[test]
    fn access_settings_stay_current() {
        let backup = "config key=core.trust_password value=old\nconfig key=user.note value=old";
        assert_eq!(
            plan(backup, Some("config key=core.trust_password value=new")).statements,
            [
                "DELETE FROM config WHERE key = 'core.trust_password'",
                "INSERT INTO config (key, value) SELECT 'core.trust_password', 'new' WHERE 1"
            ]
        );
    }

    #[test]
    fn identities_and_their_rights_are_not_brought_back() {
        let backup =
            "identities id=4 type=2 identifier=f4 name=old\nauth_groups_permissions id=9 auth_group_id=1";
        let statements = plan(backup, Some("")).statements;
        for expected in
            ["DELETE FROM identities WHERE id = 4", "DELETE FROM auth_groups_permissions WHERE id = 9"]
        {
            assert!(statements.contains(&expected.to_owned()), "{statements:?}");
        }
        let upgraded =
            |kind: u8| plan(LAPTOP, Some(&format!("identities id=1 type={kind} identifier=f2 name=laptop")));
        assert_eq!((upgraded(2).statements.len(), upgraded(1).statements.len()), (0, 2));
    }
}
