//! The cluster's DNS names in node specs: the entries that bypass a proxy, and the names that earlier releases used.
//!
//! Those releases searched the cluster's name itself. A node that runs with such a spec keeps it, because a changed spec
//! would restart the node.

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

/// Gives `spec` the search domain and the [`proxy_exceptions`] of the spec that its node runs with.
pub(crate) fn keep_names(spec: &mut NodeSpec, running: &NodeSpec) {
    let cluster = spec.cluster.as_str();
    if running.network.search == [cluster] {
        spec.network.search.clone_from(&running.network.search);
    }
    if let (Some(proxy), Some(running)) = (&mut spec.http_proxy, &running.http_proxy)
        && others(&proxy.no_proxy, cluster) == others(&running.no_proxy, cluster)
    {
        proxy.no_proxy.clone_from(&running.no_proxy);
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

/// Returns the entries that do not come from [`proxy_exceptions`].
fn others<'a>(no_proxy: &'a [String], cluster: &str) -> Vec<&'a String> {
    let suffix = format!(".{cluster}");
    let first = format!(".{}", domain(cluster));
    let mut is_generated = false;
    let is_other = |entry: &&String| {
        is_generated = **entry == first || (is_generated && entry.ends_with(&suffix));
        !is_generated && **entry != suffix
    };
    no_proxy.iter().filter(is_other).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::desired_state;
    use stead_core::{EngineKind, http_proxy::HttpProxy};

    #[test]
    fn public_names_below_the_default_name_are_not_the_clusters() {
        let cluster = ClusterSpec::from_yaml("c", "name: dev\nimage: base\nnodes: 2").unwrap();
        assert_eq!(proxy_exceptions(&cluster), [".dev.internal", "node1.dev", "node2.dev"]);
        let hosts = ["node1", "node2.dev", "node1.lan.dev", "web.dev.internal", "docker.pkg.dev", "web"];
        assert_eq!(hosts.map(|host| is_own(&cluster, host)), [true, true, true, true, false, false]);
    }

    #[test]
    fn a_running_node_keeps_its_names_but_follows_other_changes() {
        let current = desired_state("nodes: 1", 1, EngineKind::Incus).nodes.remove(0).spec;
        assert_eq!(current.network.search, ["demo.internal"]);
        let with = |search: &str, no_proxy: &str| {
            let mut spec = current.clone();
            spec.network.search = vec![search.to_owned()];
            let no_proxy = no_proxy.split(',').map(str::to_owned).collect();
            spec.http_proxy = Some(HttpProxy { no_proxy, ..HttpProxy::default() });
            spec
        };
        let old = with("demo", "a,.demo,node1");
        for (no_proxy, is_kept) in [
            ("a,.demo.internal,.demo,node1", true),
            ("a,.demo.internal,node1.demo,node2.demo,node1", true),
            ("a,b.demo,.demo.internal,.demo,node1", false),
        ] {
            let mut spec = with("demo.internal", no_proxy);
            keep_names(&mut spec, &old);
            assert_eq!(spec == old, is_kept, "{no_proxy}");
        }
    }
}
