//! Benchmarks emulated Incus pods. Startup is compared with a plain machine that runs the same image. Throughput
//! between the pods' nodes is compared with the pod network itself.

use crate::bench::{
    Bench,
    measure::{median, output},
    row::Row,
    stead::{needs_program, needs_root},
};
use anyhow::{Context, Result};
use std::{collections::BTreeMap, process::Command};

/// The maximum ratio of the time until the member is online in a pod to the same time on a plain machine.
const ONLINE_GOAL: f64 = 1.15;
/// The goal for the memory of a pod's processes other than QEMU, in MiB.
const MEMORY_GOAL_MIB: f64 = 24.0;
/// The goal for the size of the Incus pod image: 350 MB.
const IMAGE_GOAL_MIB: f64 = 350e6 / MIB;
const MIB: f64 = (1 << 20) as f64;
const CLUSTER: &str = "image: incus-node\nnodes: 1\nmachine: { backend: qemu, cpus: 1, memory: 1GiB, disks: [{ name: data, size: 4GiB, role: data }, { name: storage, size: 16GiB, role: storage }] }\n";
/// The amount of data sent between the two nodes.
const AMOUNT_MIB: u32 = 64;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    for program in ["qemu-system-x86_64", "passt", "curl", "unshare"] {
        needs_program(program)?;
    }
    bench.image("incus-node")?;
    let (mut plain, mut pods, mut taps) = (Vec::new(), Samples::default(), Samples::default());
    for _ in 0..bench.slow_runs() {
        let cluster = bench.cluster("bench-no-pod", CLUSTER)?;
        plain.push(cluster.up()?);
        cluster.down()?;
        pods.measure(bench, "emulate")?;
        taps.measure(bench, "emulate-tap")?;
    }
    Ok(vec![
        Row::against(
            "a pod's start to its member online, against a machine",
            "s",
            pods.median("online")?,
            median(plain),
            ONLINE_GOAL,
        ),
        Row::limited(
            "memory of a pod's processes besides QEMU",
            "MiB",
            pods.median("memory")?,
            MEMORY_GOAL_MIB,
        ),
        Row::without_goal("including their binaries' pages", "MiB", pods.median("pages")?),
        Row::compared(
            format!("{AMOUNT_MIB} MiB between pods' nodes by tunnel, against the pods' own network"),
            "s",
            pods.median("lan")?,
            pods.median("network")?,
        ),
        Row::compared("the same transfer over VXLAN", "s", taps.median("lan")?, taps.median("network")?),
        Row::limited("size of the pod's image, compressed", "MiB", image_mib(bench)?, IMAGE_GOAL_MIB),
    ])
}

/// Returns the size of the pod's exported image, whose layers are compressed.
fn image_mib(bench: &Bench) -> Result<f64> {
    bench.image("pod")?;
    let dir = tempfile::tempdir()?;
    let archive = dir.path().join("pod.tar");
    output(bench.stead(["image", "export", "pod", "-o"]).arg(&archive))?;
    Ok(archive.metadata()?.len() as f64 / MIB)
}

/// The measurements that `bench/pods.sh` printed, by name.
#[derive(Debug, Default)]
struct Samples(BTreeMap<String, Vec<f64>>);

impl Samples {
    fn measure(&mut self, bench: &Bench, mode: &str) -> Result<()> {
        let mut pods = Command::new("unshare");
        pods.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash"]);
        pods.arg(bench.root.join("bench/pods.sh")).arg(&bench.stead).args([mode, &AMOUNT_MIB.to_string()]);
        let stdout = output(pods.current_dir(&bench.root))?;
        for line in stdout.lines() {
            let (name, number) = line.split_once(' ').with_context(|| format!("pods.sh printed {line}"))?;
            self.0.entry(name.to_owned()).or_default().push(number.parse()?);
        }
        Ok(())
    }

    fn median(&self, name: &str) -> Result<f64> {
        Ok(median(self.0.get(name).with_context(|| format!("pods.sh printed no {name}"))?.clone()))
    }
}
