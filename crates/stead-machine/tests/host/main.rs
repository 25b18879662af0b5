//! Tests machines and networks on this host's kernel with the real tools. Requires root.
//!
//! The test binary also acts as `stead`: with the arguments `machine supervise FILE` or `network run FILE`, it runs the
//! supervisor under test. When invoked as `firecracker`, it runs the fake Firecracker. Otherwise it behaves like
//! cargo's test harness.

mod firecracker;
mod machine;
mod network;
mod vm;
mod world;

use libtest_mimic::{Arguments, Trial};
use std::process::ExitCode;
use stead_machine::{NodeMachine, StandaloneMachine, StoredMachine, supervise::run};
use stead_testkit::needs::Needs;

/// A test's name, a function that returns its requirements, and the test function itself.
type Test = (&'static str, fn() -> Needs, fn());

fn main() -> ExitCode {
    let mut args: Vec<String> = std::env::args().collect();
    if args.remove(0).ends_with("/firecracker") {
        return stead_testkit::firecracker::main(&args);
    }
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["machine", "supervise", file] => {
            return supervise(run(read::<NodeMachine>(file).to_machine(), false));
        }
        ["machine", "supervise", file, "--standalone"] => {
            return supervise(run(read::<StandaloneMachine>(file).0, false));
        }
        ["network", "run", file] => return supervise(stead_network::run(read(file))),
        _ => {}
    }
    let mut arguments = Arguments::from_args();
    // Run one test at a time by default, because they share the host's resources.
    arguments.test_threads.get_or_insert(1);
    let tests = network::TESTS.iter().chain(machine::TESTS).chain(vm::TESTS).chain(firecracker::TESTS);
    let trials = tests.map(trial).collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Wraps a test for this custom harness, in the same way that `#[stead_test]` wraps tests for libtest.
fn trial(&(name, needs, test): &Test) -> Trial {
    let run = move || {
        stead_testkit::needs::run_named(name, needs(), test);
        Ok(())
    };
    Trial::test(name, run).with_ignored_flag(true)
}

fn read<T: serde::de::DeserializeOwned>(file: &str) -> T {
    serde_json::from_slice(&std::fs::read(file).expect("spec file")).expect("spec")
}

fn supervise<E: std::error::Error + 'static>(outcome: Result<(), E>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("stead: {}", stead_os::chain(&e));
            ExitCode::FAILURE
        }
    }
}
