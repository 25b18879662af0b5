//! Tries the chart's NetworkPolicy on a cluster that enforces it, with small pods that have the members' labels and ports.

use super::{CHART, IMAGE, Kube, RELEASE};
use crate::common::{World, decode_output, eventually, helm};
use serde_json::{Value, json};
use std::process::Command;
use stead_core::text;
use stead_pod::file::LAN_PORT;
use stead_testkit::stead_test;

const CLUSTER: &str = "t-chartpolicy";

fn render(template: &str) -> Value {
    let mut command = Command::new(helm());
    command.args(["template", RELEASE, CHART, "--set", "mode=emulate-tap", "--show-only", template]);
    let output = decode_output(command.env_clear().env("HOME", "/nonexistent").output().unwrap());
    text::from_yaml(template, &output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"))
}

#[stead_test(engine, uses(Kubernetes), inputs("helm"), long)]
fn only_members_reach_the_lan_and_the_agent() {
    let w = World::new(&[IMAGE]);
    w.ok(&["create", CLUSTER, "--engine", "kubernetes", "--nodes", "1", "--no-internet"]);
    let kube = Kube::new(&w, CLUSTER);
    let member = &render("templates/statefulset.yaml")["spec"]["template"];
    let pod = |name: &str, labels: &Value| {
        let listen = "for port in 8080 8443 8484 8485; do busybox httpd -p $port -h /etc; done; sleep 900";
        let container = json!({
            "name": "c", "image": "localhost/toolbox:1", "command": ["sh", "-c", listen],
            "ports": member["spec"]["containers"][0]["ports"],
        });
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": labels },
            "spec": { "terminationGracePeriodSeconds": 0, "containers": [container] },
        })
    };
    let labels = &member["metadata"]["labels"];
    let items = [
        render("templates/policies.yaml"),
        pod("target", labels),
        pod("peer", labels),
        pod("other", &json!({})),
    ];
    let list = w.file("objects", &json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string());
    eventually("the objects are created", || kube.run(&["apply", "-f", &list]).code == 0);
    kube.ok(&["wait", "--for=condition=Ready", "pod", "--all", "--timeout=3m"]);
    let address = kube.ok(&["get", "pod", "target", "--output", "jsonpath={.status.podIP}"]);

    let in_pod = |pod: &str, script: &str| kube.run(&["exec", pod, "--", "sh", "-c", script]);
    let connects = |pod: &str| {
        [8080, 8443, 8484, LAN_PORT]
            .map(|port| in_pod(pod, &format!("wget -T 2 -qO- {address}:{port}/hosts")).code == 0)
    };
    // Nothing listens for UDP, so the target's kernel counts each datagram that arrives.
    let arrived = || in_pod("target", "busybox awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp").stdout;
    let sends_vxlan = |pod: &str| {
        let before = arrived();
        in_pod(pod, &format!("busybox timeout 2 busybox nslookup name {address}:{LAN_PORT}"));
        arrived() != before
    };
    eventually("a member reaches every port", || connects("peer") == [true; 4] && sends_vxlan("peer"));
    assert_eq!((connects("other"), sends_vxlan("other")), ([true, true, false, false], false));
    w.down(CLUSTER);
}
