//! Installs the Helm chart on a real Kubernetes cluster, with Incus members in privileged nested pods and in
//! unprivileged emulated pods.

mod block;
mod faults;
mod policy;

use super::{DATA, IMAGE, client::Kube};
use crate::common::{CommandOutput, World, decode_output, helm};
use serde_json::Value;
use std::process::Command;
use stead_testkit::{image, parts::Parts, stead_test, wait, wait::EMULATED};

const CLUSTER: &str = "t-pods";
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../charts/stead");
/// The Helm release name, which is also the prefix of the pod names.
const RELEASE: &str = "lab";

/// The objects other than volumes that remain after uninstalling a persistent release.
const KEPT: [&str; 2] = ["configmap/lab", "secret/lab-authority"];

/// Chart values for nested pods on a single node.
const NESTED: &str = "
replicas: 3
mode: nested
drain: evacuate
memory: 1GiB
resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1600Mi}}
data: {size: 1Gi}
storage: {size: 2Gi}
";

/// Chart values for a host without KVM, where all members share two CPUs.
const EMULATE: &str = "
replicas: 3
mode: emulate
cpus: 1
memory: 1GiB
resources: {requests: {cpu: 100m, memory: 1Gi}, limits: {memory: 1600Mi}}
data: {size: 2Gi}
storage: {size: 2Gi}
";

struct Pods<'a> {
    w: &'a World,
    kube: Kube,
    values: String,
    helm: std::path::PathBuf,
    /// The engine's command-line client on the nodes.
    client: &'static str,
}

impl Pods<'_> {
    #[track_caller]
    fn try_helm(&self, args: &[&str]) -> CommandOutput {
        let mut command = Command::new(&self.helm);
        command.args(args).env("KUBECONFIG", &self.kube.config).env("HOME", &self.w.state);
        decode_output(command.output().unwrap())
    }

    fn helm(&self, args: &[&str]) -> String {
        let CommandOutput { code, stdout, stderr } = self.try_helm(args);
        assert!(code == 0, "helm {args:?}: {stdout}{stderr}");
        stdout
    }

    fn upgrade(&self, settings: &str) {
        self.helm(&["upgrade", "--install", RELEASE, CHART, "--values", &self.values, "--set", settings]);
        let set = format!("statefulset/{RELEASE}");
        self.kube.ok(&["rollout", "status", &set, "--timeout=25m"]);
    }

    /// Runs a command on a pod's node.
    fn node(&self, pod: u32, command: &[&str]) -> CommandOutput {
        let pod = format!("{RELEASE}-{pod}");
        let exec = self.kube.command(&[&["exec", &pod, "--", "stead", "pod", "shell"], command].concat());
        let mut timed = Command::new("timeout");
        timed.arg("100").arg(exec.get_program()).args(exec.get_args()).env("KUBECONFIG", &self.kube.config);
        let output = decode_output(timed.output().unwrap());
        assert!(output.code != 124, "{command:?} hangs in {pod}: {output:?}");
        output
    }

    #[track_caller]
    fn engine(&self, pod: u32, args: &[&str]) -> String {
        let output = self.node(pod, &[&[self.client], args].concat());
        assert!(output.code == 0, "{} {args:?}: {output:?}", self.client);
        output.stdout
    }

    /// Returns the members that are online according to `pod`.
    fn online(&self, pod: u32) -> Vec<String> {
        let output = self.node(pod, &[self.client, "cluster", "list", "--format", "json"]);
        let members: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let members = members.as_array().into_iter().flatten();
        let online = members.filter(|member| member["status"] == "Online");
        online.map(|member| member["server_name"].as_str().unwrap().to_owned()).collect()
    }

    #[track_caller]
    fn wait_for_members(&self, count: usize) {
        wait::within(EMULATED, &format!("{count} members are online"), || self.online(0).len() == count);
    }

    /// Launches an instance on each of the first two members.
    fn launch(&self) {
        let tiny = image::networked(&self.w.state, "tiny").unwrap();
        for (file, name) in [(&tiny.metadata, "m.tar"), (&tiny.rootfs, "r.tar")] {
            let bytes = std::fs::File::open(file).unwrap();
            let mut copy = self.kube.command(&["exec", "-i", "lab-0", "--", "stead", "pod", "shell"]);
            copy.args(["sh", "-c", &format!("cat >/tmp/{name}")]).stdin(bytes);
            assert!(copy.status().unwrap().success());
        }
        self.engine(0, &["image", "import", "/tmp/m.tar", "/tmp/r.tar", "--alias", "tiny"]);
        self.engine(
            0,
            &[
                "launch",
                "tiny",
                "near",
                "--target",
                "lab-0",
                "-c",
                "limits.memory=64MiB",
                "-c",
                "limits.cpu=1",
            ],
        );
        self.engine(0, &["launch", "tiny", "far", "--target", "lab-1"]);
        self.check_connectivity();
    }

    /// Waits until both instances can ping each other by name.
    fn check_connectivity(&self) {
        for (pod, from, to) in [(0, "near", "far"), (1, "far", "near")] {
            wait::within(EMULATED, &format!("{from} reaches {to}"), || {
                self.node(pod, &["timeout", "60", self.client, "exec", from, "--", "ping", "-c1", "-W5", to])
                    .code
                    == 0
            });
        }
    }
}

/// Starts a Kubernetes cluster and loads the pod image into it.
fn kubernetes<'a>(w: &'a World, name: &str, nodes: u32, values: &str) -> Pods<'a> {
    kubernetes_with(w, name, &format!("nodes: {nodes}\n{DATA}"), values)
}

/// Like [`kubernetes`], with the given keys of the cluster file.
fn kubernetes_with<'a>(w: &'a World, name: &str, keys: &str, values: &str) -> Pods<'a> {
    let helm = helm();
    let file = w.file(CLUSTER, &format!("name: {CLUSTER}\nimage: {IMAGE}\n{keys}\n"));
    w.ok(&["up", &file]);
    let image = w.state.join("pod.tar");
    let image = image.to_str().unwrap();
    w.ok(&["image", "export", name, "-o", image]);
    w.ok(&["image", "load", CLUSTER, image]);
    Pods { w, kube: Kube::new(w, CLUSTER), values: w.file("values", values), helm, client: "incus" }
}

fn form(pods: &Pods<'_>, parts: &mut Parts) {
    parts.run("three pods form a cluster", || {
        pods.upgrade("grace=60");
        pods.wait_for_members(3);
    });
    parts.run("instances on two members reach each other by name", || {
        pods.launch();
    });
    parts.run("a rolling update restores each pod's instances", || {
        pods.upgrade("grace=61");
        pods.wait_for_members(3);
        pods.check_connectivity();
    });
}

fn change_members(pods: &Pods<'_>, parts: &mut Parts) {
    parts.run("a deleted pod gets its evacuated instances back", || {
        pods.kube.ok(&["delete", "pod", "lab-1"]);
        // Retry, because the pod does not exist at first.
        let ready = ["wait", "pod/lab-1", "--for=condition=Ready", "--timeout=30s"];
        wait::within(EMULATED, "lab-1 is ready again", || pods.kube.run(&ready).code == 0);
        let at = pods.engine(0, &["list", "far", "-f", "csv", "-c", "sL"]);
        assert_eq!(at.trim(), "RUNNING,lab-1");
        pods.check_connectivity();
    });
    parts.run("a fourth member joins, and a rollback removes it", || {
        pods.upgrade("grace=61,replicas=4");
        pods.wait_for_members(4);
        pods.helm(&["rollback", RELEASE]);
        // A member that is still leaving is not online either, so also wait for its pod to exit.
        wait::within(EMULATED, "lab-3 is deleted", || {
            pods.kube.ok(&["get", "pod", "lab-3", "--ignore-not-found", "-o", "name"]).is_empty()
        });
        pods.wait_for_members(3);
    });
}

fn uninstall(pods: &Pods<'_>, parts: &mut Parts, kept: &[&str]) {
    parts.run("uninstalling leaves only the documented objects", || {
        pods.helm(&["uninstall", RELEASE, "--wait"]);
        // Pods are deleted after their StatefulSet.
        let kinds = "all,configmaps,secrets,roles,rolebindings,serviceaccounts";
        wait::within(EMULATED, &format!("only {kept:?} are left"), || {
            let left = pods.kube.ok(&["get", kinds, "-o", "name"]);
            left.lines().filter(|name| name.contains(RELEASE)).eq(kept.iter().copied())
        });
    });
}

#[stead_test(engine, uses(Kubernetes, PodsCluster), inputs("helm"), long)]
fn an_incus_cluster_in_pods() {
    let w = World::new(&[IMAGE, "pod"]);
    let pods = kubernetes(&w, "pod", 1, NESTED);
    let mut parts = Parts::new();
    form(&pods, &mut parts);
    change_members(&pods, &mut parts);
    uninstall(&pods, &mut parts, &KEPT);
    parts.end();
    w.down(CLUSTER);
}

#[stead_test(vm, uses(Kubernetes, PodsCluster), inputs("helm"), alone, long)]
fn an_incus_cluster_in_emulated_pods() {
    let w = World::new(&[IMAGE, "pod"]);
    let pods = kubernetes(&w, "pod", 3, EMULATE);
    let mut parts = Parts::new();
    form(&pods, &mut parts);
    parts.run("members survive an outage of the Kubernetes API", || {
        let api = "p=$(pidof kube-apiserver) && kill -STOP $p && sleep 60 && kill -CONT $p";
        w.ok(&["exec", CLUSTER, "node1", "--", "sh", "-c", api]);
        pods.wait_for_members(3);
        pods.check_connectivity();
        let set = pods.kube.ok(&[
            "get",
            "pods",
            "-o",
            "jsonpath={.items[*].status.containerStatuses[*].restartCount}",
        ]);
        assert_eq!(set, "0 0 0");
    });
    parts.run("a fourth member joins, is removed, and joins again", || {
        for count in [4, 3, 4] {
            pods.upgrade(&format!("grace=61,replicas={count}"));
            pods.wait_for_members(count);
        }
    });
    uninstall(&pods, &mut parts, &KEPT);
    parts.end();
    w.down(CLUSTER);
}
