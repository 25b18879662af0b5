//! Reads which instances and custom volumes the Incus or LXD database assigns to each member.
//!
//! The database is queried directly, because the API would contact the member itself, which may be down.

use crate::{
    ClusterError,
    access::{database::sql, remote},
    plan::{Deletion, DeletionKind, health, observed::Observed},
};
use futures_util::future::select_ok;
use serde_json::{Value, json};
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use stead_agent::Client;
use stead_core::{
    EngineFacts, NodeName,
    engine::{PARKED_SUFFIX, RECORD_TABLES, RECOVERY_DIRECTORY},
    instance::UNPROVEN,
};
use stead_incus::should_run;

/// Lists the instances and custom volumes of each member. Volume type 2 means a custom volume in both Incus and LXD.
/// Volumes in shared pools do not belong to any member.
pub(crate) const ALL: &str = "SELECT n.name, n.address, p.name, '', i.name FROM instances i \
    JOIN nodes n ON n.id=i.node_id JOIN projects p ON p.id=i.project_id \
    UNION ALL SELECT n.name, n.address, p.name, s.name, v.name FROM storage_volumes v \
    JOIN nodes n ON n.id=v.node_id JOIN projects p ON p.id=v.project_id \
    JOIN storage_pools s ON s.id=v.storage_pool_id WHERE v.type=2";

/// Like [`ALL`], but only for ephemeral instances, which the engine deletes when they stop.
pub(crate) const EPHEMERAL: &str = "SELECT n.name, n.address, p.name, '', i.name FROM instances i \
    JOIN nodes n ON n.id=i.node_id JOIN projects p ON p.id=i.project_id WHERE i.ephemeral=1";

/// Timeout for commands that must also work without quorum, in which case the database never responds.
pub(crate) const QUICK_TIMEOUT: Duration = Duration::from_secs(4);
/// How many members are queried concurrently, because one may be hung.
const MEMBERS_QUERIED: usize = 2;

/// Runs `query` through the first member that responds, and returns the records of all members.
pub(crate) async fn of_members(
    observed: &Observed,
    agents: &BTreeMap<NodeName, Client>,
    engine: &EngineFacts,
    query: &str,
    timeout: Duration,
) -> Option<Vec<Deletion>> {
    let members =
        observed.members.iter().filter_map(|node| Some((observed.nodes.get(node)?, agents.get(node)?)));
    let mut members: Vec<_> =
        members.filter(|(seen, _)| seen.engine().is_none_or(health::is_online)).collect();
    members.sort_by_key(|(seen, _)| seen.status.is_none());
    members.first()?;
    let queries =
        members.iter().take(MEMBERS_QUERIED).map(|(_, agent)| Box::pin(Records::query(agent, engine, query)));
    let (records, _) = tokio::time::timeout(timeout, select_ok(queries)).await.ok()?.ok()?;
    let address = |node: &NodeName| Some(observed.nodes.get(node)?.spec.as_ref()?.engine.as_ref()?.address);
    Some(observed.members.iter().flat_map(|node| records.for_node(node, address(node))).collect())
}

/// The rows of [`ALL`]: member, member address, project, pool (empty for an instance), and name.
#[derive(Debug, Default)]
pub(crate) struct Records(Vec<[String; 5]>);

impl Records {
    /// Reads all records through an online member.
    pub(crate) async fn read(member: &Client, engine: &EngineFacts) -> Result<Self, ClusterError> {
        Self::query(member, engine, ALL).await
    }

    async fn query(member: &Client, engine: &EngineFacts, query: &str) -> Result<Self, ClusterError> {
        let response = sql(member, engine, query).await?;
        let rows = response.pointer("/Results/0/rows").cloned().unwrap_or(Value::Bool(false));
        let rows: Option<_> = serde_json::from_value(rows).map_err(|_| {
            remote::command_error(member, &["list the instances"], "the response contains no rows")
        })?;
        Ok(Self(rows.unwrap_or_default()))
    }

    /// Returns a node's records, including any that [`park`] moved to a placeholder member. Matches by address, because
    /// members can be renamed.
    pub(crate) fn for_node(&self, node: &NodeName, address: Option<SocketAddr>) -> Vec<Deletion> {
        let is_node = |[name, at, ..]: &&[String; 5]| match (address, at.parse::<SocketAddr>()) {
            (Some(address), Ok(at)) => address == at,
            _ => name.strip_suffix(PARKED_SUFFIX).unwrap_or(name) == node.as_str(),
        };
        let item = |[_, _, project, pool, name]: &[String; 5]| {
            let project = if project == "default" { String::new() } else { format!("{project}/") };
            let (kind, name) = match pool.as_str() {
                "" => (DeletionKind::Instance, format!("{project}{name}")),
                pool => (DeletionKind::Volume, format!("{project}{pool}/{name}")),
            };
            Deletion { node: node.clone(), kind, name }
        };
        let mut found: Vec<Deletion> = self.0.iter().filter(is_node).map(item).collect();
        found.sort();
        found
    }
}

/// Returns whether any move in the cluster has stopped an instance, and has not started it or proven its volume yet.
pub(super) async fn has_unfinished_moves(
    member: &Client,
    engine: &EngineFacts,
) -> Result<bool, ClusterError> {
    let query = format!(
        "SELECT key FROM nodes_config WHERE key LIKE '{}%' \
         UNION ALL SELECT key FROM instances_config WHERE key='{UNPROVEN}' LIMIT 1",
        should_run::KEY_PREFIX
    );
    Ok(sql(member, engine, &query).await?.pointer("/Results/0/rows/0").is_some())
}

/// Returns whether a node that is waiting to join has found a pool with data, which it will recover when it joins.
pub(super) async fn will_recover(node: &Client, engine: &EngineFacts) -> Result<bool, ClusterError> {
    let find = ["find", engine.directory, "-maxdepth", "1", "-name", RECOVERY_DIRECTORY];
    Ok(!remote::run(node, &find, "").await?.trim().is_empty())
}

/// Moves a member's records to a hidden placeholder member, so that removing the member does not delete them. The node
/// reclaims them after it rejoins. Idempotent.
pub(super) async fn park(
    member: &Client,
    engine: &EngineFacts,
    node: &NodeName,
    address: Option<SocketAddr>,
) -> Result<(), ClusterError> {
    // Node names and socket addresses contain no quotes.
    let old = address.map_or_else(|| format!("name='{node}'"), |address| format!("address='{address}'"));
    let parked = format!("{node}{PARKED_SUFFIX}");
    // State 1 is "pending": the engine neither lists such a member nor sends heartbeats to it.
    let insert = format!(
        "INSERT OR IGNORE INTO nodes (name, description, address, schema, api_extensions, arch, state, heartbeat) \
         SELECT '{parked}', '', '{parked}.invalid:8443', schema, api_extensions, arch, 1, '2000-01-01 00:00:00' \
         FROM nodes WHERE {old}"
    );
    sql(member, engine, &insert).await?;
    let tables = sql(member, engine, "SELECT name FROM sqlite_master WHERE type='table'").await?;
    let tables = tables.pointer("/Results/0/rows").and_then(Value::as_array).cloned().unwrap_or_default();
    // LXD 5.0 has no buckets.
    for table in
        RECORD_TABLES.iter().filter(|table| **table != "storage_buckets" || tables.contains(&json!([table])))
    {
        let update = format!(
            "UPDATE {table} SET node_id=(SELECT id FROM nodes WHERE name='{parked}') \
             WHERE node_id IN (SELECT id FROM nodes WHERE {old})"
        );
        sql(member, engine, &update).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;

    #[test]
    fn records_of_a_renamed_member_are_found_by_its_address() {
        let rows = [
            ["renamed", "10.0.0.2:8443", "shop", "fast", "db"],
            ["renamed", "10.0.0.2:8443", "default", "", "c1"],
            ["node1", "10.0.0.3:8443", "default", "", "c2"],
            ["node3.recovering", "node3.recovering.invalid:8443", "default", "", "c3"],
        ];
        let records = Records(rows.map(|row| row.map(str::to_owned)).into());
        let found = records.for_node(&name("node1"), "10.0.0.2:8443".parse().ok());
        assert_eq!(Deletion::list(&found), "instance c1, volume shop/fast/db");
        assert_eq!(Deletion::list(&records.for_node(&name("node1"), None)), "instance c2");
        assert_eq!(
            Deletion::list(&records.for_node(&name("node3"), "10.0.0.4:8443".parse().ok())),
            "instance c3"
        );
    }
}
