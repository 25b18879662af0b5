//! Sets up a frontend and two hosts with unclustered engines, as the guide describes. The nodes have no outside route.

use super::{TIMEOUT, guide_block};
use crate::{
    common::World,
    one::{
        disks::build_recipe,
        host::{Host, image},
        migration::NAMES,
    },
};
use serde_json::{Value, json};
use std::{fs, path::Path};
use stead_testkit::{binaries, wait::within};

pub const CLUSTER: &str = "one-frontend";
const SUDOERS: &str = include_str!("../../../../../../packaging/opennebula/sudoers");

/// A system datastore and its image datastore.
#[derive(Clone, Copy)]
pub enum Storage {
    /// OpenNebula's default, which copies disks over SSH.
    Local,
    Shared,
}

impl Storage {
    pub fn system_datastore(self) -> &'static str {
        match self {
            Self::Local => "system",
            Self::Shared => "shared-system",
        }
    }

    /// Returns the name of the busybox image.
    pub fn image(self) -> &'static str {
        match self {
            Self::Local => "local-busybox",
            Self::Shared => "shared-busybox",
        }
    }
}

pub struct Cloud<'w> {
    pub frontend: Host<'w>,
    pub hosts: [Host<'w>; 2],
}

impl<'w> Cloud<'w> {
    /// `installed` has the frontend's files, and `shared` is an empty directory for the shared datastores.
    pub fn start(world: &'w World, installed: &Path, shared: &Path) -> Self {
        start_nodes(world, installed, shared);
        let node = |node| Host { world, cluster: CLUSTER, node, driver: "incus", local: false };
        let cloud = Self { frontend: node("frontend"), hosts: NAMES.map(node) };
        cloud.start_frontend();
        cloud.sh(include_str!("objects.sh"));
        for host in &cloud.hosts {
            cloud.add_host(host);
        }
        for name in NAMES {
            cloud.await_status("onehost", name, "on");
        }
        let busybox = image(world);
        cloud.add_image("default", Storage::Local.image(), &busybox);
        cloud.add_image("shared-images", Storage::Shared.image(), &busybox);
        cloud
    }

    fn start_frontend(&self) {
        let frontend = &self.frontend;
        assert_eq!(frontend.ok(&["sh", "-c", "ip route show default; ip -6 route show default"]), "");
        frontend.ok(&["sh", "-c", include_str!("node.sh")]);
        self.sh("stead one install --remotes /var/lib/one/remotes --program /usr/bin/stead");
        let drivers = guide_block("VM_MAD");
        let (vm_mad, im_mad) = drivers.split_at(drivers.find("IM_MAD").unwrap());
        append(frontend, "/etc/one/oned.conf", vm_mad);
        append(frontend, "/etc/one/monitord.conf", im_mad);
        frontend.ok(&["sh", "-c", include_str!("oned.sh")]);
        self.authorise_oneadmin(frontend);
        within(TIMEOUT, "oned answers", || !self.sh("onezone list 2>/dev/null || true").is_empty());
        self.sh("onehost sync --force");
    }

    fn add_host(&self, host: &Host<'_>) {
        host.ok(&["sh", "-c", include_str!("node.sh")]);
        host.enable_block_devices();
        append(host, "/etc/sudoers.d/stead-one", SUDOERS);
        self.authorise_oneadmin(host);
        host.ok(&["sh", "-c", include_str!("bridge.sh")]);
        self.sh(&format!("onehost create {} -i incus -v incus", host.node));
    }

    /// Only the frontend has the private key, so the hosts depend on the forwarded agent.
    fn authorise_oneadmin(&self, node: &Host<'_>) {
        append(node, "/var/lib/one/.ssh/authorized_keys", &self.sh("cat .ssh/id_ed25519.pub"));
    }

    pub fn add_image(&self, datastore: &str, name: &str, file: &Path) {
        let path = format!("/var/tmp/{name}.raw");
        self.frontend.put(file, &path);
        self.frontend.ok(&["chown", "oneadmin", &path]);
        within(TIMEOUT, "the datastore is monitored", || {
            self.show("onedatastore", datastore)["FREE_MB"] != "0"
        });
        self.sh(&format!("oneimage create --datastore {datastore} --name {name} --path {path}"));
        self.await_status("oneimage", name, "rdy");
    }

    /// Runs a script as oneadmin on the frontend.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        self.frontend.ok(&["runuser", "--login", "oneadmin", "--command", script])
    }

    /// Runs a command with a template on stdin.
    #[track_caller]
    pub fn submit(&self, command: &str, template: &str) -> String {
        self.sh(&format!("{command} <<'END'\n{template}\nEND"))
    }

    /// Returns an object's attributes. All scalars are strings.
    pub fn show(&self, tool: &str, name: &str) -> Value {
        let shown: Value = serde_json::from_str(&self.sh(&format!("{tool} show --json {name}"))).unwrap();
        shown.as_object().unwrap().values().next().unwrap().clone()
    }

    /// Waits until the STAT column of an object has this value, and fails early in an error state.
    #[track_caller]
    pub fn await_status(&self, tool: &str, name: &str, expected: &str) {
        within(TIMEOUT, &format!("{name} has the status {expected}"), || {
            let list = self.sh(&format!("{tool} list --csv --list NAME,STAT"));
            let status = list.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(','));
            assert!(!matches!(status, Some("fail" | "err")), "{}", self.show(tool, name));
            status.unwrap_or("done") == expected
        });
    }
}

fn start_nodes(w: &World, installed: &Path, shared: &Path) {
    build_recipe(w, "incus-node", &w.file("node", include_str!("node.yaml")));
    let mut mounts =
        vec![json!({"source": binaries::stead(), "target": "/usr/bin/stead", "read_only": true})];
    // OpenNebula numbers new datastores from 100.
    for id in ["100", "101"] {
        fs::create_dir(shared.join(id)).unwrap();
        mounts.push(json!({"source": shared.join(id), "target": format!("/var/lib/one/datastores/{id}")}));
    }
    let cluster = json!({
        "name": CLUSTER,
        "image": "one-frontend-node",
        "engine": "none",
        "machine": {"backend": "namespace"},
        "nodes": [{"name": NAMES[0]}, {"name": NAMES[1]}, {"name": "frontend", "overlays": [installed]}],
        "mounts": mounts,
    });
    w.ok(&["up", &w.file(CLUSTER, &cluster.to_string())]);
}

fn append(node: &Host<'_>, file: &str, text: &str) {
    let output = node.run(&["tee", "--append", file], text);
    assert_eq!(output.code, 0, "{}", output.stderr);
}
