//! Checks that `up` renews the certificate of a running node.

use crate::common::World;
use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};
use stead_agent::pki::ClusterCa;
use stead_spec::NodeSpec;
use stead_testkit::stead_test;

/// Gives a node's spec a certificate that expires in a month. `dir` is the cluster's directory.
pub fn age_certificate(dir: &Path, node: &str) {
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let file = format!("nodes/{node}/spec/node.json");
    let mut spec = NodeSpec::from_json(&file, &read(&file)).unwrap();
    let ca = ClusterCa::from_pem(&spec.cluster, &read("pki/ca.pem"), &read("pki/ca.key")).unwrap();
    let issued = SystemTime::now() - Duration::from_secs(700 * 86_400);
    let old = ca.issue_node(&spec.name, &[], issued.into()).unwrap();
    spec.agent = spec.agent.map(|agent| old.into_agent_spec(agent.listen));
    fs::write(dir.join(file), serde_json::to_string(&spec).unwrap()).unwrap();
}

#[stead_test(host)]
fn a_certificate_is_renewed_without_a_reboot() {
    const NAME: &str = "t-renew";
    let w = World::new(&["base"]);
    w.ok(&[
        "up",
        &w.file(NAME, &format!("name: {NAME}\nimage: base\nnodes: 1\nmachine: {{backend: namespace}}\n")),
    ]);
    w.ok(&["node", "stop", NAME, "node1"]);

    age_certificate(&w.state.join("clusters").join(NAME), "node1");
    w.ok(&["node", "start", NAME, "node1"]);

    let agent = || w.status(NAME)["nodes"][0]["agent"].clone();
    let warns = || w.ok(&["status", NAME]).contains("certificate expires in");
    let before = agent();
    assert!(warns());
    assert!(w.ok(&["up", NAME, "--dry-run"]).contains("node1: renew its certificate"));
    w.ok(&["up", NAME]);
    let after = agent();
    assert!(!warns() && after["boot_id"] == before["boot_id"], "{after:#}");
    assert!(after["certificate"]["expires_s"].as_u64() > before["certificate"]["expires_s"].as_u64());
    assert!(w.ok(&["up", NAME]).contains("nothing to do"));
    w.ok(&["node", "reboot", NAME, "node1"]);
    assert_eq!(agent()["certificate"], after["certificate"]);
    w.down(NAME);
}
