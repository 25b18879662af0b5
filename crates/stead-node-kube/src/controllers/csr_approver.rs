//! Approves or denies the nodes' certificate signing requests. The `csr` module makes the decisions.

use super::csr;
use crate::{
    Member,
    api::{
        client::{ApiClient, ApiError},
        objects::{CertificateSigningRequest, Node, decode},
    },
    health::warnings::Warnings,
};
use serde_json::Value;
use tokio::sync::watch;

impl Member {
    /// Approves the nodes' requests for kubelet serving certificates and kube-proxy certificates.
    pub async fn run_csr_approver(&self, api: ApiClient) {
        let (requests, mut seen) = watch::channel(Vec::new());
        let follow = api.list_and_watch(csr::REQUESTS, "", |items| drop(requests.send(items.to_vec())));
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

/// Takes the requests as JSON, because an approval sends the whole object back.
async fn review_requests(api: &ApiClient, documents: Vec<Value>) -> Result<(), ApiError> {
    let mut open: Vec<(CertificateSigningRequest, Value)> =
        documents.into_iter().map(|document| (decode(&document), document)).collect();
    open.retain(|(request, _)| request.status.conditions.is_empty());
    if open.is_empty() {
        return Ok(());
    }
    let nodes: Vec<Node> = api.list("/api/v1/nodes").await?;
    for (request, document) in open {
        let path = format!("{}/{}/approval", csr::REQUESTS, request.metadata.name);
        let verdict = csr::review(&request, &nodes);
        if let Some(decided) = csr::with_verdict(document, &verdict) {
            match api.put(&path, &decided).await {
                // Another control plane has already handled the request.
                Err(e) if matches!(e.code(), Some(404 | 409)) => {}
                done => done?,
            }
        }
    }
    Ok(())
}
