//! Works out which data `reboot`, `stop`, `reset` and `down` are about to destroy, so that they can warn about it.

use crate::{
    Host, Layout, Record,
    access::remote,
    apply::{members, members::records::Records},
    plan::{Deletion, DeletionKind, observed::ObservedNode, state_disk},
};
use futures_util::future::{join_all, select_ok};
use std::time::Duration;
use stead_files::state;
use stead_machine::supervise;
use stead_model::{ClusterName, NodeName, agent::DiskOutcome};

/// Timeout for listing instances. It is short, because a cluster without quorum never responds.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);
/// How many members are queried concurrently. The first response is used.
const MEMBERS_QUERIED: usize = 2;

/// Returns warnings about the ephemeral instances and in-memory engine state of nodes that are about to stop.
///
/// `clean` is false if the nodes are killed. An empty `nodes` selects all nodes.
pub async fn stop_warnings(host: &Host, cluster: &ClusterName, nodes: &[String], clean: bool) -> Vec<String> {
    if host.is_bare_metal(cluster).unwrap_or(false) {
        return join_all(nodes.iter().map(|node| bare_metal_warning(host, cluster, node)))
            .await
            .into_iter()
            .flatten()
            .collect();
    }
    let layout = host.layout(cluster);
    let Ok(Some(record)) = Record::load(&layout) else { return Vec::new() };
    let engine = record.engine;
    let is_selected = |node: &&NodeName| nodes.is_empty() || nodes.iter().any(|name| name == node.as_str());
    let (mut warnings, mut diskless) = (Vec::new(), Vec::new());
    for node in record.members.iter().filter(is_selected) {
        let seen = ObservedNode::from_files(&layout, node);
        let (Some(_), Some(machine), Some(spec)) = (&seen.running, &seen.machine, &seen.spec) else {
            continue;
        };
        if state_disk::data_disk(machine).is_some() || (clean && state_disk::missing(machine, spec).is_some())
        {
            continue;
        }
        if !state_disk::has_pools(engine) {
            warnings.push(format!(
                "{node} has no data disk and will lose its {engine} state and its local volumes"
            ));
        } else if seen.has_pool {
            warnings.push(format!(
                "{node} will lose its in-memory {engine} state; its instances remain on its storage disk, \
                 and `stead up CLUSTER` recovers them if the image was built by this version of Stead"
            ));
        } else {
            diskless.push(node.clone());
        }
    }
    if clean {
        let stopping: Vec<&NodeName> = record.members.iter().filter(is_selected).collect();
        warnings.extend(ephemeral(&layout, &record, &stopping).await);
    }
    let lost = instances(&layout, &record, &diskless).await;
    for node in &diskless {
        let own = Deletion::list(lost.iter().filter(|lost| lost.node == *node));
        let own = if own.is_empty() { own } else { format!(", and {own}") };
        warnings.push(format!("{node} has no disk and will lose its {engine} state{own}"));
    }
    warnings
}

/// Returns warnings about these members' ephemeral instances, or nothing if the database does not respond.
async fn ephemeral(layout: &Layout, record: &Record, nodes: &[&NodeName]) -> Vec<String> {
    let engine = record.engine.facts().filter(|_| state_disk::has_pools(record.engine));
    let agent = nodes.iter().find_map(|node| remote::running_agent(layout, node));
    let (Some(engine), Some(agent)) = (engine, agent) else { return Vec::new() };
    let Ok(Ok(records)) = tokio::time::timeout(LIST_TIMEOUT, Records::read_ephemeral(&agent, engine)).await
    else {
        return Vec::new();
    };
    let found = nodes
        .iter()
        .flat_map(|node| records.for_node(node, members::engine_address(&layout.node_spec_dir(node))));
    found
        .map(|instance| {
            format!("stopping {} may delete the ephemeral instance {}", instance.node, instance.name)
        })
        .collect()
}

/// Returns the warning for a bare-metal node. Only its agent can report whether it found a data disk.
async fn bare_metal_warning(host: &Host, cluster: &ClusterName, node: &str) -> Option<String> {
    let agent = remote::connect(host, cluster, node).ok()?;
    let status = agent.status().await.ok()?;
    let engine = status.engine?.kind;
    if status.disks.iter().any(|disk| matches!(disk.outcome, DiskOutcome::Found | DiskOutcome::Formatted)) {
        return None;
    }
    let listed = tokio::time::timeout(LIST_TIMEOUT, agent.instances()).await.ok().and_then(Result::ok);
    let own: Vec<String> = listed
        .into_iter()
        .flatten()
        .filter(|instance| instance.node == node)
        .map(|instance| instance.name)
        .collect();
    let own = if own.is_empty() {
        String::new()
    } else {
        format!(", and {} unless they are on a storage disk", own.join(", "))
    };
    Some(format!("{node} has no data disk and will lose its {engine} state{own}"))
}

/// Returns the instances, volumes and disks that `down` deletes, sorted.
pub async fn down_deletions(host: &Host, cluster: &ClusterName) -> Vec<Deletion> {
    let layout = host.layout(cluster);
    let mut found = Vec::new();
    if let Ok(Some(record)) = Record::load(&layout) {
        found = instances(&layout, &record, &Vec::from_iter(record.members.iter().cloned())).await;
    }
    for node in layout.existing_nodes().unwrap_or_default() {
        let machine = state::read_json(&layout.node(&node).join("machine.json")).unwrap_or_default();
        let disk_files = crate::apply::observe::disk_files(&layout, &node);
        found.extend(ObservedNode { machine, disk_files, ..ObservedNode::default() }.disks(&node));
    }
    found.sort();
    found
}

/// Returns the instances and volumes of these members.
async fn instances(layout: &Layout, record: &Record, nodes: &[NodeName]) -> Vec<Deletion> {
    let engine = record.engine.facts().filter(|_| state_disk::has_pools(record.engine) && !nodes.is_empty());
    let Some(engine) = engine else { return Vec::new() };
    let mut running: Vec<&NodeName> =
        record.members.iter().filter(|node| supervise::observe(&layout.node(node)).is_some()).collect();
    // A node that is being reset may be hung, so query the other nodes first.
    running.sort_by_key(|node| nodes.contains(node));
    let agents: Vec<_> = running
        .into_iter()
        .filter_map(|node| remote::running_agent(layout, node))
        .take(MEMBERS_QUERIED)
        .collect();
    let mut records = None;
    if !agents.is_empty() {
        let first = select_ok(agents.iter().map(|agent| Box::pin(Records::read(agent, engine))));
        records =
            tokio::time::timeout(LIST_TIMEOUT, first).await.ok().and_then(Result::ok).map(|found| found.0);
    }
    let of_node = |node: &NodeName| match &records {
        Some(records) => records.for_node(node, members::engine_address(&layout.node_spec_dir(node))),
        None => {
            vec![Deletion {
                node: node.clone(),
                kind: DeletionKind::AllInstances,
                name: record.engine.to_string(),
            }]
        }
    };
    nodes.iter().flat_map(of_node).collect()
}
