//! The histories and shrunk scenarios of a release keep their meaning.

use super::{Upgrade, commits_since_0_3};
use crate::{
    common::{World, decode_output},
    interface::faults::{CLUSTER, TEST},
};
use serde_json::Value;
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

#[stead_test(host, long, inputs("releases"))]
fn histories_and_scenarios_keep_their_meaning() {
    let mut parts = Parts::new();
    for commit in commits_since_0_3() {
        let world = World::new(&["base"]);
        let upgrade = Upgrade::prepare(&world, &commit, "base");
        world.file("cluster", &format!("name: rel-test\n{CLUSTER}"));

        let file = world.file("failing", TEST);
        let old = decode_output(upgrade.old_command(&["test", &file, "--json"]).output().unwrap());
        assert_eq!(old.code, 1, "{old:?}");
        let results = world.state.join("failing.results");
        let result = |name: &str| results.join(name).to_str().unwrap().to_owned();

        parts.run(&format!("{commit}: a history gets the same verdicts"), || {
            let new = world.stead(&["test", &file, "--check", &result("seed-1/history.jsonl"), "--json"]);
            assert_eq!(verdicts(&new.stdout), verdicts(&old.stdout), "{new:?}");
        });
        parts.run(&format!("{commit}: the smallest scenario still fails"), || {
            let new = world.stead(&["test", &result("smallest.yaml"), "--no-shrink", "--json"]);
            assert_eq!(new.code, 1, "{new:?}");
            let failure = r#""linearizable": "failed""#.to_owned();
            assert!(verdicts(&old.stdout).contains(&failure), "{old:?}");
            assert!(verdicts(&new.stdout).contains(&failure), "{new:?}");
        });
        parts.run(&format!("{commit}: a new test replaces the old results"), || {
            let before = fs::read(result("seed-1/history.jsonl")).unwrap();
            assert_eq!(world.stead(&["test", &file, "--no-shrink"]).code, 1);
            assert_ne!(fs::read(result("seed-1/history.jsonl")).unwrap(), before);
        });
    }
    parts.end();
}

/// Returns each check of a report's first run with its verdict.
fn verdicts(report: &str) -> Vec<String> {
    let report: Value = serde_json::from_str(report).expect(report);
    let findings = report["runs"][0]["findings"].as_array().unwrap().iter();
    findings.map(|finding| format!("{}: {}", finding["check"], finding["verdict"])).collect()
}
