//! Runs pods, Services, volumes and images on a two-node cluster with CRI-O, before and after a reboot.

use super::{IMAGE, TIMEOUT, build_image};
use crate::{
    common::World,
    kubernetes::{
        self, DATA,
        client::Kube,
        example, host_parameters,
        node::check_sysctls,
        registries::{Node, check_pulls, cluster_file, load_from_pipe, servers::Servers, with_proxy},
    },
};
use stead_spec::container_runtime::Runtime;
use stead_testkit::{parts::Parts, stead_test, wait::within};

const CLUSTER: &str = "t-kcrio";
/// The OCI runtimes, and the `runtimeClassName` that selects each.
const RUNTIME_CLASSES: [(&str, &str); 2] = [("runc", "null"), ("crun", "crun")];
const NODES: [&str; 2] = ["node1", "node2"];

/// Applied once for each of [`RUNTIME_CLASSES`].
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: guaranteed-RUNTIME}
spec:
  runtimeClassName: CLASS
  containers:
    - name: c
      image: localhost/toolbox:1
      command: [sh, -c, "echo started; exec host-name serve"]
      resources: {limits: {cpu: 500m, memory: 64Mi}}
      readinessProbe: {exec: {command: [hostname]}, timeoutSeconds: 30}
---
apiVersion: v1
kind: Pod
metadata: {name: privileged-RUNTIME}
spec:
  runtimeClassName: CLASS
  containers: [{name: c, image: "localhost/toolbox:1", securityContext: {privileged: true}}]
"#;

#[track_caller]
fn wait_for_pod(kube: &Kube, name: &str) {
    let timeout = format!("--timeout={}s", TIMEOUT.as_secs());
    let waited = kube.run(&["wait", "--for=condition=Ready", "pod", name, &timeout]);
    assert_eq!(waited.code, 0, "{}", kube.ok(&["describe", "pod", name]));
}

fn check_pods(parts: &mut Parts, kube: &Kube, runtime: &str) {
    parts.run(&format!("a guaranteed pod on {runtime} has its memory limit, exec and logs"), || {
        let pod = format!("guaranteed-{runtime}");
        wait_for_pod(kube, &pod);
        assert_eq!(kube.json(&["get", "pod", &pod])["status"]["qosClass"], "Guaranteed");
        let limit = "cd /sys/fs/cgroup; cat memory.max || cat memory/memory.limit_in_bytes";
        assert_eq!(kube.ok(&["exec", &pod, "--", "sh", "-c", limit]), format!("{}\n", 64 << 20));
        assert_eq!(kube.ok(&["logs", &pod]), "started\n");
    });
    parts.run(&format!("a privileged pod on {runtime} cannot change the host's sysctls"), || {
        let pod = format!("privileged-{runtime}");
        wait_for_pod(kube, &pod);
        check_sysctls(kube, &pod);
    });
}

fn check_service(kube: &Kube) {
    within(TIMEOUT, "both replicas respond at both addresses", || {
        let replicas = kube.replicas("hello");
        let addresses = kube.addresses("hello");
        replicas.len() == 2
            && addresses.len() == 2
            && addresses.into_iter().all(|address| kube.answers(address, 20).keys().eq(&replicas))
    });
}

fn check_dns(kube: &Kube) {
    let request = ["exec", "guaranteed-runc", "--", "wget", "-T", "5", "-qO-", "http://hello"];
    within(TIMEOUT, "the Service responds by name", || kube.run(&request).stdout.starts_with("hello-"));
}

/// The pod appends one line whenever it starts.
fn check_volume(kube: &Kube, starts: usize) {
    within(TIMEOUT, "the volume has one line for each start", || {
        kube.run(&["exec", "writer", "--", "cat", "/notes/lines"]).stdout == "kept\n".repeat(starts)
    });
}

/// Loads a renamed copy of the toolbox from a Docker archive, and runs it on the other node.
/// Creates an image on node1 with a command that takes its name last, and loads it into all nodes.
fn load_from_node1(w: &World, create: &str, name: &str) {
    let save = format!("{create} {name}; podman save {name} >/tmp/app.tar");
    w.exec(CLUSTER, "node1", &["sh", "-ec", &save]);
    let archive = w.state.join("app.tar").display().to_string();
    w.ok(&["node", "cp", &format!("{CLUSTER}/node1:/tmp/app.tar"), &archive]);
    w.ok(&["image", "load", CLUSTER, &archive]);
}

fn run_loaded_image(w: &World, kube: &Kube) {
    load_from_node1(w, "podman tag localhost/toolbox:1", "docker.io/library/app:1");
    let placement = r#"--overrides={"spec": {"nodeName": "node2"}}"#;
    kube.ok(&["run", "app", "--image=app:1", "--image-pull-policy=Never", placement]);
    wait_for_pod(kube, "app");
}

#[stead_test(engine, programs("docker-registry", "mmdebstrap", "openssl"), uses(Kubernetes), long)]
fn crio_runs_pods_and_pulls_images() {
    let w = World::new(&[kubernetes::IMAGE]);
    build_image(&w);
    let before = host_parameters();
    let servers = Servers::start(&w.state);
    let keys = format!("image: {IMAGE}\nnodes: 2\n{DATA}\n");
    let file = cluster_file(&w, &servers, CLUSTER, "runtime: crio", &keys);
    with_proxy(&w, &servers.proxy.url(), &["up", &file]);
    let kube = Kube::new(&w, CLUSTER);
    assert_eq!(kube.ok(&["get", "nodes", "-o", "wide"]).matches("cri-o://").count(), 2);
    kube.ok(&["apply", "-f", &example("hello.yaml")]);
    let nodes = NODES.map(|name| Node { w: &w, cluster: CLUSTER, name, socket: Runtime::Crio.socket() });
    let assert_loaded = || assert!(nodes.iter().all(|node| node.is_pinned("localhost/piped:1").is_some()));
    let mut parts = Parts::new();

    for (runtime, class) in RUNTIME_CLASSES {
        kube.ok(&["apply", "-f", &w.file("pods", &PODS.replace("RUNTIME", runtime).replace("CLASS", class))]);
        check_pods(&mut parts, &kube, runtime);
    }
    parts.run("a Service reaches all replicas over IPv4 and IPv6", || check_service(&kube));
    parts.run("a pod resolves a Service's name", || check_dns(&kube));
    parts.run("a volume is provisioned and written", || check_volume(&kube, 1));
    check_pulls(&mut parts, &servers, nodes[0]);
    parts.run("podman's aliases do not redirect Docker Hub's short names", || {
        let digest = servers.publish("library/fedora");
        assert!(nodes[0].pull("fedora:1").contains(&digest));
    });
    parts.run("an image is loaded from a pipe on all nodes", || {
        load_from_pipe(nodes[0], &servers);
        assert_loaded();
    });
    parts.run("a pod runs a loaded image", || run_loaded_image(&w, &kube));
    parts.run("pods, volumes and loaded images survive a reboot of all nodes", || {
        for node in NODES {
            w.ok(&["node", "reboot", CLUSTER, node]);
        }
        check_volume(&kube, 2);
        check_service(&kube);
        check_dns(&kube);
        assert_loaded();
    });
    parts.run("loaded images survive a power cut, even the newest", || {
        load_from_node1(
            &w,
            "echo kept >/tmp/mark; tar -cf /tmp/mark.tar -C /tmp mark; podman import /tmp/mark.tar",
            "localhost/new:1",
        );
        w.ok(&["node", "reset", CLUSTER, "node2"]);
        assert_eq!(
            w.exec(CLUSTER, "node2", &["sh", "-ec", "cat $(podman image mount localhost/new:1)/mark"]),
            "kept\n"
        );
        within(TIMEOUT, "the pod runs", || kube.run(&["exec", "app", "--", "hostname"]).code == 0);
    });
    parts.run("the host's sysctls are unchanged", || assert_eq!(host_parameters(), before));
    parts.end();
    w.down(CLUSTER);
}
