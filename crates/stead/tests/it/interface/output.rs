//! Checks the JSON keys that commands print for a real Incus cluster, a Kubernetes cluster and a bare-metal cluster.

use super::scenario::Scenario;
use crate::{common::eventually, metal::Server};
use serde_json::Value;
use std::fs;
use stead_testkit::{image, stead_test};

const CLUSTER: &str = "released";

impl Scenario {
    fn fleet(&mut self, words: &str) {
        self.json(&format!("fleet {words} --json --cluster {CLUSTER}"));
    }

    fn save_state_fixtures(&self) {
        for (name, path) in [
            ("cluster.json", "cluster.json"),
            ("identity.json", "pki/operator.json"),
            ("network-spec.json", "network/network.json"),
            ("network-state.json", "network/state.json"),
            ("nat.json", "network/nat.json"),
            ("network-faults.json", "network/faults.json"),
            ("network-wires.json", "network/wires.json"),
            ("node-machine.json", "nodes/node1/machine.json"),
            ("node-state.json", "nodes/node1/state.json"),
            ("node-spec.json", "nodes/node1/spec/node.json"),
        ] {
            self.save_fixture_file(name, &format!("clusters/{CLUSTER}/{path}"));
        }
        self.save_manifest("image-manifest.json", "incus-node");
        for entry in fs::read_dir(self.world.state.join("fleet")).unwrap().flatten() {
            let file = entry.file_name().into_string().unwrap();
            if let Some((_, kind @ ("journal" | "members"))) = file.split_once('.') {
                self.save_fixture_file(&format!("fleet-{kind}.json"), &format!("fleet/{file}"));
            }
        }
        self.save_fixture_file("remote.json", "fleet/remotes/lab.json");
        for name in ["request", "machine", "access"] {
            self.save_fixture_file(
                &format!("standalone-{name}.json"),
                &format!("machines/single/{name}.json"),
            );
        }
        self.save_fixture_file("backup-manifest.json", "backup/manifest.json");
        self.save_fixture("bootstrap.json", &self.on_node("cat /var/lib/incus/stead-bootstrap.json").stdout);
        self.save_fixture("snapshot.json", &self.ok(&format!("fleet snapshot --cluster {CLUSTER}")));
        self.save_fixture("plan.json", &self.ok(&format!("fleet plan --json --cluster {CLUSTER}")));
        self.save_fixture(
            "channel.json",
            &self.on_node("incus config get user.stead.channel.tiny/stable").stdout,
        );
    }

    /// Registers the cluster as the remote `lab`, through its published port.
    fn trust(&self) {
        let token = self.on_node("incus config trust add stead --quiet").stdout;
        fs::write(self.world.state.join("token"), token).unwrap();
        let network = self.world.state.join(format!("clusters/{CLUSTER}/network/state.json"));
        let network: Value = serde_json::from_slice(&fs::read(network).unwrap()).unwrap();
        self.ok(&format!(
            "fleet trust lab --token token --address {}",
            network["listening"][0].as_str().unwrap()
        ));
    }

    /// Creates two stopped containers on node1, which a rebalance will spread out.
    fn create_instances(&self) {
        let files = image::tiny(&self.world.state, "released").unwrap();
        let names = [&files.metadata, &files.rootfs].map(|path| path.file_name().unwrap().to_str().unwrap());
        for (path, name) in [&files.metadata, &files.rootfs].into_iter().zip(names) {
            self.ok(&format!("node cp {} {CLUSTER}/node1:/root/{name}", path.display()));
        }
        let import = format!("incus image import /root/{} /root/{} --alias tiny", names[0], names[1]);
        assert_eq!(self.on_node(&import).code, 0);
        for name in ["web1", "web2"] {
            let settings = "-c user.stead.group=web -c limits.memory=64MiB -c limits.cpu=1";
            assert_eq!(self.on_node(&format!("incus init tiny {name} --target node1 {settings}")).code, 0);
        }
    }
}

#[stead_test(engine, programs("busybox"))]
fn json_keys_of_incus() {
    crate::common::network::isolate(CLUSTER);
    let machine = "{backend: namespace, disks: [{name: data, size: 1GiB, role: data}]}";
    let networks = "[{name: lan, ipv4: 10.163.0.0/24, nat: true}]";
    let file = format!("image: incus-node\nnodes: 2\nmachine: {machine}\nnetworks: {networks}\n");
    let mut run = Scenario::new(&["base", "incus-node", "debian-12"], CLUSTER, &file);

    run.json("image show incus-node --json");
    run.json("image show debian-12 --json");
    run.json("up cluster.yaml --dry-run --json");
    run.json("net graph cluster.yaml --json");
    run.json("up cluster.yaml --json");
    run.json(&format!("cluster scale {CLUSTER} 2 --json"));
    run.json("ls --json");
    run.json(&format!("status {CLUSTER} --json"));
    run.json(&format!("net status {CLUSTER} --json"));
    run.create_instances();
    run.json(&format!("fleet snapshot --cluster {CLUSTER}"));
    run.json(&format!("cluster inventory --list {CLUSTER}"));
    for command in [
        "plan",
        "place db1 -c limits.memory=64MiB",
        "rebalance",
        "health",
        "status",
        "sysctl plan",
        "channel set tiny/stable tiny",
        "channel status",
        "upgrade --run true --dry-run",
        "upgrade-engine --run true --dry-run",
        "backup --to backup",
        "evacuate node2 --dry-run",
        "evacuate node2",
    ] {
        run.fleet(command);
    }
    run.save_fixture("evacuation.json", &run.on_node("incus cluster get node2 user.stead.evacuation").stdout);
    run.fleet("restore node2");
    run.trust();
    run.json("fleet remotes --json");
    run.run("machine run base --detach --name single --backend namespace --nic none");
    run.json("machine ls --json");
    run.json("machine inspect single");
    run.json(&format!("net trace {CLUSTER} node1 node2 --json"));
    run.ok(&format!("net fault {CLUSTER} node2:lan --delay 1ms"));
    run.json(&format!("net status {CLUSTER} --json"));
    if run.is_recording() {
        run.save_state_fixtures();
    }
    run.ok(&format!("net heal {CLUSTER}"));
    run.json(&format!("snapshot create {CLUSTER} first --no-restart --json"));
    run.save_fixture_file("cluster-snapshot.json", "clusters/.snapshots/first/snapshot.json");
    run.json("snapshot ls --json");
    run.json(&format!("snapshot restore {CLUSTER} first --dry-run --json"));
    run.ok(&format!("down {CLUSTER}"));
    run.finish("incus");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn json_keys_of_kubernetes() {
    let file = "image: kubernetes-node\nnodes: 1\nmachine: {backend: namespace}\n\
                networks: [{name: lan, ipv4: 10.163.1.0/24, nat: false}]\n";
    let mut run = Scenario::new(&["kubernetes-node"], "released-kube", file);
    run.json("image show kubernetes-node --json");
    run.json("up cluster.yaml --dry-run --json");
    run.json("up cluster.yaml --json");
    run.json("status released-kube --json");
    for (name, path) in [
        ("cluster.kubernetes.json", "cluster.json"),
        ("node-machine.kubernetes.json", "nodes/node1/machine.json"),
        ("node-spec.kubernetes.json", "nodes/node1/spec/node.json"),
    ] {
        run.save_fixture_file(name, &format!("clusters/released-kube/{path}"));
    }
    run.save_manifest("image-manifest.kubernetes.json", "kubernetes-node");
    run.save_fixture("membership.json", &run.on_node("cat /var/lib/kubernetes/stead.json").stdout);
    run.ok("down released-kube");
    run.finish("kubernetes");
}

#[stead_test(host)]
fn json_keys_of_bare_metal() {
    let file = "image: base\nengine: none\nnodes: [{name: one, mac: '52:54:00:00:00:01'}]\n";
    let mut run = Scenario::new(&["base"], "released-rack", file);
    let server = Server::start(&run.world, run.command("cluster serve cluster.yaml --listen 127.0.0.1:0"));
    let served = run.world.state.join("metal/clusters/released-rack/served.json");
    eventually("the server has loaded the cluster", || served.exists());
    drop(server);
    run.json("ls --json");
    for (name, path) in [
        ("cluster.metal.json", "cluster.json"),
        ("node-spec.metal.json", "nodes/one/spec/node.json"),
        ("metal-boot.json", "nodes/one/boot.json"),
        ("metal-served.json", "served.json"),
    ] {
        run.save_fixture_file(name, &format!("metal/clusters/released-rack/{path}"));
    }
    run.finish("metal");
}
