//! Fault injection tests for the chart's pods in `nested` mode.

use super::{CHART, CLUSTER, IMAGE, KEPT, Pods, RELEASE, form, kubernetes, uninstall};
use crate::common::{World, decode_output};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};
use stead_testkit::{parts::Parts, skip::require_programs, stead_test, wait, wait::EMULATED};

/// These values give the node 1 GiB and one CPU.
const VALUES: &str = "
replicas: 3
mode: nested
drain: evacuate
memory: 64%
resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {cpu: 1, memory: 1600Mi}}
data: {size: 1Gi}
storage: {size: 2Gi}
service: {type: LoadBalancer}
engine: {kind: incus, preseed: {config: {user.note: mine}}, pressure: {free: 300MiB}}
";

/// Chart values for LXD members without volumes. The test later adds more members.
const LXD: &str = "
replicas: 0
image: {repository: localhost/stead-pod-lxd}
mode: nested
memory: 1GiB
resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1600Mi}}
persistence: {enabled: false}
engine: {kind: lxd}
";

impl Pods<'_> {
    /// Runs a command in the pod's container, not on its node.
    #[track_caller]
    fn exec_in_pod(&self, pod: &str, command: &[&str]) -> String {
        self.kube.ok(&[&["exec", pod, "--"], command].concat())
    }

    #[track_caller]
    fn wait_for_log(&self, pod: &str, words: &str) {
        wait::within(EMULATED, &format!("{pod} logs {words:?}"), || {
            self.kube.run(&["logs", pod]).stdout.contains(words)
        });
    }

    #[track_caller]
    fn wait_for_event(&self, pod: &str, reason: &str, words: &str) {
        let selector = format!("--field-selector=involvedObject.name={pod},reason={reason}");
        wait::within(EMULATED, &format!("{pod} has an event {reason} with {words:?}"), || {
            self.kube.ok(&["get", "events", &selector, "-o", "jsonpath={.items[*].message}"]).contains(words)
        });
    }

    /// Waits until exactly `count` pods are ready and the cluster has exactly that many members.
    #[track_caller]
    fn wait_until_healthy(&self, count: usize) {
        wait::within(EMULATED, &format!("{count} pods are ready"), || {
            let pods = self.kube.json(&["get", "pods", "-l", "app.kubernetes.io/name=stead"]);
            let pods = pods["items"].as_array().unwrap();
            let is_ready = |pod: &Value| {
                pod["metadata"]["deletionTimestamp"].is_null()
                    && pod["status"]["containerStatuses"][0]["ready"] == true
            };
            pods.len() == count && pods.iter().all(is_ready)
        });
        self.wait_for_members(count);
        let all = self.engine(0, &["cluster", "list", "--format", "csv"]);
        assert_eq!(all.lines().filter(|line| line.starts_with(RELEASE)).count(), count, "{all}");
    }

    /// Returns an instance's state and location according to `pod`.
    fn instance_location(&self, pod: u32, instance: &str) -> String {
        self.node(pod, &[self.client, "list", instance, "-f", "csv", "-c", "sL"]).stdout.trim().to_owned()
    }

    #[track_caller]
    fn wait_until_moved(&self, pod: u32, instance: &str, old_member: &str) {
        wait::within(EMULATED, &format!("{instance} has moved away from {old_member}"), || {
            self.instance_location(pod, instance)
                .strip_prefix("RUNNING,")
                .is_some_and(|member| member != old_member)
        });
    }

    /// Prints the pods' logs if a part has failed.
    fn print_logs_on_failure(&self, parts: &Parts) {
        if parts.any_failed() {
            let logs = ["logs", "-l", "app.kubernetes.io/name=stead", "--prefix", "--tail=60"];
            println!("{}{}", self.kube.run(&["get", "pods"]).stdout, self.kube.run(&logs).stdout);
        }
    }
}

/// Creates the test environment. Skips the test if a required program or image is missing.
fn world(image: &str) -> World {
    require_programs(&["incus"]);
    World::new(&[IMAGE, image])
}

#[stead_test(engine, uses(Kubernetes, PodsCluster), inputs("helm"), long)]
fn pods_serve_and_outlast_faults() {
    let w = world("pod");
    let pods = kubernetes(&w, "pod", 1, VALUES);
    let mut parts = Parts::new();
    form(&pods, &mut parts);
    if !parts.any_failed() {
        for stage in [check_examples_and_preflight, serve, replace, scale, lose] {
            stage(&pods, &mut parts);
        }
    }
    pods.print_logs_on_failure(&parts);
    uninstall(&pods, &mut parts, &KEPT);
    parts.end();
    w.down(CLUSTER);
}

/// Checks that need no running member.
fn check_examples_and_preflight(pods: &Pods<'_>, parts: &mut Parts) {
    parts.run(
        "the API server accepts every example, and PodSecurity warns only about the documented ones",
        || {
            pods.kube.ok(&["create", "namespace", "strict"]);
            pods.kube.ok(&["label", "namespace", "strict", "pod-security.kubernetes.io/warn=restricted"]);
            for file in fs::read_dir(format!("{CHART}/../../examples/pod/helm")).unwrap() {
                let path = file.unwrap().path();
                // The CRDs for routes are not installed.
                let routes = ["--set-json", "ingressRoute.hosts=[]", "--set-json", "tlsRoute.hosts=[]"];
                let template =
                    ["template", "other", CHART, "-n", "strict", "--values", path.to_str().unwrap()];
                let objects = pods.w.file("objects", &pods.helm(&[&template[..], &routes].concat()));
                let output = pods.kube.run(&[
                    "apply",
                    "-n",
                    "strict",
                    "--dry-run=server",
                    "--validate=strict",
                    "-f",
                    &objects,
                ]);
                assert!(output.code == 0 && output.stdout.contains("statefulset"), "{path:?}: {output:?}");
                let is_privileged =
                    ["firecracker.yaml", "nested.yaml", "taps.yaml"].iter().any(|name| path.ends_with(name));
                assert_eq!(output.stderr.contains("PodSecurity"), is_privileged, "{path:?}: {output:?}");
            }
        },
    );
    parts.run("the preflight check names the layer that blocks each mode", || {
        let tun = json!({ "name": "tun", "mountPath": "/dev/net/tun" });
        let confined = json!({ "seccompProfile": { "type": "RuntimeDefault" } });
        let with_mount = json!({ "seccompProfile": { "type": "RuntimeDefault" }, "capabilities": { "add": ["SYS_ADMIN"] } });
        let unconfined = json!({ "seccompProfile": { "type": "Unconfined" }, "capabilities": { "add": ["SYS_ADMIN"] } });
        for (name, mode, rights, words) in [
            ("plain", "auto", &confined, &["SYS_ADMIN capability", "seccomp blocks the user namespace"][..]),
            ("users", "auto", &json!({}), &["runs in a user namespace"]),
            ("filter", "nested", &with_mount, &["seccomp blocks unshare or pivot_root"]),
            ("cgroups", "nested", &unconfined, &["/sys/fs/cgroup is read-only"]),
            ("tun", "emulate-tap", &json!({}), &["NET_ADMIN", "the device cgroup denies access to /dev/net/tun"]),
        ] {
            let script = format!("echo 'mode: {mode}' >/tmp/pod.yaml; stead pod run --dry-run /tmp/pod.yaml");
            let mut spec = json!({ "restartPolicy": "Never", "containers": [{
                "name": "c", "image": "localhost/stead-pod", "imagePullPolicy": "Never",
                "command": ["sh", "-c", script], "securityContext": rights,
            }]});
            if name == "users" {
                (spec["hostUsers"], spec["runtimeClassName"]) = (json!(false), json!("crun"));
            }
            if name == "tun" {
                // Mount another device in place of the tun device, because some runtimes allow access to the real tun
                // device.
                spec["volumes"] = json!([{ "name": "tun", "hostPath": { "path": "/dev/loop-control" } }]);
                spec["containers"][0]["volumeMounts"] = json!([tun]);
            }
            let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec });
            pods.kube.ok(&["create", "-f", &pods.w.file("pod", &pod.to_string())]);
            words.iter().for_each(|words| pods.wait_for_log(name, words));
            pods.kube.ok(&["delete", "pod", name]);
        }
    });
}

/// Checks the features that users rely on.
fn serve(pods: &Pods<'_>, parts: &mut Parts) {
    parts.run("the node gets its share of the pod's limits, and the user's preseed", || {
        assert_eq!(pods.engine(1, &["config", "get", "user.note"]).trim(), "mine");
        assert!(pods.exec_in_pod("lab-0", &["stead", "pod", "console"]).contains("stead-node"));
        let machines: Value =
            serde_json::from_str(&pods.exec_in_pod("lab-0", &["stead", "machine", "ls", "--json"])).unwrap();
        assert_eq!((&machines[0]["memory"], &machines[0]["cpus"]), (&json!("1GiB"), &json!(1)));
    });
    parts.run("health and metrics are served, and one member leads", || {
        let get = |pod: u32, path: &str| {
            pods.kube.run(&[
                "get",
                "--raw",
                &format!("/api/v1/namespaces/default/pods/lab-{pod}:8080/proxy/{path}"),
            ])
        };
        for path in ["startupz", "livez", "liveness", "readyz", "quorumz"] {
            wait::within(EMULATED, path, || get(0, path).code == 0);
        }
        assert_ne!(get(0, "other").code, 0);
        wait::within(EMULATED, "one member leads", || {
            let all = [0, 1, 2].map(|pod| get(pod, "metrics").stdout).concat();
            all.matches("stead_pod_quorum 1\n").count() == 3
                && all.matches("stead_engine_leads 1\n").count() == 1
        });
        pods.wait_for_event("lab-1", "EngineOnline", "online");
    });
    parts.run("the stock client connects with a token, through a LoadBalancer and a forwarded port", || {
        let incus = |in_cluster: bool, home: &str, args: &[&str]| {
            let netns = format!("stead-{CLUSTER}");
            let program: &[&str] =
                if in_cluster { &["ip", "netns", "exec", &netns, "incus"] } else { &["incus"] };
            let mut command = Command::new("timeout");
            command.arg("200").args(program).args(args).env("INCUS_CONF", pods.w.state.join(home));
            decode_output(command.stdin(Stdio::null()).output().unwrap())
        };
        let mut forward = pods.kube.command(&["port-forward", "service/lab", ":8443"]);
        let mut forward = KillOnDrop(forward.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(forward.0.stdout.take().unwrap()).lines();
        let forwarded = lines.next().unwrap().unwrap().split(' ').nth(2).unwrap().to_owned();
        let balanced = wait::wait_for_value(EMULATED, "the Service has an address", || {
            pods.kube.addresses(RELEASE).pop()
        });
        let balanced = std::net::SocketAddr::new(balanced, 8443).to_string();
        for (in_cluster, name, address) in [(true, "balanced", balanced), (false, "forwarded", forwarded)] {
            let token = pods.exec_in_pod("lab-1", &["stead", "pod", "token", name]);
            let url = format!("https://{address}");
            let add = ["remote", "add", "lab", &url, "--accept-certificate", "--token", token.trim()];
            for args in [&add[..], &["launch", "lab:tiny", &format!("lab:{name}")]] {
                let output = incus(in_cluster, name, args);
                assert!(output.code == 0, "{name}: {args:?}: {output:?}");
            }
            // Each command opens a new connection, which may reach any member.
            for _ in 0..4 {
                let output = incus(
                    in_cluster,
                    name,
                    &["exec", &format!("lab:{name}"), "--", "sh", "-c", "hostname; sleep 1"],
                );
                assert_eq!(output.stdout.trim(), name, "{output:?}");
            }
            assert_eq!(incus(in_cluster, name, &["delete", "--force", &format!("lab:{name}")]).code, 0);
            assert_ne!(
                incus(in_cluster, &format!("{name}-thief"), &add).code,
                0,
                "a token was accepted twice"
            );
        }
    });
    parts.run("growing a disk grows the storage pool", || {
        let total = || {
            let answer = pods.engine(2, &["query", "/1.0/storage-pools/default/resources"]);
            serde_json::from_str::<Value>(&answer).unwrap()["space"]["total"].as_u64().unwrap()
        };
        assert!(total() < 2 << 30);
        // Resize the image directly, because this cluster cannot expand volumes.
        pods.exec_in_pod("lab-2", &["busybox", "truncate", "-s", "3072M", "/storage/storage.raw"]);
        wait::within(EMULATED, "the pool has 3 GiB", || total() == 3 << 30);
        pods.wait_for_event("lab-2", "DiskGrown", "3GiB");
    });
    parts.run("memory pressure stops an evictable instance and publishes an event", || {
        pods.engine(2, &["launch", "tiny", "kept", "--target", "lab-2", "-c", "user.oomSkip=true"]);
        pods.engine(2, &["launch", "tiny", "victim", "--target", "lab-2"]);
        let fill = "mount -t tmpfs -o size=720m none /mnt && head -c 700M /dev/zero >/mnt/all";
        assert_eq!(pods.node(2, &["sh", "-c", fill]).code, 0);
        pods.wait_for_event("lab-2", "MemoryPressure", "stopped victim");
        pods.wait_for_log("lab-2", "stopped victim");
        assert_eq!(pods.node(2, &["umount", "/mnt"]).code, 0);
        assert_eq!(
            ["kept", "victim"].map(|name| pods.instance_location(2, name)),
            ["RUNNING,lab-2", "STOPPED,lab-2"]
        );
        pods.engine(2, &["delete", "--force", "kept", "victim"]);
    });
}

/// Kills a child process on drop.
struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Checks pods that are deleted and recreated.
fn replace(pods: &Pods<'_>, parts: &mut Parts) {
    let check_restored = || {
        pods.wait_until_healthy(3);
        pods.check_connectivity();
        assert_eq!(
            ["near", "far"].map(|name| pods.instance_location(2, name)),
            ["RUNNING,lab-0", "RUNNING,lab-1"]
        );
    };
    parts.run("instances run on other members while their pod is down", || {
        for (pod, instance) in [("lab-0", "near"), ("lab-1", "far")] {
            // Keep the replacement pod from being scheduled.
            pods.kube.ok(&["cordon", "node1"]);
            pods.kube.ok(&["delete", "pod", pod]);
            pods.wait_until_moved(2, instance, pod);
            pods.wait_for_event(pod, "Evacuates", "move to other members");
            pods.kube.ok(&["uncordon", "node1"]);
            check_restored();
        }
    });
    parts.run("the disruption budget allows only one eviction", || {
        let evict = |pod: &str| {
            let eviction =
                json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
            let path = format!("/api/v1/namespaces/default/pods/{pod}/eviction");
            pods.kube.run(&["create", "--raw", &path, "-f", &pods.w.file("eviction", &eviction.to_string())])
        };
        pods.kube.ok(&["cordon", "node1"]);
        wait::within(EMULATED, "lab-2 is evicted", || evict("lab-2").code == 0);
        let second = evict("lab-1");
        pods.kube.ok(&["uncordon", "node1"]);
        assert!(second.stderr.contains("disruption budget"), "{second:?}");
        check_restored();
    });
    parts.run("a rollout restart replaces one member at a time", || {
        pods.kube.ok(&["rollout", "restart", "statefulset/lab"]);
        wait::within(EMULATED * 3, "all pods are new", || {
            let set = pods.kube.json(&["get", "statefulset", RELEASE]);
            let status = &set["status"];
            assert!(status["readyReplicas"].as_u64() >= Some(2), "{status}");
            status["observedGeneration"] == set["metadata"]["generation"]
                && status["currentRevision"] == status["updateRevision"]
        });
        check_restored();
    });
    parts.run("a force-deleted pod keeps its data", || {
        pods.engine(1, &["exec", "far", "--", "sh", "-c", "echo kept >/kept; /bin/busybox sync; sleep 1"]);
        pods.kube.ok(&["delete", "pod", "lab-1", "--force", "--grace-period=0"]);
        check_restored();
        assert_eq!(pods.engine(1, &["file", "pull", "far/kept", "-"]), "kept\n");
    });
    parts.run("members survive a one-minute outage of the Kubernetes API", || {
        let restarts = || {
            pods.kube.ok(&[
                "get",
                "pods",
                "-o",
                "jsonpath={.items[*].status.containerStatuses[*].containerID}",
            ])
        };
        let before = restarts();
        let api = "p=$(pidof kube-apiserver) && kill -STOP $p && sleep 60 && kill -CONT $p";
        pods.w.ok(&["exec", CLUSTER, "node1", "--", "sh", "-c", api]);
        wait::within(EMULATED, "the API responds", || pods.kube.run(&["get", "pods"]).code == 0);
        check_restored();
        assert_eq!(restarts(), before);
    });
}

/// Checks adding and removing a fourth member.
fn scale(pods: &Pods<'_>, parts: &mut Parts) {
    let authority = || pods.kube.ok(&["get", "secret", "lab-authority", "-o", "jsonpath={.data}"]);
    let before = authority();
    parts.run("a pod logs expired join tokens and retries with a new one", || {
        pods.engine(0, &["config", "set", "cluster.join_token_expiry=0S"]);
        pods.helm(&["upgrade", RELEASE, CHART, "--reuse-values", "--set", "replicas=4"]);
        pods.wait_for_log("lab-3", "expired");
        pods.engine(0, &["config", "unset", "cluster.join_token_expiry"]);
        pods.wait_until_healthy(4);
    });
    parts.run("scaling down moves the pod's instance and removes its member", || {
        pods.engine(0, &["launch", "tiny", "last", "--target", "lab-3"]);
        pods.helm(&["rollback", RELEASE]);
        pods.wait_until_healthy(3);
        pods.wait_until_moved(0, "last", "lab-3");
        pods.wait_for_event("lab-3", "Leaves", "leaving the cluster");
        assert_eq!(authority(), before);
    });
}

/// Checks pods with a duplicate name or lost volumes.
fn lose(pods: &Pods<'_>, parts: &mut Parts) {
    parts.run("a second pod with a member's host name is rejected", || {
        let mut spec = pods.kube.json(&["get", "pod", "lab-1"])["spec"].take();
        for volume in spec["volumes"].as_array_mut().unwrap() {
            if volume["persistentVolumeClaim"].is_object() {
                *volume = json!({ "name": volume["name"], "emptyDir": {} });
            }
        }
        let twin = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "twin" }, "spec": spec });
        pods.kube.ok(&["create", "-f", &pods.w.file("twin", &twin.to_string())]);
        pods.wait_for_log("twin", "belongs to another cluster member");
        pods.kube.ok(&["delete", "pod", "twin"]);
        pods.wait_until_healthy(3);
    });
    parts.run("pod 0 rejoins after losing its volumes, and does not bootstrap a second cluster", || {
        pods.kube.ok(&["cordon", "node1"]);
        pods.kube.ok(&["delete", "pod", "lab-0"]);
        pods.kube.ok(&["delete", "pvc", "data-lab-0", "storage-lab-0"]);
        pods.kube.ok(&["uncordon", "node1"]);
        pods.wait_for_log("lab-0", "as a joining member");
        pods.wait_until_healthy(3);
        pods.wait_until_moved(0, "near", "lab-0");
    });
    parts.run("scaling down by two moves all instances to the remaining pod", || {
        pods.kube.ok(&["scale", "statefulset/lab", "--replicas=1"]);
        pods.wait_until_healthy(1);
        for instance in ["near", "far"] {
            wait::within(EMULATED, instance, || pods.instance_location(0, instance) == "RUNNING,lab-0");
        }
    });
    parts.run("an upgrade keeps the size that kubectl set, and refuses another LAN", || {
        let notes = pods.helm(&["upgrade", RELEASE, CHART, "--reuse-values"]);
        assert!(notes.contains("1 member of") && notes.contains("scaled outside Helm"), "{notes}");
        let refused =
            pods.try_helm(&["upgrade", RELEASE, CHART, "--reuse-values", "--set", "lan=10.99.0.0/16"]);
        assert!(refused.stderr.contains("cannot be changed to 10.99.0.0/16"), "{refused:?}");
    });
}

#[stead_test(engine, uses(Kubernetes, PodsCluster), inputs("helm", "image-pod-lxd"), long)]
fn an_lxd_cluster_in_pods_without_volumes() {
    let w = world("pod-lxd");
    let pods = kubernetes(&w, "pod-lxd", 1, LXD);
    let pods = Pods { client: "lxc", ..pods };
    let mut parts = Parts::new();
    parts.run("a cluster forms even if pod 0 starts last", || {
        pods.upgrade("grace=60");
        let run = |start: u32| {
            let patch = json!({ "spec": { "ordinals": { "start": start }, "replicas": 3 - start } });
            pods.kube.ok(&["patch", "statefulset", RELEASE, "-p", &patch.to_string()]);
        };
        run(1);
        wait::within(EMULATED, "the other pods are recorded in the ConfigMap", || {
            pods.kube.json(&["get", "configmap", RELEASE])["data"]
                == json!({ "lab-1": "joins", "lab-2": "joins" })
        });
        run(0);
        pods.wait_until_healthy(3);
        assert!(pods.exec_in_pod("lab-0", &["stead", "pod", "token", "me"]).starts_with("ey"));
    });
    parts.run("instances on two members reach each other by name", || pods.launch());
    parts.run("a recreated pod replaces its old member, which had an instance", || {
        pods.wait_for_log("lab-1", "will be lost when the pod is deleted");
        pods.kube.ok(&["delete", "pod", "lab-1"]);
        pods.wait_until_healthy(3);
        assert_eq!(pods.engine(1, &["list", "-f", "csv", "-c", "ns"]).trim(), "near,RUNNING");
    });
    pods.print_logs_on_failure(&parts);
    uninstall(&pods, &mut parts, &["secret/lab-authority"]);
    parts.end();
    w.down(CLUSTER);
}
