//! Tests what the tests of an operator rely on: faults of pods' traffic, clean starts after a reset, and loaded images.

use super::client::Kube;
use crate::common::{World, eventually};
use std::{collections::BTreeMap, process::Command};
use stead_testkit::{parts::Parts, stead_test};

const CLUSTER: &str = "t-operators";
const REACH_API: &str = "nc -w 3 $KUBERNETES_SERVICE_HOST 443 -e /usr/bin/id";
const LOADED: &str = "
name: loaded
kind: container
base: {debian: {suite: trixie, essential: false, packages: [busybox-static]}}
container: {names: ['localhost/loaded:1'], command: [/usr/bin/busybox, sleep, '1000']}";

fn run_pod(kube: &Kube, name: &str, image: &str, node: &str) {
    let overrides = format!(r#"{{"spec": {{"nodeName": "{node}", "terminationGracePeriodSeconds": 0}}}}"#);
    kube.ok(&["run", name, "--image", image, "--image-pull-policy", "Never", "--overrides", &overrides]);
    kube.ok(&["wait", "--for", "condition=Ready", "--timeout", "2m", "pod", name]);
}

fn restarts(kube: &Kube) -> BTreeMap<String, u64> {
    let pods = kube.json(&["get", "pods", "--all-namespaces"]);
    let of_pod = |pod: &serde_json::Value| {
        (
            pod["metadata"]["name"].to_string(),
            pod["status"]["containerStatuses"][0]["restartCount"].as_u64().unwrap(),
        )
    };
    pods["items"].as_array().unwrap().iter().map(of_pod).collect()
}

#[stead_test(engine, uses(Kubernetes), long)]
fn pods_have_faults_and_return_after_resets_and_losses() {
    let w = World::new(&["kubernetes-node"]);
    w.ok(&[
        "create",
        CLUSTER,
        "--engine",
        "kubernetes",
        "--nodes",
        "3",
        "--no-internet",
        "--disk-size",
        "4GiB",
    ]);
    let kube = Kube::new(&w, CLUSTER);
    let fault =
        |options: &str| w.ok(&Vec::from_iter(["fault", CLUSTER].into_iter().chain(options.split(' '))));
    let heal = || w.ok(&["heal", CLUSTER]);
    let in_pod = |pod: &str, script: &str| kube.run(&["exec", pod, "--", "sh", "-c", script]);
    // The kubelet then starts a new sandbox, which has a new address.
    let stop_sandbox = |pod: &str, node: &str| {
        let stop = r#"crictl stopp $(crictl pods --quiet --state ready --name "^$0\$")"#;
        w.exec(CLUSTER, node, &["sh", "-c", stop, pod]);
    };
    let works = |pod: &str, script: &str| in_pod(pod, script).code == 0;
    for (pod, node) in [("a", "node1"), ("b", "node2"), ("c", "node2")] {
        run_pod(&kube, pod, "localhost/toolbox:1", node);
    }
    kube.ok(&["expose", "pod", "b", "--port", "80", "--target-port", "8080"]);
    let reach_service = "wget -T 3 -q -O - b";
    eventually("the Service", || works("a", reach_service));
    let addresses = kube.ok(&["get", "pod", "b", "--output", "jsonpath={.status.podIPs[*].ip}"]);
    let pings = Vec::from_iter(addresses.split(' ').map(|address| format!("ping -c 1 -W 3 {address}")));
    let round_trip_ms = |ping: &str| -> Option<f64> {
        in_pod("a", ping).stdout.split_once("time=")?.1.split(' ').next()?.parse().ok()
    };
    let mut parts = Parts::new();

    parts.run("a pod is cut off from one peer, also through its Service", || {
        fault("--pod a --down --peer-pod b");
        for ping in &pings {
            let lost = in_pod("a", ping);
            assert!(lost.stdout.contains("100% packet loss"), "{lost:?}");
        }
        assert!(!works("a", reach_service) && works("a", REACH_API) && works("c", reach_service));
        heal();
        assert!(works("a", reach_service));
    });
    parts.run("a partition holds through the NodePort of every node and through a load balancer", || {
        kube.ok(&["expose", "pod", "b", "--name", "outside", "--type", "LoadBalancer", "--port", "8080"]);
        eventually("the load balancer's address", || !kube.addresses("outside").is_empty());
        let get =
            |object: &str, path: &str| kube.ok(&["get", object, "--output", &format!("jsonpath={{{path}}}")]);
        let port = get("service/outside", ".spec.ports[0].nodePort");
        let nodes = get("nodes", ".items[*].status.addresses[0].address");
        let servers = nodes.split(' ').map(|node| format!("{node}:{port}"));
        let servers = Vec::from_iter(servers.chain([format!("{}:8080", kube.addresses("outside")[0])]));
        let reached =
            |pod| servers.iter().filter(|server| works(pod, &format!("wget -T 2 -q -O - {server}"))).count();
        eventually("all four ways work", || reached("a") == 4);
        fault("--pod a --down --peer-pod b");
        assert_eq!(reached("a"), 0);
        eventually("another pod is not affected", || reached("c") == 4);
        // node3 has neither pod, and misses the end of the fault.
        fault("node3 --pause");
        w.ok(&["heal", CLUSTER, "--pod", "a"]);
        heal();
        eventually("all four ways work again", || reached("a") == 4);
    });
    parts.run("a partition follows pods to their new addresses", || {
        let address = |pod| {
            in_pod(pod, "ip -4 -o address show eth0").stdout.split_whitespace().nth(3).map(str::to_owned)
        };
        fault("--pod c --down --peer-pod a");
        for (pod, node) in [("a", "node1"), ("c", "node2")] {
            let old = address(pod);
            stop_sandbox(pod, node);
            eventually("a new address", || address(pod).is_some_and(|new| Some(new) != old));
        }
        let ping = format!("ping -c 1 -W 2 {}", address("c").unwrap().split('/').next().unwrap());
        eventually("the partition", || in_pod("a", &ping).stdout.contains("100% packet loss"));
        heal();
        assert!(works("a", &ping));
    });
    parts.run("a delay neither ends an outage, nor loses packets at its end", || {
        fault("--pod a --down");
        fault("--pod a --delay 10ms");
        assert!(!works("a", &pings[0]));
        heal();
        fault("--pod a --delay 1s --at 3s --for 3s");
        let pinged = in_pod("a", &pings[0].replace("-c 1", "-c 50 -i 0.2")).stdout;
        assert!(pinged.contains(" 0% packet loss") && pinged.contains("time=20"), "{pinged}");
    });
    parts.run("a delay and a cut from the API server add up, and outlast the sandbox", || {
        fault("--pod a --delay 200ms");
        fault("--pod a --down --api-server");
        assert!(pings.iter().all(|ping| round_trip_ms(ping) >= Some(400.0)));
        assert!(!works("a", REACH_API) && works("c", REACH_API));
        stop_sandbox("a", "node1");
        eventually("the delay of the new sandbox", || round_trip_ms(&pings[0]) >= Some(400.0));
        assert!(!works("a", REACH_API));
        heal();
        assert!(works("a", REACH_API));
        eventually("the taps are gone", || !in_pod("a", "ip link").stdout.contains("stead-"));
    });
    parts.run("a missing peer is refused, and leaves no fault", || {
        assert_eq!(w.stead(&["fault", CLUSTER, "--pod", "a", "--down", "--peer-pod", "none"]).code, 2);
        assert!(!w.ok(&["status", CLUSTER, "--json"]).contains("pod-traffic"));
    });
    parts.run("a partition ends on all nodes when the node of one pod boots", || {
        fault("--pod a --down --peer-pod b");
        w.ok(&["node", "reset", CLUSTER, "node2"]);
        let has_rules =
            |node| w.exec(CLUSTER, node, &["nft", "list", "tables"]).contains("stead-separations");
        eventually("no node separates the pods", || !has_rules("node1") && !has_rules("node3"));
        eventually("the Service", || works("a", reach_service));
    });
    kube.ok(&["delete", "pods", "--all"]);

    let archive = w.state.join("loaded.tar").display().to_string();
    w.ok(&["image", "build", &w.file("loaded", LOADED)]);
    w.ok(&["image", "export", "loaded", "--output", &archive]);
    w.ok(&["image", "load", CLUSTER, &archive]);
    parts.run("a damaged image does not replace a loaded one", || {
        let id = || w.exec(CLUSTER, "node2", &["crictl", "images", "--quiet", "localhost/loaded:1"]);
        let good = id();
        let damaged = w.state.join("damaged.tar");
        let script = format!(
            "mkdir d && cd d && echo no >layer.tar && \
             echo '{{\"architecture\":\"{}\",\"os\":\"linux\",\"rootfs\":{{\"type\":\"layers\",\"diff_ids\":[\"sha256:{}\"]}}}}' >c.json && \
             echo '[{{\"Config\":\"c.json\",\"RepoTags\":[\"localhost/loaded:1\"],\"Layers\":[\"layer.tar\"]}}]' >manifest.json && \
             tar -cf ../damaged.tar *",
            stead_core::Architecture::HOST.name(),
            "0".repeat(64)
        );
        assert!(Command::new("sh").args(["-c", &script]).current_dir(&w.state).status().unwrap().success());
        assert_eq!(w.stead(&["image", "load", CLUSTER, damaged.to_str().unwrap()]).code, 1);
        eventually("the good image", || id() == good);
    });
    std::fs::remove_file(archive).unwrap();
    let operator = format!("{REACH_API} || exit 1; exec host-name serve");
    let create = ["create", "deployment", "operator", "--replicas", "3", "--image", "localhost/toolbox:1"];
    kube.ok(&[&create[..], &["--", "sh", "-c", &operator]].concat());
    w.ok(&["cluster", "wait", CLUSTER]);
    let before = restarts(&kube);
    w.ok(&["snapshot", "create", CLUSTER, "installed", "--no-restart"]);

    parts.run("after a reset, no pod starts before it can reach the API server", || {
        for _ in 0..2 {
            w.ok(&["snapshot", "restore", CLUSTER, "installed"]);
            w.ok(&["cluster", "wait", CLUSTER]);
            let after = restarts(&kube);
            assert!(before.iter().all(|(pod, count)| after[pod] == count + 1), "{before:?} {after:?}");
        }
    });
    parts.run("the replacement of a lost node has the images that were loaded before the snapshot", || {
        fault("node3 --lose");
        heal();
        run_pod(&kube, "loaded", "localhost/loaded:1", "node3");
    });
    parts.end();
}
