//! Measures the turn-around of Kubernetes labs, and the rate of `stead net connect`.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    cell::Cell,
    fs,
    os::unix::fs::PermissionsExt,
    process::Command,
    thread,
    time::{Duration, Instant},
};

/// The time until a tester reaches a Service through routers, against the same nodes on one network.
const LAB: Bounds = Bounds::limit(1.2);
/// The time to start two clusters in one lab, against one after the other.
const TWO_CLUSTERS: Bounds = Bounds::limit(0.9);
/// The time until a new pod has used a rebuilt CNI plugin, against creating the cluster.
const PLUGIN: Bounds = Bounds::limit(0.3);
/// The time for a connection, against wrk's. This is 0.8 of its rate.
const CONNECTION: Bounds = Bounds::limit(1.25);
const NAME: &str = "bench-lab";
const OTHER: &str = "bench-lab-other";
const NODES: &str = "image: kubernetes-node\nmachine: {backend: namespace}\n";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECTIONS: u32 = 20_000;
/// Runs a command in the network namespace and the CPU cgroup of the process `$0`. Outside its node's cgroup, a client would get as
/// much CPU time as all the servers together.
const ON_NODE: &str = r#"cgroup=$(awk -F: '$2 ~ /^cpu(,|$)/ { v1 = "/cpu" $3 } $1 == 0 { v2 = $3 } END { print v1 ? v1 : v2 }' /proc/$0/cgroup)
echo $$ >/sys/fs/cgroup$cgroup/cgroup.procs; exec nsenter --net=/proc/$0/ns/net "$@""#;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    ["kubernetes-node", "lab"].into_iter().try_for_each(|image| bench.image(image))?;
    let [lab, connection] = routed(bench)?;
    Ok(vec![lab, two_clusters(bench)?, plugin(bench)?, connection])
}

fn routed(bench: &Bench) -> Result<[Row; 2]> {
    let examples = bench.root.join("examples/labs/kubernetes");
    let manifests = format!("{}/manifests/", examples.display());
    let text = fs::read_to_string(examples.join("external.yaml")).context("cannot read the example")?;
    let text =
        text.replace("name: external\n", "machine: {backend: namespace}\n").replace("manifests/", &manifests);
    let lab = bench.cluster(NAME, &text)?;
    let plain = bench
        .cluster(OTHER, &format!("{NODES}nodes: 4\nkubernetes: {{manifests: [{manifests}web.yaml]}}\n"))?;
    let reach = |cluster: &Cluster<'_>, name, from| {
        let connect =
            ["net", "connect", name, from, "service/web", "--connections", "1", "--timeout", "200ms"];
        seconds(|| cluster.up().and_then(|_| until_success(|| output(&mut bench.stead(connect)))))
    };
    let once = |cluster: &Cluster<'_>, name, from| {
        reach(cluster, name, from).and_then(|took| cluster.down().map(|_| took))
    };
    let (routed, flat) =
        interleaved(bench.runs, || once(&lab, NAME, "tester1"), || once(&plain, OTHER, "node1"))?;
    reach(&lab, NAME, "tester1")?;
    output(&mut bench.stead(["cluster", "wait", NAME]))?;
    let (own, wrk) = connections(bench)?;
    Ok([
        Row::against("a lab with routers, until its tester reaches a Service", "s", routed, flat, LAB),
        Row::against("a new connection of net connect, against wrk", "µs", own, wrk, CONNECTION),
    ])
}

/// Returns the microseconds for each connection from the tester to the Service, with `stead` and with wrk.
fn connections(bench: &Bench) -> Result<(f64, f64)> {
    let address = kubectl(bench, "get service web -o jsonpath={.status.loadBalancer.ingress[0].ip}")?;
    let count = CONNECTIONS.to_string();
    let own = || {
        let connect = ["net", "connect", NAME, "tester1", "service/web", "--json", "--connections", &count];
        // At this rate, source NAT loses a few connections. wrk's rate also counts only those that were answered.
        let summary: Value = serde_json::from_slice(&bench.stead(connect).output()?.stdout)?;
        let failures = summary["failures"].as_object().context("net connect reported no result")?;
        let failed: f64 = failures.values().filter_map(Value::as_f64).sum();
        ensure!(failed < f64::from(CONNECTIONS) / 1000.0, "too many connections failed: {failures:?}");
        Ok(summary["took_us"].as_f64().context("net connect reported no time")?
            / (f64::from(CONNECTIONS) - failed))
    };
    let wrk = || {
        let mut command = Command::new("sh");
        command.args(["-ec", ON_NODE, &bench.machine_pid(NAME, "tester1")?.to_string()]);
        command.args(["wrk", "-t1", "-c100", "-d3s", "-HConnection: close", &format!("http://{address}/")]);
        let text = output(&mut command)?;
        let rate =
            text.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse::<f64>().ok());
        Ok(1e6 / rate.with_context(|| format!("wrk printed no rate: {text}"))?)
    };
    interleaved(bench.runs, own, wrk)
}

fn two_clusters(bench: &Bench) -> Result<Row> {
    let together = || {
        let lab = format!(
            "{NODES}nodes: {{east: 2, west: 2}}\nkubernetes: {{clusters: {{east: {{}}, west: {{}}}}}}\n"
        );
        bench.cluster(NAME, &lab)?.up()
    };
    let in_turn = || {
        let file = format!("{NODES}nodes: 2\n");
        let [first, second] = [bench.cluster(NAME, &file)?, bench.cluster(OTHER, &file)?];
        Ok(first.up()? + second.up()?)
    };
    let (together, in_turn) = interleaved(bench.runs, together, in_turn)?;
    Ok(Row::against("two clusters in one lab", "s", together, in_turn, TWO_CLUSTERS))
}

/// Each build is the image's `bridge` plugin with other bytes at its end.
fn plugin(bench: &Bench) -> Result<Row> {
    let mut bridge = {
        let source = bench.cluster(NAME, &format!("{NODES}nodes: 1\n"))?;
        source.up()?;
        fs::read(format!("/proc/{}/root/opt/cni/bin/bridge", bench.machine_pid(NAME, "node1")?))?
    };
    let cluster =
        bench.cluster(NAME, &format!("{NODES}nodes: 3\nkubernetes: {{cni_plugins: [bridge]}}\n"))?;
    let file = cluster.dir().join("bridge");
    let builds = Cell::new(0);
    let mut build = || {
        builds.set(builds.get() + 1);
        bridge.extend(format!("{:?}", Instant::now()).bytes());
        fs::write(&file, &bridge).and_then(|()| fs::set_permissions(&file, fs::Permissions::from_mode(0o755)))
    };
    build()?;
    let create = || cluster.down().and_then(|_| cluster.up());
    create()?;
    let replace = || {
        output(&mut bench.stead(["cluster", "wait", NAME]))?;
        build()?;
        let pod = format!("build{}", builds.get());
        seconds(|| {
            cluster.up()?;
            kubectl(bench, &format!("run {pod} --image localhost/toolbox:1"))?;
            kubectl(bench, &format!("wait pod/{pod} --for condition=PodReadyToStartContainers --timeout 60s"))
        })
    };
    let (replaced, created) = interleaved(bench.runs, replace, create)?;
    Ok(Row::against("a rebuilt CNI plugin, until a new pod has used it", "s", replaced, created, PLUGIN))
}

fn kubectl(bench: &Bench, arguments: &str) -> Result<String> {
    output(
        &mut bench
            .stead(["exec", "-T", NAME, "node1", "--", "kubectl"].into_iter().chain(arguments.split(' '))),
    )
}

fn until_success(attempt: impl Fn() -> Result<String>) -> Result<()> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while let Err(error) = attempt() {
        ensure!(Instant::now() < deadline, "the Service is not responding: {error:#}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
