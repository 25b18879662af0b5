//! Runs the benchmarks, prints a table and writes `target/bench.json`.
//!
//! Most results are compared with a floor: a baseline without Stead that is measured in the same run. The benchmarks
//! themselves are in [`rows`].

mod host;
pub mod measure;
mod row;
mod rows;
mod stead;

use anyhow::{Context, Result, ensure};
use clap::Args;
use row::{Row, Skip};
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

#[derive(Debug, Args)]
pub struct Options {
    /// Run only this benchmark (see --list).
    #[arg(long)]
    only: Option<String>,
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

    fn recipe(&self, image: &str) -> PathBuf {
        self.root.join(format!("images/{image}.yaml"))
    }
}

/// An entry in [`BENCHMARKS`]. `name` is the value for `--only`.
struct Benchmark {
    name: &'static str,
    description: &'static str,
    run: fn(&Bench) -> Result<Vec<Row>>,
}

const BENCHMARKS: &[Benchmark] = &[
    Benchmark {
        name: "warm-up",
        description: "up of three namespace nodes with Incus, with cached images",
        run: rows::warm_up::run,
    },
    Benchmark {
        name: "first-cluster",
        description: "an installed package and an empty store to three Incus nodes, by pulling and by building",
        run: rows::first_cluster::run,
    },
    Benchmark {
        name: "joins",
        description: "up of 1, 3, 6 and 12 namespace nodes with Incus",
        run: rows::joins::run,
    },
    Benchmark {
        name: "kubernetes",
        description: "up of Kubernetes on 3 and 21 namespace nodes; adding a node, rebooting, idle usage",
        run: rows::kubernetes::run,
    },
    Benchmark {
        name: "peer",
        description: "three Kubernetes nodes against kind: start, idle usage, loading an image, teardown",
        run: rows::peer::run,
    },
    Benchmark {
        name: "snapshots",
        description: "the reset of Kubernetes and Incus clusters, and a copy that is prepared during a test",
        run: rows::snapshots::run,
    },
    Benchmark {
        name: "memory",
        description: "the reset of Incus VMs to a snapshot with memory",
        run: rows::memory::run,
    },
    Benchmark { name: "rebuild", description: "image build when nothing changed", run: rows::rebuild::run },
    Benchmark {
        name: "overlay",
        description: "time from an overlay change until all nodes are healthy",
        run: rows::overlay::run,
    },
    Benchmark {
        name: "cold-build",
        description: "image build into an empty store",
        run: rows::cold_build::run,
    },
    Benchmark { name: "qemu-boot", description: "qemu power-on to agent ready", run: rows::qemu_boot::run },
    Benchmark {
        name: "forks",
        description: "forks of a boot snapshot compared with cold boots",
        run: rows::forks::run,
    },
    Benchmark {
        name: "firecracker",
        description: "a command in Firecracker, against Firecracker alone (needs KVM)",
        run: rows::firecracker::run,
    },
    Benchmark { name: "moves", description: "downtime of a container during a move", run: rows::moves::run },
    Benchmark {
        name: "placement",
        description: "a plan for 1000 members and 20000 instances; comparison with baselines",
        run: rows::placement::run,
    },
    Benchmark { name: "ci", description: "the last `make test`, by step", run: rows::ci::run },
    Benchmark {
        name: "thousand",
        description: "1000 base namespace nodes: up, status, down",
        run: rows::thousand::run,
    },
    Benchmark {
        name: "lab",
        description: "500 namespace nodes behind 20 routers: up, link faults",
        run: rows::lab::run,
    },
    Benchmark {
        name: "turn-around",
        description: "time to apply an overlay change, compared with xcluster's method",
        run: rows::turn_around::run,
    },
];

/// Runs the selected benchmarks. The exit code is 1 if any benchmark fails or misses its goal.
pub fn run(options: &Options) -> Result<ExitCode> {
    if options.list {
        for b in BENCHMARKS {
            println!("{:<12} {}", b.name, b.description);
        }
        return Ok(ExitCode::SUCCESS);
    }
    let selected: Vec<&Benchmark> =
        BENCHMARKS.iter().filter(|b| options.only.as_ref().is_none_or(|name| name == b.name)).collect();
    ensure!(!selected.is_empty(), "unknown benchmark; run with --list to see the names");
    ensure!(options.runs > 0, "--runs must be at least 1");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let stead = std::path::absolute(&options.stead)?;
    // The `placement` and `ci` benchmarks do not need the binary: `placement` runs in xtask, and `ci` reads recorded
    // timings.
    ensure!(
        stead.exists() || selected.iter().all(|b| ["placement", "ci"].contains(&b.name)),
        "{} not found; run `make build` first",
        stead.display()
    );
    let bench = Bench { root, stead, runs: options.runs };

    let (mut rows, mut failed) = (Vec::new(), false);
    for b in selected {
        eprintln!("bench: {}: {}", b.name, b.description);
        match (b.run)(&bench) {
            Ok(measured) => rows.extend(measured),
            Err(error) => match error.downcast_ref::<Skip>() {
                Some(Skip(reason)) => eprintln!("SKIP {}: {reason}", b.name),
                None => {
                    failed = true;
                    eprintln!("bench: {} failed: {error:#}", b.name);
                }
            },
        }
    }
    print!("{}", row::table(&rows));
    let file = bench.root.join("target/bench.json");
    let json = serde_json::to_string_pretty(&rows)?;
    // The directory does not exist if Cargo's target directory is elsewhere.
    std::fs::create_dir_all(bench.root.join("target"))?;
    std::fs::write(&file, json + "\n").with_context(|| format!("cannot write {}", file.display()))?;
    eprintln!("bench: wrote {} rows to {}", rows.len(), file.display());
    Ok(if failed || rows.iter().any(|r| !r.holds) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
