//! Undoes what `up` has done before the engine refused a removal. Nodes may have to start, and the network to change, before
//! any member can be asked.

use super::{
    down::{self, DownMode},
    power,
};
use crate::{
    Cluster, ClusterError, Events, Layout, LockedCluster, Record, blocking::blocking, faults::life_cycle,
    plan::Power, state::faults::Entry,
};
use std::{collections::BTreeSet, fs, path::PathBuf};
use stead_core::NodeName;
use stead_files::state;
use stead_machine::supervise;
use stead_network::HostNetworkSpec;

/// The state of a cluster before a plan is applied.
pub(crate) struct Before {
    stopped: BTreeSet<NodeName>,
    /// The files that the stopped nodes and a stopped network start from, with their contents.
    files: Vec<(PathBuf, Vec<u8>)>,
    has_running_node: bool,
    /// `None` if the network was down.
    network: Option<HostNetworkSpec>,
    was_kept_down: bool,
    /// The faults that have been ended so that the nodes can answer.
    resumed: Vec<Entry>,
}

fn runs(layout: &Layout, node: &NodeName) -> bool {
    supervise::observe(&layout.node(node)).is_some()
}

impl Before {
    pub fn observe(layout: &Layout, resumed: Vec<Entry>) -> Result<Self, ClusterError> {
        let (running, stopped): (BTreeSet<_>, BTreeSet<_>) =
            layout.existing_nodes()?.into_iter().partition(|node| runs(layout, node));
        let paths =
            |node| [layout.node_spec_dir(node).join("node.json"), layout.node(node).join("machine.json")];
        let network = Some(layout.last_network()).filter(|spec| stead_network::observe(spec).is_some());
        let of_network = network.is_none().then(|| layout.network().join("network.json"));
        let paths = stopped.iter().flat_map(paths).chain(of_network);
        let files = paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?)));
        Ok(Self {
            files: files.collect(),
            stopped,
            has_running_node: !running.is_empty(),
            network,
            was_kept_down: Record::load(layout)?.is_some_and(|record| record.stopped),
            resumed,
        })
    }

    pub async fn restore(self, cluster: &LockedCluster, events: &Events) -> Result<(), ClusterError> {
        let Cluster { host, layout, .. } = &**cluster;
        let current = layout.last_network();
        if stead_network::observe(&current).is_none() {
            return Ok(());
        }
        if self.network.is_none() && !self.has_running_node {
            events.warning("the removal was refused; stopping the cluster again");
            let mode = if self.was_kept_down { DownMode::KeepDisks } else { DownMode::UntilBoot };
            down::tear_down(cluster, mode, events).await?;
        } else if let Some(spec) = self.network.filter(|spec| *spec != current) {
            let exe = host.exe.clone();
            let restored = blocking("restore the network", move || stead_network::up(&exe, &spec)).await?;
            restored.map_err(|e| ClusterError::Network {
                cluster: cluster.name().clone(),
                source: Box::new(e),
            })?;
        }
        if self.stopped.iter().any(|node| runs(layout, node)) {
            events.warning("the removal was refused; stopping the nodes that were started for it");
            power::reach(cluster, self.stopped, Power::Off, events).await?;
        }
        for (path, content) in &self.files {
            state::write(path, content)?;
        }
        life_cycle::reinstate(layout, self.resumed).await
    }
}
