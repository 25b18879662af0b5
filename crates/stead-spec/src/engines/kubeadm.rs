//! Migrates kubeadm configuration documents from older API versions to the current one.
//!
//! Settings that no longer exist are dropped and reported in notes. Documents that already use the current version, or
//! that are not for kubeadm, pass through unchanged. Parsing the documents is left to the caller.

use serde_json::{Map, Value, json};

/// The API version that documents are migrated to.
pub const VERSION: &str = "kubeadm.k8s.io/v1beta4";
/// The API versions that can be migrated.
const OLDER: [&str; 3] = ["kubeadm.k8s.io/v1beta1", "kubeadm.k8s.io/v1beta2", "kubeadm.k8s.io/v1beta3"];
/// The kubeadm feature gates that still exist.
const FEATURES: [&str; 1] = ["RootlessControlPlane"];
/// The control plane taint's key before and after Kubernetes 1.24.
const MASTER: (&str, &str) = ("node-role.kubernetes.io/master", "node-role.kubernetes.io/control-plane");

/// Component arguments that Kubernetes has removed since the older API versions were current. A component fails to
/// start if it is given one of them.
const REMOVED_ARGUMENTS: [(&str, &[&str]); 6] = [
    (
        "apiServer",
        &[
            "basic-auth-file",
            "cloud-config",
            "cloud-provider",
            "enable-swagger-ui",
            "insecure-bind-address",
            "insecure-port",
            "kubelet-https",
            "master-service-namespace",
            "service-account-api-audiences",
            "target-ram-mb",
        ],
    ),
    (
        "controllerManager",
        &[
            "address",
            "deployment-controller-sync-period",
            "enable-taint-manager",
            "experimental-cluster-signing-duration",
            "horizontal-pod-autoscaler-use-rest-clients",
            "pod-eviction-timeout",
            "port",
            "register-retry-count",
        ],
    ),
    (
        "scheduler",
        &[
            "address",
            "algorithm-provider",
            "hard-pod-affinity-symmetric-weight",
            "lock-object-name",
            "lock-object-namespace",
            "policy-config-file",
            "policy-configmap",
            "policy-configmap-namespace",
            "port",
            "scheduler-name",
            "use-legacy-policy-config",
        ],
    ),
    (
        "nodeRegistration",
        &[
            "cloud-config",
            "cni-bin-dir",
            "cni-cache-dir",
            "cni-conf-dir",
            "container-runtime",
            "docker-endpoint",
            "dynamic-config-dir",
            "image-pull-progress-deadline",
            "keep-terminated-pod-volumes",
            "master-service-namespace",
            "network-plugin",
            "network-plugin-mtu",
            "non-masquerade-cidr",
            "pod-infra-container-image",
            "redirect-container-streaming",
            "register-schedulable",
        ],
    ),
    ("etcd.local", &["debug", "enable-v2", "enable-v2v3", "log-package-levels", "proxy"]),
    (
        // These apply to all components except etcd.
        "",
        &[
            "add-dir-header",
            "alsologtostderr",
            "log-backtrace-at",
            "log-dir",
            "log-file",
            "log-file-max-size",
            "logtostderr",
            "one-output",
            "skip-headers",
            "skip-log-headers",
            "stderrthreshold",
        ],
    ),
];

/// The result of a migration.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Translated {
    /// The migrated documents, in their original order.
    pub documents: Vec<Value>,
    /// One message for each setting that was dropped or changed.
    pub notes: Vec<String>,
}

impl Translated {
    /// Returns the kubeadm document of the given kind.
    pub fn find(&mut self, kind: &str) -> Option<&mut Value> {
        self.documents.iter_mut().find(|d| d["kind"] == kind && is_kubeadm(d))
    }
}

/// Returns whether a document belongs to the kubeadm API group.
fn is_kubeadm(document: &Value) -> bool {
    document["apiVersion"].as_str().is_some_and(|v| v.starts_with("kubeadm.k8s.io/"))
}

/// Migrates documents to the current kubeadm API version.
pub fn translate(documents: Vec<Value>) -> Translated {
    let mut all = Translated::default();
    // Timeouts moved from ClusterConfiguration to InitConfiguration and JoinConfiguration.
    let mut timeout = None;
    for mut document in documents {
        if document["apiVersion"].as_str().is_some_and(|v| OLDER.contains(&v)) {
            let kind = document["kind"].as_str().unwrap_or_default().to_owned();
            if kind == "ClusterStatus" {
                all.notes.push("ClusterStatus: kubeadm no longer uses this document".to_owned());
                continue;
            }
            let mut old = Migration { kind, notes: &mut all.notes };
            timeout = old.update(&mut document).or(timeout);
            document["apiVersion"] = VERSION.into();
        }
        all.documents.push(document);
    }
    if let Some(timeout) = timeout {
        let kind =
            if all.find("JoinConfiguration").is_some() { "JoinConfiguration" } else { "InitConfiguration" };
        if all.find(kind).is_none() {
            all.documents.push(json!({ "apiVersion": VERSION, "kind": kind }));
        }
        if let Some(own) = all.find(kind) {
            put(own, "timeouts", "controlPlaneComponentHealthCheck", timeout);
        }
    }
    all
}

/// Sets a key in a nested map, creating the map if necessary.
fn put(document: &mut Value, map: &str, key: &str, value: Value) {
    if !document[map].is_object() {
        document[map] = json!({});
    }
    document[map][key] = value;
}

/// The state for migrating one document.
struct Migration<'a> {
    kind: String,
    notes: &'a mut Vec<String>,
}

impl Migration<'_> {
    fn note(&mut self, key: &str, reason: &str) {
        self.notes.push(format!("{}.{key}: {reason}", self.kind));
    }

    /// Migrates the document in place. Returns its control plane startup timeout, if it sets one.
    fn update(&mut self, document: &mut Value) -> Option<Value> {
        let mut timeout = None;
        if let Some(own) = map(document, "nodeRegistration") {
            self.registration(own);
        }
        for part in ["apiServer", "controllerManager", "scheduler"] {
            if let Some(own) = map(document, part) {
                self.arguments(own, "extraArgs", part);
                timeout = own.remove("timeoutForControlPlane").or(timeout);
            }
        }
        if let Some(local) = map(document, "etcd").and_then(|etcd| etcd.get_mut("local")?.as_object_mut()) {
            self.arguments(local, "extraArgs", "etcd.local");
        }
        if let Some(dns) = map(document, "dns")
            && dns.remove("type").is_some_and(|kind| kind != "CoreDNS")
        {
            self.note("dns.type", "the cluster DNS is now always CoreDNS");
        }
        if let Some(features) = map(document, "featureGates") {
            let removed: Vec<String> =
                features.keys().filter(|f| !FEATURES.contains(&f.as_str())).cloned().collect();
            for name in removed {
                features.remove(&name);
                self.note(&format!("featureGates.{name}"), "kubeadm no longer has this feature gate");
            }
        }
        if let Some(root) = document.as_object_mut()
            && root.remove("useHyperKubeImage").is_some_and(|enabled| enabled == true)
        {
            self.note("useHyperKubeImage", "the hyperkube image no longer exists");
        }
        if let Some(time) = map(document, "discovery").and_then(|discovery| discovery.remove("timeout")) {
            put(document, "timeouts", "discovery", time);
        }
        timeout
    }

    fn registration(&mut self, own: &mut Map<String, Value>) {
        self.arguments(own, "kubeletExtraArgs", "nodeRegistration");
        match own.get("criSocket").and_then(Value::as_str) {
            Some(docker) if docker.contains("dockershim") => {
                own.remove("criSocket");
                self.note("nodeRegistration.criSocket", "Kubernetes no longer supports Docker as a runtime");
            }
            Some(path) if path.starts_with('/') => {
                let address = format!("unix://{path}");
                own.insert("criSocket".into(), address.into());
            }
            _ => {}
        }
        for taint in own.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten() {
            if taint["key"] == MASTER.0 {
                taint["key"] = MASTER.1.into();
                self.note("nodeRegistration.taints", &format!("{} was renamed to {}", MASTER.0, MASTER.1));
            }
        }
    }

    /// Converts extra arguments from the old map format to the new list format.
    fn arguments(&mut self, own: &mut Map<String, Value>, key: &str, part: &str) {
        let Some(Value::Object(arguments)) = own.get(key) else { return };
        let mut list = Vec::new();
        for (name, value) in arguments.clone() {
            let is_etcd = part == "etcd.local";
            let here = |of: &str| of == part || (of.is_empty() && !is_etcd);
            let removed =
                REMOVED_ARGUMENTS.iter().any(|(of, names)| here(of) && names.contains(&name.as_str()));
            if removed || (is_etcd && name.starts_with("experimental-")) {
                self.note(&format!("{part}.{key}.{name}"), "the component no longer supports this argument");
                continue;
            }
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            list.push(json!({ "name": name, "value": value }));
        }
        own.insert(key.to_owned(), list.into());
    }
}

fn map<'a>(document: &'a mut Value, key: &str) -> Option<&'a mut Map<String, Value>> {
    document.get_mut(key)?.as_object_mut()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn from_yaml(documents: &str) -> Vec<Value> {
        documents.split("\n---\n").map(|text| stead_core::text::from_yaml("k", text).unwrap()).collect()
    }

    #[test]
    fn older_documents_are_translated() {
        let new = translate(from_yaml(
            r#"
apiVersion: kubeadm.k8s.io/v1beta2
kind: InitConfiguration
nodeRegistration:
  criSocket: /run/containerd/containerd.sock
  kubeletExtraArgs: {node-labels: a=b, network-plugin: cni, v: 2}
  taints: [{key: node-role.kubernetes.io/master, effect: NoSchedule}]
---
apiVersion: kubeadm.k8s.io/v1beta2
kind: ClusterConfiguration
clusterName: linuxkit
apiServer:
  extraArgs: {insecure-port: "0", audit-log-path: "-"}
  timeoutForControlPlane: 4m0s
dns: {type: kube-dns}
etcd: {local: {dataDir: /var/lib/etcd, extraArgs: {quota-backend-bytes: "1", experimental-x: "1"}}}
featureGates: {IPv6DualStack: true}
---
apiVersion: kubeadm.k8s.io/v1beta2
kind: ClusterStatus
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
maxPods: 20
"#,
        ));
        insta::assert_snapshot!(new.notes.join("\n"), @"
        InitConfiguration.nodeRegistration.kubeletExtraArgs.network-plugin: the component no longer supports this argument
        InitConfiguration.nodeRegistration.taints: node-role.kubernetes.io/master was renamed to node-role.kubernetes.io/control-plane
        ClusterConfiguration.apiServer.extraArgs.insecure-port: the component no longer supports this argument
        ClusterConfiguration.etcd.local.extraArgs.experimental-x: the component no longer supports this argument
        ClusterConfiguration.dns.type: the cluster DNS is now always CoreDNS
        ClusterConfiguration.featureGates.IPv6DualStack: kubeadm no longer has this feature gate
        ClusterStatus: kubeadm no longer uses this document
        ");
        insta::assert_snapshot!(serde_json::to_string_pretty(&new.documents).unwrap());
    }

    #[test]
    fn join_configuration_is_translated() {
        let mut new = translate(from_yaml(
            r#"
apiVersion: kubeadm.k8s.io/v1beta2
kind: JoinConfiguration
discovery:
  bootstrapToken: {token: a.b, apiServerEndpoint: "10.0.0.2:6443", caCertHashes: ["sha256:00"], unsafeSkipCAVerification: false}
  timeout: 5m0s
nodeRegistration: {criSocket: /var/run/dockershim.sock}
"#,
        ));
        let note =
            "JoinConfiguration.nodeRegistration.criSocket: Kubernetes no longer supports Docker as a runtime";
        assert_eq!(new.notes, [note]);
        let join = new.find("JoinConfiguration").unwrap();
        assert_eq!(join["timeouts"]["discovery"], "5m0s");
        assert!(
            join["discovery"].get("timeout").is_none() && join["nodeRegistration"].get("criSocket").is_none()
        );
        assert_eq!(join["discovery"]["bootstrapToken"]["caCertHashes"][0], "sha256:00");
    }

    #[test]
    fn current_and_unrelated_documents_are_unchanged() {
        let documents = vec![
            json!({ "apiVersion": VERSION, "kind": "InitConfiguration", "featureGates": { "Old": true } }),
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "apiServer": { "extraArgs": { "port": "1" } } }),
            json!(1),
        ];
        assert_eq!(translate(documents.clone()), Translated { documents, notes: vec![] });
    }

    /// Generates documents with keys that the migration handles and arbitrary values.
    fn documents() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a-z/.:-]{0,12}".prop_map(Value::from),
        ];
        let keys = [
            "apiServer",
            "extraArgs",
            "extraVolumes",
            "nodeRegistration",
            "kubeletExtraArgs",
            "criSocket",
            "taints",
            "key",
            "etcd",
            "local",
            "dns",
            "type",
            "featureGates",
            "discovery",
            "timeout",
            "timeouts",
            "timeoutForControlPlane",
            "port",
            "useHyperKubeImage",
            "scheduler",
        ];
        leaf.prop_recursive(4, 32, 5, move |inner| {
            let key = prop::sample::select(keys.to_vec()).prop_map(str::to_owned);
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(key, inner, 0..5)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn translation_is_idempotent(
            content in documents(),
            old in prop::sample::select(OLDER.to_vec()),
            kind in prop::sample::select(vec!["InitConfiguration", "ClusterConfiguration", "JoinConfiguration"]),
        ) {
            let mut document = if content.is_object() { content } else { json!({ "apiServer": content }) };
            document["apiVersion"] = old.into();
            document["kind"] = kind.into();
            let once = translate(vec![document]);
            let twice = translate(once.documents.clone());
            prop_assert_eq!(&once.documents, &twice.documents);
            prop_assert!(twice.notes.is_empty());
            for part in ["apiServer", "scheduler"] {
                prop_assert!(!once.documents[0][part]["extraArgs"].is_object());
            }
        }
    }
}
