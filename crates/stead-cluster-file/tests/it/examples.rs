//! Checks that every example parses.

use std::{fs, path::Path};
use stead_cluster_file::{ClusterSpec, Topology};
use stead_spec::MachineFile;

/// Returns the name and contents of each `*.yaml` file in a repository directory, if it exists.
fn yaml_files(dir: &str) -> Vec<(String, String)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(dir);
    let Ok(entries) = fs::read_dir(&dir) else { return Vec::new() };
    let mut files: Vec<_> = entries
        .map(|e| e.expect("the directory should be readable").path())
        .filter(|p| p.extension().is_some_and(|x| x == "yaml"))
        .map(|p| {
            let text = fs::read_to_string(&p).expect("the file should be readable");
            (p.file_name().expect("the path should have a file name").to_string_lossy().into_owned(), text)
        })
        .collect();
    files.sort();
    files
}

#[test]
fn examples_are_cluster_files() {
    let files = yaml_files("examples");
    assert!(files.iter().any(|(name, _)| name == "demo.yaml"), "examples/demo.yaml is missing");
    let mut names = std::collections::BTreeSet::new();
    for (file, text) in &files {
        let cluster = ClusterSpec::from_yaml(file, text).unwrap_or_else(|e| panic!("{e}"));
        assert!(!cluster.resolve().is_empty(), "{file} has no nodes");
        assert!(names.insert(cluster.name.clone()), "{file}: another example is also named {}", cluster.name);
        if file == "demo.yaml" {
            assert_eq!((cluster.name.as_str(), cluster.resolve().len()), ("demo", 3));
        }
    }
}

#[test]
fn labs_route_between_nodes_and_testers() {
    let files = yaml_files("examples/labs");
    assert!(files.len() >= 12, "found only {} labs", files.len());
    for (file, text) in &files {
        let cluster = ClusterSpec::from_yaml(file, text).unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(format!("{}.yaml", cluster.name), *file, "a lab's file should be named after its cluster");
        let lab = Topology::from_spec(&cluster).unwrap();
        // Nodes and testers must have routes to each other.
        let known = |from: &str, to: &str| {
            let (Some(from), Some(to)) = (lab.node(from), lab.node(to)) else { return true };
            let on_it = |nic: &&stead_cluster_file::ResolvedNic| from.nic_on(&nic.network).is_some();
            to.nics.iter().skip(1).filter(|nic| !nic.addresses.is_empty()).any(|nic| {
                on_it(&nic)
                    || from.routes.iter().any(|route| nic.addresses.iter().any(|a| a.trunc() == route.to))
            })
        };
        assert!(known("node1", "tester1") && known("tester1", "node1"), "{file}\n{lab}");
    }
}

#[test]
fn kubernetes_labs_leave_the_management_network() {
    let files = yaml_files("examples/labs/kubernetes");
    assert!(!files.is_empty());
    for (file, text) in files {
        let mut lab = ClusterSpec::from_yaml(&file, &text).unwrap_or_else(|e| panic!("{e}"));
        lab.choose_engine_networks(stead_core::EngineKind::Kubernetes, None).unwrap();
        assert!(lab.engine_networks().all(|network| *network != lab.networks[0]), "{file}");
    }
}

#[test]
fn machine_examples_parse() {
    let files = yaml_files("examples/machine");
    assert!(!files.is_empty());
    for (file, text) in files {
        let machine = MachineFile::from_yaml(&file, &text).unwrap_or_else(|e| panic!("{e}"));
        let again = serde_json::to_string(&machine).unwrap();
        assert!(again.contains(r#""cpus":1,"#), "the CPU count should serialize as a plain number: {again}");
    }
}

#[test]
fn provisioning_example_is_a_cluster_file() {
    let cluster =
        ClusterSpec::from_yaml("cluster.yaml", include_str!("../../../../examples/ha-registry/cluster.yaml"));
    assert_eq!(cluster.unwrap().name.as_str(), "ha-registry");
}
