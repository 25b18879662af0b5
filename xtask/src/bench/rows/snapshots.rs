//! Compares clusters from a snapshot with clusters that are set up from nothing.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::Row,
    stead::{Cluster, needs_root},
};
use anyhow::{Result, ensure};
use std::{
    io::Write as _,
    process::Command,
    thread,
    time::{Duration, Instant},
};
use stead_os::command::find;

/// The maximum ratio of a start from a snapshot to a start from nothing.
const START_GOAL: f64 = 0.4;
/// The maximum ratio of ten concurrent copies to ten times one copy.
const COPIES_GOAL: f64 = 1.2;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the cluster and of its snapshot.
const NAME: &str = "bench-snapshot";
const COPIES: [&str; 10] = [
    "bench-copy0",
    "bench-copy1",
    "bench-copy2",
    "bench-copy3",
    "bench-copy4",
    "bench-copy5",
    "bench-copy6",
    "bench-copy7",
    "bench-copy8",
    "bench-copy9",
];

/// A snapshot that is deleted when dropped.
struct Snapshot<'a>(&'a Bench);

impl<'a> Snapshot<'a> {
    /// Captures the cluster and deletes it.
    fn take(bench: &'a Bench, cluster: &Cluster<'_>) -> Result<Self> {
        drop(Self(bench));
        output(&mut bench.stead(["snapshot", "create", NAME, NAME, "--no-restart"]))?;
        let snapshot = Self(bench);
        cluster.down()?;
        Ok(snapshot)
    }

    fn copy_to(&self, cluster: &str) -> Result<()> {
        output(&mut self.0.stead(["create", cluster, "--from-snapshot", NAME])).map(drop)
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        let _ = output(&mut self.0.stead(["snapshot", "rm", NAME]));
    }
}

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    // The goal is for a chart. Without Helm, a manifest is measured, and no goal applies.
    let has_helm = find("helm").is_some();
    let install = || if has_helm { install_chart(bench) } else { apply_manifest(bench) };
    let (copied, new) = start(bench, ("kubernetes-node", 3), &install, &|| wait_for_hello(bench))?;
    let incus = start(bench, ("incus-node", 12), &|| Ok(()), &|| Ok(()))?;
    Ok(vec![
        match has_helm {
            true => {
                Row::against("3 Kubernetes nodes and a chart, from a snapshot", "s", copied, new, START_GOAL)
            }
            false => Row::without_goal(
                "3 Kubernetes nodes from a snapshot (no helm on the PATH)",
                "x",
                copied / new,
            ),
        },
        Row::against("12 Incus nodes, from a snapshot", "s", incus.0, incus.1, START_GOAL),
        copies(bench)?,
    ])
}

fn install_chart(bench: &Bench) -> Result<()> {
    let mut config = tempfile::NamedTempFile::new()?;
    config.write_all(output(&mut bench.stead(["kubeconfig", NAME]))?.as_bytes())?;
    let mut helm = Command::new("helm");
    helm.args(["install", "hello", "--wait"]).arg(bench.root.join("examples/kubernetes/chart"));
    output(helm.env("KUBECONFIG", config.path())).map(drop)
}

fn apply_manifest(bench: &Bench) -> Result<()> {
    let hello = bench.root.join("examples/kubernetes/hello.yaml");
    output(bench.stead(["cp"]).arg(hello).arg(format!("{NAME}/node1:/run/hello.yaml")))?;
    kubectl(bench, &["apply", "-f", "/run/hello.yaml"]).map(drop)
}

fn cluster<'a>(bench: &'a Bench, name: &'static str, (image, nodes): (&str, usize)) -> Result<Cluster<'a>> {
    let machine = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
    bench.cluster(name, &format!("image: {image}\nnodes: {nodes}\n{machine}\n"))
}

/// Returns the seconds until `wait` succeeds, for a cluster from a snapshot and for a new one.
fn start(
    bench: &Bench,
    (image, nodes): (&str, usize),
    install: &dyn Fn() -> Result<()>,
    wait: &dyn Fn() -> Result<()>,
) -> Result<(f64, f64)> {
    bench.image(image)?;
    let cluster = cluster(bench, NAME, (image, nodes))?;
    let create = || cluster.up().and_then(|_| install());
    create().and_then(|()| wait())?;
    let snapshot = Snapshot::take(bench, &cluster)?;
    let timed = |begin: &dyn Fn() -> Result<()>| {
        let took = seconds(|| begin().and_then(|()| wait()))?;
        cluster.check_healthy(nodes)?;
        cluster.down().map(|_| took)
    };
    interleaved(bench.slow_runs(), || timed(&|| snapshot.copy_to(NAME)), || timed(&create))
}

fn copies(bench: &Bench) -> Result<Row> {
    let shape = ("incus-node", 3);
    let original = cluster(bench, NAME, shape)?;
    original.up()?;
    let snapshot = &Snapshot::take(bench, &original)?;
    let timed = |names: &[&'static str]| {
        let clusters = names.iter().map(|name| cluster(bench, name, shape)).collect::<Result<Vec<_>>>()?;
        let took = seconds(|| {
            thread::scope(|scope| {
                let copies: Vec<_> =
                    names.iter().map(|name| scope.spawn(|| snapshot.copy_to(name))).collect();
                copies
                    .into_iter()
                    .try_for_each(|copy| copy.join().unwrap_or_else(|e| std::panic::resume_unwind(e)))
            })
        })?;
        clusters.iter().try_for_each(|cluster| cluster.check_healthy(shape.1)).map(|()| took)
    };
    let (ten, one) = interleaved(bench.slow_runs(), || timed(&COPIES), || timed(&COPIES[..1]))?;
    Ok(Row::against("10 copies of 3 Incus nodes, against 10 x one", "s", ten, one * 10.0, COPIES_GOAL))
}

fn kubectl(bench: &Bench, arguments: &[&str]) -> Result<String> {
    output(bench.stead(["exec", NAME, "node1", "--", "kubectl"]).args(arguments))
}

fn wait_for_hello(bench: &Bench) -> Result<()> {
    let path = "/api/v1/namespaces/default/services/hello:80/proxy/";
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while let Err(error) = kubectl(bench, &["get", "--raw", path, "--request-timeout=1s"]) {
        ensure!(Instant::now() < deadline, "the Service is not responding: {error:#}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
