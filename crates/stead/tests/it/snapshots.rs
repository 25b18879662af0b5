//! Tests `stead snapshot` and `stead create --from-snapshot`.

use crate::{
    common::{World, eventually},
    kubernetes::client::Kube,
};
use serde_json::{Value, json};
use std::{fs, net::TcpListener, process::Command, thread};
use stead_testkit::stead_test;

const DATA: &str = "machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}";
const NOTE: &str = "/var/lib/stead/data/note";

/// Builds an image that mounts its data disk and has `text` in `/etc/build`.
fn build(w: &World, name: &str, text: &str) {
    let disk = "{name: data, match: {serial: data}, filesystem: ext4, label: stead-data, mount: /var/lib/stead/data}";
    let recipe = format!(
        "name: {name}\nextends: base\nfiles: [{{path: /etc/build, contents: {text}}}]\ndisks: [{disk}]\n"
    );
    w.ok(&["image", "build", &w.file("recipe", &recipe)]);
}

fn note(w: &World, cluster: &str) -> String {
    w.exec(cluster, "node2", &["cat", NOTE]).trim().to_owned()
}

fn write_note(w: &World, cluster: &str, text: &str) {
    w.exec(cluster, "node2", &["sh", "-c", &format!("echo {text} >{NOTE} && sync {NOTE} $(dirname {NOTE})")]);
}

#[track_caller]
fn refused(w: &World, arguments: &[&str], message: &str) {
    let output = w.stead(arguments);
    assert!(output.code == 2 && output.stderr.contains(message), "{arguments:?}: {output:?}");
}

#[stead_test(host)]
fn copies_are_independent_and_keep_their_files_and_images() {
    let w = World::new(&["base"]);
    build(&w, "t-snapped", "first");
    fs::create_dir_all(w.state.join("overlay/etc")).unwrap();
    fs::write(w.state.join("overlay/etc/mark"), "marked").unwrap();
    let more = "overlays: [overlay]\npublish: ['127.0.0.1:0:node1:80']";
    w.ok(&["up", &w.file("t-snap", &format!("name: t-snap\nimage: t-snapped\nnodes: 2\n{DATA}\n{more}\n"))]);
    write_note(&w, "t-snap", "before");
    w.ok(&["snapshot", "create", "one"]);
    write_note(&w, "t-snap", "after");
    refused(&w, &["snapshot", "create", "t-snap", "one"], "already exists");
    refused(&w, &["snapshot", "create", "t-snap", "two", "--memory"], "uses the namespace backend");
    fs::remove_dir_all(w.state.join("overlay")).unwrap();
    build(&w, "t-snapped", "second");
    refused(&w, &["snapshot", "create", "t-snap", "two"], "t-snapped has changed");

    refused(&w, &["create", "t-snap-a", "--from-snapshot", "one", "--rotate-keys"], "has no engine");
    let created = w.stead(&["create", "t-snap-a", "--from-snapshot", "one"]);
    assert_eq!(created.code, 0, "{created:?}");
    let published = |cluster| w.status(cluster)["published"][0].clone();
    let of_copy = published("t-snap-a");
    assert!(of_copy["port"] == 80 && of_copy["listen"] != published("t-snap")["listen"], "{of_copy}");
    assert_eq!((note(&w, "t-snap-a"), note(&w, "t-snap")), ("before".into(), "after".into()));
    assert_eq!(w.exec("t-snap-a", "node1", &["cat", "/etc/build", "/etc/mark"]), "firstmarked");
    let ca = |cluster: &str| fs::read(w.state.join(format!("clusters/{cluster}/pki/ca.key"))).unwrap();
    assert_ne!(ca("t-snap-a"), ca("t-snap"));

    // Rerunning `create` keeps the copy's data, and `restore` discards it.
    write_note(&w, "t-snap-a", "own");
    w.ok(&["create", "t-snap-a", "--from-snapshot", "one"]);
    assert_eq!(note(&w, "t-snap-a"), "own");
    refused(&w, &["create", "t-snap", "--from-snapshot", "one"], "`stead snapshot restore t-snap one`");
    let planned = w.ok(&["snapshot", "restore", "t-snap-a", "one", "--dry-run"]);
    assert!(planned.contains("would replace") && planned.contains("node2"), "{planned}");
    assert!(w.ok(&["snapshot", "restore", "t-snap-b", "one", "--dry-run"]).contains("would be created"));
    assert_eq!((note(&w, "t-snap-a"), w.state.join("clusters/t-snap-b").exists()), ("own".into(), false));
    let own_file = w.state.join("clusters/t-snap-a/files/cluster.yaml");
    fs::write(&own_file, "own").unwrap();
    let planned = w.ok(&["snapshot", "restore", "t-snap-a", "one", "--dry-run", "--json"]);
    let planned: Value = serde_json::from_str(&planned).unwrap();
    assert_eq!(
        (&planned["action"], &planned["deletes"][0]["kind"], &planned["kept_files"]),
        (&json!("reset"), &json!("disk"), &json!(["cluster.yaml"]))
    );
    for cluster in ["t-snap-a", "t-snap"] {
        let key = ca(cluster);
        w.ok(&["snapshot", "restore", cluster, "one"]);
        assert_eq!((note(&w, cluster), ca(cluster)), ("before".into(), key));
    }
    assert_eq!(fs::read_to_string(own_file).unwrap(), "own");
    assert_eq!(published("t-snap-a"), of_copy);

    // A copy can still return to its origin after it has used a snapshot of its own.
    write_note(&w, "t-snap-a", "own");
    for (action, name) in [("create", "own"), ("restore", "own"), ("restore", "one")] {
        w.ok(&["snapshot", action, "t-snap-a", name]);
    }
    fs::write(w.state.join("clusters/.snapshots/own/nodes/node2/disks/data.raw"), "").unwrap();
    refused(&w, &["snapshot", "restore", "t-snap-a", "own"], "is damaged: nodes/node2/disks/data.raw");
    assert_eq!(note(&w, "t-snap-a"), "before");
    w.ok(&["snapshot", "rm", "own"]);
    w.ok(&["down", "t-snap"]);

    // An unrelated cluster, even one with the name of the original, is neither reset, nor stopped if that would lose its state.
    w.ok(&["up", &w.file("t-snap", "name: t-snap\nimage: base\nnodes: 1\nmachine: {backend: namespace}\n")]);
    w.exec("t-snap", "node1", &["touch", "/run/kept"]);
    refused(&w, &["snapshot", "restore", "t-snap", "one"], "was not made from it");
    refused(&w, &["snapshot", "create", "t-snap", "two"], "node1 keeps its state in memory");
    w.exec("t-snap", "node1", &["ls", "/run/kept"]);

    let list: Value = serde_json::from_str(&w.ok(&["snapshot", "ls", "--json"])).unwrap();
    assert_eq!((list.as_array().unwrap().len(), list[0]["cluster"].as_str()), (1, Some("t-snap")));
    w.ok(&["snapshot", "rm", "one"]);
    refused(&w, &["snapshot", "restore", "t-snap", "one"], "snapshot one does not exist");
    w.ok(&["node", "reboot", "t-snap-a", "node2"]);
    assert_eq!(note(&w, "t-snap-a"), "before");
    ["t-snap-a", "t-snap"].into_iter().for_each(|cluster| w.down(cluster));
    for name in w.ok(&["image", "ls"]).split_whitespace().filter(|word| word.starts_with("t-snapped")) {
        w.ok(&["image", "rm", name]);
    }
}

#[stead_test(host)]
fn a_cluster_is_stopped_only_if_it_can_start_again() {
    let w = World::new(&["base"]);
    build(&w, "t-checked", "first");
    let (shared, port) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let (source, address) = (shared.path().join("source"), port.local_addr().unwrap());
    let overlay = w.state.join("overlay");
    [&source, &overlay].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let text = format!(
        "name: t-checked\nimage: t-checked\nnodes: 2\n{DATA}\noverlays: [overlay]\n\
         mounts: [{{source: {}, target: /source}}]\n",
        source.display()
    );
    drop(port);
    w.ok(&["up", &w.file("t-checked", &format!("{text}publish: ['{address}:node1:80']"))]);
    write_note(&w, "t-checked", "old");
    w.ok(&["snapshot", "create", "t-checked", "one"]);
    w.ok(&["up", &w.file("t-checked", &text)]);
    write_note(&w, "t-checked", "new");

    let snapshots = w.state.join("clusters/.snapshots");
    let (create, restore) =
        (["snapshot", "create", "t-checked", "two"], ["snapshot", "restore", "t-checked", "one"]);
    for (missing, command, message) in [
        (&source, create, "mounts[0].source"),
        (&source, restore, "mounts[0].source"),
        (&overlay, create, "overlays[0]"),
        (&snapshots.join("one/files/overlay"), restore, "is damaged: files/overlay"),
    ] {
        fs::rename(missing, missing.with_extension("away")).unwrap();
        refused(&w, &command, message);
        fs::rename(missing.with_extension("away"), missing).unwrap();
    }
    let rotating = w.state.join("clusters/t-checked/keys-rotating");
    fs::write(&rotating, "").unwrap();
    refused(&w, &create, "has not finished");
    fs::remove_file(rotating).unwrap();
    let port = TcpListener::bind(address).unwrap();
    refused(&w, &restore, "which is in use");
    drop(port);
    assert_eq!(note(&w, "t-checked"), "new");

    // A renamed snapshot keeps its own disks when another one takes its old name.
    fs::rename(snapshots.join("one"), snapshots.join("renamed")).unwrap();
    w.ok(&["snapshot", "create", "t-checked", "one"]);
    w.ok(&["snapshot", "restore", "t-checked", "renamed"]);
    assert_eq!(note(&w, "t-checked"), "old");
    // The original holds the port of the cluster file, so a copy needs another.
    w.ok(&["create", "t-checked-a", "--from-snapshot", "renamed"]);
    assert_eq!(w.status("t-checked-a")["published"][0]["port"], 80);
    w.down("t-checked-a");
    w.down("t-checked");
    w.ok(&["image", "rm", "t-checked"]);
}

#[stead_test(host)]
fn a_rebuilt_image_of_a_role_prevents_a_restart() {
    let w = World::new(&["base"]);
    build(&w, "t-role", "first");
    let nodes = "nodes: {node: 1, router: 1}\nroles: {router: {image: t-role}}";
    w.ok(&["up", &w.file("t-role", &format!("name: t-role\nimage: base\n{nodes}\n{DATA}\n"))]);
    w.ok(&["snapshot", "create", "t-role", "one"]);
    build(&w, "t-role", "second");
    refused(&w, &["snapshot", "create", "t-role", "two"], "t-role has changed");
    w.down("t-role");
    w.ok(&["image", "rm", "t-role"]);
}

/// An XFS filesystem of 512 MiB that holds a world's clusters.
struct Xfs<'a>(&'a World);

impl<'a> Xfs<'a> {
    fn mount(w: &'a World) -> Self {
        let script =
            "truncate -s 512M xfs && mkfs.xfs -q xfs && mkdir -p clusters && mount -o loop xfs clusters";
        assert!(Command::new("sh").args(["-c", script]).current_dir(&w.state).status().unwrap().success());
        Self(w)
    }
}

impl Drop for Xfs<'_> {
    fn drop(&mut self) {
        for cluster in CLONES {
            self.0.stead(&["down", cluster]);
        }
        let _ = Command::new("umount").arg("--lazy").arg(self.0.state.join("clusters")).status();
    }
}

const CLONES: [&str; 3] = ["t-cow", "t-cow-a", "t-cow-b"];

#[stead_test(host, programs("mkfs.xfs"), long)]
fn copies_share_their_blocks_on_a_filesystem_with_reflinks() {
    let w = World::new(&["base"]);
    let xfs = Xfs::mount(&w);
    build(&w, "t-cow", "first");
    let machine = "machine: {backend: namespace, disks: [{name: data, size: 1GiB, role: data}]}";
    w.ok(&["up", &w.file("t-cow", &format!("name: t-cow\nimage: t-cow\nnodes: 1\n{machine}\n"))]);
    // The filesystem has no space for a second copy of this.
    w.exec("t-cow", "node1", &["sh", "-c", &format!("head -c 240M /dev/urandom >{NOTE}")]);
    let sum = |cluster| w.exec(cluster, "node1", &["cksum", NOTE]);
    let original = sum("t-cow");
    w.ok(&["snapshot", "create", "t-cow", "one"]);
    for copy in &CLONES[1..] {
        w.ok(&["create", copy, "--from-snapshot", "one"]);
    }
    w.exec("t-cow-a", "node1", &["sh", "-c", &format!("echo x | dd of={NOTE} conv=notrunc,fsync")]);
    assert_eq!(CLONES.map(|cluster| sum(cluster) == original), [true, false, true]);
    w.ok(&["snapshot", "restore", "t-cow-a", "one"]);
    assert_eq!(sum("t-cow-a"), original);
    w.ok(&["snapshot", "rm", "one"]);
    drop(xfs);
    w.ok(&["image", "rm", "t-cow"]);
}

#[stead_test(vm, programs("qemu-system-x86_64", "unshare", "setpriv"), long)]
fn rootless_vms_are_copied_and_reset() {
    let w = World::new(&["base"]);
    build(&w, "t-vsnap", "first");
    let stead = crate::qemu::rootless(&w);
    let ok = |arguments: &[&str]| {
        let output = stead(arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
        output.stdout
    };
    // Root's own images are private, so the user imports this one into a store of their own.
    let archive = w.state.join("t-vsnap.tar");
    w.ok(&["image", "save", "t-vsnap", "-o", archive.to_str().unwrap()]);
    fs::set_permissions(&archive, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    w.ok(&["image", "rm", "t-vsnap"]);
    fs::remove_file(w.state.join("images")).unwrap();
    ok(&["image", "import", archive.to_str().unwrap()]);
    let append = |cluster, text: &str| {
        ok(&[
            "exec",
            "-T",
            cluster,
            "node1",
            "--",
            "sh",
            "-c",
            &format!("printf {text} >>{NOTE}; cat {NOTE}"),
        ])
    };
    let machine = "machine: {cpus: 1, disks: [{name: data, size: 1GiB, role: data}]}";
    ok(&["up", &w.file("t-vsnap", &format!("name: t-vsnap\nimage: t-vsnap\nnodes: 1\n{machine}\n"))]);
    append("t-vsnap", "a");
    ok(&["snapshot", "create", "t-vsnap", "one"]);
    assert_eq!(append("t-vsnap", "b"), "ab");
    ok(&["create", "t-vsnap-a", "--from-snapshot", "one"]);
    assert_eq!(append("t-vsnap-a", "c"), "ac");
    ok(&["snapshot", "restore", "t-vsnap", "one"]);
    assert_eq!(append("t-vsnap", "d"), "ad");
    for cluster in ["t-vsnap-a", "t-vsnap"] {
        ok(&["down", cluster]);
        w.assert_nothing_left(cluster);
    }
}

#[stead_test(engine)]
fn incus_copies_run_side_by_side() {
    const LEASED: &str = "10.88.0.234";
    let w = World::new(&["incus-node", "debian-12"]);
    w.ok(&["create", "t-isnap", "--nodes", "2", "--launch", "web", "--no-internet"]);
    let incus = |cluster, arguments: &[&str]| w.exec(cluster, "node1", &[&["incus"], arguments].concat());
    incus("t-isnap", &["exec", "web", "--", "touch", "/root/before"]);
    // The instance gets an address that dnsmasq would not choose for it.
    let mac = incus("t-isnap", &["config", "get", "web", "volatile.eth0.hwaddr"]);
    w.ok(&["down", "t-isnap", "--keep-disks"]);
    let lease = format!("4000000000 {} {LEASED} web *\n", mac.trim());
    fs::write(w.state.join("clusters/t-isnap/network/leases"), lease).unwrap();
    w.ok(&["snapshot", "create", "t-isnap", "ready"]);
    thread::scope(|scope| {
        for copy in ["t-isnap-a", "t-isnap-b"] {
            let w = &w;
            scope.spawn(move || w.ok(&["create", copy, "--from-snapshot", "ready"]));
        }
    });
    let has_file = |cluster| {
        let list = ["exec", "-T", cluster, "node1", "--", "incus", "exec", "web", "--", "ls", "/root/before"];
        w.ok(&["cluster", "wait", cluster]);
        w.ok(&list);
    };
    has_file("t-isnap-a");
    eventually("the instance has its address", || incus("t-isnap-a", &["list", "-c4"]).contains(LEASED));
    incus("t-isnap-a", &["delete", "--force", "web"]);
    has_file("t-isnap-b");
    w.ok(&["cluster", "scale", "t-isnap-b", "3"]);
    assert!(w.ok(&["fleet", "status", "--cluster", "t-isnap-b"]).contains("node3"));
    w.ok(&["snapshot", "restore", "t-isnap-a", "ready"]);
    has_file("t-isnap-a");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_kubernetes_copy_has_the_workloads_and_is_reset() {
    let w = World::new(&["kubernetes-node"]);
    w.ok(&["create", "t-ksnap", "--engine", "kubernetes", "--nodes", "2", "--no-internet"]);
    let original = Kube::new(&w, "t-ksnap");
    original.ok(&[
        "apply",
        "-f",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/kubernetes/hello.yaml"),
    ]);
    original.ok(&["rollout", "status", "deployment/hello", "--timeout=120s"]);
    w.ok(&["snapshot", "create", "t-ksnap", "installed", "--no-restart"]);
    w.ok(&["create", "t-ksnap-a", "--from-snapshot", "installed", "--keep-keys"]);
    let kube = Kube::new(&w, "t-ksnap-a");
    let serves = || {
        eventually("the Service answers", || {
            let addresses = kube.addresses("hello");
            addresses
                .first()
                .is_some_and(|at| kube.answers(*at, 4).keys().all(|pod| pod.starts_with("hello-")))
        });
    };
    serves();
    kube.ok(&["delete", "deployment", "hello"]);
    w.ok(&["snapshot", "restore", "t-ksnap-a", "installed", "--keep-keys"]);
    // The kubeconfig from before the reset still works.
    serves();
}
