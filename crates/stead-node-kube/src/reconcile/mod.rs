//! Brings the API objects that Stead manages in line with the image and the cluster file. Runs on control planes.
//!
//! One pass covers the built-in [`addons`], the labels and taints of [`nodes`], and the user's manifests
//! ([`documents`]). A failure never holds back the rest. The node repeats a failed pass in the background, and shows
//! its failures as warnings until they are gone. A [`Record`] in the cluster says what has been applied.

mod addons;
mod documents;
mod nodes;

use super::{
    Member, RETRY_INTERVAL,
    api::{
        client::{ApiClient, ApiError, Patch},
        objects::ConfigMap,
    },
    error::KubernetesError,
    health::warnings::Warnings,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use stead_core::NodeName;
use stead_init::handle::Handle;
use stead_os::chain;
use stead_spec::{
    agent::{EventKind, FailureCause, ReconcileFailure, ReconcileReport, ReconcileRequest},
    node::EngineRole,
};
use tokio::{
    sync::{Mutex, Notify},
    time::timeout,
};

const RECORD_NAME: &str = "stead-applied";
const RECORD_KEY: &str = "applied.json";
/// The longest delay before a failed pass is repeated.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What has been applied. It is stored in a ConfigMap, so all control planes share it and backups include it. Kubelets
/// cannot write there, unlike to an annotation of their Node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The [`digest`] of each document of the user's manifests.
    documents: BTreeSet<String>,
    nodes: BTreeMap<NodeName, nodes::Applied>,
}

impl stead_core::format::Stored for Record {
    const FORMAT: stead_core::format::Format =
        stead_core::format::Format::new("record of applied Kubernetes objects");
}

impl Record {
    fn path() -> String {
        format!("/api/v1/namespaces/kube-system/configmaps/{RECORD_NAME}")
    }

    async fn load(api: &ApiClient) -> Result<Self, ReconcileFailure> {
        let subject = format!("ConfigMap kube-system/{RECORD_NAME}");
        let stored: ConfigMap = match api.get(&Self::path()).await {
            Err(e) if e.is_not_found() => return Ok(Self::default()),
            stored => stored.map_err(|e| api_failure(&subject, &e))?,
        };
        let Some(text) = stored.data.get(RECORD_KEY) else { return Ok(Self::default()) };
        stead_core::format::decode(text).map_err(|e| ReconcileFailure {
            subject,
            error: chain(&e),
            cause: FailureCause::Refused,
        })
    }

    async fn save(&self, api: &ApiClient) -> Result<(), ReconcileFailure> {
        let subject = format!("ConfigMap kube-system/{RECORD_NAME}");
        let text = stead_core::format::encode(self).map_err(|e| ReconcileFailure {
            subject: subject.clone(),
            error: chain(&e),
            cause: FailureCause::Refused,
        })?;
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": RECORD_NAME, "namespace": "kube-system" },
            "data": { RECORD_KEY: text.to_string() },
        });
        api.patch(&Self::path(), Patch::Apply, &object).await.map_err(|e| api_failure(&subject, &e))
    }
}

/// Returns the first 64 bits of the SHA-256 of `text`, in hexadecimal.
fn digest(text: &str) -> String {
    Sha256::digest(text).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

fn api_failure(subject: &str, error: &ApiError) -> ReconcileFailure {
    let cause = match error.code() {
        None | Some(409 | 429 | 500..) => FailureCause::Unavailable,
        Some(404) => FailureCause::MissingDependency,
        Some(_) => FailureCause::Refused,
    };
    ReconcileFailure { subject: subject.to_owned(), error: chain(error), cause }
}

/// The state that requests share with the background task.
#[derive(Debug)]
pub struct Reconciler {
    /// Held during a pass.
    state: Mutex<State>,
    /// Wakes the background task after a request has failed.
    failed: Notify,
}

#[derive(Debug)]
struct State {
    /// The latest request. Without one, a pass covers only the built-in add-ons.
    request: Option<ReconcileRequest>,
    warnings: Warnings,
    is_complete: bool,
}

impl Reconciler {
    /// A node that forms a cluster starts with the manifests of its spec. Other nodes wait for a request, because their
    /// spec may be older than what has been applied.
    pub fn new(handle: &Handle, role: EngineRole, manifests: &BTreeMap<String, String>) -> Self {
        let initial = || ReconcileRequest {
            manifests: manifests.clone(),
            nodes: BTreeMap::new(),
            other_addresses: None,
        };
        let request = (role == EngineRole::Init).then(initial);
        let state = State { request, warnings: Warnings::new(handle), is_complete: false };
        Self { state: Mutex::new(state), failed: Notify::new() }
    }
}

impl Member {
    /// Makes one pass for a new request.
    pub(super) async fn reconcile(
        &self,
        request: &ReconcileRequest,
    ) -> Result<ReconcileReport, KubernetesError> {
        let api = self.admin()?;
        let mut state = self.reconciler.state.lock().await;
        state.request = Some(request.clone());
        let report = self.reconcile_once(&api, &mut state).await;
        if !state.is_complete {
            self.reconciler.failed.notify_one();
        }
        Ok(report)
    }

    /// Makes a first pass, and repeats any pass that fails.
    pub(super) async fn run_reconciler(&self, api: ApiClient) {
        let reconciler = &self.reconciler;
        self.reconcile_once(&api, &mut *reconciler.state.lock().await).await;
        let mut delay = RETRY_INTERVAL;
        loop {
            if reconciler.state.lock().await.is_complete {
                reconciler.failed.notified().await;
                delay = RETRY_INTERVAL;
            }
            // A client that is sending requests retries by itself.
            if timeout(delay, reconciler.failed.notified()).await.is_ok() {
                delay = RETRY_INTERVAL;
                continue;
            }
            let mut state = reconciler.state.lock().await;
            if !state.is_complete {
                self.reconcile_once(&api, &mut state).await;
            }
            delay = (delay * 2).min(MAX_RETRY_INTERVAL);
        }
    }

    async fn reconcile_once(&self, api: &ApiClient, state: &mut State) -> ReconcileReport {
        let mut report = ReconcileReport::default();
        self.apply_addons(api, &mut report).await;
        if let Some(request) = &state.request
            && let Err(failure) = self.apply_request(api, request, &mut report).await
        {
            report.failures.push(failure);
        }
        if !report.applied.is_empty() {
            self.handle
                .event(EventKind::Engine, format!("kubernetes: applied {}", report.applied.join(", ")));
        }
        state.warnings.set_unmet(report.failures.iter().map(ToString::to_string));
        state.is_complete = report.failures.is_empty();
        report
    }

    async fn apply_request(
        &self,
        api: &ApiClient,
        request: &ReconcileRequest,
        report: &mut ReconcileReport,
    ) -> Result<(), ReconcileFailure> {
        let before = Record::load(api).await?;
        let mut record = before.clone();
        nodes::apply(api, &request.nodes, &mut record.nodes, report).await;
        if let Some(others) = &request.other_addresses
            && let Err(error) = nodes::publish_other_addresses(api, &self.node, others).await
        {
            report.failures.push(api_failure("the addresses of the other machines", &error));
        }
        self.apply_documents(&request.manifests, &mut record.documents, report).await;
        if record == before { Ok(()) } else { record.save(api).await }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Record>("kubernetes-applied.");
    }
}
