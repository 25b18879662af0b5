//! Approves or denies the nodes' certificate signing requests. The `csr` module makes the decisions.

use crate::engine::kubernetes::{
    Member,
    client::{ApiClient, ApiError},
    csr,
    warnings::Warnings,
};
use serde_json::Value;
use tokio::sync::watch;

impl Member {
    /// Approves the nodes' requests for kubelet serving certificates and kube-proxy certificates.
    pub async fn run_csr_approver(&self, api: ApiClient) {
        let (requests, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch(csr::REQUESTS, "", |items| drop(requests.send(items.all.clone())));
        let review = async {
            let mut warnings = Warnings::new(&self.handle);
            while seen.changed().await.is_ok() {
                let all = seen.borrow_and_update().clone();
                warnings.report(&review_requests(&api, all).await);
            }
        };
        tokio::join!(follow, review);
    }
}

async fn review_requests(api: &ApiClient, requests: Vec<Value>) -> Result<(), ApiError> {
    let open = |r: &Value| r["status"]["conditions"].as_array().is_none_or(Vec::is_empty);
    let open: Vec<Value> = requests.into_iter().filter(open).collect();
    if open.is_empty() {
        return Ok(());
    }
    let nodes = api.get("/api/v1/nodes").await?;
    let nodes = nodes["items"].as_array().cloned().unwrap_or_default();
    for request in open {
        let path = format!(
            "{}/{}/approval",
            csr::REQUESTS,
            request["metadata"]["name"].as_str().unwrap_or_default()
        );
        let verdict = csr::review(&request, &nodes);
        if let Some(decided) = csr::with_verdict(request, &verdict) {
            match api.put(&path, &decided).await {
                // Another control plane has already handled the request.
                Err(e) if matches!(e.code(), Some(404 | 409)) => {}
                done => drop(done?),
            }
        }
    }
    Ok(())
}
