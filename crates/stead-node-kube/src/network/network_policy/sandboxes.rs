//! Learns the addresses of this node's pods from the results that libcni caches for the container runtime.
//!
//! The kubelet publishes a pod's addresses only after it has started a container, which is too late: a policy must apply
//! from the pod's first packet, and a `postStart` hook that needs the network would wait forever.

use super::objects::Pod;
use crate::api::objects::decode;
use ipnet::IpNet;
use serde::Deserialize;
use std::{collections::BTreeMap, fs, net::IpAddr, path::Path, time::SystemTime};

/// libcni's cache, with one file for each interface of each sandbox.
pub const RESULTS: &str = "/var/lib/cni/results";

/// The namespace and name of the pod that has each address.
pub type Owners = BTreeMap<IpAddr, (String, String)>;

/// A file in [`RESULTS`].
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CachedInfo {
    /// Pairs of name and value.
    cni_args: Vec<Vec<String>>,
    result: CniResult,
}

#[derive(Default, Deserialize)]
struct CniResult {
    ips: Vec<IpConfig>,
}

#[derive(Default, Deserialize)]
struct IpConfig {
    /// With its prefix length.
    address: String,
}

/// Returns a value that changes whenever a result is added, completed or removed. It reads only the directory and its
/// inodes, which the kernel has cached.
pub fn last_change(results: &Path) -> (u64, Option<SystemTime>) {
    let files =
        fs::read_dir(results).into_iter().flatten().flatten().filter_map(|entry| entry.metadata().ok());
    files.fold((0, None), |(size, time), file| (size + file.len(), time.max(file.modified().ok())))
}

/// Reads the results. Blocks on I/O.
pub fn read(results: &Path) -> Owners {
    let mut files: Vec<_> = fs::read_dir(results).into_iter().flatten().flatten().collect();
    // A persistent root may still have results from before a reboot, so the newest result for an address wins.
    files.sort_by_cached_key(|entry| entry.metadata().and_then(|m| m.modified()).ok());
    let documents =
        files.iter().filter_map(|entry| serde_json::from_slice(&fs::read(entry.path()).ok()?).ok());
    documents.filter_map(|document| owners(&decode(&document))).flatten().collect()
}

fn owners(cached: &CachedInfo) -> Option<Owners> {
    let argument = |name: &str| {
        let pair = cached.cni_args.iter().find(|pair| pair.first().is_some_and(|key| key == name))?;
        pair.get(1).cloned()
    };
    let pod = (argument("K8S_POD_NAMESPACE")?, argument("K8S_POD_NAME")?);
    let addresses = cached.result.ips.iter().filter_map(|ip| Some(ip.address.parse::<IpNet>().ok()?.addr()));
    Some(addresses.filter(|address| !address.is_loopback()).map(|address| (address, pod.clone())).collect())
}

/// Returns the pods, with the addresses of those on `node` corrected by the sandboxes' results.
pub fn with_local_addresses(pods: &[Pod], node: &str, owners: &Owners) -> Vec<Pod> {
    let mut pods = pods.to_vec();
    for pod in pods.iter_mut().filter(|pod| pod.node == node) {
        let own =
            owners.iter().filter(|(_, (namespace, name))| *namespace == pod.namespace && *name == pod.name);
        let own: Vec<IpAddr> = own.map(|(address, _)| *address).collect();
        if own.is_empty() {
            pod.addresses.retain(|address| !owners.contains_key(address));
        } else {
            pod.addresses = own;
        }
    }
    pods
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_new_sandbox_takes_over_a_stale_address() {
        let dir = tempfile::tempdir().unwrap();
        let before = last_change(dir.path());
        for (file, address) in [("stead-1-eth0", "10.244.0.5/24"), ("cni-loopback-1-lo", "127.0.0.1/8")] {
            let result = json!({
                "cniArgs": [["K8S_POD_NAMESPACE", "a"], ["K8S_POD_NAME", "new"]],
                "result": { "ips": [{ "address": address }] },
            });
            fs::write(dir.path().join(file), result.to_string()).unwrap();
        }
        assert_ne!(last_change(dir.path()), before);
        let pods = [("new", ""), ("stale", "10.244.0.5"), ("other", "10.244.0.6")].map(|(name, ip)| {
            let metadata = json!({ "namespace": "a", "name": name });
            let pod = json!({ "metadata": metadata, "spec": { "nodeName": "n" }, "status": { "podIPs": [{ "ip": ip }] } });
            Pod::new(&decode(&pod)).unwrap()
        });
        let pods = with_local_addresses(&pods, "n", &read(dir.path()));
        let addresses: Vec<_> = pods.iter().map(|pod| &pod.addresses).collect();
        assert_eq!(format!("{addresses:?}"), "[[10.244.0.5], [], [10.244.0.6]]");
    }
}
