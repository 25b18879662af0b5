//! Kubeconfig files. Names follow `k8s.io/client-go/tools/clientcmd/api/v1`.

use serde::Deserialize;

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Kubeconfig {
    pub clusters: Vec<NamedCluster>,
    pub users: Vec<NamedAuthInfo>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct NamedCluster {
    pub cluster: Cluster,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Cluster {
    pub server: String,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct NamedAuthInfo {
    pub user: AuthInfo,
}

/// Both fields are base64-encoded PEM.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct AuthInfo {
    #[serde(rename = "client-certificate-data")]
    pub client_certificate_data: String,
    #[serde(rename = "client-key-data")]
    pub client_key_data: String,
}
