//! Converts kind's patches of kubeadm's documents.

use super::{draft::Draft, format::JsonPatch};
use crate::text;
use serde::Deserialize;
use serde_json::{Value, json};

const NO_EQUIVALENT: &str = "Stead has no such setting";

/// The nodes that a patch is given for.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    /// The node that initialises the cluster, if it is one of them.
    pub first: &'a [String],
    /// The nodes that join.
    pub others: &'a [String],
    /// The number of nodes in the cluster.
    pub total: usize,
}

pub(super) fn merge_patch(draft: &mut Draft, origin: &str, scope: Scope<'_>, patch: &str) {
    match text::from_yaml::<Value>("", patch) {
        Ok(document) => convert(draft, origin, scope, &document),
        Err(error) => draft.skip(origin, &format!("not valid YAML: {}", error.message)),
    }
}

/// Converts each operation that sets a value as a merge patch with only that value.
pub(super) fn json_patch(draft: &mut Draft, origin: &str, scope: Scope<'_>, patch: &JsonPatch) {
    #[derive(Deserialize)]
    struct Operation {
        op: String,
        path: String,
        #[serde(default)]
        value: Value,
    }
    /// kubeadm's documents are much flatter than this.
    const MAX_DEPTH: usize = 16;
    let operations: Vec<Operation> = match text::from_yaml("", &patch.patch) {
        Ok(operations) => operations,
        Err(error) => return draft.skip(origin, &format!("not a valid JSON patch: {}", error.message)),
    };
    for Operation { op, path, value } in operations {
        let keys: Vec<&str> = path.split('/').skip(1).collect();
        let is_index = |key: &&str| key.parse::<usize>().is_ok();
        let is_plain = keys.len() <= MAX_DEPTH && !keys.iter().any(is_index);
        let nest = |value, key: &&str| match *key {
            "-" => json!([value]),
            key => json!({ key.replace("~1", "/").replace("~0", "~"): value }),
        };
        match (is_plain && ["add", "replace"].contains(&&*op)).then(|| keys.iter().rev().fold(value, nest)) {
            Some(mut document @ Value::Object(_)) => {
                document["kind"] = patch.kind.as_str().into();
                convert(draft, origin, scope, &document);
            }
            _ => draft.skip(origin, &format!("the operation `{op} {path}` cannot be converted")),
        }
    }
}

fn convert(draft: &mut Draft, origin: &str, scope: Scope<'_>, document: &Value) {
    let kind = document["kind"].as_str().unwrap_or_default();
    let nodes = match kind {
        "InitConfiguration" | "ClusterConfiguration" => scope.first.to_vec(),
        "JoinConfiguration" => scope.others.to_vec(),
        "KubeletConfiguration" | "KubeProxyConfiguration" => [scope.first, scope.others].concat(),
        _ => return draft.skip(origin, &format!("kind {kind:?} is not one of kubeadm's documents")),
    };
    if nodes.is_empty() {
        return draft.skip(origin, &format!("{kind} has no effect on these nodes"));
    }
    let mut patch = Patch { draft, nodes: &nodes, on_all: nodes.len() == scope.total };
    for (key, value) in entries(document).filter(|(key, _)| !["kind", "apiVersion", "metadata"].contains(key))
    {
        let origin = format!("{origin}: {key}");
        match (kind, key) {
            ("ClusterConfiguration", "apiServer") => patch.component(&origin, "apiserver", value),
            ("ClusterConfiguration", "controllerManager") => {
                patch.component(&origin, "controller_manager", value);
            }
            ("ClusterConfiguration", "scheduler") => patch.component(&origin, "scheduler", value),
            ("ClusterConfiguration", "etcd") if value["external"].is_null() => {
                patch.component(&format!("{origin}.local"), "etcd", &value["local"]);
            }
            ("ClusterConfiguration", "networking") => patch.networking(&origin, value),
            ("InitConfiguration" | "JoinConfiguration", "nodeRegistration") => {
                patch.registration(&origin, value)
            }
            ("InitConfiguration", "skipPhases") if *value == json!(["addon/kube-proxy"]) => {
                patch.draft.set(&origin, &["kubernetes", "proxy"], "none");
            }
            ("KubeProxyConfiguration", "mode") => {
                patch.draft.set(&origin, &["kubernetes", "proxy"], value.clone())
            }
            ("KubeProxyConfiguration", _) => {
                patch.on_every_node(&origin, ["proxy", "configuration", key], value)
            }
            ("KubeletConfiguration", _) => {
                patch.on_every_node(&origin, ["kubelet", "configuration", key], value)
            }
            _ => patch.draft.skip(&origin, NO_EQUIVALENT),
        }
    }
}

/// The conversion of one document.
struct Patch<'a> {
    draft: &'a mut Draft,
    nodes: &'a [String],
    on_all: bool,
}

impl Patch<'_> {
    fn component(&mut self, origin: &str, component: &str, options: &Value) {
        for (key, value) in entries(options) {
            let origin = format!("{origin}.{key}");
            match key {
                "extraArgs" => {
                    for (name, value) in arguments(value) {
                        let path = ["kubernetes", "components", component, "arguments", name];
                        self.draft.set(&format!("{origin}.{name}"), &path, value);
                    }
                }
                "certSANs" => {
                    items(value).for_each(|name| {
                        self.draft.append(&origin, &["kubernetes", "api_names"], name.clone())
                    });
                }
                // Components see the node's files at their own paths.
                "extraVolumes" if items(value).all(|volume| volume["hostPath"] == volume["mountPath"]) => {}
                "extraVolumes" => self
                    .draft
                    .skip(&origin, "components see the node's files; use each hostPath in the arguments"),
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn networking(&mut self, origin: &str, networking: &Value) {
        for (key, value) in entries(networking) {
            let origin = format!("{origin}.{key}");
            match (key, value.as_str()) {
                ("podSubnet", Some(list)) => super::ranges(self.draft, &origin, "pod_cidrs", list),
                ("serviceSubnet", Some(list)) => super::ranges(self.draft, &origin, "service_cidrs", list),
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn registration(&mut self, origin: &str, registration: &Value) {
        for (key, value) in entries(registration) {
            let origin = format!("{origin}.{key}");
            match key {
                "kubeletExtraArgs" => {
                    for (name, value) in arguments(value) {
                        self.kubelet_argument(&format!("{origin}.{name}"), name, &value);
                    }
                }
                "taints" => {
                    let taint = |taint: &Value| {
                        let [key, value, effect] =
                            ["key", "value", "effect"].map(|field| scalar(&taint[field]));
                        if value.is_empty() {
                            format!("{key}:{effect}")
                        } else {
                            format!("{key}={value}:{effect}")
                        }
                    };
                    self.on_each_node(&origin, &["taints"], &items(value).map(taint).collect());
                }
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn kubelet_argument(&mut self, origin: &str, name: &str, value: &str) {
        let list = || value.split(',').map(str::trim).filter(|item| !item.is_empty());
        match name {
            "node-labels" => {
                for (key, value) in list().map(|label| label.split_once('=').unwrap_or((label, ""))) {
                    self.on_each_node(origin, &["labels", key], &value.into());
                }
            }
            "register-with-taints" => self.on_each_node(origin, &["taints"], &list().collect()),
            _ => self.on_every_node(origin, ["kubelet", "arguments", name], &value.into()),
        }
    }

    /// Sets an option of each node that the document is for.
    fn on_each_node(&mut self, origin: &str, path: &[&str], value: &Value) {
        // The caller rejects the file, so only the memory has to stay bounded.
        if self.draft.len() > super::MAX_SETTINGS {
            return;
        }
        for node in self.nodes {
            self.draft.set(origin, &[&["kubernetes", "nodes", node], path].concat(), value.clone());
        }
    }

    /// Sets an option of a component, which Stead configures in the same way on all nodes.
    fn on_every_node(&mut self, origin: &str, path: [&str; 3], value: &Value) {
        self.draft.set(origin, &[&["kubernetes", "components"][..], &path].concat(), value.clone());
        if !self.on_all {
            self.draft.change(origin, "applies to all nodes");
        }
    }
}

/// Reads `extraArgs`, which is a mapping up to kubeadm's v1beta3, and a list since v1beta4.
fn arguments(value: &Value) -> Vec<(&str, String)> {
    let listed = items(value).map(|item| (item["name"].as_str().unwrap_or_default(), &item["value"]));
    entries(value).chain(listed).map(|(name, value)| (name, scalar(value))).collect()
}

fn entries(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
