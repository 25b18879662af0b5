//! Tests the shipped kernel configurations, and machines that boot a kernel built from them.

use crate::{
    common::{CommandOutput, World, decode_output},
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
    skip::{Skip, require_programs, skip},
    stead_test,
    wait::{EMULATED, SOON, within},
};

/// Tools required to configure a kernel.
const TOOLS: &[&str] = &["make", "gcc", "flex", "bison", "bc"];
/// Each shipped kernel configuration, and the purposes that it must support, as accepted by `stead kernel check --for`.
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
    w.stead(&[&["kernel", "config", "--config", &parts.join(",")], more].concat())
}

/// `stead kernel config` fails if Kconfig rejects any option in the fragments.
#[stead_test(host)]
fn shipped_configurations_meet_their_requirements() {
    let w = prepared();
    for (name, purposes) in PURPOSES {
        let complete = config(&w, &[name], &[]);
        assert_eq!(complete.code, 0, "{}", complete.stderr);
        let file = w.file(name, &complete.stdout);
        let output = w.stead(&["kernel", "check", &file, "--for", purposes]);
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

#[stead_test(host)]
fn editing_saves_only_the_changed_options() {
    let w = prepared();
    let editor = w.file("editor", "#!/bin/sh\nsed -i 's/^.*CONFIG_DUMMY[ =].*$/CONFIG_DUMMY=y/; s/^CONFIG_IPV6=y/# CONFIG_IPV6 is not set/' \"$1\"\n");
    fs::set_permissions(&editor, fs::Permissions::from_mode(0o755)).unwrap();
    let file = w.state.join("mine.config");
    let args = ["kernel", "config", "--text", "--edit", file.to_str().unwrap()];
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

#[stead_test(vm, long)]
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
#[stead_test(vm, long)]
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

#[stead_test(vm, long)]
fn machines_run_on_the_minimal_kernel() {
    let (w, _) = with_kernel();
    let release = w.ok(&["machine", "run", "base-minimal", "--", "uname", "-r"]);
    assert!(release.trim().ends_with("-stead"), "{release}");
    let file = "name: t-kernel\nimage: base-minimal\nnodes: 1\nmachine: {backend: qemu, cpus: 1, memory: 512MiB, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}\n";
    w.ok(&["up", &w.file("t-kernel", file)]);
    // modprobe must succeed for a built-in module.
    w.exec("t-kernel", "node1", &["modprobe", "overlay"]);
    w.exec("t-kernel", "node1", &["sh", "-c", "echo kept > /root/file"]);
    w.ok(&["reboot", "t-kernel", "node1"]);
    assert_eq!(w.exec("t-kernel", "node1", &["cat", "/root/file"]), "kept\n");
    let output = w.stead(&["kernel", "check", "t-kernel/node1", "--for", PURPOSES[0].1]);
    assert_eq!(output.code, 0, "{}", output.stdout);
    w.down("t-kernel");
}
