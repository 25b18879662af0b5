//! Converts what earlier releases have stored in a cluster: an edited Corefile moves from port 1053 to port 53.
//!
//! CoreDNS listens on port 53, as in a kubeadm cluster, because NetworkPolicies match the pod's port and not the
//! Service's. Earlier images used port 1053. An upgrade keeps a Corefile that the user has edited, so the port in it
//! must follow when the Deployment changes.

use crate::{
    Member, RETRY_INTERVAL,
    api::{
        client::{ApiClient, ApiError, Patch},
        objects::{ConfigMap, Deployment},
    },
};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";
const CONFIG_MAP: &str = "/api/v1/namespaces/kube-system/configmaps/coredns";
const COREFILE: &str = "Corefile";

/// Returns the Corefile with its server blocks on port 53, or `None` if it needs no change.
fn moved(corefile: &str) -> Option<String> {
    // Server blocks start at the beginning of a line, whereas the addresses of upstream servers are indented.
    let is_block = |line: &str| !line.starts_with([' ', '\t', '#']);
    let has = |port: &str| {
        let mut keys =
            corefile.lines().filter(|line| is_block(line)).flat_map(|line| line.split([' ', ',', '{']));
        keys.any(|key| key.ends_with(port))
    };
    let line = |line: &str| if is_block(line) { line.replace(":1053", ":53") } else { line.to_owned() };
    (has(":1053") && !has(".:53")).then(|| corefile.split_inclusive('\n').map(line).collect())
}

fn uses_port_53(deployment: &Deployment) -> bool {
    let container = deployment.spec.template.spec.containers.first();
    container.is_some_and(|first| first.ports.iter().any(|port| port.container_port == 53))
}

async fn move_corefile(api: &ApiClient) -> Result<(), ApiError> {
    let current: ConfigMap = api.get(CONFIG_MAP).await?;
    let Some(corefile) = current.data.get(COREFILE).and_then(|text| moved(text)) else { return Ok(()) };
    // The resource version makes the patch fail if the ConfigMap has changed since it was read.
    let version = &current.metadata.resource_version;
    let change = json!({ "metadata": { "resourceVersion": version }, "data": { COREFILE: corefile } });
    api.patch(CONFIG_MAP, Patch::Merge, &change).await
}

impl Member {
    /// Waits until the CoreDNS Deployment uses port 53, and then updates the Corefile if necessary.
    pub async fn migrate_dns_port(&self) {
        let api = &self.administrator;
        let (found, mut seen) = watch::channel(false);
        let follow = api.list_and_watch(DEPLOYMENTS, "fieldSelector=metadata.name%3Dcoredns", |items| {
            found.send_replace(items.iter().any(uses_port_53));
        });
        tokio::select! {
            () = follow => {}
            () = async { drop(seen.wait_for(|uses| *uses).await) } => {}
        }
        while move_corefile(api).await.is_err_and(|e| !e.is_not_found()) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;

    #[test]
    fn the_port_is_read_from_the_deployment() {
        let uses = |port: u16| {
            let pod = json!({ "spec": { "containers": [{ "ports": [{ "containerPort": port }] }] } });
            uses_port_53(&decode(&json!({ "spec": { "template": pod } })))
        };
        assert!(uses(53) && !uses(1053));
    }

    #[test]
    fn only_server_blocks_move() {
        let old = ".:1053 {\n    forward . 10.0.0.1:1053\n}\ncorp:1053 {\n}\n";
        let new = ".:53 {\n    forward . 10.0.0.1:1053\n}\ncorp:53 {\n}\n";
        assert_eq!(moved(old).as_deref(), Some(new));
        assert_eq!(moved(new), None);
        assert_eq!(moved(".:53 {\n}\n.:1053 {\n}\n"), None, "the second port is deliberate");
    }
}
