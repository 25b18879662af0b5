//! Tests the shipped kernel configurations, and machines that boot a kernel built from them.

use crate::{
    common::{CommandOutput, World, decode_output},
    kubernetes::client::Kube,
    machine_faults::kill_passt,
};
use serde_json::Value;
use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::{
        fs::{PermissionsExt, chown},
        process::CommandExt,
    },
    process::Command,
};
use stead_testkit::{
    host::run,
    initrd,
    parts::Parts,
    skip::{Skip, require_programs, skip},
    stead_test,
    wait::{EMULATED, SOON, within},
};

/// Tools required to configure a kernel.
const TOOLS: &[&str] = &["make", "gcc", "flex", "bison", "bc"];
/// Each shipped kernel configuration, and the purposes that it must support, as accepted by `stead image kernel check --for`.
const PURPOSES: [(&str, &str); 2] = [
    ("minimal", "node,qemu,firecracker"),
    ("full", "node,qemu,firecracker,incus,lxd,kubernetes,proxy-nftables,proxy-iptables,proxy-ipvs"),
];

/// Returns a test environment with the kernel source, or skips the test if the source cannot be downloaded.
fn prepared() -> World {
    let w = World::new(&[]);
    require_programs(TOOLS);
    let output = config(&w, &["minimal"], &[]);
    if output.stderr.contains("cannot reach the Debian mirror") {
        skip(Skip::Unreachable("the Debian mirror".into()));
    }
    assert_eq!(output.code, 0, "{output:?}");
    w
}

fn config(w: &World, parts: &[&str], more: &[&str]) -> CommandOutput {
    w.stead(&[&["image", "kernel", "config", "--config", &parts.join(",")], more].concat())
}

/// `stead image kernel config` fails if Kconfig rejects any option in the fragments.
#[stead_test(host)]
fn shipped_configurations_meet_their_requirements() {
    let w = prepared();
    for (name, purposes) in PURPOSES {
        let complete = config(&w, &[name], &[]);
        assert_eq!(complete.code, 0, "{}", complete.stderr);
        let file = w.file(name, &complete.stdout);
        let output = w.stead(&["image", "kernel", "check", &file, "--for", purposes]);
        assert_eq!(output.code, 0, "{}", output.stdout);
        let off: Vec<&str> = complete
            .stdout
            .lines()
            .filter(|line| line.contains("MITIGATION") && line.starts_with('#'))
            .collect();
        assert_eq!(off, ["# CONFIG_MITIGATION_CALL_DEPTH_TRACKING is not set"]);
    }
    // The minimised fragment must reproduce the complete configuration.
    let part = config(&w, &["full"], &["--smallest"]).stdout;
    assert!((50..300).contains(&part.lines().count()), "{part}");
    let complete = fs::read_to_string(w.state.join("full.yaml")).unwrap();
    assert_eq!(config(&w, &[&w.file("part", &part)], &[]).stdout, complete);
}

#[stead_test(host, long)]
fn editing_saves_only_the_changed_options() {
    let w = prepared();
    let editor = w.file("editor", "#!/bin/sh\nsed -i 's/^.*CONFIG_DUMMY[ =].*$/CONFIG_DUMMY=y/; s/^CONFIG_IPV6=y/# CONFIG_IPV6 is not set/' \"$1\"\n");
    fs::set_permissions(&editor, fs::Permissions::from_mode(0o755)).unwrap();
    let file = w.state.join("mine.config");
    let args = ["image", "kernel", "config", "--text", "--edit", file.to_str().unwrap()];
    let edited = w.command(&args).env("VISUAL", &editor).output().unwrap();
    assert!(edited.status.success(), "{edited:?}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "CONFIG_DUMMY=y\n# CONFIG_IPV6 is not set\n");
    // A rejected option is reported with its missing dependency.
    let file = w.file("lacks", "CONFIG_NFT_QUEUE=y\nCONFIG_NO_SUCH=y\n");
    let output = config(&w, &[&file], &[]);
    assert_eq!(output.code, 2, "{output:?}");
    for line in
        ["CONFIG_NFT_QUEUE=y: depends on NETFILTER", "CONFIG_NO_SUCH=y: this kernel has no such option"]
    {
        assert!(output.stderr.contains(line), "{}", output.stderr);
    }
}

/// Returns a test environment with the image `base-minimal`, and the path of its kernel.
fn with_kernel() -> (World, String) {
    require_programs(&["qemu-system-x86_64", "passt", "busybox"]);
    let w = World::new(&["base-minimal"]);
    let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "base-minimal", "--json"])).unwrap();
    let kernel = shown["paths"]["vmlinux"].as_str().expect("a kernel").to_owned();
    (w, kernel)
}

#[stead_test(vm, long, inputs("image-base-minimal"))]
fn machines_of_an_ordinary_user_boot_a_kernel_and_a_disk() {
    let (w, kernel) = with_kernel();
    initrd::from_script(
        &w.state,
        "echo \"root is $(grep -o '^/dev/root / ext4' /proc/mounts)\"; poweroff -f",
    );
    let [tree, disk, program] = ["initrd-tree", "root.img", "stead"].map(|name| w.state.join(name));
    run("mkfs.ext4", &["-q", "-d", tree.to_str().unwrap(), disk.to_str().unwrap(), "32M"]);
    // The test user may not be able to read the build directory.
    fs::copy(w.command(&[]).get_program(), &program).unwrap();
    let user = 61_235;
    [&w.state, &disk].iter().for_each(|path| chown(path, Some(user), Some(user)).unwrap());
    let mut command = Command::new(program);
    command.args(["machine", "run", &kernel, "--disk", "root.img", "--cmdline", "quiet init=/init"]);
    let done = decode_output(
        command
            .uid(user)
            .gid(user)
            .env("HOME", &w.state)
            .env("TMPDIR", &w.state)
            .current_dir(&w.state)
            .output()
            .unwrap(),
    );
    assert!(done.code == 0 && done.stdout.contains("root is /dev/root / ext4"), "{done:?}");
}

/// This guest never sends traffic unprompted, so a restarted passt cannot learn the guest's address from its packets.
#[stead_test(vm, long, inputs("image-base-minimal"))]
fn machines_are_reached_again_after_passt_was_killed() {
    let (w, kernel) = with_kernel();
    let script = "echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6; ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0
        ip route add default via 10.0.2.2; arping -f -I eth0 10.0.2.2; exec nc -ll -p 7 -e head -n 1";
    let initrd = initrd::from_script(&w.state, script);
    let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
    let options = ["--initrd", initrd.to_str().unwrap(), "--publish", &format!("{port}:7")];
    w.ok(&[&["machine", "run", "-d", &kernel, "--name", "echo"], &options[..]].concat());
    let answers = || {
        let mut reply = [0; 6];
        let exchange = TcpStream::connect(("127.0.0.1", port)).and_then(|mut socket| {
            socket.set_read_timeout(Some(SOON / 20))?;
            socket.write_all(b"hello\n")?;
            socket.read_exact(&mut reply)
        });
        exchange.is_ok() && &reply == b"hello\n"
    };
    within(EMULATED, "the machine responds", answers);
    kill_passt(&w, "echo");
    within(EMULATED, "the machine responds after passt was killed", answers);
}

#[stead_test(vm, long, inputs("image-base-minimal"))]
fn machines_run_on_the_minimal_kernel() {
    let (w, _) = with_kernel();
    let release = w.ok(&["machine", "run", "base-minimal", "--", "uname", "-r"]);
    assert!(release.trim().ends_with("-stead"), "{release}");
    let file = "name: t-kernel\nimage: base-minimal\nnodes: 1\nmachine: {backend: qemu, cpus: 1, memory: 512MiB, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}\n";
    w.ok(&["up", &w.file("t-kernel", file)]);
    // modprobe must succeed for a built-in module.
    w.exec("t-kernel", "node1", &["modprobe", "overlay"]);
    w.exec("t-kernel", "node1", &["sh", "-c", "echo kept > /root/file"]);
    w.ok(&["node", "reboot", "t-kernel", "node1"]);
    assert_eq!(w.exec("t-kernel", "node1", &["cat", "/root/file"]), "kept\n");
    let output = w.stead(&["image", "kernel", "check", "t-kernel/node1", "--for", PURPOSES[0].1]);
    assert_eq!(output.code, 0, "{}", output.stdout);
    w.down("t-kernel");
}

/// Builds the built-in `recipe` with the kernel of `base-full`, and starts a cluster with one QEMU node of that image.
fn up_on_full(w: &World, cluster: &str, recipe: &str, size: &str) {
    let image = format!("name: {cluster}\nextends: {recipe}\nkernel: {{image: base-full}}\n");
    w.ok(&["image", "build", &w.file("image", &image)]);
    let machine = format!("{{backend: qemu, {size}, disks: [{{name: data, size: 4GiB, role: data}}]}}");
    let file = format!("name: {cluster}\nimage: {cluster}\nnodes: 1\nmachine: {machine}\n");
    let up = w.stead(&["up", &w.file(cluster, &file)]);
    // The store is shared with other tests. The cluster keeps the image's files.
    w.ok(&["image", "rm", cluster]);
    assert_eq!(up.code, 0, "{up:?}");
    let release = w.exec(cluster, "node1", &["uname", "-r"]);
    assert!(release.trim().ends_with("-stead"), "{release}");
}

#[stead_test(vm, programs("qemu-system-x86_64", "lxc"), long, inputs("image-base-full"))]
fn lxd_runs_a_container_on_the_full_kernel() {
    let (w, cluster) = (World::new(&["base-full", "lxd-node", "debian-12"]), "t-full-lxd");
    up_on_full(&w, cluster, "lxd-node", "cpus: 1, memory: 1GiB");
    let lxc = |args: &[&str]| {
        let output = w.client(cluster, args).unwrap();
        assert_eq!(output.code, 0, "lxc {args:?}: {output:?}");
        output.stdout
    };
    let mut parts = Parts::new();
    parts.run("the node has what the engines need, and AppArmor is active", || {
        w.ok(&["image", "kernel", "check", &format!("{cluster}/node1"), "--for", PURPOSES[1].1]);
        assert_eq!(w.exec(cluster, "node1", &["cat", "/sys/module/apparmor/parameters/enabled"]), "Y\n");
    });
    parts.run("an unprivileged container gets an address and its memory limit", || {
        let shown: Value = serde_json::from_str(&w.ok(&["image", "show", "debian-12", "--json"])).unwrap();
        let path = |key: &str| shown["paths"][key].as_str().unwrap();
        lxc(&["image", "import", path("metadata"), path("rootfs"), "--alias", "debian-12"]);
        lxc(&["launch", "debian-12", "c1", "--config", "limits.memory=128MiB"]);
        within(EMULATED, "the container has a LAN address", || {
            w.status(cluster)["instances"][0]["addresses"].to_string().contains("10.88.0.")
        });
        let read = |path: &str| lxc(&["exec", "c1", "--", "cat", path]);
        assert_ne!(read("/proc/self/uid_map").split_whitespace().nth(1), Some("0"));
        assert_eq!(read("/sys/fs/cgroup/memory.max").trim(), (128 << 20).to_string());
    });
    parts.run("a managed bridge gets its NAT rules", || {
        lxc(&[
            "network",
            "create",
            "nat0",
            "ipv4.address=10.77.0.1/24",
            "ipv4.nat=true",
            "ipv6.address=none",
        ]);
        let rules = w.exec(cluster, "node1", &["nft", "list", "ruleset"]);
        assert!(rules.contains("10.77.0.0/24") && rules.contains("masquerade"), "{rules}");
    });
    parts.end();
    w.down(cluster);
}

/// A server behind a Service and a host port.
const SERVER: &str = r#"
apiVersion: v1
kind: Pod
metadata: { name: server, labels: { app: server } }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: c, image: "localhost/toolbox:1", ports: [{ containerPort: 8080, hostPort: 80 }] }]
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec: { selector: { app: server }, ports: [{ port: 81, targetPort: 8080 }] }
---
apiVersion: v1
kind: Pod
metadata: { name: client }
spec:
  terminationGracePeriodSeconds: 1
  containers: [{ name: c, image: "localhost/toolbox:1" }]
"#;

#[stead_test(vm, programs("qemu-system-x86_64"), uses(Kubernetes), alone, long, inputs("image-base-full"))]
fn kubernetes_runs_pods_on_the_full_kernel() {
    let (w, cluster) = (World::new(&["base-full", "kubernetes-node"]), "t-full-kube");
    // With one emulated CPU, the API server times out.
    up_on_full(&w, cluster, "kubernetes-node", "cpus: 2, memory: 2GiB");
    let kube = Kube::new(&w, cluster);
    assert!(kube.ready().contains("node1"));
    let manifest = w.file("server", SERVER);
    // Pods are refused until the default service account exists.
    within(EMULATED, "the pods are created", || kube.run(&["apply", "-f", &manifest]).code == 0);
    kube.ok(&["wait", "--for=condition=Ready", "pod/server", "pod/client", "--timeout=240s"]);
    let client_sees = |command: &[&str], expected: &str| {
        within(EMULATED, &format!("{command:?} prints {expected}"), || {
            kube.run(&[&["exec", "client", "--"], command].concat()).stdout.contains(expected)
        });
    };
    let service = kube.ok(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]);
    let node = kube.ok(&["get", "pod", "server", "-o", "jsonpath={.status.hostIP}"]);
    client_sees(&["nslookup", "web.default.svc.cluster.local"], &service);
    client_sees(&["wget", "-qO-", "-T10", "http://web:81"], "server");
    client_sees(&["wget", "-qO-", "-T10", &format!("http://{node}")], "server");
    w.down(cluster);
}
