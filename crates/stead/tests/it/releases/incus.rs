//! Each release creates an Incus cluster, and the current build then operates and upgrades it while it is running.

use super::{CONTENT, Upgrade, assert_current_agents, succeed};
use crate::common::{World, eventually};
use serde_json::Value;
use std::{fs, process::Command};
use stead_testkit::{parts::Parts, released, skip::require_programs, stead_test};

#[stead_test(engine, long, inputs("releases"))]
fn a_cluster_with_data_disks_is_upgraded() {
    let yaml = "image: incus-node\nnodes: 2\noverlays: [overlay]\n\
                machine: {backend: namespace, disks: [{name: data, size: 4GiB, role: data}]}\n\
                networks: [{name: lan, ipv4: 10.88.0.0/24, nat: false}, {name: back, ipv4: 10.89.0.0/24, nat: false, dhcp: false}]\n";
    for_each_release("data", yaml, |cluster, parts| {
        parts.run(&cluster.part("an unchanged file"), || cluster.unchanged_up());
        parts.run(&cluster.part("commands work"), || cluster.commands());
        parts.run(&cluster.part("scale with the old image"), || cluster.scale());
        parts.run(&cluster.part("reboot"), || cluster.reboot());
        parts.run(&cluster.part("rolling up"), || cluster.rolling_up());
    });
}

#[stead_test(engine, long, inputs("releases"))]
fn a_stopped_cluster_starts_with_its_old_image() {
    let yaml = "image: incus-node\nnodes: 2\n\
                machine: {backend: namespace, disks: [{name: data, size: 4GiB, role: data}]}\n\
                networks: [{name: lan, ipv4: 10.88.0.0/24, nat: false}]\n";
    for_each_release("stopped", yaml, |cluster, parts| {
        parts.run(&cluster.part("up after down --keep-disks"), || {
            cluster.upgrade.old(&["down", &cluster.name, "--keep-disks"]);
            let saved = cluster.world.state.join("saved.stead");
            if !cluster.upgrade.is_before_0_3 {
                cluster.upgrade.old(&["cluster", "save", &cluster.name, saved.to_str().unwrap()]);
            }
            cluster.world.ok(&["up", &cluster.file]);
            assert_current_agents(&cluster.world, &cluster.name);
            cluster.assert_healthy();
            if saved.exists() {
                cluster.world.ok(&["down", &cluster.name]);
                cluster.world.ok(&["up", "--from", saved.to_str().unwrap()]);
                assert_current_agents(&cluster.world, &cluster.name);
                cluster.assert_healthy();
            }
        });
    });
}

#[stead_test(engine, long, inputs("releases"))]
fn the_demo_cluster_is_upgraded() {
    let demo = include_str!("../../../../../examples/demo.yaml").replace("\nname: demo\n", "\n");
    for_each_release("demo", &demo, |cluster, parts| {
        parts.run(&cluster.part("an unchanged file"), || cluster.unchanged_up());
        parts.run(&cluster.part("commands work"), || cluster.commands());
        parts.run(&cluster.part("rolling up"), || cluster.rolling_up());
    });
}

/// For each release, starts a cluster from `yaml` (which has no `name`) and runs `check` on it.
fn for_each_release(shape: &str, yaml: &str, check: impl Fn(&OldCluster, &mut Parts)) {
    require_programs(&["incus"]);
    let mut parts = Parts::new();
    for commit in released::commits() {
        let world = World::new(&["incus-node", "debian-12"]);
        let cluster = OldCluster::start(world, &commit, format!("rel-{shape}-{commit}"), yaml);
        check(&cluster, &mut parts);
        if parts.any_failed() {
            cluster.world.dump_diagnostics(&cluster.name);
        }
        cluster.world.down(&cluster.name);
    }
    parts.end();
}

/// A cluster started by an earlier release, with the instance `c1` on `node2`.
struct OldCluster {
    world: World,
    upgrade: Upgrade,
    name: String,
    file: String,
}

impl OldCluster {
    fn start(world: World, commit: &str, name: String, yaml: &str) -> Self {
        let shown: Value =
            serde_json::from_str(&world.ok(&["image", "show", "debian-12", "--json"])).unwrap();
        let path = |key: &str| fs::canonicalize(shown["paths"][key].as_str().unwrap()).unwrap();
        let (metadata, rootfs) = (path("metadata"), path("rootfs"));

        let upgrade = Upgrade::prepare(&world, commit, "incus-node");
        fs::create_dir_all(world.state.join("overlay/etc")).unwrap();
        fs::write(world.state.join("overlay/etc/motd"), "from the overlay\n").unwrap();
        let file = world.file(&name, &format!("name: {name}\n{yaml}"));
        let cluster = Self { world, upgrade, name, file };

        cluster.upgrade.old(&["up", &cluster.file]);
        let export = cluster.upgrade.old(&["env", &cluster.name]);
        let config = export.trim().strip_prefix("export INCUS_CONF=").unwrap().trim_matches('\'');
        let incus = |args: &[&str]| succeed(Command::new("incus").args(args).env("INCUS_CONF", config));
        incus(&[
            "image",
            "import",
            metadata.to_str().unwrap(),
            rootfs.to_str().unwrap(),
            "--alias",
            "debian",
        ]);
        incus(&["launch", "debian", "c1", "--target", "node2"]);
        incus(&["exec", "c1", "--", "sh", "-c", "printf %s \"$0\" >/root/file && sync", CONTENT]);
        eventually("the instance has a lease", || cluster.leases().contains(" c1 "));
        cluster
    }

    fn part(&self, what: &str) -> String {
        format!("{}: {what}", self.name)
    }

    fn network_file(&self, name: &str) -> String {
        let path = self.world.state.join("clusters").join(&self.name).join("network").join(name);
        fs::read_to_string(path).unwrap_or_default()
    }

    fn leases(&self) -> String {
        self.network_file("leases")
    }

    fn boot_ids(&self) -> Vec<String> {
        super::boot_ids(&self.world, &self.name)
    }

    /// Asserts that all members are online, and that the instance is running and has its file.
    #[track_caller]
    fn assert_healthy(&self) {
        eventually("all members are online and the instance is running", || {
            let status = self.world.status(&self.name);
            status["nodes"].as_array().unwrap().iter().all(|node| node["engine"]["state"] == "online")
                && status["instances"][0]["state"] == "Running"
        });
        // The engine rejects commands until it has started all its instances.
        let client = |args: &[&str]| self.world.client(&self.name, args).unwrap();
        eventually("the engine runs commands", || client(&["exec", "c1", "--", "true"]).code == 0);
        let read = client(&["exec", "c1", "--", "cat", "/root/file"]);
        assert_eq!(read.stdout, CONTENT, "{}", read.stderr);
    }

    fn commands(&self) {
        let (world, name) = (&self.world, self.name.as_str());
        self.assert_healthy();
        assert_eq!(world.exec(name, "node2", &["hostname"]), "node2\n");
        assert!(world.ok(&["logs", name, "node2"]).contains("agent listening"));
        let back = world.state.join("copied");
        world.ok(&["node", "cp", &self.file, &format!("{name}/node1:/root/copied")]);
        world.ok(&["node", "cp", &format!("{name}/node1:/root/copied"), back.to_str().unwrap()]);
        assert_eq!(fs::read(back).unwrap(), fs::read(&self.file).unwrap());
        let snapshot = world.ok(&["fleet", "snapshot", "--cluster", name]);
        assert!(snapshot.contains("\"c1\""), "{snapshot}");
    }

    fn unchanged_up(&self) {
        let network = || serde_json::from_str::<Value>(&self.network_file("state.json")).unwrap();
        let old = network();
        self.upgrade.take_over(&self.world, &self.name, &self.file);
        let new = network();
        let is_outdated = old["supervisor_version"] != stead_network::SUPERVISOR_VERSION;
        assert_eq!(new["supervisor_pid"] != old["supervisor_pid"], is_outdated, "{old} became {new}");
        assert_eq!(new["listening"], old["listening"]);
        assert!(self.leases().contains(" c1 "), "{}", self.leases());
        self.assert_healthy();
    }

    /// Adds a member, moves the instance to it, and removes the member again.
    fn scale(&self) {
        let (world, name) = (&self.world, self.name.as_str());
        world.ok(&["cluster", "scale", name, "3"]);
        for args in [&["stop", "--force", "c1"][..], &["move", "c1", "--target", "node3"], &["start", "c1"]] {
            let said = world.client(name, args).unwrap();
            assert!(said.code == 0, "incus {args:?}: {}", said.stderr);
        }
        world.ok(&["cluster", "scale", name, "2"]);
        assert_eq!(self.boot_ids().len(), 2);
        self.assert_healthy();
    }

    fn reboot(&self) {
        let before = self.boot_ids();
        self.world.ok(&["node", "reboot", &self.name, "node2"]);
        self.assert_healthy();
        assert_ne!(self.boot_ids()[1], before[1]);
    }

    fn rolling_up(&self) {
        self.upgrade.replace_image(&self.world, &self.name, &self.file);
        self.assert_healthy();
    }
}
