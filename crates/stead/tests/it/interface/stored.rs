//! Checks that files stored by earlier releases load without loss, and that files from a newer release are rejected and
//! left unchanged.
//!
//! Formats with private types are tested next to those types, using the same fixtures.

use super::faults;
use crate::common::{CommandOutput, decode_output};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};
use stead_core::format;
use stead_fleet::rebalance::journal::{Entry, Journal};
use stead_testkit::{
    released::{assert_opens, fixtures},
    stead_test,
};

#[test]
fn state_of_clusters_opens() {
    assert_opens::<stead_cluster::Record>("cluster.");
    assert_opens::<stead_agent::Identity>("identity.");
    assert_opens::<stead_network::HostNetworkSpec>("network-spec.");
    assert_opens::<stead_network::NetworkState>("network-state.");
    assert_opens::<stead_network::faults::Schedule>("network-faults.");
    assert_opens::<stead_network::faults::WiresState>("network-wires.");
    assert_opens::<stead_operations::snapshot::Snapshot>("cluster-snapshot.");
    assert_opens::<stead_machine::NodeMachine>("node-machine.");
    assert_opens::<stead_machine::MachineState>("node-state.");
    assert_opens::<stead_spec::NodeSpec>("node-spec.");
    assert_opens::<stead_spec::Manifest>("image-manifest.");
    assert_opens::<stead_spec::node::NamespaceBoot>("namespace-boot.");
    assert_opens::<stead_spec::metal::ImageContents>("metal-image.");
    assert_opens::<stead_spec::metal::Ticket>("metal-ticket.");
}

#[test]
fn state_of_standalone_machines_opens() {
    assert_opens::<stead_standalone::MachineRecord>("standalone-request.");
    assert_opens::<stead_machine::StandaloneMachine>("standalone-machine.");
}

#[test]
fn state_of_fleets_opens() {
    assert_opens::<stead_incus::remote::Remote>("remote.");
    assert_opens::<stead_incus::should_run::ShouldRun>("should-run.");
    assert_opens::<stead_fleet::maintenance::record::EvacuationRecord>("evacuation.");
    assert_opens::<stead_fleet::channel::record::Record>("channel.");
    assert_opens::<stead_incus::quorum::MemberList>("fleet-members.");
    assert_opens::<stead_fleet::database::backup::Manifest>("backup-manifest.");
}

#[test]
fn an_interrupted_rebalance_is_resumed_from_its_journal() {
    for (path, text) in fixtures("fleet-journal.") {
        let entries: Vec<Entry> = text.lines().map(|line| format::decode(line).unwrap()).collect();
        let Entry::Run { cluster, plan, .. } = &entries[0] else { panic!("{}", path.display()) };
        let begun = entries.iter().position(|entry| matches!(entry, Entry::Begun { .. })).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let head: String = text.split_inclusive('\n').take(begun + 1).collect();
        fs::write(directory.path().join(format!("{cluster}.journal")), head).unwrap();
        let (_, past) = Journal::open(directory.path(), cluster).unwrap();
        assert_eq!(past.unfinished.len(), 1, "{}", path.display());
        assert_eq!(past.unfinished[0].planned, plan.moves[0]);
        assert_eq!(past.unfinished[0].power, stead_fleet::instance::power::Power::Stopped);
    }
}

#[test]
fn snapshots_can_be_planned() {
    for (path, _) in fixtures("snapshot.") {
        let state = tempfile::tempdir().unwrap();
        let said = run(state.path(), &["fleet", "plan", "--snapshot", path.to_str().unwrap(), "--json"]);
        assert_eq!(said.code, 0, "{}", said.stderr);
    }
}

#[test]
fn histories_can_be_checked() {
    let state = tempfile::tempdir().unwrap();
    let scenario = state.path().join("test.yaml");
    fs::write(&scenario, faults::TEST).unwrap();
    fs::write(state.path().join("cluster.yaml"), format!("name: lab\n{}", faults::CLUSTER)).unwrap();
    for (path, _) in fixtures("history.") {
        let arguments = ["test", scenario.to_str().unwrap(), "--check", path.to_str().unwrap(), "--json"];
        let said = run(state.path(), &arguments);
        let report: Value = serde_json::from_str(&said.stdout).expect(&said.stderr);
        let findings = report["runs"][0]["findings"].as_array().unwrap();
        let verdicts = BTreeMap::from_iter(
            findings
                .iter()
                .map(|found| (found["check"].as_str().unwrap(), found["verdict"].as_str().unwrap())),
        );
        let mut expected = BTreeMap::from([("linearizable", "failed"), ("recovers_within", "passed")]);
        // After 0.3.0, a failure ends the schedule early, and a history has a record of the services.
        if !path.iter().any(|part| part == "46d31eb") {
            expected.extend([("run", "inconclusive"), ("restarts", "passed"), ("fail_on_exit", "passed")]);
        }
        assert_eq!(verdicts, expected, "{}", path.display());
    }
}

fn run(state: &Path, arguments: &[&str]) -> CommandOutput {
    decode_output(
        super::stead().arg("--state-dir").arg(state).args(arguments).stdin(Stdio::null()).output().unwrap(),
    )
}

/// Reads all files under a directory, except lock files.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(contents(&path));
        } else if !path.file_name().unwrap().to_string_lossy().contains("lock") {
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}

#[stead_test(host)]
fn a_cluster_of_a_newer_release_is_refused_and_not_changed() {
    let files = [
        ("cluster.json", "cluster.json"),
        ("identity.json", "pki/operator.json"),
        ("network-spec.json", "network/network.json"),
        ("node-machine.json", "nodes/node1/machine.json"),
        ("node-spec.json", "nodes/node1/spec/node.json"),
    ];
    for (newer, _) in files {
        for (key, value) in [("schema", 99), ("added_later", 1)] {
            let state = tempfile::tempdir().unwrap();
            // Do not use the cluster name from the fixtures, because another test's cluster has that name.
            let name = "newer";
            for (fixture, path) in files {
                let text = fixtures(fixture).remove(0).1.replace("released", name);
                let mut document: Value = serde_json::from_str(&text).unwrap();
                if fixture == newer {
                    document[key] = value.into();
                }
                let path = state.path().join("clusters").join(name).join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, document.to_string()).unwrap();
            }
            let before = contents(state.path());
            for command in [
                &["status", name][..],
                &["down", name],
                &["cluster", "scale", name, "1"],
                &["node", "stop", name, "node1"],
                &["node", "start", name, "node1"],
            ] {
                let said = run(state.path(), command);
                let context = format!("{command:?} with {key} in {newer}: {}", said.stderr);
                assert_eq!(said.code, 1, "{context}");
                assert!(
                    said.stderr.contains("upgrade Stead") && !said.stderr.contains("stead down"),
                    "{context}"
                );
                assert!(contents(state.path()) == before, "{context}");
            }
        }
    }
}
