//! Tests that start no cluster and need no root.

use super::words;
use crate::common::{CommandOutput, decode_output};
use std::{fs, path::Path, process::Command};
use stead_testkit::{binaries, host::run};

fn stead(dir: &Path, line: &str) -> CommandOutput {
    let mut command = Command::new(binaries::stead());
    command.args(words(line)).current_dir(dir).env("STEAD_STATE_DIR", dir.join("state"));
    decode_output(command.output().unwrap())
}

#[test]
fn init_writes_a_valid_file_and_never_overwrites_one() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(stead(dir.path(), "init --name lab --image kubernetes-node --control-planes 3").code, 0);
    let read = || fs::read_to_string(dir.path().join("cluster.yaml")).unwrap();
    let written = read();
    let spec = stead_cluster_file::ClusterSpec::from_yaml("cluster.yaml", &written).unwrap();
    assert_eq!((spec.name.as_str(), spec.kubernetes.unwrap().control_planes), ("lab", Some(3)));
    let refused = stead(dir.path(), "init");
    assert!(refused.code == 2 && refused.stderr.contains("cluster.yaml already exists"), "{refused:?}");
    assert_eq!(read(), written);
    assert_eq!(stead(dir.path(), "init other").code, 0);
    assert!(fs::read_to_string(dir.path().join("other.yaml")).unwrap().contains("\nname: other"));
}

#[test]
fn invalid_options_are_named() {
    let dir = tempfile::tempdir().unwrap();
    for (line, message) in [
        ("init --control-planes 3", "--control-planes requires --engine kubernetes"),
        ("init --engine kubernetes --control-planes 2", "invalid --control-planes: "),
        ("init --disk-size 1MiB", "invalid --disk-size: "),
        ("init --engine lxd --image incus-node", "the engine of image incus-node is incus"),
        ("init --from dev --nodes 2", "cannot be used with"),
        ("create --launch 1st", "starting with a letter"),
    ] {
        let refused = stead(dir.path(), line);
        assert!(refused.code == 2 && refused.stderr.contains(message), "{line}: {refused:?}");
    }
    assert!(!dir.path().join("cluster.yaml").exists());
}

#[test]
fn help_and_man_pages_show_that_the_name_is_optional() {
    let dir = tempfile::tempdir().unwrap();
    assert!(stead(dir.path(), "--help").stdout.contains("Getting started:\n  create "));
    assert!(
        stead(dir.path(), "cluster scale --help")
            .stdout
            .contains("stead cluster scale [OPTIONS] [CLUSTER] <COUNT>")
    );
    assert_eq!(stead(dir.path(), "tool man man").code, 0);
    let page = fs::read_to_string(dir.path().join("man/stead-cluster-scale.1")).unwrap();
    assert!(page.contains(r"[\fICLUSTER\fR]"), "{page}");
}

#[stead_testkit::stead_test(host, programs("tar"))]
fn a_dry_run_fetches_nothing_and_a_damaged_cluster_gives_a_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let plan = stead(dir.path(), "create --dry-run --launch web --json");
    let plan: serde_json::Value = serde_json::from_str(&plan.stdout).unwrap();
    assert_eq!(plan, serde_json::json!({ "fetch": ["incus-node", "debian-12"], "launch": ["web"] }));
    assert!(!dir.path().join("state/clusters/dev").exists());

    let cluster = dir.path().join("state/clusters/dev");
    fs::create_dir_all(cluster.join("nodes/node1")).unwrap();
    fs::write(cluster.join("cluster.json"), "{").unwrap();
    fs::write(cluster.join("nodes/node1/console.log"), "panic with password=hunter2\n").unwrap();
    let written = stead(dir.path(), "cluster support-bundle -o b.tar.gz");
    assert!(written.code == 0 && written.stderr.contains("not collected: cluster.yaml: "), "{written:?}");
    let archive = dir.path().join("b.tar.gz");
    let console = run("tar", &["-xOzf", archive.to_str().unwrap(), "stead-support/nodes/node1/console.log"]);
    assert_eq!(console, "panic with password=[redacted]\n");
    assert_eq!(stead(dir.path(), "cluster support-bundle -o b.tar.gz").code, 2);
}
