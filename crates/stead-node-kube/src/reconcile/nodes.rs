//! Sets the labels and taints of the cluster file on the Node objects, including those that a kubelet may not set.
//!
//! Labels are enforced. A taint is only set when it is new in the file or the Node is new, because removing a taint with
//! kubectl is the usual way to open a node for pods. Labels and taints from other sources are never removed.

use super::api_failure;
use crate::{
    api::{
        client::{ApiClient, ApiError, Patch},
        drain,
        objects::{self, List, Node},
    },
    network::addresses,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::NodeName;
use stead_spec::{
    agent::{NodeSettings, ReconcileReport},
    kubernetes::Taint,
};

/// The label that identifies control planes. It stays even if the cluster file stops listing it.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The settings that were last applied to a Node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Applied {
    uid: String,
    #[serde(flatten)]
    settings: NodeSettings,
}

/// Updates the Nodes in `desired` and their entries in `applied`.
pub async fn apply(
    api: &ApiClient,
    desired: &BTreeMap<NodeName, NodeSettings>,
    applied: &mut BTreeMap<NodeName, Applied>,
    report: &mut ReconcileReport,
) {
    if desired.is_empty() {
        return;
    }
    applied.retain(|name, _| desired.contains_key(name));
    for (name, settings) in desired {
        if *settings == NodeSettings::default() && !applied.contains_key(name) {
            continue;
        }
        let (path, subject) = (drain::node_path(name), format!("the labels and taints of {name}"));
        let update = async {
            let node: Node = api.get(&path).await?;
            if let Some(change) = change(&node, applied.get(name), settings) {
                api.patch(&path, Patch::Merge, &change).await?;
                report.applied.push(subject.clone());
            }
            Ok(node.metadata.uid)
        };
        match update.await {
            Ok(uid) => drop(applied.insert(name.clone(), Applied { uid, settings: settings.clone() })),
            Err(e) => report.failures.push(api_failure(&subject, &e)),
        }
    }
}

/// Sets the annotation [`addresses::OTHERS`] on the Node `own`, and removes it from any other.
pub async fn publish_other_addresses(
    api: &ApiClient,
    own: &NodeName,
    others: &[IpAddr],
) -> Result<(), ApiError> {
    let nodes: List<Node> = api.get("/api/v1/nodes").await?;
    for Node { metadata, .. } in nodes.items {
        let desired = (metadata.name == own.as_str()).then(|| addresses::join(others));
        if metadata.annotations.get(addresses::OTHERS) != desired.as_ref() {
            let change = json!({ "metadata": { "annotations": { addresses::OTHERS: desired } } });
            api.patch(&format!("/api/v1/nodes/{}", metadata.name), Patch::Merge, &change).await?;
        }
    }
    Ok(())
}

/// Returns the merge patch for a Node, or `None` if it needs no change.
fn change(node: &Node, last: Option<&Applied>, desired: &NodeSettings) -> Option<Value> {
    let none = NodeSettings::default();
    let before = last.map_or(&none, |last| &last.settings);
    let dropped =
        before.labels.keys().filter(|key| !desired.labels.contains_key(*key) && *key != CONTROL_PLANE);
    let labels: Map<String, Value> = dropped
        .map(|key| (key.clone(), Value::Null))
        .chain(desired.labels.iter().map(|(key, value)| (key.clone(), value.as_str().into())))
        .filter(|(key, value)| node.metadata.labels.get(key).map(String::as_str) != value.as_str())
        .collect();

    let occupies = |live: &objects::Taint, taint: &Taint| {
        live.key == taint.key && live.effect == taint.effect.to_string()
    };
    let is = |live: &objects::Taint, taint: &Taint| {
        occupies(live, taint) && live.value.as_deref().unwrap_or_default() == taint.value
    };
    let is_same_node = last.is_some_and(|last| node.metadata.uid == last.uid);
    let mut taints = node.spec.taints.clone();
    taints.retain(|live| !before.taints.iter().any(|old| is(live, old) && !desired.taints.contains(old)));
    for taint in desired.taints.iter().filter(|taint| !(is_same_node && before.taints.contains(taint))) {
        if !taints.iter().any(|live| is(live, taint)) {
            taints.retain(|live| !occupies(live, taint));
            taints.push(objects::Taint {
                key: taint.key.clone(),
                value: Some(taint.value.clone()),
                effect: taint.effect.to_string(),
                other: Map::new(),
            });
        }
    }

    if taints == node.spec.taints {
        return (!labels.is_empty()).then(|| json!({ "metadata": { "labels": labels } }));
    }
    // The patch replaces the entire list, so it must fail if a controller has changed the list meanwhile.
    let version = &node.metadata.resource_version;
    Some(
        json!({ "metadata": { "labels": labels, "resourceVersion": version }, "spec": { "taints": taints } }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;

    fn settings(labels: Value, taints: Value) -> NodeSettings {
        serde_json::from_value(json!({ "labels": labels, "taints": taints })).unwrap()
    }

    #[test]
    fn only_what_the_file_has_set_is_replaced() {
        let taint = |key: &str, value: &str| json!({ "key": key, "value": value, "effect": "NoSchedule" });
        let manual = json!({ "key": "manual", "effect": "Future", "timeAdded": "2026-01-01T00:00:00Z" });
        let node = decode(&json!({
            "metadata": { "uid": "u", "resourceVersion": "7", "labels": { "old": "1", "zone": "a", "manual": "1" } },
            "spec": { "taints": [taint("gpu", "1"), manual] },
        }));
        let before =
            settings(json!({ "old": "1", "zone": "a" }), json!(["gpu=1:NoSchedule", "lifted:NoSchedule"]));
        let last = Applied { uid: "u".into(), settings: before.clone() };
        assert_eq!(change(&node, Some(&last), &before), None, "a taint that the user removed stays removed");

        let desired = settings(json!({ "zone": "b" }), json!(["gpu=2:NoSchedule"]));
        let patch = change(&node, Some(&last), &desired).unwrap();
        assert_eq!(
            patch["metadata"],
            json!({ "labels": { "old": null, "zone": "b" }, "resourceVersion": "7" })
        );
        assert_eq!(patch["spec"]["taints"], json!([manual, taint("gpu", "2")]));

        let replaced = Applied { uid: "other".into(), ..last };
        assert_eq!(
            change(&node, Some(&replaced), &before).unwrap()["spec"]["taints"][2],
            taint("lifted", "")
        );
    }
}
