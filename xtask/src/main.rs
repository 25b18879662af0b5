//! Developer tasks, run as `cargo xtask TASK`.

mod bench;
mod placement;
mod test;

use clap::Parser;
use std::{path::PathBuf, process::ExitCode};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Developer tasks")]
enum Task {
    /// Run the benchmarks, print a table and write target/bench.json.
    Bench(bench::Options),
    /// Build and run the tests, each in its own process, starting with the longest.
    Test(test::Options),
    /// Measure the planner and print the results as JSON (used by the placement benchmark).
    Placement {
        /// Directory of recorded cluster snapshots.
        #[arg(long, default_value = "bench/snapshots")]
        recorded: PathBuf,
        /// How many times to plan the large cluster.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Bench(options) => bench::run(&options),
        Task::Test(options) => test::run(&options),
        Task::Placement { recorded, runs } => placement::run(&recorded, runs).map(|()| ExitCode::SUCCESS),
    };
    result.unwrap_or_else(|error| {
        eprintln!("xtask: {error:#}");
        ExitCode::FAILURE
    })
}
