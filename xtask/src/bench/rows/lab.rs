//! Benchmarks a large namespace lab in which each zone of nodes is behind its own router. Measures `up` and the latency
//! of link faults.

use crate::bench::{
    Bench,
    measure::{median, output, repeated, seconds},
    row::Row,
};
use anyhow::{Context, Result};
use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::Duration,
};

const NAME: &str = "bench-lab";
const ZONES: usize = 20;
const NODES_IN_A_ZONE: usize = 25;
/// The maximum ratio of the duration of `up` to the CPU time for starting as many bare processes.
const UP_GOAL: f64 = 3.6;
/// The maximum ratio of the duration of `net fault` to that of `ip link set` in the same network namespace.
const FAULT_GOAL: f64 = 10.0;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let cluster = bench.cluster(NAME, &file())?;
    bench.image("base")?;
    let floor = super::thousand::floor_cpu_s(bench, ZONES * (NODES_IN_A_ZONE + 1))?;
    // A single run is enough, because it takes long enough to average out noise.
    let up = cluster.up()?;
    cluster.check_healthy(ZONES * (NODES_IN_A_ZONE + 1))?;
    // The trace fails unless the packet passes through both routers.
    output(&mut bench.stead(["net", "trace", NAME, "a0-n1", &format!("a{}-n1", ZONES - 1)]))?;
    let nodes = ZONES * NODES_IN_A_ZONE;
    let mut rows =
        vec![Row::against(format!("{nodes} nodes behind {ZONES} routers up"), "s", up, floor, UP_GOAL)];
    let mut ip = Command::new("ip");
    ip.args(["-n", &format!("stead-{NAME}"), "link", "set", "lo", "up"]);
    let ip_ms = 1000.0 * repeated(ZONES, || seconds(|| output(&mut ip)))?;
    for fault in [&["--down"][..], &["--delay", "20ms"]] {
        let mut times = Vec::new();
        for zone in 0..ZONES {
            let link = format!("a{zone}-r1:core");
            times.push(1000.0 * seconds(|| output(bench.stead(["net", "fault", NAME, &link]).args(fault)))?);
            output(&mut bench.stead(["net", "heal", NAME, &link]))?;
        }
        rows.push(Row::against(
            format!("net fault {}", fault.join(" ")),
            "ms",
            median(times),
            ip_ms,
            FAULT_GOAL,
        ));
    }
    let mut graph = bench.stead(["graph", NAME, "--serve"]).stdout(Stdio::piped()).spawn()?;
    let shown = page_latency(bench, &mut graph);
    graph.kill().and_then(|()| graph.wait())?;
    rows.push(Row::without_goal("a fault to its event on the live page", "s", shown?));
    Ok(rows)
}

/// Returns the seconds from a fault command until its event reaches the live page.
fn page_latency(bench: &Bench, graph: &mut Child) -> Result<f64> {
    let mut url = String::new();
    BufReader::new(graph.stdout.take().context("stdout is not piped")?).read_line(&mut url)?;
    let (address, path) =
        url.trim().trim_start_matches("http://").split_once('/').context("graph printed no address")?;
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    write!(socket, "GET /{path}events HTTP/1.1\r\nhost: {address}\r\n\r\n")?;
    let mut events =
        BufReader::new(socket).lines().map_while(Result::ok).filter(|line| line.starts_with("data:"));
    let mut until = |is_down: bool| {
        events.find(|event| event.contains("down") == is_down).context("the event stream closed")
    };
    repeated(bench.runs, || {
        output(&mut bench.stead(["net", "heal", NAME]))?;
        until(false)?;
        seconds(|| {
            output(&mut bench.stead(["net", "fault", NAME, "a0-r1:core", "--down"])).and_then(|_| until(true))
        })
    })
}

/// Returns the cluster file without its name. For example, zone 3 has the nodes `a3-n1`, `a3-n2`, … and the router
/// `a3-r1`.
fn file() -> String {
    let all = |each: fn(usize) -> String| (0..ZONES).map(each).collect::<Vec<_>>().join(", ");
    format!(
        "image: base\nmachine: {{backend: namespace}}\nengine: none\naddresses: ['10.{{net}}.0.{{index}}/16']\n\
         nodes: {{{}}}\nroles: {{{}}}\nnetworks: [{{name: lan}}, {{name: core, nodes: [{}]}}, {}]\n",
        all(|zone| format!("a{zone}-n: {NODES_IN_A_ZONE}, a{zone}-r: 1")),
        all(|zone| format!("a{zone}-r: {{forwards: true}}")),
        all(|zone| format!("a{zone}-r")),
        all(|zone| format!("{{name: zone{zone}, nodes: [a{zone}-n, a{zone}-r]}}")),
    )
}
