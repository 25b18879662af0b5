//! Partitions a cluster on a remote. Its frames do not pass through this host, so each node must lose them itself.

use super::{
    controller::{Controller, Failure},
    network,
    request::request,
    store,
};
use crate::{
    ClusterError, Layout, Record,
    error::FaultProblem,
    state::faults::{FaultList, Seen, Silenced, now_us, stopping_fault},
};
use futures_util::future::join_all;
use std::net::IpAddr;
use stead_core::NodeName;
use stead_spec::agent::FaultRequest;

/// How often a node gets its silenced neighbours again. It forgets them when it reboots, which this host does not see.
const REFRESH_US: u64 = 5_000_000;

impl Controller {
    /// Sends each node the neighbours that it must not reach, unless it has them.
    pub async fn silence(&self) -> Result<Vec<Failure>, ClusterError> {
        let spec = Record::require(&self.layout)?.spec;
        if spec.machine.remote.is_none() {
            return Ok(Vec::new());
        }
        let topology = store::topology(&spec)?;
        let layout = self.layout.clone();
        let due = store::update(&self.layout, move |list| {
            let now_us = now_us();
            let mut wanted = network::silenced(&topology, list, now_us);
            wanted.retain(|node, neighbours| begin(&layout, list, node, neighbours, now_us));
            wanted
        })
        .await?;
        let results =
            join_all(due.into_iter().map(|(node, neighbours)| send(&self.layout, node, neighbours))).await;
        Ok(results
            .into_iter()
            .filter_map(Result::err)
            .map(|error| Failure { ids: Vec::new(), error })
            .collect())
    }
}

/// Returns whether the node needs a request. If so, records the intent.
fn begin(layout: &Layout, list: &mut FaultList, node: &NodeName, neighbours: &[IpAddr], now_us: u64) -> bool {
    if Seen::read(layout, node).is_none_or(|seen| seen.pid.is_none()) {
        list.silenced.remove(node);
        return false;
    }
    let is_current = match list.silenced.get(node) {
        Some(sent) => {
            let is_fresh = sent.confirmed_us.is_some_and(|confirmed_us| now_us < confirmed_us + REFRESH_US);
            sent.neighbours == neighbours && is_fresh
        }
        None => neighbours.is_empty(),
    };
    if is_current || stopping_fault(layout, node).is_some() {
        return false;
    }
    list.silenced.insert(node.clone(), Silenced { neighbours: neighbours.to_vec(), confirmed_us: None });
    true
}

async fn send(layout: &Layout, node: NodeName, neighbours: Vec<IpAddr>) -> Result<(), ClusterError> {
    let is_healing = neighbours.is_empty();
    match request(layout, &node, &FaultRequest::Silence { neighbours }, None).await {
        Ok(_) => {}
        // A node that cannot silence anything has nothing to undo.
        Err(error) if is_healing && FaultProblem::is_unsupported(&error) => {}
        Err(error) => return Err(error),
    }
    store::update(layout, move |list| {
        if is_healing {
            list.silenced.remove(&node);
        } else if let Some(sent) = list.silenced.get_mut(&node) {
            sent.confirmed_us = Some(now_us());
        }
    })
    .await
}
