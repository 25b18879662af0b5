//! Compares the reset between two tests with creating the cluster and installing its workload.

use crate::bench::{
    Bench,
    host::{busy_ms, unreclaimable_mib},
    measure::{median, output, seconds},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context as _, Result, ensure};
use std::{
    io::Write as _,
    process::Command,
    thread,
    time::{Duration, Instant},
};

/// The ratio of a reset with a prepared copy to a start from nothing.
const PREPARED: Bounds = Bounds::limit(0.1).goal(0.1);
/// The same for a reset that boots the nodes.
const KUBERNETES_RESET: Bounds = Bounds::limit(1.2).goal(0.5);
const INCUS_RESET: Bounds = Bounds::limit(1.8).goal(0.5);
/// The same for the reset of a copy, which starts twice because it gets new keys.
const ROTATING_RESET: Bounds = Bounds::limit(2.6).goal(1.2);
/// The host's usage during a test with a copy, against that during a test and the reset that follows it.
const COPY_CPU: Bounds = Bounds::limit(1.5);
const COPY_MEMORY: Bounds = Bounds::limit(2.8);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the test takes during which a copy is prepared. It uses no CPU itself.
const TEST: Duration = Duration::from_secs(15);
/// The name of the cluster and of its snapshot.
pub(super) const NAME: &str = "bench-snapshot";
const COPY: &str = "bench-copy";
const KUBERNETES: (&str, usize) = ("kubernetes-node", 3);

/// A snapshot that is deleted when dropped.
pub(super) struct Snapshot<'a>(&'a Bench);

impl<'a> Snapshot<'a> {
    pub(super) fn take(bench: &'a Bench, option: &str) -> Result<Self> {
        drop(Self(bench));
        output(&mut bench.stead(["snapshot", "create", NAME, NAME, option])).map(|_| Self(bench))
    }

    pub(super) fn restore(&self, cluster: &str) -> Result<()> {
        output(&mut self.0.stead(["snapshot", "restore", cluster, NAME])).map(drop)
    }

    /// Restores a copy as `stead test` and the libraries for suites do.
    fn restore_with_its_keys(&self, cluster: &str) -> Result<()> {
        output(&mut self.0.stead(["snapshot", "restore", cluster, NAME, "--keep-keys"])).map(drop)
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        let _ = output(&mut self.0.stead(["snapshot", "rm", NAME]));
    }
}

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let (snapshot, reset, new) =
        compare(bench, KUBERNETES, &|| install_chart(bench), &|| wait_for_hello(bench, NAME))?;
    let mut rows =
        vec![Row::against("reset of 3 Kubernetes nodes and a chart", "s", reset, new, KUBERNETES_RESET)];
    let rotating = reset_of_copy(bench, &snapshot)?;
    rows.push(Row::against("the same for a copy, with new keys", "s", rotating, new, ROTATING_RESET));
    rows.extend(prepared(bench, snapshot, new)?);
    let (_, reset, new) = compare(bench, ("incus-node", 12), &|| Ok(()), &|| Ok(()))?;
    rows.push(Row::against("reset of 12 Incus nodes", "s", reset, new, INCUS_RESET));
    Ok(rows)
}

fn install_chart(bench: &Bench) -> Result<()> {
    let mut config = tempfile::NamedTempFile::new()?;
    config.write_all(output(&mut bench.stead(["kubernetes", "kubeconfig", NAME]))?.as_bytes())?;
    let mut helm = Command::new("helm");
    helm.args(["install", "hello", "--wait"]).arg(bench.root.join("examples/kubernetes/chart"));
    output(helm.env("KUBECONFIG", config.path())).map(drop)
}

fn cluster<'a>(bench: &'a Bench, name: &'static str, (image, nodes): (&str, usize)) -> Result<Cluster<'a>> {
    let machine = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
    bench.cluster(name, &format!("image: {image}\nnodes: {nodes}\n{machine}\n"))
}

/// Returns a snapshot, and the seconds until `wait` succeeds after a reset of a running cluster and in a new one. Each round
/// resets the cluster that it has created, because a later cluster with that name would be a copy.
fn compare<'a>(
    bench: &'a Bench,
    (image, nodes): (&str, usize),
    install: &dyn Fn() -> Result<()>,
    wait: &dyn Fn() -> Result<()>,
) -> Result<(Snapshot<'a>, f64, f64)> {
    bench.image(image)?;
    let cluster = cluster(bench, NAME, (image, nodes))?;
    let timed = |begin: &dyn Fn() -> Result<()>| {
        let took = seconds(|| begin().and_then(|()| wait()))?;
        cluster.check_healthy(nodes).map(|()| took)
    };
    let (mut resets, mut creations, mut last) = (Vec::new(), Vec::new(), None);
    for _ in 0..bench.slow_runs() {
        drop(last.take());
        creations.push(timed(&|| cluster.up().and_then(|_| install()))?);
        let snapshot = Snapshot::take(bench, "--no-restart")?;
        cluster.up().and_then(|_| wait())?;
        resets.push(timed(&|| snapshot.restore(NAME))?);
        cluster.down()?;
        last = Some(snapshot);
    }
    Ok((last.context("there was no round")?, median(resets), median(creations)))
}

/// Returns the seconds until the Service answers after a reset of a running copy, with the default options.
fn reset_of_copy(bench: &Bench, snapshot: &Snapshot<'_>) -> Result<f64> {
    let _copy = cluster(bench, COPY, KUBERNETES)?;
    snapshot.restore_with_its_keys(COPY)?;
    let reset = || seconds(|| snapshot.restore(COPY).and_then(|()| wait_for_hello(bench, COPY)));
    Ok(median((0..bench.slow_runs()).map(|_| reset()).collect::<Result<_>>()?))
}

/// Prepares a copy while a test uses the cluster, and measures the wait after that test and what the copy costs.
fn prepared(bench: &Bench, snapshot: Snapshot<'_>, new: f64) -> Result<[Row; 3]> {
    let _clusters = [cluster(bench, NAME, KUBERNETES)?, cluster(bench, COPY, KUBERNETES)?];
    let restore = |name| snapshot.restore_with_its_keys(name).and_then(|()| wait_for_hello(bench, name));
    let empty = unreclaimable_mib()?;
    restore(NAME)?;
    let test = |meanwhile: &dyn Fn() -> Result<()>| {
        let busy = busy_ms()?;
        let end = Instant::now() + TEST;
        meanwhile()?;
        thread::sleep(end.saturating_duration_since(Instant::now()));
        anyhow::Ok((end, (busy_ms()? - busy) / 1000.0, unreclaimable_mib()? - empty))
    };
    let before = busy_ms()?;
    let (_, _, memory_alone) = test(&|| Ok(()))?;
    restore(NAME)?;
    let cpu_alone = (busy_ms()? - before) / 1000.0;
    restore(COPY)?;
    let (end, cpu, memory) = test(&|| restore(COPY))?;
    wait_for_hello(bench, COPY)?;
    Ok([
        Row::against("the same, prepared during the test", "s", end.elapsed().as_secs_f64(), new, PREPARED),
        Row::against("CPU time per test with that copy", "s", cpu, cpu_alone, COPY_CPU),
        Row::against("memory with that copy", "MiB", memory, memory_alone, COPY_MEMORY),
    ])
}

fn wait_for_hello(bench: &Bench, cluster: &str) -> Result<()> {
    let path = "/api/v1/namespaces/default/services/hello:80/proxy/";
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let get = ["exec", cluster, "node1", "--", "kubectl", "get", "--raw", path, "--request-timeout=1s"];
    while let Err(error) = output(&mut bench.stead(get)) {
        ensure!(Instant::now() < deadline, "the Service is not responding: {error:#}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
