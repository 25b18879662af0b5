//! kind's configuration file, `kind.x-k8s.io/v1alpha4`. Like kind, the parser rejects unknown keys.

use serde::Deserialize;
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::text::Scalar;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Cluster {
    pub kind: String,
    pub api_version: String,
    pub name: Option<String>,
    #[serde(default)]
    pub nodes: Vec<Node>,
    #[serde(default)]
    pub networking: Networking,
    #[serde(default)]
    pub feature_gates: BTreeMap<String, bool>,
    #[serde(default)]
    pub runtime_config: BTreeMap<String, Scalar>,
    #[serde(default)]
    pub kubeadm_config_patches: Vec<String>,
    #[serde(default, rename = "kubeadmConfigPatchesJSON6902")]
    pub kubeadm_json_patches: Vec<JsonPatch>,
    #[serde(default)]
    pub containerd_config_patches: Vec<String>,
    #[serde(default, rename = "containerdConfigPatchesJSON6902")]
    pub containerd_json_patches: Vec<String>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Node {
    #[serde(default)]
    pub role: Role,
    pub image: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, Scalar>,
    #[serde(default)]
    pub extra_mounts: Vec<Mount>,
    #[serde(default)]
    pub extra_port_mappings: Vec<Port>,
    #[serde(default)]
    pub kubeadm_config_patches: Vec<String>,
    #[serde(default, rename = "kubeadmConfigPatchesJSON6902")]
    pub kubeadm_json_patches: Vec<JsonPatch>,
}

#[derive(Deserialize, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Role {
    #[default]
    ControlPlane,
    Worker,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Networking {
    #[serde(default)]
    pub ip_family: IpFamily,
    pub api_server_port: Option<i32>,
    pub api_server_address: Option<IpAddr>,
    pub pod_subnet: Option<String>,
    pub service_subnet: Option<String>,
    #[serde(default, rename = "disableDefaultCNI")]
    pub disable_default_cni: bool,
    pub kube_proxy_mode: Option<String>,
    pub dns_search: Option<Vec<String>>,
}

#[derive(Deserialize, Default, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(super) enum IpFamily {
    #[default]
    Ipv4,
    Ipv6,
    Dual,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Mount {
    pub container_path: String,
    pub host_path: String,
    #[serde(default)]
    pub read_only: bool,
    #[serde(default)]
    pub selinux_relabel: bool,
    pub propagation: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Port {
    pub container_port: u16,
    /// 0 and -1 select a free port.
    #[serde(default)]
    pub host_port: i32,
    pub listen_address: Option<IpAddr>,
    pub protocol: Option<String>,
}

/// A list of RFC 6902 operations on one of kubeadm's documents.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JsonPatch {
    #[serde(default, rename = "group")]
    _group: String,
    #[serde(default, rename = "version")]
    _version: String,
    pub kind: String,
    pub patch: String,
}
