//! Unpacks support bundles and searches them for secrets.

use crate::common::World;
use serde_json::Value;
use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt};
use stead_testkit::host::run;

/// The text of each file in a bundle.
pub type Files = BTreeMap<String, String>;

pub fn collect(w: &World, cluster: &str) -> Files {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("bundle.tar.gz");
    let (archive, into) = (archive.to_str().unwrap(), dir.path().to_str().unwrap());
    w.ok(&["cluster", "support-bundle", cluster, "-o", archive]);
    assert_eq!(fs::metadata(archive).unwrap().permissions().mode() & 0o777, 0o600);
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let names = run("tar", &["-xvzf", archive, "-C", into]);
    names.lines().map(|name| (name.strip_prefix("stead-support/").unwrap().to_owned(), read(name))).collect()
}

/// Returns the tokens and the lines of the PEM blocks in `text`.
pub fn secret_lines(text: &str) -> Vec<String> {
    let lines: Vec<String> =
        text.lines().filter(|line| line.len() > 8 && !line.starts_with("-----")).map(str::to_owned).collect();
    assert!(!lines.is_empty());
    lines
}

/// Returns the private keys of a cluster's CA, its operator and its first node.
pub fn secrets_on_host(w: &World, cluster: &str) -> Vec<String> {
    fn keys(value: &Value) -> String {
        match value {
            Value::String(text) if text.contains("PRIVATE KEY") => text.clone(),
            Value::Object(map) => map.values().map(keys).collect(),
            _ => String::new(),
        }
    }
    let read = |name| fs::read_to_string(w.state.join("clusters").join(cluster).join(name)).unwrap();
    let in_json = |name| secret_lines(&keys(&serde_json::from_str(&read(name)).unwrap()));
    [secret_lines(&read("pki/ca.key")), in_json("pki/operator.json"), in_json("nodes/node1/spec/node.json")]
        .concat()
}

pub fn assert_absent(files: &Files, secrets: &[String]) {
    for (name, text) in files {
        assert_eq!(secrets.iter().find(|secret| text.contains(*secret)), None, "in {name}");
    }
}
