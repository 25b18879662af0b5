//! Tests `kubernetes.cni_plugins`.

use super::{IMAGE, client::Kube, versions::expect};
use crate::common::World;
use std::{fs, os::unix::fs::PermissionsExt};
use stead_testkit::stead_test;

/// Replaces the plugin that the built-in pod network takes its addresses from.
const IPAM: &str = r#"#!/bin/sh
echo NUMBER >/run/used-build
[ "$CNI_COMMAND" = ADD ] || exit 0
n=10
until mkdir /run/address-$n 2>/dev/null; do n=$((n + 1)); done
echo '{"cniVersion": "1.0.0", "ips": [{"address": "10.244.0.'$n'/24", "gateway": "10.244.0.1"}], "routes": [{"dst": "0.0.0.0/0"}]}'
"#;

#[stead_test(engine, uses(Kubernetes), long)]
fn a_rebuilt_plugin_is_replaced_without_a_restart() {
    const LAB: &str = "t-plugins";
    let w = World::new(&[IMAGE]);
    let build = |number: u32| {
        let plugin = w.state.join("cni/host-local");
        let script = IPAM.replace("NUMBER", &number.to_string());
        fs::create_dir_all(plugin.parent().unwrap()).unwrap();
        fs::write(&plugin, script).unwrap();
        fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
    };
    let file = w.file(
        LAB,
        &format!("name: {LAB}\nimage: {IMAGE}\nnodes: 1\nmachine: {{backend: namespace}}\nkubernetes: {{ip_families: [ipv4], cni_plugins: [cni]}}\n"),
    );
    expect(w.stead(&["up", &file]), 2, "kubernetes.cni_plugins[0]");
    build(1);
    w.ok(&["up", &file]);
    let kube = Kube::new(&w, LAB);
    let used_by = |pod: &str| {
        kube.ok(&["run", pod, "--image=localhost/toolbox:1"]);
        kube.ok(&["wait", "pod", pod, "--for=condition=Ready", "--timeout=120s"]);
        w.exec(LAB, "node1", &["cat", "/run/used-build"])
    };
    let boot = || w.status(LAB)["nodes"][0]["agent"]["boot_id"].take();
    let first_boot = boot();
    assert_eq!(used_by("first"), "1\n");
    build(2);
    assert!(w.ok(&["up", &file, "--dry-run"]).contains("node1: replace cni.host-local"));
    w.ok(&["up", &file]);
    assert_eq!((used_by("second").as_str(), boot()), ("2\n", first_boot));
    assert!(w.ok(&["up", &file]).contains("nothing to do"));
    w.ok(&["node", "reboot", LAB, "node1"]);
    w.ok(&["cluster", "wait", LAB]);
    assert_eq!(used_by("third"), "2\n");
    w.down(LAB);
}
