//! Tests what a single node does for its pods: termination, volumes, and the protection of the host.

use super::{IMAGE, client::Kube};
use crate::common::{World, eventually};
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

const CLUSTER: &str = "t-node";
const KEYS: &str = "nodes: 1
machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}, {name: raw, size: 128MiB}]}
mounts: [{source: ./shared, target: /srv/shared}]
kubernetes: {manifests: [shared.yaml]}";

/// Each container records its hook and its stop signal in the shared volume.
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  terminationGracePeriodSeconds: 40
  volumes: [{name: v, persistentVolumeClaim: {claimName: shared}}]
  initContainers:
    - {name: first, restartPolicy: Always, RUN: [first, "0"]}
    - {name: second, restartPolicy: Always, RUN: [second, "1"]}
  containers:
    - {name: main, lifecycle: {preStop: {exec: {command: [sh, -c, "echo hook >>/v/log"]}}}, RUN: [main, "12"]}
---
apiVersion: v1
kind: Pod
metadata: {name: critical}
spec:
  priorityClassName: system-cluster-critical
  volumes: [{name: v, persistentVolumeClaim: {claimName: shared}}]
  containers: [{name: c, securityContext: {privileged: true}, RUN: [critical, "0"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 4
  volumes: [{name: v, persistentVolumeClaim: {claimName: shared}}]
  containers:
    # This container ignores its stop signal.
    - name: c
      image: localhost/toolbox:1
      command: [nc, -ll, -p, "80", -e, sh, -c, 'head -n 1 >/v/request; printf "HTTP/1.1 204 OK\r\n\r\n"']
      ports: [{name: http, containerPort: 80}]
      lifecycle: {preStop: {httpGet: {port: http, path: /quit}}}
      volumeMounts: [{name: v, mountPath: /v}]
"#;
const RUN: &str = r#"image: "localhost/toolbox:1", volumeMounts: [{name: v, mountPath: /v}], command: [sh, -c,
  "trap 'sleep $1; echo $0 >>/v/log; exit' TERM; touch /v/runs-$0; while :; do sleep 0.5; done"], args"#;

const BLOCK: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: raw}
spec:
  storageClassName: raw
  volumeMode: Block
  accessModes: [ReadWriteOnce]
  capacity: {storage: 128Mi}
  local: {path: /dev/disk/by-serial/raw}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw}
spec: {storageClassName: raw, volumeMode: Block, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: raw}
spec:
  securityContext: {runAsUser: 1000, supplementalGroups: [6]}
  volumes: [{name: v, persistentVolumeClaim: {claimName: raw}}]
  containers: [{name: c, image: "localhost/toolbox:1", volumeDevices: [{name: v, devicePath: /dev/xvda}]}]
"#;

/// Checks that a privileged pod has copies of the host's sysctls or cannot write them, and can still set its own.
pub fn check_sysctls(kube: &Kube, pod: &str) {
    let sh = |script: &str| kube.ok(&["exec", pod, "--", "sh", "-ec", script]);
    assert_eq!(sh("busybox stat -f -c %T /proc/sys/vm/panic_on_oom"), "tmpfs\n");
    let mounts = sh("cat /proc/mounts");
    assert!(mounts.contains(" /proc/sys proc ro,"), "{mounts}");
    // The first file is a copy, so it is safe to write.
    sh("echo 0 >/proc/sys/vm/panic_on_oom; echo 77 >/proc/sys/net/core/somaxconn");
    sh("! (cat /proc/sys/vm/max_map_count >/proc/sys/vm/max_map_count)");
}

/// Returns the manual's example of a ReadWriteMany volume.
fn shared_volume() -> &'static str {
    let guide = include_str!("../../../../../docs/guides/storage.md");
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("yaml\n"));
    blocks.find(|block| block.contains("ReadWriteMany")).unwrap()
}

#[stead_test(engine, uses(Kubernetes), long)]
fn pods_end_in_order_and_leave_the_host_alone() {
    // A mount's source must be outside the state directory.
    let dir = tempfile::tempdir().unwrap();
    let shared = dir.path();
    let w = World::new(&[IMAGE]);
    let keys = KEYS.replace("./shared", shared.to_str().unwrap());
    fs::write(w.state.join("shared.yaml"), shared_volume()).unwrap();
    w.ok(&["up", &w.file(CLUSTER, &format!("name: {CLUSTER}\nimage: {IMAGE}\n{keys}\n"))]);
    let kube = Kube::new(&w, CLUSTER);
    let block = w.file("block", BLOCK);
    let pods = w.file("pods", &PODS.replace("RUN", &RUN.replace('\n', "")));
    eventually("the pods are accepted", || kube.run(&["apply", "-f", &pods, "-f", &block]).code == 0);
    let await_pods = || {
        kube.ok(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=300s"]);
        for file in ["main", "critical"].map(|name| shared.join(format!("runs-{name}"))) {
            eventually("the container runs", || fs::remove_file(&file).is_ok());
        }
    };
    await_pods();
    let volume_locks = || {
        let devices = fs::read_dir("/sys/block").unwrap().flatten();
        let files =
            devices.filter_map(|device| fs::read_to_string(device.path().join("loop/backing_file")).ok());
        files.filter(|file| file.contains("volumeDevices/raw/")).count()
    };
    let mut parts = Parts::new();
    parts.run("a privileged pod cannot change the host's sysctls", || check_sysctls(&kube, "critical"));
    parts.run("a block volume is written, released and used again", || {
        kube.ok(&["exec", "raw", "--", "sh", "-c", "echo kept >/dev/xvda"]);
        assert_eq!(volume_locks(), 1);
        kube.ok(&["delete", "pod", "raw"]);
        eventually("the loop device is detached", || volume_locks() == 0);
        kube.ok(&["apply", "-f", &block]);
        kube.ok(&["wait", "--for=condition=Ready", "pod/raw", "--timeout=300s"]);
    });
    parts.run("pods terminate in order without the API server", || {
        let cut = "add table ip cut; add chain ip cut c { type filter hook output priority 0; }; add rule ip cut c tcp dport 6444 drop";
        w.exec(CLUSTER, "node1", &["nft", cut]);
        w.ok(&["node", "stop", CLUSTER, "node1"]);
        assert_eq!(fs::read_to_string(shared.join("log")).unwrap(), "hook\nmain\nsecond\nfirst\ncritical\n");
        assert_eq!(fs::read_to_string(shared.join("request")).unwrap(), "GET /quit HTTP/1.1\r\n");
        eventually("the loop device is detached", || volume_locks() == 0);
    });
    parts.run("the pods run again", || {
        w.ok(&["up", CLUSTER]);
        eventually("the block volume has its data", || {
            kube.run(&["exec", "raw", "--", "head", "-n", "1", "/dev/xvda"]).stdout == "kept\n"
        });
        await_pods();
    });
    parts.end();
    // This kills the node while the volume is in use.
    w.down(CLUSTER);
    eventually("the loop device is detached", || volume_locks() == 0);
}
