//! Measures how `stead test` records and checks a workload that prints its operations without a pause.

use crate::bench::{
    Bench,
    measure::{interleaved, milliseconds, number, repeated, timed},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::Result;
use std::fs;

const NAME: &str = "bench-histories";
const CLUSTER: &str = "image: base\nnodes: 1\nmachine: {backend: namespace}\n";
const SCENARIO: &str = "cluster: cluster.yaml\nworkload: [{run: exec bash client}]\nduration: 1s\nchecks: {no_lost_writes: true}\n";
const HISTORY: &str = "test.results/seed-1/history.jsonl";
/// Takes the number of operations. Every other write has a new value, and the rest all have the same one.
const REGISTER: &str = r#"for (1 .. shift() / 2) { $last = $_ % 2 * $_;
  print qq({"type":"invoke","f":"write","key":"a","value":$last}\n{"type":"ok"}\n{"type":"invoke","f":"read","key":"a"}\n{"type":"ok","value":$last}\n) }
open F, ">last"; print F $last"#;
/// Takes the number of additions. The set is read after every 100, so the history grows with their square.
const SET: &str = r#"for (1 .. shift) { $all .= ",$_"; print qq({"type":"invoke","f":"add","key":"a","value":$_}\n{"type":"ok"}\n);
  print qq({"type":"invoke","f":"read","key":"a"}\n{"type":"ok","value":[), substr($all, 1), "]}\n" unless $_ % 100 }
open F, ">last"; print F "[", substr($all, 1), "]""#;
/// Follows the operations until the end of the run.
const FINAL_READS: &str = r#"get() { printf '{"type":"invoke","f":"read","key":"a"}\n{"type":"ok","value":%s}\n' "$(<last)"; }
until [ "$stop" ]; do get; sleep 0.5; done; get"#;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("base")?;
    let cluster = bench.cluster(NAME, CLUSTER)?;
    fs::write(cluster.dir().join("test.yaml"), SCENARIO)?;
    let mut rows = Vec::new();
    for (shape, program, [usual, large]) in
        [("register", REGISTER, [20_000, 200_000]), ("set", SET, [7_000, 22_000])]
    {
        fs::write(cluster.dir().join("print.pl"), program)?;
        for count in [usual, large] {
            let name = format!("{count} operations on a {shape}");
            rows.extend([record(bench, &cluster, &name, count)?, check(bench, &cluster, &name)?]);
        }
        let peak_mib = number(&fs::read_to_string(cluster.dir().join("peak"))?)? / 1024.0;
        let size_mib = fs::metadata(cluster.dir().join(HISTORY))?.len() as f64 / f64::from(1 << 20);
        rows.push(Row::against(
            "the test's peak memory, against its history",
            "MiB",
            peak_mib,
            size_mib,
            Bounds::limit(6.0).goal(4.0),
        ));
    }
    Ok(rows)
}

/// Leaves the history, and the peak memory in KiB in the file `peak`.
fn record(bench: &Bench, cluster: &Cluster<'_>, name: &str, count: u32) -> Result<Row> {
    let print = timed(&format!("(trap '' TERM; exec perl print.pl {count})"));
    fs::write(cluster.dir().join("client"), format!("trap stop=1 TERM\n{print} >took\n{FINAL_READS}\n"))?;
    let test =
        format!("env time -f %M -o peak {:?} test test.yaml --no-shrink --jobs 1 >&2; cat took", bench.stead);
    let own = repeated(bench.slow_runs(), || number(&cluster.on_host(&test)?))?;
    let plain = timed(&format!("perl print.pl {count} | cat >printed"));
    let plain = repeated(bench.runs, || number(&cluster.on_host(&plain)?))?;
    Ok(Row::against(format!("recording {name}, against cat"), "ms", own, plain, Bounds::limit(8.0)))
}

fn check(bench: &Bench, cluster: &Cluster<'_>, name: &str) -> Result<Row> {
    let own = || milliseconds(|| cluster.run(&["test", "test.yaml", "--check", HISTORY]));
    let jq = || number(&cluster.on_host(&timed(&format!("jq empty {HISTORY}")))?);
    let (own, jq) = interleaved(bench.runs, own, jq)?;
    Ok(Row::against(format!("no_lost_writes for {name}, against jq"), "ms", own, jq, Bounds::limit(1.0)))
}
