//! Tests `backend: incus`, where a cluster's machines are instances on a host cluster. The host cluster is a real
//! cluster that Stead also runs.

use crate::{
    common::{World, decode_output, eventually, faults::kill_after},
    faults,
    fleet::{Fleet, PROJECT},
    kubernetes::client::Kube,
};
use std::{collections::BTreeSet, io::Write, process::Stdio, time::Duration};
use stead_incus::{
    Endpoint, Scope,
    requests::{
        instances::{NewInstance, StateAction},
        storage,
    },
};
use stead_testkit::{
    host::run,
    needs::is_long_run,
    parts::Parts,
    skip::require_images,
    stead_test,
    wait::{EMULATED, SOON, within},
};

const DISKS: &str = "[{name: pool, size: 12GiB, role: storage}, {name: data, size: 4GiB, role: data}]";

/// Starts a three-member cluster and trusts it as the remote `home`. Its VXLAN bridges use the interface of each
/// member's default route.
fn home(name: &'static str, image: &str, network: u8, add: &[&str]) -> Fleet {
    crate::common::network::isolate(name);
    let lan = format!("{{name: lan, ipv4: 10.{network}.0.0/24, nat: true}}");
    trust_as_home(Fleet::with_network(name, image, &lan, DISKS), add)
}

/// `add` is the engine's command that creates a token.
fn trust_as_home(f: Fleet, add: &[&str]) -> Fleet {
    let Endpoint::Https { address, .. } = f.client.endpoint() else { panic!("the endpoint is not HTTPS") };
    let token = f.w.exec(f.name, "node1", &[add, &["stead"]].concat());
    let mut trust = f.w.command(&["fleet", "trust", "home", "--address", address]);
    let mut child =
        trust.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(token.as_bytes()).unwrap();
    let trusted = decode_output(child.wait_with_output().unwrap());
    assert_eq!(trusted.code, 0, "{trusted:?}");
    f.keep_to_loopback("home");
    f
}

/// Forgets the remote on drop, so that the hosted cluster can be taken down even after a failure.
struct Tenant<'a>(&'a World, &'static str);

impl Drop for Tenant<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.dump_diagnostics(self.1);
        }
        self.0.stead(&["fleet", "forget", "home"]);
    }
}

/// Returns the names of all objects that a cluster could leave on its remote.
fn remote_objects(f: &Fleet) -> BTreeSet<String> {
    f.runtime.block_on(async {
        let mut all: BTreeSet<String> =
            f.client.instances().await.unwrap().into_iter().map(|i| i.name).collect();
        all.extend(
            f.client.networks(PROJECT).await.unwrap().into_iter().filter(|n| n.managed).map(|n| n.name),
        );
        all.extend(f.client.images(PROJECT).await.unwrap().into_iter().map(|image| image.fingerprint));
        for pool in f.client.storage_pools().await.unwrap() {
            let volumes = f.client.volumes(&pool.name, Scope::Project(PROJECT)).await.unwrap();
            all.extend(
                volumes.into_iter().filter(|volume| volume.kind == "custom").map(|volume| volume.name),
            );
        }
        all
    })
}

fn members_of(f: &Fleet, cluster: &str) -> BTreeSet<String> {
    f.instances().into_iter().filter(|i| i.name.starts_with(cluster)).map(|i| i.location).collect()
}

#[stead_test(engine, extended)]
fn nodes_are_instances_of_incus() {
    let add = ["incus", "config", "trust", "add"];
    let f = home("t-home", "incus-node", 71, &add);
    nodes_are_instances(&f, "t-away", 71);
}

#[stead_test(engine, programs("perl"), long)]
fn scenarios_run_on_a_remote() {
    let f = home("t-homes", "incus-node", 76, &["incus", "config", "trust", "add"]);
    let before = remote_objects(&f);
    crate::scenarios::check_backend(&f.w, "backend: incus, remote: home", |arguments| f.w.stead(arguments));
    assert_eq!(remote_objects(&f), before);
    f.w.down(f.name);
}

#[stead_test(engine, long)]
fn nodes_are_instances_of_lxd() {
    let f = home("t-homel", "lxd-node", 72, &["lxc", "config", "trust", "add", "--name"]);
    nodes_are_instances(&f, "t-awayl", 72);
}

#[stead_test(engine, long)]
fn nodes_are_instances_of_incus_7() {
    let f = home("t-home7", "incus7-node", 74, &["incus", "config", "trust", "add"]);
    nodes_are_instances(&f, "t-away7", 74);
}

#[stead_test(vm, alone, long)]
fn nodes_reach_each_other_on_members_with_separate_kernels() {
    let (name, away) = ("t-homevm", "t-awayvm");
    crate::common::network::isolate(name);
    let file = format!(
        "name: {name}\nimage: incus-node\nnodes: 2\nnetworks: [{{name: lan, ipv4: 10.75.0.0/24, nat: true}}]\n\
         machine: {{backend: qemu, cpus: 1, memory: 1GiB, disks: {DISKS}}}\n"
    );
    let f = Fleet::from_file(World::new(&["incus-node", "base"]), name, &file);
    let f = trust_as_home(f, &["incus", "config", "trust", "add"]);
    let (w, before) = (&f.w, remote_objects(&f));
    let tenant = Tenant(w, away);
    let file = format!("name: {away}\nimage: base\nnodes: 2\nmachine: {{backend: incus, remote: home}}\n");
    w.ok(&["up", &w.file(away, &file)]);
    assert_eq!(members_of(&f, away).len(), 2);
    let ping = ["exec", "-T", away, "node1", "--", "ping", "-c1", "-W5", "-s1350", "-Mdo", "node2"];
    within(EMULATED, "a ping reply", || w.stead(&ping).code == 0);
    w.down(away);
    assert_eq!(remote_objects(&f), before);
    drop(tenant);
    w.down(name);
}

fn nodes_are_instances(f: &Fleet, away: &'static str, network: u8) {
    let (w, before) = (&f.w, remote_objects(f));
    let tenant = Tenant(w, away);
    let text = format!(
        "name: {away}\nimage: base\nnodes: 2\nmachine:\n  backend: incus\n  remote: home\n  memory: 256MiB\n  \
         disks: [{{name: data, size: 128MiB, role: data}}]\n"
    );
    let file = w.file(away, &text);
    let kept = "/dev/disk/by-serial/data/kept";
    let mut parts = Parts::new();
    parts.run("conflicts are reported and left untouched", || {
        let refused = |text: &str, expected: &str| {
            let output = w.stead(&["up", &w.file("other", text)]);
            assert!(output.code != 0 && output.stderr.contains(expected), "{output:?}");
            assert!(!output.stderr.contains("stead node console"), "{output:?}");
            w.ok(&["down", away, "--if-exists"]);
        };
        refused(&text.replace("home", "nowhere"), "remote nowhere not found");
        refused(
            &format!("{text}networks: [{{name: lan, ipv4: 10.{network}.0.0/24}}]\n"),
            "choose other addresses",
        );
        let name = format!("{away}-node1");
        let foreign = NewInstance { name: name.clone(), ..NewInstance::default() };
        f.runtime.block_on(f.client.create_instance(PROJECT, Some("node1"), &foreign)).unwrap();
        refused(&text.replace("nodes: 2", "nodes: 1"), "does not belong to this cluster");
        f.delete(&name);
        assert_eq!(remote_objects(f), before);
    });
    parts.run("nodes on two members reach each other by name", || {
        let dry_run = w.ok(&["up", &file, "--dry-run"]);
        assert_eq!(dry_run.matches(", on member node").count(), 2, "{dry_run}");
        assert_eq!(remote_objects(f), before, "a dry run changes nothing");
        let report: serde_json::Value = serde_json::from_str(&w.ok(&["up", &file, "--json"])).unwrap();
        for instance in f.instances().iter().filter(|instance| instance.name.starts_with(away)) {
            let node = &instance.name[away.len() + 1..];
            assert_eq!(report["plan"]["members"][node], instance.location, "{report:#}");
        }
        assert_eq!(members_of(f, away).len(), 2);
        for family in ["-4", "-6"] {
            // Send the largest packet that the network's MTU allows.
            let ping =
                ["exec", "-T", away, "node1", "--", "ping", family, "-c1", "-W5", "-s1350", "-Mdo", "node2"];
            eventually("a ping reply", || w.stead(&ping).code == 0);
        }
        assert!(w.exec(away, "node2", &["cat", "/proc/self/uid_map"]).split_whitespace().nth(1) != Some("0"));
        assert_eq!(
            w.exec(away, "node2", &["ip", "neighbour", "show", "nud", "permanent"]).lines().count(),
            2
        );
        assert!(!format!("{:?}", f.instances()).contains("PRIVATE KEY"));
        assert!(w.ok(&["logs", away, "node2"]).contains("agent listening"));
        assert!(w.ok(&["up", &file, "--dry-run"]).contains("nothing"));
    });
    parts.run("a disk survives a reboot but the root does not", || {
        let here = w.state.join("large");
        std::fs::write(&here, "kept\n".repeat(1 << 20)).unwrap();
        w.ok(&["node", "cp", here.to_str().unwrap(), &format!("{away}/node2:{kept}")]);
        for command in ["reboot", "reset"] {
            w.exec(away, "node2", &["mkdir", "/root/lost"]);
            w.ok(&["node", command, away, "node2"]);
        }
        assert_eq!(w.exec(away, "node2", &["cat", kept]).len(), 5 << 20);
    });
    parts.run("partitions, pauses and power cuts", || faults::remote::check(faults::Lab { w, name: away }));
    if is_long_run() {
        parts.run("scale, stop and kill", || {
            w.ok(&["cluster", "scale", away, "3"]);
            assert_eq!(members_of(f, away).len(), 3);
            eventually("the new node's name to resolve", || {
                w.stead(&["exec", "-T", away, "node1", "--", "ping", "-c1", "node3"]).code == 0
            });
            w.ok(&["cluster", "scale", away, "2"]);
            assert!(!remote_objects(f).iter().any(|name| name.contains("node3")));
            // A node keeps running without its supervisor, until it is stopped.
            let state = w.state.join("clusters").join(away).join("nodes/node2/state.json");
            let state: serde_json::Value = serde_json::from_slice(&std::fs::read(state).unwrap()).unwrap();
            run("kill", &["-9", &state["supervisor_pid"].to_string()]);
            w.exec(away, "node1", &["ping", "-c2", "node2"]);
            w.ok(&["node", "stop", away, "node2"]);
            assert_eq!(f.instances().len(), 1);
            w.ok(&["down", away, "--keep-disks"]);
            assert!(f.instances().is_empty());
            w.ok(&["up", &file]);
            w.exec(away, "node2", &["test", "-s", kept]);
            for (command, after_ms) in [("down", 400), ("up", 1500), ("down", 100), ("up", 6000)] {
                kill_after(
                    w,
                    &[command, if command == "up" { &file } else { away }],
                    Duration::from_millis(after_ms),
                );
            }
        });
    }
    if is_long_run() {
        parts.run("status explains why a node is not running", || {
            w.ok(&["up", &file]);
            let instance = format!("{away}-node2");
            let await_status = |what: &str| {
                within(EMULATED, what, || {
                    let output = w.stead(&["status", away]);
                    format!("{}{}", output.stdout, output.stderr).contains(what)
                });
            };
            f.runtime
                .block_on(f.client.set_instance_state(PROJECT, &instance, StateAction::Stop, SOON))
                .unwrap();
            await_status("of remote home is stopped");
            w.ok(&["node", "start", away, "node2"]);

            // Choose a member other than the one that serves the API.
            let mut all = f.instances().into_iter();
            let member = all.find(|one| one.location != "node1").unwrap().location;
            let offline = format!("member {member} is offline");
            // The engine does not sync a new instance's files.
            w.exec(f.name, &member, &["sh", "-c", "sync -f /var/lib/*/storage-pools/* /var/lib/*/database"]);
            f.cut_power(&member);
            await_status(&offline);
            let output = w.stead(&["up", &file]);
            assert!(output.code == 1 && output.stderr.contains(&offline), "{output:?}");
            w.ok(&["node", "start", f.name, &member]);
            f.await_members();
            within(EMULATED, "the node to come back", || {
                w.stead(&["exec", away, "--all", "--", "true"]).code == 0
            });
        });
    }
    parts.run("a user's copy of a volume is left alone", || {
        w.ok(&["up", &file]);
        let pool = f.runtime.block_on(f.client.storage_pools()).unwrap().remove(0).name;
        let volumes = f.runtime.block_on(f.client.volumes(&pool, Scope::Project(PROJECT))).unwrap();
        let own = volumes.iter().find(|volume| volume.kind == "custom").unwrap();
        let send = |request| f.runtime.block_on(f.client.run(&request, SOON)).unwrap();
        send(storage::create_volume(&pool, PROJECT, "copy", "filesystem", &own.config, Some("node1")));
        let nic = f.instances().remove(0).devices.into_iter().filter(|(name, _)| name == "eth0");
        let guest =
            NewInstance { name: "guest".to_owned(), devices: nic.collect(), ..NewInstance::default() };
        f.runtime.block_on(f.client.create_instance(PROJECT, Some("node1"), &guest)).unwrap();
        let output = w.stead(&["down", away]);
        assert!(output.code == 1 && output.stderr.contains("is still used by instances/guest"), "{output:?}");
        f.delete("guest");
        w.down(away);
        send(storage::delete_volume(&pool, PROJECT, "custom", "copy", Some("node1")));
    });
    parts.end();
    assert_eq!(remote_objects(f), before);
    drop(tenant);
    w.down(f.name);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn kubernetes_survives_losing_a_remote_member() {
    require_images(&["kubernetes-node"]);
    let f = home("t-homek", "incus-node", 73, &["incus", "config", "trust", "add"]);
    let (w, before) = (&f.w, remote_objects(&f));
    let tenant = Tenant(w, "t-awayk");
    let text = "name: t-awayk\nimage: kubernetes-node\nnodes: 3\nkubernetes: {control_planes: 3}\nmachine:\n  backend: incus\n  \
                remote: home\n  privileged: true\n  disks: [{name: data, size: 4GiB, role: data}]\n";
    let output = w.stead(&["up", &w.file("other", &text.replace("true", "false"))]);
    assert!(output.code == 2 && output.stderr.contains("requires `privileged: true`"), "{output:?}");
    w.ok(&["up", &w.file("t-awayk", text)]);
    let kube = Kube::new(w, "t-awayk");
    assert_eq!((kube.ready().len(), members_of(&f, "t-awayk").len()), (3, 3));
    kube.ok(&["apply", "-f", concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/kubernetes/hello.yaml")]);
    kube.ok(&["rollout", "status", "deployment/hello", "--timeout=180s"]);
    // Reach the pods on every member from one node.
    let script = r#"for n in {1..30}; do (exec 3<>/dev/tcp/$0/80; printf 'GET / HTTP/1.0\r\n\r\n' >&3; timeout 5 cat <&3; echo); done"#;
    eventually("all replicas to respond", || {
        let Some(address) = kube.addresses("hello").first().map(ToString::to_string) else { return false };
        let output =
            w.stead(&["exec", "-T", "t-awayk", "node1", "--", "bash", "-c", script, &address]).stdout;
        kube.replicas("hello").iter().filter(|replica| output.contains(*replica)).count() == 2
    });

    // A `hostPath` volume can be anywhere in the root filesystem, and a restart recreates the instance.
    w.exec("t-awayk", "node3", &["sh", "-c", "mkdir -p /mnt/data && echo kept >/mnt/data/file"]);
    w.ok(&["node", "reboot", "t-awayk", "node3"]);
    assert_eq!(w.exec("t-awayk", "node3", &["cat", "/mnt/data/file"]), "kept\n");

    // Clients try one node first. Power off the member that hosts this node.
    let lost = f.places(&["t-awayk-node1"]).remove(0);
    f.cut_power(&lost);
    let writes = ["--request-timeout=10s", "create", "configmap", "written"];
    within(EMULATED, "the remaining nodes to accept a write", || {
        let output = kube.run(&writes);
        output.code == 0 || output.stderr.contains("already exists")
    });
    kube.ok(&[
        "run",
        "later",
        "--image=localhost/toolbox:1",
        "--overrides",
        r#"{"spec":{"nodeName":"node2"}}"#,
    ]);
    kube.ok(&["wait", "pod/later", "--for=condition=Ready", "--timeout=120s"]);

    // When the member returns, its node restarts automatically.
    w.ok(&["node", "start", f.name, &lost]);
    let own = ["exec", "-T", "t-awayk", "node1", "--", "kubectl", "--kubeconfig=/etc/kubernetes/admin.conf"];
    within(EMULATED, "the node to come back", || {
        w.stead(&[&own[..], &["get", "configmap", "written"]].concat()).code == 0
    });
    within(EMULATED, "all nodes to be ready", || kube.ready().len() == 3);
    w.down("t-awayk");
    assert_eq!(remote_objects(&f), before);
    drop(tenant);
    w.down(f.name);
}
