//! Runs the benchmarks, prints a table and writes `target/bench.json`.
//!
//! Each result is compared with a baseline that is measured in the same run. The benchmarks
//! themselves are in [`rows`].

mod chart;
mod cpio;
mod host;
pub mod measure;
mod needs;
mod qemu;
mod row;
mod rows;
mod stead;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use needs::Need::{self, Memory, Programs, Root};
use row::Row;
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

#[derive(Debug, Args)]
pub struct Options {
    /// Run only these benchmarks, separated by commas (see --list).
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of runs for short benchmarks; the median is reported. Long benchmarks run half as often.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// List the benchmarks and exit.
    #[arg(long)]
    list: bool,
    /// The stead binary to measure. stead-node must be in the same directory.
    #[arg(long, default_value = "build/stead")]
    stead: PathBuf,
}

/// The settings shared by all benchmarks.
#[derive(Debug)]
pub struct Bench {
    /// The repository root.
    root: PathBuf,
    /// The `stead` binary to measure.
    stead: PathBuf,
    /// The number of runs for benchmarks that take seconds.
    runs: usize,
}

impl Bench {
    /// Returns the number of runs for benchmarks that take minutes.
    fn slow_runs(&self) -> usize {
        self.runs.div_ceil(2)
    }

    /// Writes a result into `target`, which does not exist if Cargo's target directory is elsewhere.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        let file = self.root.join("target").join(name);
        std::fs::create_dir_all(self.root.join("target"))?;
        std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
        eprintln!("bench: wrote {}", file.display());
        Ok(())
    }

    fn recipe(&self, image: &str) -> PathBuf {
        self.root.join(format!("images/{image}.yaml"))
    }
}

/// An entry in [`BENCHMARKS`]. `name` is the value for `--only`.
struct Benchmark {
    name: &'static str,
    description: &'static str,
    needs: &'static [Need],
    /// The other tool that is the baseline, for the chart.
    peer: Option<&'static str>,
    run: fn(&Bench) -> Result<Vec<Row>>,
}

const QEMU: &str = if cfg!(target_arch = "aarch64") { "qemu-system-aarch64" } else { "qemu-system-x86_64" };

const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "first-cluster",
        description: "an installed package and an empty store to three Incus nodes, from a registry",
        needs: &[Root, Programs(&["docker-registry", "mmdebstrap", "dpkg-deb", "curl"])],
        peer: None,
        run: rows::first_cluster::run,
    },
    Benchmark {
        name: "cold-build",
        description: "image build into an empty store",
        needs: &[Root, Programs(&["mmdebstrap", "mksquashfs"])],
        peer: None,
        run: rows::cold_build::run,
    },
    Benchmark {
        name: "first-kubernetes",
        description: "an empty store to three Kubernetes nodes, from a local mirror",
        needs: &[Root, Programs(&["docker-registry", "mmdebstrap", "unsquashfs", "curl", "zstd"]), Memory(4)],
        peer: None,
        run: rows::first_kubernetes::run,
    },
    Benchmark {
        name: "warm-up",
        description: "up of three Incus nodes",
        needs: &[Root, Programs(&["curl", "jq"])],
        peer: None,
        run: rows::warm_up::run,
    },
    Benchmark {
        name: "kubernetes",
        description: "up of three Kubernetes nodes",
        needs: &[Root, Programs(&["curl", "jq"]), Memory(4)],
        peer: None,
        run: rows::kubernetes::run,
    },
    Benchmark {
        name: "labs",
        description: "a lab with routers, two clusters in one lab, a rebuilt CNI plugin, and net connect",
        needs: &[Root, Programs(&["wrk"]), Memory(4)],
        peer: None,
        run: rows::labs::run,
    },
    Benchmark {
        name: "peer",
        description: "three Kubernetes nodes, against kind",
        needs: &[Root, Programs(&["kind"]), Memory(4)],
        peer: Some("kind"),
        run: rows::peer::run,
    },
    Benchmark {
        name: "compose",
        description: "up of ten compose services, against Docker",
        needs: &[Root, Programs(&["micromamba", "iptables", "mmdebstrap"])],
        peer: Some("Docker"),
        run: rows::compose::run,
    },
    Benchmark {
        name: "thousand",
        description: "CPU time per node in clusters of 100 and 1,000",
        needs: &[Root, Memory(4)],
        peer: None,
        run: rows::thousand::run,
    },
    Benchmark {
        name: "snapshots",
        description: "the reset of Kubernetes and Incus clusters, and a copy that is prepared during a test",
        needs: &[Root, Programs(&["helm"]), Memory(4)],
        peer: None,
        run: rows::snapshots::run,
    },
    Benchmark {
        name: "memory",
        description: "the reset of Incus VMs to a snapshot with memory",
        needs: &[Root, Programs(&[QEMU]), Memory(8)],
        peer: None,
        run: rows::memory::run,
    },
    Benchmark {
        name: "overlay",
        description: "from an overlay change until three Incus nodes are healthy",
        needs: &[Root, Programs(&["curl", "jq"])],
        peer: None,
        run: rows::overlay::run,
    },
    Benchmark {
        name: "turn-around",
        description: "the same for plain nodes, against xcluster's method",
        needs: &[Root, Programs(&["qemu-system-x86_64", "xorriso", "unsquashfs", "busybox", "xz"])],
        peer: Some("xcluster"),
        run: rows::turn_around::run,
    },
    Benchmark {
        name: "moves",
        description: "downtime of a container during a move",
        needs: &[Root, Programs(&["ping"])],
        peer: None,
        run: rows::moves::run,
    },
    Benchmark {
        name: "units",
        description: "replication, moves, backups and restores of a container with a volume of 300 MB",
        needs: &[Root, Programs(&["incus", "restic"])],
        peer: None,
        run: rows::units::run,
    },
    Benchmark {
        name: "units-large",
        description: "the same on btrfs with a volume of 3 GB",
        needs: &[Root, Programs(&["incus", "restic"])],
        peer: None,
        run: rows::units::run_large,
    },
    Benchmark {
        name: "units-large-dir",
        description: "its replication on dir",
        needs: &[Root, Programs(&["incus", "restic"])],
        peer: None,
        run: rows::units::run_large_on_dir,
    },
    Benchmark {
        name: "together",
        description: "the time between the starts of faults that a scenario starts together",
        needs: &[Root, Programs(&["nft"])],
        peer: None,
        run: rows::together::run,
    },
    Benchmark {
        name: "reruns",
        description: "many seeds, shrinking and the start of a fault test",
        needs: &[Root, Programs(&["nft", "python3", "mmdebstrap"])],
        peer: None,
        run: rows::reruns::run,
    },
    Benchmark {
        name: "services",
        description: "logs of services, commands during a flood of them, watched writes, and support bundles",
        needs: &[Root, Programs(&["zstd"])],
        peer: None,
        run: rows::services::run,
    },
    Benchmark {
        name: "streams",
        description: "TCP over a delayed link and through a published port, and node cp",
        needs: &[Root, Programs(&["perl"])],
        peer: None,
        run: rows::streams::run,
    },
    Benchmark {
        name: "histories",
        description: "recording and checking the operations of a workload",
        needs: &[Root, Programs(&["perl", "jq", "time"])],
        peer: None,
        run: rows::histories::run,
    },
    Benchmark {
        name: "image-load",
        description: "image load into one Kubernetes node",
        needs: &[Root, Memory(2)],
        peer: None,
        run: rows::image_load::run,
    },
    Benchmark {
        name: "fleet-status",
        description: "fleet status of three members with running containers",
        needs: &[Root],
        peer: None,
        run: rows::fleet_status::run,
    },
    Benchmark {
        name: "placement",
        description: "plans for thousands of members",
        needs: &[],
        peer: None,
        run: rows::placement::run,
    },
];

/// Returns the selected benchmarks that can run here, and reports the others. It is an error to name one of those.
fn select(only: &[String]) -> Result<Vec<&'static Benchmark>> {
    if let Some(name) = only.iter().find(|name| !BENCHMARKS.iter().any(|b| b.name == *name)) {
        bail!("unknown benchmark {name:?}; run with --list to see the names");
    }
    let mut selected = Vec::new();
    for b in BENCHMARKS.iter().filter(|b| only.is_empty() || only.iter().any(|name| name == b.name)) {
        match b.needs.iter().find_map(|need| need.unmet().transpose()).transpose()? {
            Some(reason) if only.is_empty() => eprintln!("SKIP {}: {reason}", b.name),
            Some(reason) => bail!("{} {reason}", b.name),
            None => selected.push(b),
        }
    }
    Ok(selected)
}

/// Runs the selected benchmarks. The exit code is 1 if any benchmark fails or exceeds a limit.
pub fn run(options: &Options) -> Result<ExitCode> {
    if options.list {
        for b in BENCHMARKS {
            println!("{:<17} {}", b.name, b.description);
        }
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(options.runs > 0, "--runs must be at least 1");
    let selected = select(&options.only)?;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let stead = std::path::absolute(&options.stead)?;
    ensure!(stead.exists(), "{} not found; run `make build` first", stead.display());
    if !host::is_idle()? {
        eprintln!("bench: warning: the host is busy, which distorts the results");
    }
    let bench = Bench { root, stead, runs: options.runs };

    let mut rows = Vec::new();
    let mut against_peers = Vec::new();
    let mut has_failed = false;
    for b in selected {
        eprintln!("bench: {}: {}", b.name, b.description);
        match (b.run)(&bench) {
            Ok(measured) => {
                eprint!("{}", row::table(&measured));
                against_peers.extend(measured.iter().filter_map(|row| Some((b.peer?, row.clone()))));
                rows.extend(measured);
            }
            Err(error) => {
                has_failed = true;
                eprintln!("bench: {} failed: {error:#}", b.name);
            }
        }
    }
    print!("\n{}", row::table(&rows));
    bench.write("bench.json", &(serde_json::to_string_pretty(&rows)? + "\n"))?;
    if !against_peers.is_empty() {
        bench.write("bench.svg", &chart::svg(&against_peers))?;
    }
    Ok(if has_failed || rows.iter().any(|r| !r.holds) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
