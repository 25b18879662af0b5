//! Tests of Incus 6, Incus 7 and LXD on a host with AppArmor and cgroup v2: containers are confined and see their
//! limits, and namespace nodes keep their profiles apart from each other and from the host.

use serde_json::json;
use stead_host_tests::{Guest, Host, Login, quote};
use stead_testkit::{image, parts::Parts, stead_test};

const NAMESPACES: &str = "/sys/kernel/security/apparmor/policy/namespaces";

/// A running cluster that has the image `tiny`.
struct Cluster<'a> {
    root: Login<'a>,
    name: &'a str,
    /// The engine's client.
    client: &'a str,
}

impl<'a> Cluster<'a> {
    fn up(host: &'a Host, name: &'a str, client: &'a str, nodes: u32) -> Self {
        Self::up_with(host, name, client, &format!("nodes: {nodes}\nmachine: {{backend: namespace}}"))
    }

    fn up_with(host: &'a Host, name: &'a str, client: &'a str, keys: &str) -> Self {
        let cluster = Self { root: host.root(), name, client };
        let file = format!("name: {name}\nimage: {name}-node\n{keys}\n");
        cluster.root.write("cluster.yaml", &file);
        image::tiny(&host.shared(""), "confinement").expect("the container image");
        cluster.root.run(&format!(
            "stead up cluster.yaml
             tar -c -C \"$SHARE\" confinement-metadata.tar confinement-rootfs.tar |
               stead exec -T {name} node1 -- sh -c 'cd /tmp && tar -x && {client} image import confinement-* --alias tiny'"
        ));
        cluster
    }

    /// Runs a script on a node, with the engine's client in `$client`.
    #[track_caller]
    fn on(&self, node: &str, script: &str) -> String {
        let script = quote(&format!("client={}; {script}", self.client));
        self.root.run(&format!("stead exec -T {} {node} -- sh -ec {script}", self.name))
    }

    fn launch(&self) {
        self.on("node1", "$client launch tiny c1 --target node1 -c limits.memory=128MiB");
    }

    /// Asserts that `c1`, which runs on `node`, is confined and sees its memory limit.
    #[track_caller]
    fn assert_confined(&self, node: &str) {
        // The container has a policy namespace too, so only the node can see the profile of its PID 1.
        let label = self.on(node, "cat /proc/$($client list c1 -c p -f csv)/attr/current");
        assert!(label.contains("-c1_</var/lib/") && label.ends_with("(enforce)"), "{label}");
        // Root in the container owns both settings, but the profile allows only the first.
        let inside = "head -n 1 /proc/meminfo; echo 4096 >/proc/sys/kernel/msgmax && echo allowed; \
                      echo 5 >/proc/sys/fs/mqueue/msg_max || true";
        let output = self.on(node, &format!("$client exec c1 -- sh -c {} 2>&1", quote(inside)));
        for expected in [" 131072 kB", "allowed", "msg_max: Permission denied"] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
    }

    #[track_caller]
    fn assert_reported(&self) {
        let status = self.root.json(&format!("stead status {} --json", self.name));
        for node in status["nodes"].as_array().expect("nodes") {
            let active = json!({"apparmor": {"active": true}, "lxcfs": {"active": true}});
            assert_eq!(node["engine"]["containers"], active);
        }
    }

    /// Asserts that a snapshot returns `c1` after it was deleted, and that `--rotate-keys` replaces the certificate.
    fn assert_restores(&self) {
        let Self { root, name, client } = *self;
        let certificate = || self.on("node1", "cat /var/lib/*/cluster.crt | sha256sum");
        let before = certificate();
        // The engine starts its instances in the background.
        let node = Guest::node(root, name, "node1");
        let container_runs = || node.wait(&format!("{client} list c1 -c s -f csv | grep RUNNING"));
        root.run(&format!("stead snapshot create {name} first"));
        container_runs();
        self.on("node1", "$client delete --force c1");
        root.run(&format!("stead snapshot restore {name} first --rotate-keys"));
        container_runs();
        assert_ne!(certificate(), before);
    }

    fn down(&self) {
        let left = self.root.run(&format!("stead down {}; ls {NAMESPACES}", self.name));
        assert!(!left.contains(&format!("stead-{}.", self.name)), "{left}");
    }
}

/// Returns all profiles, including those in policy namespaces.
fn profiles(host: &Host) -> String {
    host.root().run("sort /sys/kernel/security/apparmor/profiles | sha256sum")
}

#[stead_test(hosts)]
fn incus_confines_containers_in_namespace_nodes() {
    let host = Host::fresh();
    let before = profiles(&host);
    let mut parts = Parts::new();
    let six = Cluster::up(&host, "incus", "incus", 2);
    six.launch();
    parts.run("incus 6", || {
        six.assert_confined("node1");
        six.assert_reported();
    });
    parts.run("a moved container is confined by its new node", || {
        six.on("node1", "$client stop --force c1; $client move c1 --target node2; $client start c1");
        six.assert_confined("node2");
        let loaded = host.root().run("grep incus-c1_ /sys/kernel/security/apparmor/profiles");
        assert!(loaded.lines().all(|profile| profile.starts_with(":stead-incus.node2.")), "{loaded}");
    });
    let seven = Cluster::up(&host, "incus7", "incus", 1);
    parts.run("incus 7", || {
        seven.launch();
        seven.assert_confined("node1");
        seven.assert_reported();
    });
    parts.run("another cluster does not unload a profile of the same name", || {
        seven.on("node1", "$client delete --force c1");
        seven.down();
        six.assert_confined("node2");
    });
    parts.run("down leaves no profiles", || {
        six.down();
        assert_eq!(profiles(&host), before);
    });
    parts.end();
}

/// Newer kernels mediate more operations, such as those on Unix sockets, than the node's parser was built for.
#[stead_test(hosts)]
fn confined_containers_work_on_debians_newest_kernel() {
    let host = Host::disposable();
    let root = host.root();
    let newest = root.run("linux-version list | linux-version sort | tail -n 1");
    assert_ne!(root.run("uname -r"), newest);
    // systemd reboots into a kernel that has been loaded.
    root.run(&format!(
        "kexec --load /boot/vmlinuz-{newest} --initrd /boot/initrd.img-{newest} --reuse-cmdline"
    ));
    host.reboot();
    assert_eq!(root.run("uname -r"), newest);
    let mut parts = Parts::new();
    for (name, client) in [("incus", "incus"), ("lxd", "lxc")] {
        parts.run(name, || {
            root.run(&format!("stead create {name} --engine {name} --nodes 1 --no-internet --launch web"));
            let cluster = Cluster { root, name, client };
            cluster.assert_reported();
            // Both commands talk to systemd through Unix sockets.
            cluster.on("node1", "$client exec web -- systemctl is-active systemd-networkd systemd-journald");
            cluster.on("node1", "$client exec web -- systemd-cat echo logged");
            cluster.down();
        });
    }
    parts.end();
}

#[stead_test(hosts)]
fn lxd_confines_containers_in_namespace_nodes() {
    let host = Host::fresh();
    let before = profiles(&host);
    let lxd = Cluster::up(&host, "lxd", "lxc", 1);
    lxd.launch();
    lxd.assert_confined("node1");
    lxd.assert_reported();
    lxd.down();
    assert_eq!(profiles(&host), before);
}

/// Returns the keys of a cluster file for one VM.
fn one_vm(backend: &str) -> String {
    let disks = "[{name: data, size: 2GiB, role: data}]";
    format!("nodes: 1\nmachine: {{backend: {backend}, cpus: 1, memory: 1GiB, disks: {disks}}}")
}

fn confine_in_firecracker<'a>(host: &'a Host, engine: &'a str, client: &'a str) -> Cluster<'a> {
    host.require_programs(&["firecracker"]);
    let cluster = Cluster::up_with(host, engine, client, &one_vm("firecracker"));
    cluster.launch();
    cluster.assert_confined("node1");
    cluster.assert_reported();
    cluster
}

#[stead_test(hosts)]
fn incus_confines_containers_in_firecracker() {
    confine_in_firecracker(&Host::fresh(), "incus", "incus").down();
}

#[stead_test(hosts)]
fn lxd_runs_in_firecracker_and_returns_from_a_snapshot() {
    let host = Host::fresh();
    let cluster = confine_in_firecracker(&host, "lxd", "lxc");
    cluster.assert_restores();
    cluster.down();
}

#[stead_test(hosts)]
fn incus_7_runs_in_a_vm_and_returns_from_a_snapshot() {
    let host = Host::disposable();
    host.import_image(
        "test-vm7-node",
        "name: test-vm7-node\nextends: incus7-node\nkernel: {image: incus-node}\n",
    );
    let cluster = Cluster::up_with(&host, "test-vm7", "incus", &one_vm("qemu"));
    cluster.launch();
    let mut parts = Parts::new();
    parts.run("a container is confined", || {
        assert!(cluster.on("node1", "$client version").contains("Server version: 7."));
        cluster.assert_confined("node1");
        cluster.assert_reported();
    });
    parts.run("a snapshot returns a deleted container, with new keys", || cluster.assert_restores());
    cluster.down();
    parts.end();
}

#[stead_test(hosts)]
fn nodes_on_a_remote_run_confined() {
    let host = Host::fresh();
    let root = host.root();
    let keys =
        "nodes: 1\nnetworks: [{name: lan, ipv4: 10.71.0.0/24, nat: true}]\nmachine: {backend: namespace}";
    let home = Cluster::up_with(&host, "incus", "incus", keys);
    let machine =
        "{backend: incus, remote: home, memory: 256MiB, disks: [{name: data, size: 128MiB, role: data}]}";
    root.write("away.yaml", &format!("name: away\nimage: base\nnodes: 2\nmachine: {machine}\n"));
    root.run(
        "address=$(stead status incus | awk '$2 == \"node1:8443\" { print $1 }')
         stead exec incus node1 -- incus config trust add stead | stead fleet trust home --address $address
         stead up away.yaml",
    );
    Guest::node(root, "away", "node1").reaches("node2");
    let label = home.on("node1", "cat /proc/$($client list away-node1 -c p -f csv)/attr/current");
    assert!(label.contains("incus-away-node1_") && label.ends_with("(enforce)"), "{label}");
    root.run("stead down away");
    assert_eq!(home.on("node1", "$client list -f csv"), "");
    home.down();
}
