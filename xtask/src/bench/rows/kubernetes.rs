//! Compares `up` of three Kubernetes nodes with a script that starts the same components.

use crate::bench::{
    Bench,
    measure::{interleaved, output},
    row::{Bounds, Row},
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

/// The ratio of the time for `up` to the time for the baseline script.
const UP: Bounds = Bounds::limit(1.15).goal(0.55);
const NODES: usize = 3;
const NAME: &str = "bench-kubernetes";
const FILE: &str = "image: kubernetes-node\nnodes: 3\nmachine: { backend: namespace, disks: [] }\n";

/// The objects that Stead adds to a cluster, by namespace and in kubectl's `kind/name` form.
const OBJECTS: [(&str, &[&str]); 2] = [
    (
        "kube-system",
        &[
            "serviceaccount/coredns",
            "clusterrole/system:coredns",
            "clusterrolebinding/system:coredns",
            "clusterrolebinding/stead:node-renewal",
            "configmap/coredns",
            "service/kube-dns",
            "deployment/coredns",
        ],
    ),
    (
        "local-path-storage",
        &[
            "namespace/local-path-storage",
            "serviceaccount/local-path-provisioner",
            "role/local-path-provisioner",
            "rolebinding/local-path-provisioner",
            "clusterrole/local-path-provisioner",
            "clusterrolebinding/local-path-provisioner",
            "configmap/local-path-config",
            "storageclass/local-path",
            "deployment/local-path-provisioner",
        ],
    ),
];

/// A script that archives a node's configuration and the command lines of its components.
const PACK: &str = r#"cd / && printf 'node%s\n' 1 2 3 >nodes && for process in /proc/[0-9]*; do
    tr '\0' ' ' <$process/cmdline 2>/dev/null | grep -E '^/usr/bin/(containerd|etcd|kube[a-z-]*) ' || :
done | sed 's/ $//' >commands && tar -c commands nodes etc/kubernetes etc/cni etc/containerd run/stead/containerd \
    var/lib/kubelet/pki"#;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("kubernetes-node")?;
    let layers = bench.layers("kubernetes-node")?;
    let (in_image, script) =
        (bench.root.join("bench/in-image.sh"), bench.root.join("bench/floor-kubernetes.sh"));
    let files = tempfile::tempdir().context("cannot create a temporary directory")?;
    let cluster = bench.cluster(NAME, FILE)?;
    cluster.up()?;
    record(bench, files.path())?;
    cluster.down()?;
    let timed = || {
        let took = cluster.up()?;
        cluster.check_healthy(NODES)?;
        cluster.down()?;
        Ok(took)
    };
    let floor = || {
        let mut command = Command::new(&in_image);
        let stdout = output(command.args(&layers).arg("--").arg(&script).arg(files.path()))?;
        let last = stdout.lines().last().unwrap_or_default();
        last.trim()
            .parse()
            .with_context(|| format!("{} printed {last:?} instead of a number of seconds", script.display()))
    };
    let (direct, floor) = interleaved(bench.runs, timed, floor)?;
    Ok(vec![Row::against("Kubernetes up, 3 nodes", "s", direct, floor, UP)])
}

/// Records the nodes' configuration and the cluster's objects, so that the baseline script can start an identical
/// cluster.
fn record(bench: &Bench, files: &Path) -> Result<()> {
    for n in 1..=NODES {
        let node = format!("node{n}");
        let archive =
            fs::File::create(files.join(format!("{node}.tar"))).context("cannot write an archive")?;
        let packed = bench
            .stead(["exec", NAME, &node, "--", "sh", "-c", PACK])
            .stdin(Stdio::null())
            .stdout(archive)
            .status();
        ensure!(packed.context("cannot run stead")?.success(), "cannot read the files of {node}");
    }
    let mut items = Vec::new();
    for (namespace, names) in OBJECTS {
        let found = kubectl(bench, &[&["get", "-n", namespace, "-o", "json"], names].concat())?;
        let found: Value = serde_json::from_str(&found).context("kubectl printed invalid JSON")?;
        for object in found["items"].as_array().into_iter().flatten() {
            items.push(as_written(object));
        }
    }
    // Namespaces must be created before the objects in them.
    items.sort_by_key(|object| object["kind"] != "Namespace");
    let list = serde_json::json!({ "apiVersion": "v1", "kind": "List", "items": items });
    fs::write(files.join("objects.json"), list.to_string()).context("cannot write the objects")
}

/// Strips the fields that the API server added to an object.
fn as_written(object: &Value) -> Value {
    let mut written = object.clone();
    if let Some(fields) = written.as_object_mut() {
        fields.remove("status");
    }
    if let Some(metadata) = written["metadata"].as_object_mut() {
        metadata.retain(|key, _| ["name", "namespace", "labels"].contains(&key.as_str()));
    }
    written
}

fn kubectl(bench: &Bench, arguments: &[&str]) -> Result<String> {
    let program = ["exec", NAME, "node1", "--", "kubectl", "--kubeconfig=/etc/kubernetes/admin.conf"];
    output(&mut bench.stead(program.iter().chain(arguments)))
}
