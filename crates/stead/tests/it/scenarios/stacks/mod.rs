//! Runs the default test on three ordinary compose projects, and on one of them with planted bugs.

use super::{compose::stead, report};
use crate::common::World;
use serde_json::Value;
use stead_testkit::{parts::Parts, stead_test};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/scenarios/stacks");

fn world() -> World {
    let w = World::new(&[]);
    w.ok(&["image", "build", &format!("{DIRECTORY}/image.yaml")]);
    w
}

#[track_caller]
fn default_test(w: &World, stack: &str, options: &[&str], code: i32) -> Value {
    let (file, results) = (format!("{DIRECTORY}/{stack}.yaml"), w.state.join("results"));
    let test = ["test", &file, "--json", "--no-shrink", "--output", results.to_str().unwrap()];
    report(stead(w, &[&test, options].concat()), code)
}

#[stead_test(engine, programs("mmdebstrap"), long)]
fn three_real_stacks_pass_ten_seeds() {
    let (w, mut parts) = (world(), Parts::new());
    for stack in ["php", "queue", "proxy"] {
        parts.run(stack, || {
            assert_eq!(default_test(&w, stack, &["--seeds", "10"], 0)["runs"].as_array().unwrap().len(), 10)
        });
    }
    parts.end();
}

#[stead_test(engine, programs("mmdebstrap"), long)]
fn the_default_test_finds_ordinary_bugs_within_five_seeds() {
    let (w, mut parts) = (world(), Parts::new());
    for (bug, sign) in [
        ("reconnect", "the probe of worker"),
        ("pid", "the server already runs"),
        ("fsync", "JSONDecodeError"),
    ] {
        parts.run(bug, || {
            let found = default_test(&w, "queue", &["--seeds", "5", "--set", &format!("BUG={bug}")], 1);
            let findings =
                found["runs"].as_array().unwrap().iter().flat_map(|run| run["findings"].as_array().unwrap());
            let failed = Vec::from_iter(
                findings.filter(|finding| finding["verdict"] == "failed").map(Value::to_string),
            );
            assert!(failed.concat().contains(sign), "{failed:#?}");
        });
    }
    parts.end();
}
