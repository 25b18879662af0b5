//! Enforces NetworkPolicies on the built-in pod network, for IPv4 and IPv6.
//!
//! Each node watches the policies, pods and namespaces ([`objects`]), learns the addresses of its own pods from the CNI
//! plugins' results ([`sandboxes`]), and replaces one nftables table ([`rules`]) whenever the outcome changes. It needs
//! no kernel feature or program beyond those that kube-proxy's nftables mode uses.
//!
//! Enforcement fails closed. After a boot, pods have no network until the node has read the policies. While the API
//! server is unreachable, the last rules stay.

mod objects;
mod rules;
mod sandboxes;

use super::pod_network::{self, PodNetworkError};
use crate::{
    chain,
    engine::kubernetes::{
        Member, RETRY_INTERVAL,
        api::{
            client::{ApiClient, Patch},
            objects::{Node, Object},
        },
        config::credentials::PROXY_USER,
    },
    sys::blocking::blocking,
};
use objects::{Namespace, Pod, Policy};
use serde_json::json;
use std::{path::Path, time::Duration};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// Path of the generated ruleset.
const RULES: &str = "/run/stead/policies.nft";
/// How often to look for new sandboxes. Starting a pod's first container takes longer than this.
const SANDBOX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the ClusterRole and of its binding.
const ROLE: &str = "stead:network-policy";
/// Excludes pods that have ended, because their addresses may already belong to other pods.
const RUNNING: &str = "fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";

/// The watched objects. Each list is `None` until it has been read.
#[derive(Debug, Default)]
struct Watched {
    policies: Option<Vec<Policy>>,
    pods: Option<Vec<Pod>>,
    namespaces: Option<Vec<Namespace>>,
    own_ranges: Option<Vec<ipnet::IpNet>>,
}

/// Stores a value, and returns whether it differs from the previous one.
fn update<T: PartialEq>(place: &mut Option<T>, value: T) -> bool {
    let changed = place.as_ref() != Some(&value);
    *place = Some(value);
    changed
}

impl Member {
    /// Blocks all pod traffic until [`Self::enforce_network_policies`] has read the policies.
    pub async fn isolate_all_pods(&self) {
        if let Err(e) = self.load_policy_rules(&rules::deny_all(&self.spec.pod_cidrs)).await {
            self.handle.warn(pod_network::describe(&e));
        }
    }

    async fn load_policy_rules(&self, text: &str) -> Result<(), PodNetworkError> {
        pod_network::load_rules(RULES, text, self.handle.reaper()).await
    }

    /// Keeps the node's rules in sync with the cluster's NetworkPolicies.
    pub async fn enforce_network_policies(&self, mut nodes: watch::Receiver<Vec<Node>>) {
        let (state, seen) = watch::channel(Watched::default());
        let api = &self.viewer;
        let policies = api.list_and_watch("/apis/networking.k8s.io/v1/networkpolicies", "", |items| {
            state.send_if_modified(|s| update(&mut s.policies, items.iter().map(Policy::new).collect()));
        });
        let pods = api.list_and_watch("/api/v1/pods", RUNNING, |items| {
            state.send_if_modified(|s| update(&mut s.pods, items.iter().filter_map(Pod::new).collect()));
        });
        let namespaces = api.list_and_watch("/api/v1/namespaces", "", |items| {
            state.send_if_modified(|s| update(&mut s.namespaces, items.iter().map(Namespace::new).collect()));
        });
        let ranges = async {
            loop {
                let own = pod_network::plan(&nodes.borrow_and_update(), &self.node).own;
                if !own.is_empty() {
                    state.send_if_modified(|s| update(&mut s.own_ranges, own));
                }
                if nodes.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::join!(policies, pods, namespaces, ranges, self.apply_network_policies(seen));
    }

    async fn apply_network_policies(&self, mut seen: watch::Receiver<Watched>) {
        let results = Path::new(sandboxes::RESULTS);
        let (mut applied, mut warning) = (String::new(), None::<String>);
        loop {
            let stamp = sandboxes::last_change(results);
            let sandboxes = blocking(move || sandboxes::read(results)).await;
            let desired = match &*seen.borrow_and_update() {
                Watched {
                    policies: Some(policies),
                    pods: Some(pods),
                    namespaces: Some(namespaces),
                    own_ranges: Some(own),
                } => {
                    let pods = sandboxes::with_local_addresses(pods, self.node.as_str(), &sandboxes);
                    let cluster = rules::Cluster { policies, pods: &pods, namespaces };
                    Some(cluster.rules(self.node.as_str(), own))
                }
                _ => None,
            };
            if let Some(desired) = desired.filter(|desired| *desired != applied) {
                let loaded = self.load_policy_rules(&desired).await;
                if let Some(old) = warning.take() {
                    self.handle.clear_warning(&old);
                }
                if let Err(e) = loaded {
                    let text = format!("kubernetes: NetworkPolicies are not up to date: {}", chain(&e));
                    self.handle.warn_unmet(warning.insert(text).clone());
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                applied = desired;
            }
            while timeout(SANDBOX_POLL_INTERVAL, seen.changed()).await.is_err() {
                if sandboxes::last_change(results) != stamp {
                    break;
                }
            }
        }
    }

    /// Lets the nodes read policies, pods and namespaces if policies are enforced, and revokes that access otherwise.
    pub async fn sync_network_policy_access(&self) {
        while !set_access(&self.administrator, self.spec.network_policy).await {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns whether it succeeded.
async fn set_access(api: &ApiClient, granted: bool) -> bool {
    let group = "rbac.authorization.k8s.io";
    let [role, binding] =
        ["clusterroles", "clusterrolebindings"].map(|kind| format!("/apis/{group}/v1/{kind}/{ROLE}"));
    if !granted {
        return match api.get::<Object>(&binding).await {
            Ok(_) => api.delete(&binding).await.is_ok(),
            Err(e) => e.is_not_found(),
        };
    }
    let verbs = ["list", "watch"];
    let rules = json!({
        "apiVersion": format!("{group}/v1"), "kind": "ClusterRole", "metadata": { "name": ROLE },
        "rules": [
            { "apiGroups": [""], "resources": ["namespaces", "pods"], "verbs": verbs },
            { "apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": verbs },
        ],
    });
    let subjects = json!({
        "apiVersion": format!("{group}/v1"), "kind": "ClusterRoleBinding", "metadata": { "name": ROLE },
        "roleRef": { "apiGroup": group, "kind": "ClusterRole", "name": ROLE },
        "subjects": [{ "apiGroup": group, "kind": "User", "name": PROXY_USER }],
    });
    api.patch(&role, Patch::Apply, &rules).await.is_ok()
        && api.patch(&binding, Patch::Apply, &subjects).await.is_ok()
}
