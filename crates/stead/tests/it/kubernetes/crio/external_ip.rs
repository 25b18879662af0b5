//! Follows examples/crio/external-ip.yaml, from its overlay to connections from outside the cluster.

use super::{EXAMPLE_IMAGE, IMAGE, TIMEOUT, build_image, replace_in};
use crate::{common::World, kubernetes};
use std::collections::{BTreeMap, BTreeSet};
use stead_testkit::{parts::Parts, stead_test, wait::within};

const CLUSTER: &str = "t-kexternal";
const NODES: [&str; 4] = ["vm-001", "vm-002", "vm-003", "vm-004"];

fn kubectl(w: &World, arguments: &[&str]) -> String {
    w.exec(CLUSTER, NODES[0], &[&["kubectl"], arguments].concat())
}

/// Opens 400 connections from the tester, and counts them by the pod that replied.
fn replies(w: &World, address: &str) -> BTreeMap<String, u32> {
    let output = w.exec(CLUSTER, "vm-221", &["count-replies", address, "5001", "400"]);
    let lines = output.lines().map(|line| line.trim().split_once(' ').unwrap());
    lines.map(|(count, pod)| (pod.to_owned(), count.parse().unwrap())).collect()
}

/// `family` is the address's family in nftables.
fn check_spread(w: &World, family: &str, address: &str) {
    let names = kubectl(w, &["get", "pods", "-l", "app=hello", "-o", "jsonpath={.items[*].metadata.name}"]);
    let pods: BTreeSet<&str> = names.split_whitespace().collect();
    for node in NODES {
        within(TIMEOUT, "kube-proxy has the Service and its four pods", || {
            let rules = w.exec(CLUSTER, node, &["nft", "list", "ruleset", family]);
            rules.contains(address) && rules.matches("8081").count() >= pods.len()
        });
    }
    let replies = replies(w, address);
    assert!(replies.keys().eq(pods), "{replies:?}");
    assert_eq!(replies.values().sum::<u32>(), 400);
    // Each share is 100 on average, with a standard deviation of 9.
    assert!(replies.values().all(|count| *count >= 50), "{replies:?}");
    let received =
        NODES.map(|node| w.exec(CLUSTER, node, &["conntrack", "-L", "-d", address]).lines().count());
    assert!(received.iter().all(|count| *count > 0), "{received:?}");
}

#[stead_test(engine, programs("mmdebstrap"), uses(Kubernetes), long)]
fn external_ips_spread_connections_over_nodes_and_pods() {
    let w = World::new(&[kubernetes::IMAGE, "base"]);
    let file = build_image(&w).join("external-ip.yaml");
    replace_in(&file, EXAMPLE_IMAGE, IMAGE);
    replace_in(&file, "name: external-ip", &format!("name: {CLUSTER}\nmachine: {{backend: namespace}}"));
    w.ok(&["up", file.to_str().unwrap()]);
    let mut parts = Parts::new();
    parts.run("the overlay's Service is applied on a node, and its pods run on CRI-O", || {
        kubectl(&w, &["apply", "-f", "/etc/kubernetes/external-ip.yaml"]);
        kubectl(&w, &["scale", "deployment/hello", "--replicas=4"]);
        kubectl(&w, &["rollout", "status", "deployment/hello", "--timeout=300s"]);
        let ids = "jsonpath={.items[*].status.containerStatuses[0].containerID}";
        assert_eq!(
            kubectl(&w, &["get", "pods", "-l", "app=hello", "-o", ids]).matches("cri-o://").count(),
            4
        );
    });
    parts.run("400 IPv4 connections use all nodes and pods", || check_spread(&w, "ip", "10.0.0.2"));
    parts.run("400 IPv6 connections use all nodes and pods", || check_spread(&w, "ip6", "1000::2"));
    parts.end();
    w.down(CLUSTER);
}
