//! Checks the JSON keys that commands print for a real Incus cluster. Each line is `COMMAND: PATH TYPE`.
//!
//! When a release is being recorded, the same run also saves its state files as fixtures.

use crate::common::{CommandOutput, World, decode_output};
use serde_json::Value;
use std::{collections::BTreeSet, fs, process::Stdio};
use stead_testkit::{
    image,
    released::{Recording, assert_only_grows},
    stead_test,
};

const CLUSTER: &str = "released";

/// Keys whose content depends on the host, the distribution's packages or timing.
const VARYING: &[&str] = &["packages", "warnings", "findings", "notes", "problems", "hint"];

fn add_paths(path: &str, value: &Value, all: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_paths(&format!("{path}[]"), item, all));
            "array"
        }
        Value::Object(object) => {
            for (key, value) in object.iter().filter(|(key, _)| !VARYING.contains(&key.as_str())) {
                add_paths(&format!("{path}.{key}"), value, all);
            }
            "object"
        }
    };
    all.insert(format!("{path} {kind}"));
}

struct Scenario {
    world: World,
    recording: Option<Recording>,
    paths: BTreeSet<String>,
}

impl Scenario {
    /// Runs a space-separated command line in the state directory.
    fn run(&self, words: &str) -> CommandOutput {
        let mut command = super::stead();
        command.arg("--state-dir").arg(&self.world.state).args(words.split(' '));
        let said =
            decode_output(command.current_dir(&self.world.state).stdin(Stdio::null()).output().unwrap());
        println!("$ stead {words}: exit {}\n{}", said.code, said.stderr);
        said
    }

    #[track_caller]
    fn ok(&self, words: &str) -> String {
        let said = self.run(words);
        assert_eq!(said.code, 0, "stead {words}");
        said.stdout
    }

    /// Records the keys of all JSON that a command prints. If a release does not have the command, no keys are
    /// recorded.
    fn json(&mut self, words: &str) {
        let said = self.run(words);
        let command = words.replace(&format!(" --cluster {CLUSTER}"), "").replace(" --json", "");
        for value in serde_json::Deserializer::from_str(&said.stdout).into_iter().map_while(Result::ok) {
            add_paths(&format!("{command}: "), &value, &mut self.paths);
        }
    }

    fn fleet(&mut self, words: &str) {
        self.json(&format!("fleet {words} --json --cluster {CLUSTER}"));
    }

    fn on_node(&self, command: &str) -> CommandOutput {
        self.run(&format!("exec -T {CLUSTER} node1 -- {command}"))
    }

    /// Saves a state file as a fixture, with default paths and without keys or certificates.
    fn save_fixture(&self, name: &str, text: &str) {
        let Some(recording) = self.recording.as_ref().filter(|_| !text.trim().is_empty()) else { return };
        let store = fs::canonicalize(self.world.state.join("images")).unwrap();
        let text = text.replace(store.to_str().unwrap(), "/var/lib/stead/images");
        let text = text.replace(self.world.state.to_str().unwrap(), "/var/lib/stead");
        let text = text.replace(recording.checkout.join("build").to_str().unwrap(), "/usr/bin");
        let strings = text.split('"').map(|part| if part.starts_with("-----BEGIN") { "PEM" } else { part });
        recording.write(&format!("state/{name}"), &strings.collect::<Vec<_>>().join("\""));
    }

    fn save_fixture_file(&self, name: &str, path: &str) {
        self.save_fixture(name, &fs::read_to_string(self.world.state.join(path)).unwrap_or_default());
    }

    fn save_state_fixtures(&self) {
        for (name, path) in [
            ("cluster.json", "cluster.json"),
            ("identity.json", "pki/operator.json"),
            ("network-spec.json", "network/network.json"),
            ("network-state.json", "network/state.json"),
            ("nat.json", "network/nat.json"),
            ("node-machine.json", "nodes/node1/machine.json"),
            ("node-state.json", "nodes/node1/state.json"),
            ("node-spec.json", "nodes/node1/spec/node.json"),
        ] {
            self.save_fixture_file(name, &format!("clusters/{CLUSTER}/{path}"));
        }
        let digest = fs::read_to_string(self.world.state.join("images/images/incus-node")).unwrap();
        self.save_fixture_file(
            "image-manifest.json",
            &format!("images/blobs/{}", digest.trim().replace(':', "/")),
        );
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
            self.ok(&format!("cp {} {CLUSTER}/node1:/root/{name}", path.display()));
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
fn json_keys_only_grow() {
    let world = World::new(&["base", "incus-node", "debian-12"]);
    let machine = "{backend: namespace, disks: [{name: data, size: 1GiB, role: data}]}";
    let networks = "[{name: lan, ipv4: 10.163.0.0/24, nat: true}]";
    let file =
        format!("name: {CLUSTER}\nimage: incus-node\nnodes: 2\nmachine: {machine}\nnetworks: {networks}\n");
    world.file("cluster", &file);
    let mut run = Scenario { world, recording: Recording::requested(), paths: BTreeSet::new() };

    run.json("image show incus-node --json");
    run.json("image show debian-12 --json");
    run.json("up cluster.yaml --dry-run --json");
    run.json("graph cluster.yaml --json");
    run.json("up cluster.yaml --json");
    run.json(&format!("scale {CLUSTER} 2 --json"));
    run.json("ls --json");
    run.json(&format!("status {CLUSTER} --json"));
    run.json(&format!("net status {CLUSTER} --json"));
    run.create_instances();
    run.json(&format!("fleet snapshot --cluster {CLUSTER}"));
    run.json(&format!("inventory --list {CLUSTER}"));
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
    if run.recording.is_some() {
        run.save_state_fixtures();
    }
    run.ok(&format!("down {CLUSTER}"));
    assert_only_grows("json-keys", &run.paths);
}
