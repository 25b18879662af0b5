//! Spreads the cluster DNS replicas across nodes. They all start on the first node, before any other has joined, and
//! the scheduler never rebalances them.

use crate::engine::kubernetes::{Member, drain, load_balancer};
use serde_json::Value;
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
    pub async fn spread_dns(&self, mut nodes: watch::Receiver<Vec<Value>>) {
        while nodes.changed().await.is_ok() {
            sleep(SETTLE_TIME).await;
            let nodes = nodes.borrow_and_update().clone();
            if !load_balancer::is_leader(&nodes, &self.node) {
                continue;
            }
            let Ok(api) = self.admin() else { return };
            loop {
                let pods = api.get(REPLICAS).await.unwrap_or_default();
                let pods = pods["items"].as_array().map_or(&[][..], Vec::as_slice);
                match next(pods, &nodes) {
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
    Move(&'a Value),
}

fn next<'a>(pods: &'a [Value], nodes: &[Value]) -> Next<'a> {
    let hosts: BTreeSet<Option<&str>> = pods.iter().map(|p| p["spec"]["nodeName"].as_str()).collect();
    let free = |node: &&Value| {
        let blocks = |taint: &Value| taint["key"] != TOLERATED && taint["effect"] != "PreferNoSchedule";
        let taints = node["spec"]["taints"].as_array();
        load_balancer::is_ready(node)
            && !taints.is_some_and(|all| all.iter().any(blocks))
            && !hosts.contains(&node["metadata"]["name"].as_str())
    };
    if pods.len() < 2 || hosts.len() > 1 || !nodes.iter().any(|n| free(&n)) {
        return Next::Stay;
    }
    match pods.iter().all(load_balancer::is_ready) {
        true => Next::Move(&pods[0]),
        false => Next::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ready(name: &str, spec: Value) -> Value {
        let conditions = json!([{ "type": "Ready", "status": "True" }]);
        json!({ "metadata": { "name": name }, "spec": spec, "status": { "conditions": conditions } })
    }

    #[test]
    fn replicas_are_spread_once_another_node_is_available() {
        let on = |node: &str| ready("dns", json!({ "nodeName": node }));
        let together = [on("a"), on("a")];
        let one = ready("a", json!({}));
        let with = |taints: Value| [one.clone(), ready("b", json!({ "taints": taints }))];
        let free = with(json!([{ "key": TOLERATED, "effect": "NoSchedule" }]));
        assert_eq!(next(&together, &free), Next::Move(&together[0]));
        assert_eq!(next(&together, &free[..1]), Next::Stay);
        assert_eq!(next(&together, &with(json!([{ "key": "gpu", "effect": "NoSchedule" }]))), Next::Stay);
        assert_eq!(next(&[on("a"), on("b")], &free), Next::Stay);
        assert_eq!(next(&together[..1], &free), Next::Stay);
        let mut starting = together.clone();
        starting[1]["status"] = json!({});
        assert_eq!(next(&starting, &free), Next::Wait);
    }
}
