//! Creates `kubeadm join` commands for machines that are not in the cluster file. kubeadm runs on a control plane to
//! prepare the cluster and issue the token.

use crate::{
    ClusterError, Host, Layout, Record,
    access::{
        client_env, remote,
        remote::{command_error, run},
    },
    error::ClientConfigError,
};
use serde_json::{Value, json};
use stead_agent::Client;
use stead_core::{ClusterName, text};
use stead_files::state;
use stead_spec::{
    NodeSpec,
    kubernetes::{API_PORT, Bootstrap, KubernetesSpec, PodNetwork},
};

/// The control plane's admin kubeconfig.
const ADMIN: &str = "/etc/kubernetes/admin.conf";
/// Temporary files for kubeadm, in the node's tmpfs. The first is a kubeconfig with the API's external address. The
/// second is the configuration that joining machines receive.
const KUBECONFIG: &str = "/run/stead-join.conf";
const CONFIG: &str = "/run/stead-join.json";
/// The configuration that kubeadm initialised the cluster with, if the cluster file sets `bootstrap: kubeadm`.
const KUBEADM_INIT_CONFIG: &str = "/etc/kubernetes/kubeadm-init.yaml";

/// Returns a `kubeadm join` command that adds another machine as a worker. The token is valid for one day.
///
/// # Errors
/// Fails if the cluster does not run Kubernetes, no control plane responds, or kubeadm fails.
pub async fn join_command(host: &Host, cluster: &ClusterName) -> Result<String, ClusterError> {
    let layout = host.any_layout(cluster);
    let record = Record::require(&layout)?.select_one(host.selected.as_ref())?;
    record.require_kubernetes("join tokens")?;
    let (node, agent) = client_env::api_node(host, cluster, &record).await?;
    let part = kubernetes_spec(&layout, &node)?;
    let version = agent.engine().await.ok().and_then(|e| e.version).unwrap_or_default();
    let admin = run(&agent, &["cat", ADMIN], "").await?;
    let mut config: Value = text::from_yaml(ADMIN, &admin).map_err(|e| ClusterError::ClientConfig {
        node: node.clone(),
        problem: Box::new(ClientConfigError::Syntax(e)),
    })?;
    let endpoint = endpoint(&part);
    config["clusters"][0]["cluster"]["server"] = format!("https://{endpoint}").into();
    write(&agent, KUBECONFIG, &config.to_string()).await?;
    let documents = match part.bootstrap {
        Bootstrap::Direct => {
            write(&agent, CONFIG, &documents(cluster, &part, &version)).await?;
            CONFIG
        }
        Bootstrap::Kubeadm => KUBEADM_INIT_CONFIG,
    };
    let files = ["--config", documents, "--kubeconfig", KUBECONFIG];
    for phase in [&["upload-config", "all"][..], &["bootstrap-token", "--skip-token-print"]] {
        run(&agent, &[&["kubeadm", "init", "phase"], phase, &files].concat(), "").await?;
    }
    let create = ["kubeadm", "token", "create", "--print-join-command"];
    let output = run(&agent, &[&create[..], &files].concat(), "").await;
    // Always remove the kubeconfig, because it contains the administrator's key.
    run(&agent, &["rm", "-f", KUBECONFIG, CONFIG], "").await?;
    let output = output?;
    let command = output.lines().map(str::trim).find(|line| line.starts_with("kubeadm join "));
    command.map(str::to_owned).ok_or_else(|| command_error(&agent, &create, output.trim()))
}

/// Returns a node's Kubernetes configuration from its most recent spec.
fn kubernetes_spec(layout: &Layout, node: &stead_core::NodeName) -> Result<KubernetesSpec, ClusterError> {
    let spec: Option<NodeSpec> = state::read_json(&layout.node_spec_dir(node).join("node.json"))?;
    let part = spec.and_then(|s| s.engine?.kubernetes);
    part.map(|part| *part).ok_or_else(|| remote::never_started(node))
}

/// Returns the API address that other machines use.
fn endpoint(part: &KubernetesSpec) -> String {
    match part.api_address.or(part.addresses.first().copied()) {
        Some(std::net::IpAddr::V6(address)) => format!("[{address}]:{API_PORT}"),
        Some(address) => format!("{address}:{API_PORT}"),
        None => String::new(),
    }
}

/// Returns the configuration that kubeadm stores in the cluster for joining machines. It is written as JSON, which is
/// also valid YAML.
fn documents(cluster: &ClusterName, part: &KubernetesSpec, version: &str) -> String {
    let ranges = |all: &[ipnet::IpNet]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let api = "kubeadm.k8s.io/v1beta4";
    let own = json!({
        "apiVersion": api, "kind": "InitConfiguration",
        "localAPIEndpoint": { "advertiseAddress": part.addresses.first(), "bindPort": API_PORT },
    });
    let mut all = json!({
        "apiVersion": api, "kind": "ClusterConfiguration",
        "clusterName": cluster, "kubernetesVersion": version, "controlPlaneEndpoint": endpoint(part),
        "networking": { "serviceSubnet": ranges(&part.service_cidrs), "dnsDomain": part.domain() },
        // Stead's nodes run their own kube-proxy, and the cluster already has DNS.
        "proxy": { "disabled": true }, "dns": { "disabled": true },
    });
    // A joining machine that runs a Stead image automatically configures the pod subnet that it is assigned from this
    // range.
    if part.pod_network == PodNetwork::Bridge {
        all["networking"]["podSubnet"] = ranges(&part.pod_cidrs).into();
    }
    // The API server expects kubelet certificates signed by the cluster's CA.
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "serverTLSBootstrap": true,
    });
    format!("{own}\n---\n{all}\n---\n{kubelet}\n")
}

/// Writes a file on the node with mode 0600.
async fn write(agent: &Client, path: &str, text: &str) -> Result<(), ClusterError> {
    run(agent, &["install", "-m", "600", "/dev/stdin", path], text).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_cluster_file::ClusterSpec;

    #[test]
    fn join_configuration_describes_the_cluster() {
        let yaml = "name: a\nimage: x\nnodes: 1\nkubernetes: {ip_families: [ipv6, ipv4]}\n";
        let [part] = &ClusterSpec::from_yaml("c", yaml).unwrap().kubernetes_nodes().unwrap()[..] else {
            panic!()
        };
        let text = documents(&"a".parse().unwrap(), part, "v1.37.2");
        let read = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        let [own, all, kubelet] = text.split("\n---\n").map(read).collect::<Vec<_>>().try_into().unwrap();
        assert_eq!(own["localAPIEndpoint"]["advertiseAddress"], "fd88::2");
        assert_eq!(all["controlPlaneEndpoint"], "[fd88::2]:6443");
        assert_eq!(all["networking"]["podSubnet"], "fd00:10:244::/56,10.244.0.0/16");
        assert_eq!((&all["proxy"]["disabled"], &kubelet["serverTLSBootstrap"]), (&json!(true), &json!(true)));
        let floating = KubernetesSpec { api_address: "10.88.0.50".parse().ok(), ..part.clone() };
        assert_eq!(endpoint(&floating), "10.88.0.50:6443");
    }
}
