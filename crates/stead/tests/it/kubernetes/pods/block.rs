//! Installs the chart with `volumeMode: Block`, on two spare disks of the Kubernetes node.

use super::{CLUSTER, IMAGE, KEPT, kubernetes_with, uninstall};
use crate::common::World;
use stead_testkit::{parts::Parts, stead_test};

const KEYS: &str = "nodes: 1
machine:
  backend: namespace
  disks: [{name: data, size: 8GiB, role: data}, {name: one, size: 2GiB}, {name: two, size: 2GiB}]";

const VALUES: &str = "
mode: emulate
cpus: 1
memory: 1GiB
data: {size: 2Gi, storageClass: block, volumeMode: Block}
storage: {size: 2Gi, storageClass: block, volumeMode: Block}
";

fn volume(disk: &str) -> String {
    format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: {disk}}}
spec:
  storageClassName: block
  volumeMode: Block
  accessModes: [ReadWriteOnce]
  capacity: {{storage: 2Gi}}
  local: {{path: /dev/disk/by-serial/{disk}}}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [node1]}}]}}]
"
    )
}

#[stead_test(vm, uses(Kubernetes, PodsCluster), inputs("helm"), long)]
fn a_member_keeps_its_data_on_block_volumes() {
    let w = World::new(&[IMAGE, "pod"]);
    let pods = kubernetes_with(&w, "pod", KEYS, VALUES);
    for disk in ["one", "two"] {
        pods.kube.ok(&["apply", "-f", &w.file(disk, &volume(disk))]);
    }
    let mut parts = Parts::new();
    parts.run("an unprivileged member formats the devices", || {
        pods.upgrade("grace=60");
        pods.engine(0, &["storage", "volume", "create", "default", "kept"]);
    });
    parts.run("a privileged member without a VM opens them", || {
        pods.upgrade("mode=nested");
        let volume =
            pods.node(0, &["test", "-d", "/var/lib/incus/storage-pools/default/custom/default_kept"]);
        assert_eq!(volume.code, 0, "{volume:?}");
        pods.engine(0, &["storage", "volume", "show", "default", "kept"]);
    });
    uninstall(&pods, &mut parts, &KEPT);
    parts.end();
    w.down(CLUSTER);
}
