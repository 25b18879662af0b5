//! Enforces NetworkPolicies on the built-in pod network, for IPv4 and IPv6.
//!
//! Each node watches the policies, pods and namespaces ([`objects`]), learns the addresses of its own pods from the CNI
//! plugins' results ([`sandboxes`]), and replaces one nftables table ([`rules`]) whenever the outcome changes. It needs
//! no kernel feature or program beyond those that kube-proxy's nftables mode uses.
//!
//! Enforcement fails closed. After a boot, pods have no network until the node has read the policies. While the API
//! server is unreachable, the last rules stay. If the kernel rejects the rules, the pods that they concern have no
//! network. Where nothing would enforce a policy, the API server refuses it ([`refusal`]).

mod objects;
mod refusal;
mod rules;
mod sandboxes;

use super::pod_network::{self, PodNetworkError};
use crate::{
    FAST_POLL_INTERVAL, Member, RETRY_INTERVAL,
    api::{
        client::{ApiClient, Patch},
        objects::{Node, Object},
    },
    config::credentials::PROXY_USER,
    health::warnings::Warnings,
};
use objects::{Namespace, Pod, Policy};
use serde_json::json;
use std::{path::Path, pin::pin, time::Duration};
use stead_init::sys::blocking::blocking;
use stead_os::chain;
use stead_os::poll::backoff;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";
/// How long a control plane may take to grant access to the policies, once the API server answers.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(30);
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

/// The rules for the current objects.
#[derive(Debug, PartialEq)]
struct Desired {
    rules: String,
    /// Replaces `rules` if the kernel rejects them. `None` if there are no policies.
    fallback: Option<String>,
}

impl Watched {
    fn has_policies(&self) -> bool {
        self.policies.as_ref().is_some_and(|policies| !policies.is_empty())
    }

    /// Returns `None` while an object that the rules depend on has not been read.
    fn desired(&self, node: &str, sandboxes: &sandboxes::Owners) -> Option<Desired> {
        let policies = self.policies.as_ref()?;
        if policies.is_empty() {
            return Some(Desired { rules: rules::allow_all(), fallback: None });
        }
        let own = self.own_ranges.as_ref()?;
        let pods = sandboxes::with_local_addresses(self.pods.as_ref()?, node, sandboxes);
        let cluster = rules::Cluster { policies, pods: &pods, namespaces: self.namespaces.as_ref()? };
        Some(Desired { rules: cluster.rules(node, own), fallback: Some(cluster.block_selected(node, own)) })
    }
}

/// Returns whether the cluster forbids this client to read its policies.
pub async fn policies_are_hidden(api: &ApiClient) -> bool {
    api.list::<Object>(POLICIES).await.is_err_and(|e| e.code() == Some(403))
}

impl Member {
    /// Blocks all pod traffic until [`Self::enforce_network_policies`] has read the policies.
    pub async fn isolate_all_pods(&self) {
        // A machine that the user sets up with kubeadm learns its cluster's ranges only after its kubelet has started.
        let ranges = match &self.spec.pod_cidrs[..] {
            [] => blocking(pod_network::previous_ranges).await.unwrap_or_default(),
            ranges => ranges.to_vec(),
        };
        if ranges.is_empty() {
            return;
        }
        if self.load_policy_rules(&rules::deny_all(&ranges)).await.is_err()
            && let Err(e) = self.load_policy_rules(&rules::block_except(&ranges, &[])).await
        {
            self.handle.warn(pod_network::describe(&e));
        }
    }

    /// Undoes [`Self::isolate_all_pods`] in a cluster whose policies this node does not enforce.
    pub async fn release_all_pods(&self) {
        if let Err(e) = self.load_policy_rules(&rules::allow_all()).await {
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
        let policies = api.list_and_watch(POLICIES, "", |items| {
            state.send_if_modified(|s| update(&mut s.policies, items.iter().map(Policy::new).collect()));
        });
        let pods = api.list_and_watch("/api/v1/pods", RUNNING, |items| {
            state.send_if_modified(|s| update(&mut s.pods, items.iter().filter_map(Pod::new).collect()));
        });
        let namespaces = api.list_and_watch("/api/v1/namespaces", "", |items| {
            state.send_if_modified(|s| update(&mut s.namespaces, items.iter().map(Namespace::new).collect()));
        });
        // Most clusters have no policy, and need not send every pod to every node.
        let workloads = async {
            let _ = state.subscribe().wait_for(Watched::has_policies).await;
            tokio::join!(pods, namespaces);
        };
        let ranges = async {
            loop {
                let own = pod_network::plan(&nodes.borrow_and_update(), &self.node, &[]).own;
                if !own.is_empty() {
                    state.send_if_modified(|s| update(&mut s.own_ranges, own));
                }
                if nodes.changed().await.is_err() {
                    return;
                }
            }
        };
        let unread = self.report_unread_policies(state.subscribe());
        tokio::join!(policies, workloads, ranges, unread, self.apply_network_policies(seen));
    }

    async fn report_unread_policies(&self, mut seen: watch::Receiver<Watched>) {
        self.await_api_server().await;
        let mut read = pin!(async { drop(seen.wait_for(|s| s.policies.is_some()).await) });
        if timeout(ACCESS_TIMEOUT, &mut read).await.is_err() {
            let mut warnings = Warnings::new(&self.handle);
            warnings.set_unmet([format!(
                "kubernetes: cannot read the NetworkPolicies; the control planes must enforce them too, and create the \
                 ClusterRoleBinding {ROLE}"
            )]);
            read.await;
        }
    }

    async fn apply_network_policies(&self, mut seen: watch::Receiver<Watched>) {
        let results = Path::new(sandboxes::RESULTS);
        let (mut applied, mut warnings) = (None, Warnings::new(&self.handle));
        loop {
            let stamp = sandboxes::last_change(results);
            let sandboxes = blocking(move || sandboxes::read(results)).await;
            let desired = seen.borrow_and_update().desired(self.node.as_str(), &sandboxes);
            if let Some(desired) = desired.filter(|desired| Some(desired) != applied.as_ref()) {
                let problem = self.load_or_block(&desired).await.err();
                applied = problem.is_none().then_some(desired);
                warnings.set_unmet(problem);
                if applied.is_none() {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            if !seen.borrow().has_policies() {
                let _ = seen.changed().await;
                continue;
            }
            while timeout(SANDBOX_POLL_INTERVAL, seen.changed()).await.is_err() {
                if sandboxes::last_change(results) != stamp {
                    break;
                }
            }
        }
    }

    /// Loads the rules, or else their fallback. The error is a warning that says which rules are in effect.
    async fn load_or_block(&self, desired: &Desired) -> Result<(), String> {
        let Err(error) = self.load_policy_rules(&desired.rules).await else { return Ok(()) };
        let result = match &desired.fallback {
            Some(fallback) if self.load_policy_rules(fallback).await.is_ok() => {
                "pods that a NetworkPolicy selects have no network, because its rules cannot be loaded"
            }
            _ => "NetworkPolicies are not up to date",
        };
        Err(format!("kubernetes: {result}: {}", chain(&error)))
    }

    /// Lets the nodes read policies, pods and namespaces if policies are enforced, and revokes that access otherwise.
    pub async fn sync_network_policy_access(&self, administrator: &ApiClient) {
        let began = Instant::now();
        while !set_access(administrator, self.spec.enforces_network_policies()).await {
            sleep(backoff(FAST_POLL_INTERVAL, began.elapsed())).await;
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
