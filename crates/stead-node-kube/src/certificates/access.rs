//! Builds the kubeconfig that operators use with kubectl and other clients.

use serde_json::json;
use std::collections::BTreeMap;
use stead_core::EngineFacts;
use stead_spec::agent::{Access, AccessFile, AccessRequest, CLIENT_CERTIFICATE, CLIENT_KEY};

pub const KUBECONFIG: &str = "kubeconfig";

/// Builds a kubeconfig with one cluster. The client certificate and key are expected next to the file. `ca` is the
/// cluster CA in PEM format.
pub fn configuration(request: &AccessRequest, ca: &str) -> Access {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let name = request.cluster.as_str();
    let document = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name, "preferences": {},
        "clusters": [{ "name": name, "cluster": {
            "certificate-authority-data": STANDARD.encode(ca),
            "server": format!("https://{}", request.address),
        } }],
        "contexts": [{ "name": name, "context": { "cluster": name, "user": name } }],
        // These paths are relative to the kubeconfig.
        "users": [{ "name": name, "user": { "client-certificate": CLIENT_CERTIFICATE, "client-key": CLIENT_KEY } }],
    });
    let path = request.directory.join(KUBECONFIG).to_string_lossy().into_owned();
    Access {
        environment: BTreeMap::from([(EngineFacts::KUBERNETES.client_variable.to_owned(), path)]),
        // JSON is valid YAML, and kubectl reformats the file when it next changes it.
        files: vec![AccessFile {
            name: KUBECONFIG.into(),
            mode: 0o600,
            bytes: format!("{document:#}\n").into_bytes(),
        }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_refers_to_the_clients_key_file() {
        let request = AccessRequest {
            cluster: "demo".parse().unwrap(),
            address: "127.0.0.1:4711".parse().unwrap(),
            directory: "/s/clusters/demo/client".into(),
            client: "stead-operator-demo".into(),
            certificate_pem: "c".into(),
        };
        let access = configuration(&request, "CA");
        assert_eq!(access.environment["KUBECONFIG"], "/s/clusters/demo/client/kubeconfig");
        let document: serde_json::Value = serde_json::from_slice(&access.files[0].bytes).unwrap();
        assert_eq!(document["clusters"][0]["cluster"]["server"], "https://127.0.0.1:4711");
        assert_eq!(document["users"][0]["user"]["client-key"], "client.key");
    }
}
