//! Tests of the ways to select a cluster and its nodes.

use super::Sandbox;
use std::{fs, os::unix::fs::symlink};
use stead_cluster::{Layout, Record};

const DEMO: &str = "name: demo\nimage: base\nnodes: 2\n";

fn two_clusters() -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    sandbox.cluster("other", 9);
    sandbox.file("lab.yaml", DEMO);
    sandbox
}

#[test]
fn every_spelling_selects_the_same_cluster_and_checks_all_nodes() {
    let sandbox = two_clusters();
    let missing = "node node9 not found in cluster demo";
    for line in [
        "exec -Te A=b.yaml @ node1,node9 true",
        "logs -n 5 @ node1,node9",
        "shell @ node9",
        "node console @ node1,node9",
        "node reboot --deadline 5 @ node1 node9",
        "node stop @ node1,node2 node9",
    ] {
        for cluster in ["demo", "lab.yaml", "--cluster demo", "--cluster=./lab.yaml"] {
            sandbox.refuses(&line.replace('@', cluster), missing);
        }
    }
    sandbox.refuses("node start node9 --cluster lab.yaml", missing);
    sandbox.refuses("node cp --cluster lab.yaml lab.yaml node1,node9:/tmp", missing);
    assert_eq!(sandbox.line("fleet plan --cluster lab.yaml"), sandbox.line("fleet plan --cluster demo"));
    assert_eq!(
        sandbox.line("image kernel check --cluster lab.yaml node1"),
        sandbox.line("image kernel check demo/node1")
    );
}

#[test]
fn an_unclear_selection_is_refused() {
    let sandbox = two_clusters();
    for (line, message) in [
        ("down demo --cluster other", "unexpected argument"),
        ("down --cluster demo --cluster other", "only once"),
        ("down --cluster", "--cluster requires"),
        ("down --cluster=", "--cluster requires"),
        ("down --cluster=--json", "--cluster requires"),
        ("down --if-exists gone.yaml", "cannot read gone.yaml"),
        ("node stop --cluster node1 node2", "cluster node1 not found"),
        ("node cp --cluster demo lab.yaml other/node1:/tmp", "cannot be used with"),
        ("node cp demo/node1,node2:/a demo/:/b .", "the same nodes"),
        ("exec -t demo node1,node2 true", "a single node"),
        ("exec demo node1, node2 true", "a node name is empty"),
        ("node stop demo node1, node2", "a node name is empty"),
        ("ssh node1 uptime", "one node and no command"),
        ("shell demo node1,node2", "one node and no command"),
        // The only file is the command's own.
        ("cluster save lab.yaml", "several clusters exist"),
    ] {
        sandbox.refuses(line, message);
    }
}

#[test]
fn a_file_never_deletes_a_cluster_that_came_from_elsewhere() {
    let sandbox = two_clusters();
    let deleted = |word: &str| sandbox.line(&format!("down --dry-run {word}")).stdout;
    sandbox.file("other", DEMO);
    assert_eq!(deleted("other"), "cluster other would be deleted\n");
    assert_eq!(deleted("./other"), "cluster demo would be deleted\n");
    sandbox.cluster("demo", 3);
    sandbox.refuses("down lab.yaml", "also fits cluster other");
    fs::remove_dir_all(sandbox.path("state/clusters/other")).unwrap();
    assert_eq!(deleted("lab.yaml"), "cluster demo would be deleted\n", "scaling keeps the file valid");

    fs::write(sandbox.path("copy.yaml"), DEMO).unwrap();
    sandbox.refuses("down ../copy.yaml", "was brought up from a file in");
    sandbox.refuses("exec ../copy.yaml node1 true", "was brought up from a file in");
    sandbox.file("edited.yaml", DEMO.replace("base", "incus-node"));
    sandbox.refuses("down edited.yaml", "has other settings");
    assert_eq!(sandbox.line("node console edited.yaml node1").code, 0);

    let layout = Layout::new(&sandbox.path("state"), &"demo".parse().unwrap());
    Record { base_dir: "/".into(), ..Record::require(&layout).unwrap() }.save(&layout).unwrap();
    sandbox.refuses("down lab.yaml", "was not last brought up from this file");
    fs::write(layout.record(), "{").unwrap();
    fs::rename(sandbox.path("state"), sandbox.path("cwd/moved")).unwrap();
    for line in [
        "--state-dir moved down lab.yaml",
        "--state-dir=moved down lab.yaml",
        "down lab.yaml --state-dir moved",
    ] {
        sandbox.refuses(line, "has no readable record");
    }
}

#[test]
fn a_list_of_nodes_is_checked() {
    let sandbox = Sandbox::new();
    sandbox.cluster("demo", 2);
    sandbox.refuses("node cp a,b:/f .", "node a not found");
}

#[test]
fn a_picture_replaces_neither_a_cluster_file_nor_a_symlink() {
    let sandbox = two_clusters();
    sandbox.refuses("net graph demo --svg lab.yaml", "refusing to overwrite");
    assert_eq!(fs::read_to_string(sandbox.path("cwd/lab.yaml")).unwrap(), DEMO);
    symlink("real.svg", sandbox.path("cwd/link.svg")).unwrap();
    assert_eq!(sandbox.line("net graph lab.yaml --svg link.svg").code, 0);
    let picture = fs::read_to_string(sandbox.path("cwd/real.svg")).unwrap();
    assert!(picture.starts_with("<svg"));
    assert_eq!(sandbox.line("net graph lab.yaml --svg -").stdout, picture);
}
