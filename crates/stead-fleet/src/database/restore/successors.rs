//! Adjusts a backup for the members that were removed since, or replaced by a new host of the same name and address. This
//! module does no I/O.

use super::{
    Backup,
    records::{MEMBER_SETTINGS, SPLIT_CLIENTS, TRUST_STORES, Tables, literal, text},
};
use crate::{daemon::sql_string, database::hosts::Host};
use std::collections::{BTreeMap, BTreeSet};
use stead_placement::snapshot::MemberName;

/// Returns the statements that give `member` its current certificate, pools and networks. Returns `None` unless the current
/// database shows that `server` is the certificate of its new host.
pub(super) fn adopt(
    backup: &Tables,
    current: &Tables,
    member: &MemberName,
    server: &str,
) -> Option<Vec<String>> {
    let is_known = current.server_certificates().get(server) == Some(&member.0);
    let has_row = |store: &&super::records::TrustStore| {
        backup.rows(store.table).iter().any(|row| text(row, "name") == member.0)
    };
    let store = TRUST_STORES.iter().find(has_row).filter(|_| is_known && !backup.has(SPLIT_CLIENTS))?;
    let now = current.rows(store.table).iter().find(|row| text(row, store.fingerprint) == server)?;
    let columns = now.iter().filter(|(column, _)| *column != "id" && backup.has_column(store.table, column));
    let changes = Vec::from_iter(columns.map(|(column, value)| format!("\"{column}\" = {}", literal(value))));
    let (name, node) = (sql_string(&member.0), literal(&backup.reference("node_id", &member.0)?));
    let cached_images = format!("storage_volumes WHERE node_id = {node} AND type = 1");
    let mut statements = vec![
        format!(
            "UPDATE {} SET {} WHERE name = {name} AND type = {}",
            store.table,
            changes.join(", "),
            store.server_type
        ),
        // The engine transfers an image again when the member needs it.
        format!("DELETE FROM images_nodes WHERE node_id = {node}"),
        format!(
            "DELETE FROM storage_volumes_config WHERE storage_volume_id IN (SELECT id FROM {cached_images})"
        ),
        format!("DELETE FROM {cached_images}"),
    ];
    for (table, column, owners) in MEMBER_SETTINGS {
        statements.push(format!("DELETE FROM {table} WHERE node_id = {node}"));
        for row in current.rows(table).iter().filter(|row| current.name(row, "node_id") == Some(&member.0)) {
            let Some(owner) = current.rows(owners).iter().find(|owner| owner.get("id") == row.get(column))
            else {
                continue;
            };
            let [key, value, owner] =
                [text(row, "key"), text(row, "value"), text(owner, "name")].map(|text| sql_string(&text));
            statements.push(format!(
                "INSERT INTO {table} ({column}, node_id, key, value) SELECT id, {node}, {key}, {value} FROM {owners} WHERE name = {owner}"
            ));
        }
    }
    Some(statements)
}

/// Returns the statements that keep removed members from connecting.
pub(super) fn distrust(backup: &Tables, removed: &BTreeSet<MemberName>) -> Vec<String> {
    let stores = TRUST_STORES.iter().filter(|store| backup.has_column(store.table, "type"));
    let of_store = stores.flat_map(|store| removed.iter().map(move |member| (store, sql_string(&member.0))));
    of_store
        .map(|(store, name)| {
            format!("DELETE FROM {} WHERE name = {name} AND type = {}", store.table, store.server_type)
        })
        .collect()
}

/// Returns why the restored cluster might not reach a quorum. Its members trust a new host only once they have one.
pub(super) fn obstacle(backup: &Backup, hosts: &BTreeMap<MemberName, Host>) -> Option<String> {
    let members = backup.members();
    let is_changed =
        |member: &&MemberName| hosts.get(member).is_none_or(|host| !backup.tables.trusts(&host.server));
    let archive = |member: &MemberName| backup.manifest.members.get(member);
    let changed = Vec::from_iter(members.iter().filter(is_changed));
    if let Some(member) =
        changed.iter().find(|member| hosts.contains_key(member) && archive(member).is_none())
    {
        return Some(format!("{member} was replaced, and the backup has no archive of it"));
    }
    let had_database =
        changed.iter().filter(|member| archive(member).is_none_or(|archive| archive.position.is_some()));
    let names = Vec::from_iter(had_database.map(|member| member.0.as_str()));
    (names.len() > usize::from(members.len() > 2)).then(|| {
        format!("the backup's database may have no quorum without the original {}", names.join(" and "))
    })
}
