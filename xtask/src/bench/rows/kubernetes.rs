//! Benchmarks Kubernetes clusters. It compares `up` with a baseline script (the floor) that starts the same components.
//! It also measures adding a node, rebooting all nodes, and idle resource usage.

use crate::bench::{
    Bench,
    measure::{interleaved, output, repeated, seconds},
    row::Row,
    stead::{Cluster, needs_root},
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

/// The maximum ratio of the time for `up` to the time for the baseline script.
const UP_GOAL: f64 = 0.55;
/// The maximum ratio of the time for `up` with kubeadm to the time without kubeadm.
const KUBEADM_GOAL: f64 = 2.0;
/// The maximum ratios of adding a worker, and of rebooting all nodes, to the time for the baseline script.
const WORKER_GOAL: f64 = 0.25;
const REBOOT_GOAL: f64 = 0.8;
/// The goals for an idle node's anonymous and kernel memory, in MiB.
const CONTROL_PLANE_GOAL_MIB: f64 = 300.0;
const WORKER_GOAL_MIB: f64 = 60.0;
/// The goal for an idle control plane's CPU usage, as a percentage of one core.
const IDLE_GOAL: f64 = 8.0;
/// How long a new cluster takes to become idle. Usage is then measured over [`SAMPLE_PERIOD`].
const SETTLING: Duration = Duration::from_secs(60);
const SAMPLE_PERIOD: Duration = Duration::from_secs(30);
/// How long to wait for CoreDNS to respond.
const DNS_TIMEOUT: Duration = Duration::from_secs(120);

const NODES: usize = 3;
const NAME: &str = "bench-kubernetes";
const FILE: &str = "image: kubernetes-node\nnodes: 3\nmachine: { backend: namespace }\n";
const PERSISTENT: &str = "image: kubernetes-node\nnodes: 3\nmachine:\n  backend: namespace\n  \
                       disks: [{ name: data, size: 8GiB, role: data }]\n";
const MANY: &str = "image: kubernetes-node\nnodes: 21\nmachine: { backend: namespace }\n";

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
    needs_root()?;
    bench.image("kubernetes-node")?;
    let mut rows = up(bench)?;
    let floor = rows[0].floor.context("`up` has no baseline")?;
    rows.extend(idle(bench, floor)?);
    rows.push(reboot(bench, floor)?);
    let many = bench.cluster(NAME, MANY)?;
    rows.push(Row::without_goal("1 control plane and 20 workers up", "s", many.up()?));
    Ok(rows)
}

/// Compares `up` with the baseline script and with kubeadm.
fn up(bench: &Bench) -> Result<Vec<Row>> {
    let layers = bench.layers("kubernetes-node")?;
    let (in_image, script) =
        (bench.root.join("bench/in-image.sh"), bench.root.join("bench/floor-kubernetes.sh"));
    let files = tempfile::tempdir().context("cannot create a temporary directory")?;
    let cluster = bench.cluster(NAME, FILE)?;
    cluster.up()?;
    record(bench, files.path())?;
    cluster.down()?;
    let timed = |cluster: &Cluster<'_>| {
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
    let (direct, floor) = interleaved(bench.runs, || timed(&cluster), floor)?;
    drop(cluster);
    let kubeadm = bench.cluster(NAME, &format!("{FILE}kubernetes: {{ bootstrap: kubeadm }}\n"))?;
    let by_kubeadm = repeated(bench.slow_runs(), || timed(&kubeadm))?;
    Ok(vec![
        Row::against("Kubernetes up, 3 nodes", "s", direct, floor, UP_GOAL),
        Row::against("Kubernetes up with kubeadm", "s", by_kubeadm, direct, KUBEADM_GOAL),
    ])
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

/// Measures adding a worker, and the resource usage of idle nodes.
fn idle(bench: &Bench, floor: f64) -> Result<Vec<Row>> {
    let cluster = bench.cluster(NAME, FILE)?;
    cluster.up()?;
    wait_for_dns(bench)?;
    let worker = seconds(|| output(&mut bench.stead(["scale", NAME, "4"])))?;
    cluster.check_healthy(NODES + 1)?;
    sleep(SETTLING);
    let (before, started) = (cpu_ms("node1")?, Instant::now());
    sleep(SAMPLE_PERIOD);
    let busy = (cpu_ms("node1")? - before) / started.elapsed().as_millis() as f64 * 100.0;
    Ok(vec![
        Row::against("one added worker, Ready", "s", worker, floor, WORKER_GOAL),
        Row::limited("idle control plane's memory", "MiB", memory_mib("node1")?, CONTROL_PLANE_GOAL_MIB),
        Row::limited("idle worker's memory", "MiB", memory_mib("node4")?, WORKER_GOAL_MIB),
        Row::limited("idle control plane's CPU usage", "%", busy, IDLE_GOAL),
    ])
}

/// Waits until CoreDNS responds through its Service. Pods are still starting when `up` returns, and they would compete
/// with the next measurement for CPU time.
fn wait_for_dns(bench: &Bench) -> Result<()> {
    let metrics_path = "/api/v1/namespaces/kube-system/services/kube-dns:metrics/proxy/metrics";
    let deadline = Instant::now() + DNS_TIMEOUT;
    while let Err(error) = kubectl(bench, &["get", "--raw", metrics_path]) {
        ensure!(Instant::now() < deadline, "CoreDNS is not responding: {error:#}");
    }
    Ok(())
}

/// Reboots all nodes concurrently and measures the time until pods respond through a Service.
fn reboot(bench: &Bench, floor: f64) -> Result<Row> {
    let cluster = bench.cluster(NAME, PERSISTENT)?;
    cluster.up()?;
    wait_for_dns(bench)?;
    let took = seconds(|| {
        let nodes = (1..=NODES).map(|n| format!("node{n}"));
        let reboots: Vec<_> = nodes
            .map(|node| {
                bench.stead(["reboot", NAME, &node]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
            })
            .collect();
        for reboot in reboots {
            ensure!(reboot.context("cannot run stead")?.wait()?.success(), "a node failed to reboot");
        }
        cluster.up()?;
        wait_for_dns(bench)
    })?;
    Ok(Row::against("reboot of 3 nodes, pods responding", "s", took, floor, REBOOT_GOAL))
}

/// Returns a node's cgroup directory for `controller`, with either cgroup v2 or v1.
fn cgroup(node: &str, controller: &str) -> PathBuf {
    let scope = PathBuf::from(format!("/sys/fs/cgroup/machine.slice/stead-cluster-{NAME}.scope"));
    let root = if scope.exists() { scope } else { "/sys/fs/cgroup".into() };
    let unified = root.join(format!("stead/{NAME}/{node}"));
    if unified.exists() {
        unified
    } else {
        PathBuf::from(format!("/sys/fs/cgroup/{controller}/stead/{NAME}/{node}"))
    }
}

/// Reads a number from a file: either the value after `key`, or the file's only content.
fn number(path: &Path, key: Option<&str>) -> Option<f64> {
    let text = fs::read_to_string(path).ok()?;
    match key {
        None => text.trim().parse().ok(),
        Some(key) => text.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok()),
    }
}

/// Returns a node's cumulative CPU time.
fn cpu_ms(node: &str) -> Result<f64> {
    let directory = cgroup(node, "cpuacct");
    let used = number(&directory.join("cpu.stat"), Some("usage_usec")).map(|us| us / 1e3);
    let used = used.or_else(|| Some(number(&directory.join("cpuacct.usage"), None)? / 1e6));
    used.with_context(|| format!("cannot read the CPU time of {node} from {}", directory.display()))
}

/// Returns a node's anonymous and kernel memory, excluding the page cache.
fn memory_mib(node: &str) -> Result<f64> {
    let directory = cgroup(node, "memory");
    let stat = directory.join("memory.stat");
    let unified = || Some(number(&stat, Some("anon"))? + number(&stat, Some("kernel"))?);
    let v1 = || {
        Some(number(&stat, Some("total_rss"))? + number(&directory.join("memory.kmem.usage_in_bytes"), None)?)
    };
    let bytes = unified().or_else(v1);
    Ok(bytes
        .with_context(|| format!("cannot read the memory usage of {node} from {}", directory.display()))?
        / 1048576.0)
}
