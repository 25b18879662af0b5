//! Tests a Kubernetes cluster from the host's side: mounts, routes to load balancers, and the outage example.
//!
//! The host is a network namespace of the test.

use super::{DATA, IMAGE, client::Kube};
use crate::{
    common::{World, eventually, faults::kill_after},
    firewall::enter_new_namespace,
    qemu::rootless,
};
use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};
use stead_testkit::{host::run, parts::Parts, stead_test};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/outage");
const CLUSTER: &str = "t-routed";

const WORKLOAD: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: web, labels: { app: web } }
spec:
  containers:
    - name: web
      image: localhost/toolbox:1
      volumeMounts: [{ name: src, mountPath: /src }, { name: out, mountPath: /out }]
  volumes:
    - { name: src, hostPath: { path: /src, type: Directory } }
    - { name: out, hostPath: { path: /out, type: Directory } }
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: { app: web }
  ports: [{ port: 80, targetPort: 8080 }]
"#;

fn sh(script: &str) -> String {
    run("sh", &["-ec", script]).trim().to_owned()
}

fn cluster_file(name: &str) -> String {
    format!("name: {name}\nimage: {IMAGE}\nnodes: 1\nkubernetes: {{host_routes: true}}\n")
}

/// Returns the host's links, routes, firewall rules and forwarding settings.
fn host_network() -> String {
    sh("ip -o link; ip route show table all; ip -6 route show table all; nft list ruleset
        grep -r . /proc/sys/net/ipv[46]/conf/*/forwarding")
}

#[stead_test(engine, programs("nft"), uses(Kubernetes), long)]
fn the_host_reaches_load_balancers_and_pods_see_its_files() {
    let w = World::new(&[IMAGE]);
    let _host = enter_new_namespace();
    sh("ip link set lo up");
    let before = host_network();
    let project = tempfile::tempdir().unwrap();
    let dir = project.path().to_str().unwrap();
    sh(&format!("mkdir -m 777 {dir}/src {dir}/out; echo code >{dir}/src/code"));
    let more = format!(
        "machine: {{backend: namespace}}\n\
         mounts: [{{source: {dir}/src, target: /src, read_only: true}}, {{source: {dir}/out, target: /out}}]\n"
    );
    let file = w.file(CLUSTER, &(cluster_file(CLUSTER) + &more));
    let mut parts = Parts::new();
    parts.run("a_routed_range_is_refused", || {
        sh("ip route add blackhole 10.0.0.0/8");
        let up = w.stead(&["up", &file]);
        sh("ip route del blackhole 10.0.0.0/8");
        assert!(up.code == 2 && up.stderr.contains("route to 10.0.0.0/8"), "{up:?}");
    });
    let change = "and its routes to 10.88.0.192/27";
    parts.run("the_plan_names_the_change", || {
        let plan = w.ok(&["up", &file, "--dry-run"]);
        assert!(plan.contains("this host: add link steadlb-") && plan.contains(change), "{plan}");
        assert_eq!(host_network(), before);
    });
    let up = w.stead(&["up", &file]);
    assert!(up.code == 0 && up.stdout.contains(change), "{up:?}");
    let kube = Kube::new(&w, CLUSTER);
    let workload = w.file("web", WORKLOAD);
    // A pod is refused until the default service account exists.
    eventually("the workload is accepted", || kube.run(&["apply", "-f", &workload]).code == 0);
    let connects = |address: SocketAddr| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok();
    eventually("the Service has addresses", || !kube.addresses("web").is_empty());
    let addresses = kube.addresses("web");
    let assert_reachable =
        || eventually("the host connects", || addresses.iter().all(|ip| connects((*ip, 80).into())));
    parts.run("only_load_balancers_are_reachable", || {
        assert_reachable();
        assert!(!connects(([10, 88, 0, 2], 6443).into()));
    });
    parts.run("host_paths", || {
        let write =
            kube.run(&["exec", "web", "--", "sh", "-c", "cp /src/code /out/copy; echo changed >/src/code"]);
        assert!(write.stderr.contains("Read-only file system"), "{write:?}");
        assert_eq!(sh(&format!("cat {dir}/src/code {dir}/out/copy")), "code\ncode");
    });
    parts.run("another_cluster_is_refused", || {
        let up = w.stead(&["up", &w.file("other", &cluster_file("t-routed-2"))]);
        assert!(up.code == 2 && up.stderr.contains("another cluster"), "{up:?}");
    });
    parts.run("up_repairs_the_routes", || {
        let link = sh("ip -o link | grep -o 'steadlb-[0-9a-f]*' | head -n 1");
        for damage in [
            "ip route del 10.88.0.192/27".to_owned(),
            format!("ip link del {link}"),
            format!("ip netns exec stead-{CLUSTER} nft flush ruleset"),
        ] {
            assert!(w.ok(&["up", CLUSTER, "--dry-run"]).contains("nothing to do"));
            sh(&damage);
            assert!(w.status(CLUSTER)["warnings"].to_string().contains("host routes"), "{damage}");
            w.ok(&["up", CLUSTER]);
            assert_reachable();
        }
    });
    parts.run("down_restores_the_host_after_a_kill", || {
        kill_after(&w, &["down", CLUSTER], Duration::from_millis(30));
        w.stead(&["down", CLUSTER]);
        w.assert_nothing_left(CLUSTER);
        assert_eq!(host_network(), before);
        assert_eq!(sh(&format!("cat {dir}/out/copy")), "code");
    });
    parts.end();
}

#[stead_test(host, programs("unshare", "setpriv"), long)]
fn host_routes_are_refused_without_root() {
    let w = World::new(&[IMAGE]);
    let _host = enter_new_namespace();
    let up = rootless(&w)(&["up", &w.file("c", &cluster_file("t-own-routed")), "--dry-run"]);
    assert!(up.code == 2 && up.stderr.contains("only root") && up.stderr.contains("`publish`"), "{up:?}");
}

#[test]
fn the_tutorial_shows_the_files_of_the_outage_example() {
    let tutorial = include_str!("../../../../../docs/getting-started/kubernetes.md");
    for name in ["cluster.yaml", "web.yaml", "test.yaml"] {
        let text = fs::read_to_string(Path::new(EXAMPLE).join(name)).unwrap();
        assert!(tutorial.contains(&text), "the tutorial's {name} differs from the example's");
    }
}

#[stead_test(engine, programs("nft"), uses(Kubernetes), long)]
fn the_api_address_moves_to_a_healthy_control_plane() {
    let w = World::new(&[IMAGE]);
    let kubernetes = "kubernetes: {control_planes: 3, api_address: 10.88.0.50}";
    w.ok(&[
        "up",
        &w.file("t-vip", &format!("name: t-vip\nimage: {IMAGE}\nnodes: 3\n{DATA}\n{kubernetes}\n")),
    ]);
    let kube = Kube::new(&w, "t-vip");
    let all = ["node1", "node2", "node3"];
    let holders = || -> Vec<&str> {
        let addresses = |node| w.stead(&["exec", "-T", "t-vip", node, "--", "ip", "-o", "address"]).stdout;
        all.into_iter().filter(|node| addresses(node).contains(" 10.88.0.50/")).collect()
    };
    let await_holder = |previous: &str| {
        let mut found = Vec::new();
        eventually("another control plane holds the address", || {
            found = holders();
            assert!(found.len() <= 1, "{found:?}");
            found.iter().any(|node| *node != previous)
        });
        eventually("the API answers at the address", || {
            let ask = || {
                stead_network::netns::enter_thread("stead-t-vip").unwrap();
                kube.run(&["--server=https://10.88.0.50:6443", "--request-timeout=5s", "get", "nodes"]).code
                    == 0
            };
            std::thread::scope(|scope| scope.spawn(ask).join().unwrap())
        });
        found[0]
    };
    // A holder that is cut off from the others must give the address up before they take it.
    let first = await_holder("");
    let others = all.into_iter().filter(|node| *node != first).collect::<Vec<_>>().join(",");
    w.ok(&["net", "partition", "t-vip", first, &others]);
    let second = await_holder(first);
    w.ok(&["net", "heal", "t-vip"]);
    eventually("all nodes are ready", || {
        kube.run(&["wait", "--for=condition=Ready", "nodes", "--all"]).code == 0
    });
    w.ok(&["node", "stop", "t-vip", second]);
    await_holder(second);
    w.down("t-vip");
}
