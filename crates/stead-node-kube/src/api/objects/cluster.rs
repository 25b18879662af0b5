//! The objects with which a cluster is administered: configuration, leases, certificates, access and events.

use super::meta::{Condition, ObjectMeta};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct ConfigMap {
    pub metadata: ObjectMeta,
    pub data: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Lease {
    pub metadata: ObjectMeta,
    pub spec: LeaseSpec,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseSpec {
    pub holder_identity: String,
    pub renew_time: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct CertificateSigningRequest {
    pub metadata: ObjectMeta,
    pub spec: CertificateSigningRequestSpec,
    pub status: CertificateSigningRequestStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateSigningRequestSpec {
    pub username: String,
    pub signer_name: String,
    /// Base64-encoded PEM.
    pub request: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct CertificateSigningRequestStatus {
    /// Empty until the request is approved or denied.
    pub conditions: Vec<Condition>,
    /// Base64-encoded PEM.
    pub certificate: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct ClusterRoleBinding {
    pub subjects: Vec<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    pub last_timestamp: String,
    pub message: Option<String>,
}
