//! The crash matrix: each step of a move, an evacuation, a restore, a failover, a replication, a backup and a repair meets each fault, on real
//! clusters. The test then follows Stead's advice. Synced data must exist, each instance must run exactly once, and
//! health must never be good before that.
//!
//! Each test is one part of the matrix. `STEAD_TEST_CELLS=TEXT` runs only the cells whose names contain the text.

mod advice;
mod callers;
mod command;
mod detours;
mod drivers;
mod failover;
mod guest;
mod lab;
mod maintenance;
mod metadata;
mod moves;
mod protection;
mod repair;
mod unit;
mod units;
mod without_shell;

use lab::Lab;
use std::{collections::BTreeSet, fs, path::Path};
use stead_testkit::parts::Parts;

const SOURCE: &str = "node2";
const TARGET: &str = "node3";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillCommand,
    /// The command keeps running through this power cut.
    CutSource,
    /// The command keeps running through this power cut.
    CutTarget,
    /// This also kills the command.
    CutAll,
}

const FAULTS: [Fault; 4] = [Fault::KillCommand, Fault::CutSource, Fault::CutTarget, Fault::CutAll];

/// Runs cells on one cluster, which is replaced after a cell has failed.
struct Matrix<S> {
    start: S,
    lab: Option<Lab>,
    parts: Parts,
}

impl<S: Fn() -> Lab> Matrix<S> {
    fn new(start: S) -> Self {
        Self { start, lab: None, parts: Parts::new() }
    }

    fn cell(&mut self, name: &str, cell: impl FnOnce(&Lab)) {
        if !name.contains(&std::env::var("STEAD_TEST_CELLS").unwrap_or_default()) {
            return;
        }
        let lab = self.lab.take().unwrap_or_else(&self.start);
        println!("=== {name}");
        if self.parts.run(name, || cell(&lab)).is_some() {
            self.lab = Some(lab);
        }
    }

    /// Runs one cell for each fault.
    fn row(&mut self, step: &str, cell: impl Fn(&Lab, Fault)) {
        for fault in FAULTS {
            self.cell(&format!("{step}, {fault:?}"), |lab| cell(lab, fault));
        }
    }

    fn end(self) {
        if let Some(lab) = self.lab {
            lab.f.w.down(lab.f.name);
        }
        self.parts.end();
    }
}

fn sources(directory: &Path) -> String {
    let read = |entry: fs::DirEntry| match entry.path() {
        path if path.is_dir() => sources(&path),
        path => fs::read_to_string(path).unwrap(),
    };
    fs::read_dir(directory).unwrap().flatten().map(read).collect()
}

#[test]
fn every_named_step_is_in_the_matrix() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let product = sources(&crates.join("stead-fleet/src")) + &sources(&crates.join("stead-instance/src"));
    let tests = sources(&crates.join("stead/tests/it/fleet"));
    let steps: BTreeSet<&str> =
        product.split("hold::at(\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(steps.len() > 30, "{steps:?}");
    let untested: Vec<_> = steps.iter().filter(|step| !tests.contains(&format!("\"{step}\""))).collect();
    assert!(untested.is_empty(), "{untested:?}");
}
