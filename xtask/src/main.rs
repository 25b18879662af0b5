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
    /// Build and run the tests, each in its own process.
    Test(test::Options),
    /// Report the latest results of the long and host tests.
    Results {
        /// Results files of other machines, to merge into tools/test-results.json first.
        merge: Vec<PathBuf>,
    },
    /// Fail if a tested row of the support matrix rests on a pass from before large changes to its code.
    Stale,
    /// Measure the planner and print the results as JSON (used by the placement benchmark).
    Placement {
        /// How many times to plan the large cluster.
        #[arg(long, default_value_t = 5)]
        runs: usize,
    },
}

fn main() -> ExitCode {
    let result = match Task::parse() {
        Task::Bench(options) => bench::run(&options),
        Task::Test(options) => test::run(&options),
        Task::Results { merge } => test::results::merge_and_report(&merge).map(|()| ExitCode::SUCCESS),
        Task::Stale => test::matrix::report_stale(),
        Task::Placement { runs } => placement::run(runs).map(|()| ExitCode::SUCCESS),
    };
    result.unwrap_or_else(|error| {
        eprintln!("xtask: {error:#}");
        ExitCode::FAILURE
    })
}
