//! Tests of the engines on a VLAN of a bond. The nodes are VMs, because the host's kernel may support neither.

use crate::{
    common::{
        World,
        slow_clock::{SLOW_COMPONENTS, slow_down_vms},
    },
    kubernetes::{
        client::Kube,
        labs::{connect, pod_on},
    },
};
use serde_json::json;
use std::fs;
use stead_testkit::{
    stead_test,
    wait::{EMULATED, within},
};

/// Takes down the link that node2's bond uses, and waits until the bond has changed to the other one.
fn fail_over(w: &World, lab: &str) {
    let active =
        || w.exec(lab, "node2", &["cat", "/sys/class/net/bond0/bonding/active_slave"]).trim().to_owned();
    let before = active();
    let network = if before == "eth1" { "left" } else { "right" };
    w.ok(&["fault", lab, "--link", &format!("node2:{network}"), "--down"]);
    within(EMULATED, "the bond uses its other link", || ![before.as_str(), ""].contains(&active().as_str()));
}

#[stead_test(vm, uses(Kubernetes), inputs("image-kubernetes-metal"), alone, long)]
fn kubernetes_on_a_bonded_vlan_survives_the_loss_of_a_link() {
    const LAB: &str = "bonded";
    let w = World::new(&["kubernetes-metal"]);
    slow_down_vms(&w);
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/labs/kubernetes");
    let text = fs::read_to_string(format!("{examples}/bonded.yaml"))
        .unwrap()
        .replace("cpus: 2", "cpus: 1, kernel_arguments: [norandmaps]")
        .replace("\nkubernetes:", &format!("\nkubernetes:{SLOW_COMPONENTS}"))
        .replace("manifests/", &format!("{examples}/manifests/"));
    w.ok(&["up", &w.file(LAB, &text)]);
    w.ok(&["cluster", "wait", LAB, "--timeout", "10min"]);
    let kube = Kube::new(&w, LAB);
    assert!(w.exec(LAB, "node2", &["readlink", "/sys/class/net/eth1/device/driver"]).ends_with("/e1000e\n"));
    let addresses = kube.json(&["get", "node", "node2"])["status"]["addresses"].to_string();
    assert!(addresses.contains("10.35.4.3") && addresses.contains("fd35:0:0:4::3"), "{addresses}");

    let (pod, mut addresses) = pod_on(&kube, "node2");
    let add = r#"sandbox=$(crictl --timeout 60s pods --name "$0" -q)
        pid=$(crictl --timeout 60s inspectp -o go-template --template '{{.info.pid}}' "$sandbox")
        vlan=$(ip -o address show to 10.35.5.0/24 | cut -d ' ' -f 2)
        echo '{"cniVersion": "1.0.0", "name": "storage", "type": "macvlan", "master": "'$vlan'", "ipam": {"type": "static",
               "addresses": [{"address": "10.35.5.77/24"}, {"address": "fd35:0:0:5::77/64"}]}}' |
          CNI_COMMAND=ADD CNI_CONTAINERID=$sandbox CNI_NETNS=/proc/$pid/ns/net CNI_IFNAME=net1 CNI_PATH=/opt/cni/bin \
          /opt/cni/bin/macvlan"#;
    w.exec(LAB, "node2", &["sh", "-ec", add, &pod]);
    addresses.extend(["10.35.5.77", "fd35:0:0:5::77"].map(str::to_owned));
    assert_eq!(addresses.len(), 4);
    let await_pod = || {
        for address in &addresses {
            let to = std::net::SocketAddr::new(address.parse().unwrap(), 8080).to_string();
            within(EMULATED, &format!("{to} answers"), || {
                connect(&w, LAB, &["node1", &to, "--connections", "4"])["failures"] == json!({})
            });
        }
    };
    await_pod();
    fail_over(&w, LAB);
    await_pod();
    within(EMULATED, "the API server reaches the kubelet", || kube.run(&["logs", &pod]).code == 0);
    w.down(LAB);
}

#[stead_test(vm, programs("incus"), alone, long)]
fn incus_on_a_bonded_vlan_survives_the_loss_of_a_link() {
    const LAB: &str = "t-bonded";
    let w = World::new(&["incus-node"]);
    let file = format!(
        "name: {LAB}\nimage: incus-node\nnodes: 2\nmachine: {{backend: qemu, cpus: 1, memory: 1GiB}}\n\
         addresses: ['10.36.{{net}}.{{index}}/24']\nnetworks: [{{name: lan}}, {{name: left}}, {{name: right}}, \
         {{name: both, over: [left, right]}}, {{name: cluster, over: both, vlan: 10, engine: true}}]\n"
    );
    w.ok(&["up", &w.file(LAB, &file)]);
    let members = w.client(LAB, &["cluster", "list", "--format", "csv"]).unwrap().stdout;
    assert_eq!(members.matches("https://10.36.4.").count(), 2, "{members}");
    fail_over(&w, LAB);
    within(EMULATED, "node2 writes to the database", || {
        w.stead(&["exec", "-T", LAB, "node2", "--", "incus", "profile", "set", "default", "user.link=other"])
            .code
            == 0
    });
    assert_eq!(w.exec(LAB, "node1", &["incus", "profile", "get", "default", "user.link"]).trim(), "other");
    w.down(LAB);
}
