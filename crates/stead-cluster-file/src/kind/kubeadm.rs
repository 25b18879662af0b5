//! Converts kind's patches of kubeadm's documents.

use super::{
    draft::{Combine, Draft, child, shown},
    format::JsonPatch,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const NO_EQUIVALENT: &str = "Stead has no such setting";
/// The maximum size of a label or a list of taints as JSON, in bytes. Each node gets a copy.
const MAX_NODE_OPTION_BYTES: usize = 16 << 10;

/// Flags that take a comma-separated list, and add to it when they are repeated.
const LIST_FLAGS: [&str; 17] = [
    "allowed-unsafe-sysctls",
    "api-audiences",
    "authorization-mode",
    "cipher-suites",
    "controllers",
    "cors-allowed-origins",
    "disable-admission-plugins",
    "enable-admission-plugins",
    "eviction-hard",
    "feature-gates",
    "kube-reserved",
    "kubelet-preferred-address-types",
    "oidc-signing-algs",
    "requestheader-allowed-names",
    "runtime-config",
    "system-reserved",
    "tls-cipher-suites",
];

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

/// Converts a merge patch, which may consist of several YAML documents.
pub(super) fn merge_patch(draft: &mut Draft, origin: &str, scope: Scope<'_>, patch: &str) {
    let lines: Vec<&str> = patch.split_inclusive('\n').collect();
    for document in lines.split(|line| line.trim_end() == "---").map(<[&str]>::concat) {
        if draft.is_full() {
            return;
        }
        if document.lines().all(|line| line.trim().is_empty() || line.trim_start().starts_with('#')) {
            continue;
        }
        match draft.parse_patch(&document) {
            Ok(document) => convert(draft, origin, scope, document, Combine::Replace),
            Err(error) => draft.skip(origin, &format!("not valid YAML: {}", error.message)),
        }
    }
}

/// Converts each operation that sets a value as a merge patch with only that value.
pub(super) fn json_patch(draft: &mut Draft, origin: &str, scope: Scope<'_>, patch: &JsonPatch) {
    #[derive(Serialize, Deserialize)]
    struct Operation {
        op: String,
        path: String,
        #[serde(default)]
        value: Value,
    }
    /// kubeadm's documents are much flatter than this.
    const MAX_DEPTH: usize = 16;
    if draft.is_full() {
        return;
    }
    let operations: Vec<Operation> = match draft.parse_patch(&patch.patch) {
        Ok(operations) => operations,
        Err(error) => return draft.skip(origin, &format!("not a valid JSON patch: {}", error.message)),
    };
    for Operation { op, path, value } in operations {
        let keys: Vec<&str> = path.split('/').skip(1).collect();
        let is_index = |key: &&str| key.parse::<usize>().is_ok();
        let appends = keys.last() == Some(&"-");
        let is_plain = path.starts_with('/')
            && keys.len() <= MAX_DEPTH
            && !keys.iter().any(is_index)
            && !keys.iter().rev().skip(1).any(|key| *key == "-");
        let nest = |value, key: &&str| match *key {
            "-" => json!([value]),
            key => json!({ key.replace("~1", "/").replace("~0", "~"): value }),
        };
        match (is_plain && ["add", "replace"].contains(&&*op)).then(|| keys.iter().rev().fold(value, nest)) {
            Some(mut document @ Value::Object(_)) => {
                document["kind"] = patch.kind.as_str().into();
                convert(
                    draft,
                    origin,
                    scope,
                    document,
                    if appends { Combine::Extend } else { Combine::Replace },
                );
            }
            _ => draft.skip(origin, &format!("the operation `{op} {path}` cannot be converted")),
        }
    }
}

/// `lists` says whether the document's lists replace or extend those of earlier patches.
fn convert(draft: &mut Draft, origin: &str, scope: Scope<'_>, document: Value, lists: Combine) {
    let Value::Object(mut document) = document else { return draft.skip(origin, "expected a mapping") };
    let kind = document.get("kind").map(scalar).unwrap_or_default();
    let nodes = match kind.as_str() {
        "InitConfiguration" | "ClusterConfiguration" => scope.first.to_vec(),
        "JoinConfiguration" => scope.others.to_vec(),
        "KubeletConfiguration" | "KubeProxyConfiguration" => [scope.first, scope.others].concat(),
        _ => return draft.skip(origin, &format!("kind {kind:?} is not one of kubeadm's documents")),
    };
    if nodes.is_empty() {
        return draft.skip(origin, &format!("{kind} has no effect on these nodes"));
    }
    document.retain(|key, _| !["kind", "apiVersion", "metadata"].contains(&key.as_str()));
    let origin_of = |key: &str| format!("{origin}: {}", shown(key));
    skip_nulls(draft, &mut document, &origin_of);
    let mut patch = Patch { draft, nodes: &nodes, on_all: nodes.len() == scope.total, lists };
    for (key, value) in &document {
        let origin = origin_of(key);
        match (kind.as_str(), key.as_str()) {
            ("ClusterConfiguration", "apiServer") => patch.component(&origin, "apiserver", value),
            ("ClusterConfiguration", "controllerManager") => {
                patch.component(&origin, "controller_manager", value);
            }
            ("ClusterConfiguration", "scheduler") => patch.component(&origin, "scheduler", value),
            ("ClusterConfiguration", "etcd") => patch.etcd(&origin, value),
            ("ClusterConfiguration", "networking") => patch.networking(&origin, value),
            ("InitConfiguration" | "JoinConfiguration", "nodeRegistration") => {
                patch.registration(&origin, value);
            }
            ("InitConfiguration", "skipPhases") if *value == json!(["addon/kube-proxy"]) => {
                patch.draft.set(&origin, &["kubernetes", "proxy"], "none");
            }
            ("KubeProxyConfiguration", "mode") => {
                patch.draft.set(&origin, &["kubernetes", "proxy"], value.clone());
            }
            ("KubeProxyConfiguration", key) => {
                patch.on_every_node(&origin, ["proxy", "configuration", key], value.clone(), lists);
            }
            ("KubeletConfiguration", key) => {
                patch.on_every_node(&origin, ["kubelet", "configuration", key], value.clone(), lists);
            }
            _ => patch.draft.skip(&origin, NO_EQUIVALENT),
        }
    }
}

/// Removes and reports the keys whose value is null, with which a merge patch deletes a setting.
fn skip_nulls(draft: &mut Draft, mapping: &mut Map<String, Value>, origin_of: &dyn Fn(&str) -> String) {
    mapping.retain(|key, value| {
        match value {
            Value::Null => draft.skip(&origin_of(key), "null removes a setting, which cannot be converted"),
            Value::Object(inner) => {
                let origin = origin_of(key);
                skip_nulls(draft, inner, &|key| child(&origin, key));
            }
            _ => {}
        }
        !value.is_null()
    });
}

/// The conversion of one document.
struct Patch<'a> {
    draft: &'a mut Draft,
    nodes: &'a [String],
    on_all: bool,
    lists: Combine,
}

/// An entry of `extraArgs`.
struct Argument<'a> {
    origin: String,
    name: &'a str,
    value: String,
    /// Whether the flag is given in addition to an earlier one with its name, instead of replacing it.
    repeats: bool,
}

impl Argument<'_> {
    fn combine(&self) -> Combine {
        if self.repeats && LIST_FLAGS.contains(&self.name) { Combine::Extend } else { Combine::Replace }
    }
}

impl Patch<'_> {
    fn etcd(&mut self, origin: &str, etcd: &Value) {
        for (origin, key, value) in self.entries(origin, etcd) {
            match key {
                "local" => self.component(&origin, "etcd", value),
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn component(&mut self, origin: &str, component: &str, options: &Value) {
        for (origin, key, value) in self.entries(origin, options) {
            match key {
                "extraArgs" => {
                    for argument in self.arguments(&origin, value) {
                        let path = ["kubernetes", "components", component, "arguments", argument.name];
                        self.draft.add(
                            &argument.origin,
                            &path,
                            argument.value.as_str().into(),
                            argument.combine(),
                        );
                    }
                }
                "certSANs" if component == "apiserver" => {
                    for name in self.items(&origin, value) {
                        self.draft.append(&origin, &["kubernetes", "api_names"], name.clone());
                    }
                }
                // Components see the node's files at their own paths.
                "extraVolumes" => {
                    let is_moved =
                        |volume: &Value| !volume.is_object() || volume["hostPath"] != volume["mountPath"];
                    if self.items(&origin, value).iter().any(is_moved) {
                        self.draft.skip(
                            &origin,
                            "components see the node's files; use each hostPath in the arguments",
                        );
                    }
                }
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn networking(&mut self, origin: &str, networking: &Value) {
        for (origin, key, value) in self.entries(origin, networking) {
            match (key, value.as_str()) {
                ("podSubnet", Some(list)) => super::ranges(self.draft, &origin, "pod_cidrs", list),
                ("serviceSubnet", Some(list)) => super::ranges(self.draft, &origin, "service_cidrs", list),
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn registration(&mut self, origin: &str, registration: &Value) {
        for (origin, key, value) in self.entries(origin, registration) {
            match (key, value) {
                ("kubeletExtraArgs", _) => {
                    for argument in self.arguments(&origin, value) {
                        self.kubelet_argument(&argument);
                    }
                }
                ("taints", Value::Array(taints)) => {
                    self.on_each_node(&origin, &["taints"], &taints.iter().map(taint).collect(), self.lists);
                }
                ("taints", _) => self.draft.skip(&origin, "expected a list"),
                _ => self.draft.skip(&origin, NO_EQUIVALENT),
            }
        }
    }

    fn kubelet_argument(&mut self, argument: &Argument<'_>) {
        let Argument { origin, name, value, .. } = argument;
        let list = || value.split(',').map(str::trim).filter(|item| !item.is_empty());
        match *name {
            "node-labels" => {
                for (key, value) in list().map(|label| label.split_once('=').unwrap_or((label, ""))) {
                    self.on_each_node(origin, &["labels", key], &value.into(), Combine::Replace);
                }
            }
            "register-with-taints" => {
                self.on_each_node(origin, &["taints"], &list().collect(), Combine::Replace)
            }
            name => {
                self.on_every_node(
                    origin,
                    ["kubelet", "arguments", name],
                    value.as_str().into(),
                    argument.combine(),
                );
            }
        }
    }

    /// Sets an option of each node that the document is for.
    fn on_each_node(&mut self, origin: &str, path: &[&str], value: &Value, combine: Combine) {
        if self.draft.is_full() {
            return;
        }
        if json!([path, value]).to_string().len() > MAX_NODE_OPTION_BYTES {
            return self
                .draft
                .skip(origin, &format!("it is larger than {} KiB", MAX_NODE_OPTION_BYTES >> 10));
        }
        for node in self.nodes {
            self.draft.add(origin, &[&["kubernetes", "nodes", node], path].concat(), value.clone(), combine);
        }
    }

    /// Sets an option of a component, which Stead configures in the same way on all nodes.
    fn on_every_node(&mut self, origin: &str, path: [&str; 3], value: Value, combine: Combine) {
        self.draft.add(origin, &[&["kubernetes", "components"][..], &path].concat(), value, combine);
        if !self.on_all {
            self.draft.change(origin, "applies to all nodes");
        }
    }

    /// Reads `extraArgs`, which is a mapping up to kubeadm's v1beta3, and a list since v1beta4.
    fn arguments<'v>(&mut self, origin: &str, value: &'v Value) -> Vec<Argument<'v>> {
        let Value::Array(items) = value else {
            let argument =
                |(origin, name, value)| Argument { origin, name, value: scalar(value), repeats: false };
            return self.entries(origin, value).into_iter().map(argument).collect();
        };
        let mut seen = BTreeSet::new();
        let mut arguments = Vec::new();
        for (at, item) in items.iter().enumerate() {
            let is_known = |keys: &Map<String, Value>| keys.keys().all(|key| key == "name" || key == "value");
            match item["name"].as_str().filter(|_| item.as_object().is_some_and(is_known)) {
                Some(name) => arguments.push(Argument {
                    origin: child(origin, name),
                    name,
                    value: scalar(&item["value"]),
                    repeats: !seen.insert(name) || self.lists == Combine::Extend,
                }),
                None => self.draft.skip(&format!("{origin}[{at}]"), "expected the keys `name` and `value`"),
            }
        }
        arguments
    }

    /// Returns the origin, key and value of each entry of a mapping. Reports any other value.
    fn entries<'v>(&mut self, origin: &str, value: &'v Value) -> Vec<(String, &'v str, &'v Value)> {
        let Value::Object(mapping) = value else {
            self.draft.skip(origin, "expected a mapping");
            return Vec::new();
        };
        mapping.iter().map(|(key, value)| (child(origin, key), key.as_str(), value)).collect()
    }

    /// Returns the items of a list. Reports any other value.
    fn items<'v>(&mut self, origin: &str, value: &'v Value) -> &'v [Value] {
        let Value::Array(items) = value else {
            self.draft.skip(origin, "expected a list");
            return &[];
        };
        items
    }
}

/// Formats a taint as the cluster file writes it.
fn taint(taint: &Value) -> String {
    let [key, value, effect] = ["key", "value", "effect"].map(|field| scalar(&taint[field]));
    if value.is_empty() { format!("{key}:{effect}") } else { format!("{key}={value}:{effect}") }
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
