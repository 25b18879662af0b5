//! Spreads the cluster DNS replicas across nodes. They all start on the first node, before any other has joined, and
//! the scheduler never rebalances them.

use crate::{
    Member,
    api::{
        drain,
        objects::{Node, Pod, Taint},
    },
    network::load_balancer,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::{sync::watch, time::sleep};

/// API path that lists the DNS pods.
const REPLICAS: &str = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app%3Dkube-dns";
/// Delay after a node change, so that rebalancing does not compete with cluster formation.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The taint that the replicas tolerate.
const TOLERATED: &str = "node-role.kubernetes.io/control-plane";

impl Member {
    /// Evicts one DNS replica if all replicas are on the same node and another node could run one. Only the control
    /// plane node that is the leader does this.
    pub async fn spread_dns(&self, mut nodes: watch::Receiver<Vec<Node>>) {
        while nodes.changed().await.is_ok() {
            sleep(SETTLE_TIME).await;
            let nodes = nodes.borrow_and_update().clone();
            if !load_balancer::is_leader(&nodes, &self.node) {
                continue;
            }
            let Ok(api) = self.admin() else { return };
            loop {
                let pods: Vec<Pod> = api.list(REPLICAS).await.unwrap_or_default();
                match next(&pods, &nodes) {
                    Next::Stay => break,
                    Next::Wait => sleep(SETTLE_TIME).await,
                    // If a disruption budget rejects the eviction, respect it.
                    Next::Move(pod) => {
                        let _ = drain::evict(&api, pod).await;
                        break;
                    }
                }
            }
        }
    }
}

#[derive(Debug, PartialEq)]
enum Next<'a> {
    /// The replicas are already spread, or no other node is available.
    Stay,
    /// Some replicas are not ready yet.
    Wait,
    /// Evict this replica.
    Move(&'a Pod),
}

fn next<'a>(pods: &'a [Pod], nodes: &[Node]) -> Next<'a> {
    let hosts: BTreeSet<&String> = pods.iter().map(|pod| &pod.spec.node_name).collect();
    let blocks = |taint: &Taint| taint.key != TOLERATED && taint.effect != "PreferNoSchedule";
    let free = |node: &Node| {
        node.is_ready() && !node.spec.taints.iter().any(blocks) && !hosts.contains(&node.metadata.name)
    };
    if pods.len() < 2 || hosts.len() > 1 || !nodes.iter().any(free) {
        return Next::Stay;
    }
    match pods.iter().all(Pod::is_ready) {
        true => Next::Move(&pods[0]),
        false => Next::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;
    use serde_json::{Value, json};

    fn ready(name: &str, spec: Value) -> Value {
        let conditions = json!([{ "type": "Ready", "status": "True" }]);
        json!({ "metadata": { "name": name }, "spec": spec, "status": { "conditions": conditions } })
    }

    #[test]
    fn replicas_are_spread_once_another_node_is_available() {
        let on = |node: &str| decode::<Pod>(&ready("dns", json!({ "nodeName": node })));
        let together = [on("a"), on("a")];
        let one: Node = decode(&ready("a", json!({})));
        let with = |taints: Value| [one.clone(), decode(&ready("b", json!({ "taints": taints })))];
        let free = with(json!([{ "key": TOLERATED, "effect": "NoSchedule" }]));
        assert_eq!(next(&together, &free), Next::Move(&together[0]));
        assert_eq!(next(&together, &free[..1]), Next::Stay);
        assert_eq!(next(&together, &with(json!([{ "key": "gpu", "effect": "NoSchedule" }]))), Next::Stay);
        assert_eq!(next(&[on("a"), on("b")], &free), Next::Stay);
        assert_eq!(next(&together[..1], &free), Next::Stay);
        let mut starting = together.clone();
        starting[1].status.conditions.clear();
        assert_eq!(next(&starting, &free), Next::Wait);
    }
}
