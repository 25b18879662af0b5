//! Applies the pod network plan whenever the cluster's Nodes change.

use crate::{Member, RETRY_INTERVAL, api::objects::Node, health::warnings::Warnings, network::pod_network};
use stead_spec::kubernetes::PodNetwork;
use tokio::{sync::watch, time::timeout};

impl Member {
    /// Keeps the pod network in sync with the cluster's Nodes.
    pub async fn sync_pod_network(&self, mut nodes: watch::Receiver<Vec<Node>>) {
        let interface = self.cluster_interface();
        let link = interface.map_or("", |interface| &interface.name);
        let networks = interface.map_or(&[][..], |interface| &interface.addresses);
        let mut network = pod_network::PodNetworkState::default();
        let mut warnings = Warnings::new(&self.handle);
        let mut admits_pods = self.admits_pods.subscribe();
        loop {
            let planned = pod_network::plan(&nodes.borrow_and_update(), &self.node, networks);
            let mut desired = match self.spec.pod_network {
                PodNetwork::Bridge => planned,
                // A network plugin manages the routes.
                PodNetwork::None => pod_network::PodNetworkPlan::default(),
            };
            desired.add_service_routes(&self.spec);
            desired.admits_pods = *admits_pods.borrow_and_update();
            let done = network.apply(&desired, &self.context(true), link, &self.handle).await;
            warnings.set(done.as_ref().err().map(pod_network::describe));
            let changed = async {
                tokio::select! {
                    changed = nodes.changed() => changed.is_ok(),
                    changed = admits_pods.changed() => changed.is_ok(),
                }
            };
            match done {
                Ok(()) => {
                    if !changed.await {
                        return;
                    }
                }
                Err(_) => drop(timeout(RETRY_INTERVAL, changed).await),
            }
        }
    }
}
