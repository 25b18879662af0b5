//! The clusters under test, and how each starts a workload.

use super::holders::MARK;
use crate::common::World;
use serde_json::json;
use stead_testkit::{image, sequences::NODES};

#[derive(Clone, Copy)]
pub struct Subject {
    pub name: &'static str,
    pub image: &'static str,
    pub workloads: Workloads,
    /// Whether node1 also runs an OpenNebula VM.
    pub has_opennebula_vm: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Workloads {
    /// Each node runs a service, whose store is on the node's own disk. Two more nodes route between networks.
    Services,
    /// Containers, which this client starts.
    Instances(&'static str),
    /// StatefulSets with a local volume.
    Pods,
}

pub const PLAIN: Subject =
    Subject { name: "t-soak", image: "base", workloads: Workloads::Services, has_opennebula_vm: false };
pub const INCUS: Subject =
    Subject { name: "t-soaki", image: "incus-node", workloads: Workloads::Instances("incus"), ..PLAIN };
pub const LXD: Subject =
    Subject { name: "t-soakl", image: "lxd-node", workloads: Workloads::Instances("lxc"), ..PLAIN };
/// A subject of its own, because a member with an OpenNebula VM refuses most evacuations.
pub const OPENNEBULA: Subject = Subject { name: "t-soako", has_opennebula_vm: true, ..INCUS };
pub const KUBERNETES: Subject =
    Subject { name: "t-soakk", image: "kubernetes-node", workloads: Workloads::Pods, ..PLAIN };

impl Subject {
    pub fn cluster_file(&self) -> String {
        let Self { name, image, workloads, has_opennebula_vm } = self;
        let is_plain = *workloads == Workloads::Services;
        let size = if is_plain { "256MiB" } else { "8GiB" };
        let mut disks = vec![json!({"name": "data", "size": size, "role": "data"})];
        // Incus gets a btrfs pool, where containers are copied while they run. LXD keeps its `dir` pool, and
        // OpenNebula's driver needs one.
        if *workloads == INCUS.workloads && !has_opennebula_vm {
            disks.push(json!({"name": "pool", "size": "2GiB", "role": "storage"}));
        }
        let service = json!({"name": "holder", "command": ["sleep", "1000000"], "environment": {MARK: name}});
        let mut file = json!({
            "name": name,
            "image": image,
            "nodes": NODES,
            "machine": {"backend": "namespace", "persistent_root": is_plain, "disks": disks},
        });
        if is_plain {
            file["services"] = json!([service]);
            file["nodes"] = json!({"node": NODES, "router": 2});
            file["networks"] = json!([{"name": "lan"}, {"name": "inside", "nodes": ["node", "router1"]}]);
            file["links"] = json!([{"between": ["router1", "router2"], "name": "far"}]);
            file["addresses"] = json!(["10.32.{net}.{index}/24"]);
            file["faults"] = json!([{"link": "far", "delay": "5ms"}]);
        }
        file.to_string()
    }

    /// Starts a workload on a ready cluster, and returns whether it had to.
    pub fn launch(&self, w: &World, workload: &str) -> bool {
        let name = self.name;
        let script = match self.workloads {
            Workloads::Services => return false,
            Workloads::Instances(client) => {
                let files = image::tiny(&w.state, "soak").unwrap();
                for (file, copy) in [(&files.metadata, "metadata"), (&files.rootfs, "rootfs")] {
                    w.ok(&["node", "cp", file.to_str().unwrap(), &format!("{name}/node1:/tmp/{copy}")]);
                }
                format!(
                    "{client} image info tiny >/dev/null || {client} image import /tmp/metadata /tmp/rootfs --alias tiny
                     {client} launch tiny {workload} --config environment.{MARK}={name}"
                )
            }
            Workloads::Pods => format!("echo '{}' | kubectl apply --filename -", self.stateful_set(workload)),
        };
        w.exec(name, "node1", &["sh", "-ec", &script]);
        true
    }

    fn stateful_set(&self, workload: &str) -> serde_json::Value {
        let labels = json!({"app": workload});
        let container = json!({
            "name": "holder",
            "image": "localhost/toolbox:1",
            "command": ["sleep", "1000000"],
            "env": [{"name": MARK, "value": self.name}],
            "volumeMounts": [{"name": "stores", "mountPath": "/stores"}],
        });
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}});
        json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": workload},
            "spec": {
                "selector": {"matchLabels": labels},
                "template": {
                    "metadata": {"labels": labels},
                    "spec": {"containers": [container], "terminationGracePeriodSeconds": 1},
                },
                "volumeClaimTemplates": [{"metadata": {"name": "stores"}, "spec": claim}],
            },
        })
    }
}
