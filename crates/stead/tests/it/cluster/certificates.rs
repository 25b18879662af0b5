//! Checks that `up` renews the certificate of a running node.

use crate::common::World;
use serde_json::Value;
use std::{
    fs,
    time::{Duration, SystemTime},
};
use stead_agent::pki::ClusterCa;
use stead_testkit::stead_test;

#[stead_test(host)]
fn a_certificate_is_renewed_without_a_reboot() {
    const NAME: &str = "t-renew";
    let w = World::new(&["base"]);
    w.ok(&[
        "up",
        &w.file(NAME, &format!("name: {NAME}\nimage: base\nnodes: 1\nmachine: {{backend: namespace}}\n")),
    ]);
    w.ok(&["node", "stop", NAME, "node1"]);

    let dir = w.state.join("clusters").join(NAME);
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
    let ca = ClusterCa::from_pem(&NAME.parse().unwrap(), &read("pki/ca.pem"), &read("pki/ca.key")).unwrap();
    let issued = SystemTime::now() - Duration::from_secs(700 * 86_400);
    let old = ca.issue_node(&"node1".parse().unwrap(), &[], issued.into()).unwrap();
    let mut spec: Value = serde_json::from_str(&read("nodes/node1/spec/node.json")).unwrap();
    spec["agent"]["certificate_pem"] = old.certificate_pem.into();
    spec["agent"]["key_pem"] = old.key_pem.into();
    fs::write(dir.join("nodes/node1/spec/node.json"), spec.to_string()).unwrap();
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
