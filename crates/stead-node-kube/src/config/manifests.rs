//! Builds a cluster's built-in resources: RBAC for certificate renewal, and the manifests bundled in the image.
//! `reconcile` keeps them applied.

use super::components::Context;
use crate::{
    api::{
        client::{ApiClient, ApiError, Patch},
        objects::{List, Object, decode},
    },
    paths,
};
use serde_json::{Value, json};
use std::{fs, io, path::PathBuf};

/// The kinds allowed in an image's manifests, each with its resource name and whether it is namespaced.
const KINDS: [(&str, &str, bool); 17] = [
    ("ClusterRole", "clusterroles", false),
    ("ClusterRoleBinding", "clusterrolebindings", false),
    ("ConfigMap", "configmaps", true),
    ("DaemonSet", "daemonsets", true),
    ("Deployment", "deployments", true),
    ("Namespace", "namespaces", false),
    ("NetworkPolicy", "networkpolicies", true),
    ("PodDisruptionBudget", "poddisruptionbudgets", true),
    ("PriorityClass", "priorityclasses", false),
    ("Role", "roles", true),
    ("RoleBinding", "rolebindings", true),
    ("RuntimeClass", "runtimeclasses", false),
    ("Secret", "secrets", true),
    ("Service", "services", true),
    ("ServiceAccount", "serviceaccounts", true),
    ("StatefulSet", "statefulsets", true),
    ("StorageClass", "storageclasses", false),
];

/// The API path of the ConfigMap that advertises the built-in registry.
pub const HOSTING: &str = "/api/v1/namespaces/kube-public/configmaps/local-registry-hosting";

/// A manifest cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("cannot read {0}")]
    Read(PathBuf, #[source] io::Error),
    /// The manifest is malformed or has an unsupported kind.
    #[error("{0}: {1}")]
    Content(PathBuf, String),
    #[error("cannot apply {0}")]
    Apply(String, #[source] ApiError),
}

/// Returns a resource's API path, or `None` if it has no name or its kind is not in [`KINDS`].
pub fn path(resource: &Value) -> Option<String> {
    let Object { api_version: version, kind, metadata } = decode(resource);
    let (_, collection, in_namespace) = KINDS.iter().find(|(known, ..)| *known == kind)?;
    let name = metadata.name;
    if version.is_empty() || name.is_empty() {
        return None;
    }
    let root = if version.contains('/') { format!("/apis/{version}") } else { format!("/api/{version}") };
    let space = match in_namespace {
        true if metadata.namespace.is_empty() => "/namespaces/default".to_owned(),
        true => format!("/namespaces/{}", metadata.namespace),
        false => String::new(),
    };
    Some(format!("{root}{space}/{collection}/{name}"))
}

/// Returns the binding that lets a kubelet renew its client certificate.
fn renewal() -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": { "name": "stead:node-renewal" },
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole",
            "name": "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:nodes" }],
    })
}

/// Returns the ConfigMap that advertises the built-in registry to development tools (KEP-1755).
fn hosting(port: u16) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": { "name": "local-registry-hosting", "namespace": "kube-public" },
        "data": { "localRegistryHosting.v1": format!("host: \"localhost:{port}\"\n") },
    })
}

/// Returns the binding that makes `user` a cluster administrator.
pub fn administrator(user: &str) -> Value {
    json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": { "name": format!("stead:administrator:{user}") },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user }],
    })
}

/// Applies one resource with server-side apply.
pub async fn apply(api: &ApiClient, resource: &Value) -> Result<(), ManifestError> {
    let path = path(resource).unwrap_or_default();
    api.patch(&path, Patch::Apply, resource).await.map_err(|e| ManifestError::Apply(path, e))
}

/// Returns the values of the `@NAME@` placeholders in an image's manifests.
fn values(context: &Context<'_>) -> [(&'static str, String); 4] {
    let dns = context.dns();
    let families: Vec<&str> =
        context.spec.service_cidrs.iter().map(|r| if r.addr().is_ipv4() { "IPv4" } else { "IPv6" }).collect();
    [
        ("\"@DNS_ADDRESSES@\"", json!(dns).to_string()),
        ("\"@IP_FAMILIES@\"", json!(families).to_string()),
        ("@DNS_ADDRESS@", dns.first().map(ToString::to_string).unwrap_or_default()),
        ("@DOMAIN@", context.spec.domain().to_owned()),
    ]
}

/// Returns the built-in resources followed by the image's manifests, sorted by file name. Blocks on I/O.
pub fn read(context: &Context<'_>) -> Result<Vec<Value>, ManifestError> {
    let dir = PathBuf::from(paths::MANIFESTS);
    let mut files = match fs::read_dir(&dir) {
        Ok(entries) => entries.flatten().map(|e| e.path()).collect::<Vec<_>>(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(e) => return Err(ManifestError::Read(dir, e)),
    };
    files.retain(|f| f.extension().is_some_and(|e| e == "json"));
    files.sort();
    let values = values(context);
    let mut all = vec![renewal()];
    all.extend(context.spec.registry.as_ref().map(|registry| hosting(registry.port)));
    for file in files {
        let text = fs::read_to_string(&file).map_err(|e| ManifestError::Read(file.clone(), e))?;
        let text = values.iter().fold(text, |text, (name, value)| text.replace(name, value));
        let document: Value =
            serde_json::from_str(&text).map_err(|e| ManifestError::Content(file.clone(), e.to_string()))?;
        let resources = match decode::<Object>(&document).kind.as_str() {
            "List" => decode::<List<Value>>(&document).items,
            _ => vec![document],
        };
        if let Some(unknown) = resources.iter().find(|r| path(r).is_none()) {
            let kind = decode::<Object>(unknown).kind;
            let reason = format!("kind {kind:?} is not supported in an image's manifests");
            return Err(ManifestError::Content(file, reason));
        }
        all.extend(resources);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_have_paths() {
        let resource = |version: &str, kind: &str, space: Option<&str>| {
            path(
                &json!({ "apiVersion": version, "kind": kind, "metadata": { "name": "x", "namespace": space } }),
            )
        };
        assert_eq!(
            resource("v1", "Service", Some("kube-system")).unwrap(),
            "/api/v1/namespaces/kube-system/services/x"
        );
        assert_eq!(
            resource("apps/v1", "Deployment", None).unwrap(),
            "/apis/apps/v1/namespaces/default/deployments/x"
        );
        assert_eq!(
            path(&renewal()).unwrap(),
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/stead:node-renewal"
        );
        assert_eq!(resource("v1", "Pod", None), None);
    }
}
