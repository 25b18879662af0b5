//! The cluster's DNS names in node specs: the search domain, and the entries that bypass a proxy.

use stead_cluster_file::ClusterSpec;
use stead_network::domain;
use stead_spec::NodeSpec;

/// The default cluster name. It is a public top-level domain, to which `registry.k8s.io` redirects downloads.
const PUBLIC: &str = "dev";

/// Returns the entries of `NO_PROXY` for the cluster's names.
pub(crate) fn proxy_exceptions(cluster: &ClusterSpec) -> Vec<String> {
    let name = &cluster.name;
    let mut all = vec![format!(".{}", domain(name))];
    match name.as_str() {
        PUBLIC => all.extend(cluster.node_names().iter().map(|node| format!("{node}.{name}"))),
        _ => all.push(format!(".{name}")),
    }
    all
}

/// Returns whether `host` is a name of the cluster's own DNS server.
pub(crate) fn is_own(cluster: &ClusterSpec, host: &str) -> bool {
    let is_node = |label: &str| cluster.node_names().iter().any(|node| node.as_str() == label);
    match host.split_once('.') {
        None => is_node(host),
        Some((first, _)) => {
            host.ends_with(&format!(".{}", domain(&cluster.name)))
                || (host.ends_with(&format!(".{}", cluster.name))
                    && (cluster.name.as_str() != PUBLIC || is_node(first)))
        }
    }
}

/// Gives a node of the cluster `from` the names of the cluster `to`.
pub(crate) fn rename(spec: &mut NodeSpec, from: &ClusterSpec, to: &ClusterSpec) {
    spec.cluster = to.name.clone();
    spec.network.search = vec![domain(&to.name)];
    let Some(proxy) = &mut spec.http_proxy else { return };
    let old = proxy_exceptions(from);
    if let Some(at) = proxy.no_proxy.windows(old.len()).position(|entries| entries == old) {
        proxy.no_proxy.splice(at..at + old.len(), proxy_exceptions(to));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_names_below_the_default_name_are_not_the_clusters() {
        let cluster = ClusterSpec::from_yaml("c", "name: dev\nimage: base\nnodes: 2").unwrap();
        assert_eq!(proxy_exceptions(&cluster), [".dev.internal", "node1.dev", "node2.dev"]);
        let hosts = ["node1", "node2.dev", "node1.lan.dev", "web.dev.internal", "docker.pkg.dev", "web"];
        assert_eq!(hosts.map(|host| is_own(&cluster, host)), [true, true, true, true, false, false]);
    }
}
