//! Tracks the cluster's API servers, and labels this node if it is a control plane.

use crate::{
    FAST_POLL_INTERVAL, Member,
    api::{
        client::{ApiClient, Patch},
        drain,
        objects::EndpointSlice,
    },
    api_targets,
    config::{
        components,
        membership::{Membership, Phase},
    },
};
use serde_json::json;
use std::net::SocketAddr;
use stead_os::poll::backoff;
use stead_spec::kubernetes::API_PORT;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

impl Member {
    /// Keeps the list of control planes in sync with the endpoints of the `kubernetes` Service.
    pub async fn track_control_planes(&self, api: ApiClient) {
        let list = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
        let selector = "labelSelector=kubernetes.io/service-name%3Dkubernetes";
        let (found, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch(list, selector, |items| drop(found.send(control_planes(items))));
        let record = async {
            while seen.changed().await.is_ok() {
                let all = seen.borrow_and_update().clone();
                if all.is_empty() {
                    continue;
                }
                self.control_planes.send_replace(api_targets(self.spec.control_plane, &all));
                if let Ok(membership) = self.load_membership().await
                    && membership.phase == Phase::Member
                    && membership.control_planes != all
                {
                    let _ = self.save_membership(Membership { control_planes: all, ..membership }).await;
                }
            }
        };
        tokio::join!(follow, record);
    }

    /// Sets the labels on this control plane's Node that the kubelet may not set itself.
    pub async fn label_node(&self) {
        let mut labels = json!({ "node-role.kubernetes.io/control-plane": "" });
        for (key, value) in self.spec.labels.iter().filter(|(key, _)| components::is_restricted(key)) {
            labels[key] = value.as_str().into();
        }
        let change = json!({ "metadata": { "labels": labels } });
        let began = Instant::now();
        loop {
            if let Ok(api) = self.admin()
                && api.patch(&drain::node_path(&self.node), Patch::Merge, &change).await.is_ok()
            {
                return;
            }
            sleep(backoff(FAST_POLL_INTERVAL * 4, began.elapsed())).await;
        }
    }
}

/// Returns the API server addresses in the EndpointSlices of the `kubernetes` Service.
fn control_planes(slices: &[EndpointSlice]) -> Vec<SocketAddr> {
    let mut all: Vec<SocketAddr> = Vec::new();
    for slice in slices {
        let port = slice.ports.first().and_then(|first| first.port).unwrap_or(API_PORT);
        let addresses = slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        all.extend(addresses.filter_map(|a| Some(SocketAddr::new(a.parse().ok()?, port))));
    }
    all.sort();
    all.dedup();
    all
}
