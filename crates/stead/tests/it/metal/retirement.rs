//! Tests of retiring servers.

use super::{
    KERNEL_ARGUMENTS, Lan, QEMU, Server, drive, in_netns, ip,
    operation::{json, stead},
    stead_in_netns,
};
use crate::common::{
    World,
    slow_clock::{SLOW_COMPONENTS, SlowClock},
};
use std::{
    fs,
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};
use stead_testkit::{host::command, stead_test};

#[track_caller]
fn ok(w: &World, lan: &Lan, arguments: &[&str]) -> String {
    let output = stead(w, lan, arguments);
    println!("--- {arguments:?}\n{}{}", output.stderr, output.stdout);
    assert_eq!(output.code, 0, "{arguments:?}");
    output.stderr + &output.stdout
}

fn serve(w: &World, lan: &Lan, file: &str) -> Server {
    let serve = ["cluster", "serve", file, "--listen", Lan::SERVER, "--cmdline", KERNEL_ARGUMENTS];
    Server::start(w, stead_in_netns(w, lan.name, &serve))
}

fn blank_disk(w: &World, name: &str, size: u64) -> PathBuf {
    let path = w.state.join(name);
    File::create(&path).unwrap().set_len(size).unwrap();
    path
}

fn is_zero(disk: &Path) -> bool {
    let size = disk.metadata().unwrap().len().to_string();
    command("cmp", &["--silent", "--bytes", &size, disk.to_str().unwrap(), "/dev/zero"])
        .status()
        .unwrap()
        .success()
}

fn has_key(disk: &Path) -> bool {
    command("grep", &["-qaF", "PRIVATE KEY", disk.to_str().unwrap()]).status().unwrap().success()
}

/// Writes a cluster file without an engine. Only n2 has a reserved disk.
fn plain_rack(w: &World, name: &str, nodes: &[u32]) -> String {
    let data = "{name: data, size: 512MiB, role: data}";
    let node = |n: &u32| {
        let reserved = if *n == 2 { ", {name: SHARED, size: 512MiB}" } else { "" };
        format!("- {{name: n{n}, mac: '52:54:00:00:00:0{n}', machine: {{disks: [{data}{reserved}]}}}}\n")
    };
    let yaml = format!(
        "name: {name}\nimage: base\nengine: none\nnetworks: [{{name: lan, ipv4: 10.99.0.0/24}}]\n\
         machine: {{backend: metal, persistent_root: true, disks: [{data}]}}\nnodes:\n{}",
        String::from_iter(nodes.iter().map(node))
    );
    w.file(name, &yaml)
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq"), long)]
fn a_named_server_is_wiped_and_can_return_as_a_new_one() {
    let (w, lan) = (World::new(&["base"]), Lan::new("t-wiped"));
    let file = plain_rack(&w, lan.name, &[1, 2]);
    let _server = serve(&w, &lan, &file);
    let [first, data, shared] = ["first", "data", "shared"].map(|name| blank_disk(&w, name, 512 << 20));
    File::options().write(true).open(&shared).unwrap().write_all_at(b"another server's", 0).unwrap();
    let shared_drive = format!("file={},if=none,id=shared,format=raw", shared.display());
    let options =
        ["-boot", "n", "-drive", &shared_drive, "-device", "virtio-blk-pci,drive=shared,serial=SHARED"];
    let _first = lan.machine(&w, 1, &first, &["-boot", "n"]);

    plain_rack(&w, lan.name, &[1]);
    let refused = stead(&w, &lan, &["up", &file, "--erase", "n2"]);
    assert!(refused.code == 2 && refused.stderr.contains("it does not respond"), "{refused:?}");

    let misspelt = stead(&w, &lan, &["up", &file, "--erase", "m2"]);
    assert!(misspelt.code == 2 && misspelt.stderr.contains("not a server"), "{misspelt:?}");

    let mut second = lan.machine(&w, 2, &data, &options);
    ok(&w, &lan, &["up", &plain_rack(&w, lan.name, &[1, 2])]);
    ok(&w, &lan, &["exec", "-T", lan.name, "n2", "--", "sync"]);
    plain_rack(&w, lan.name, &[1]);
    assert!(ok(&w, &lan, &["up", &file, "--dry-run"]).contains("`--erase n2` would wipe them"));
    let plan = json(&w, &lan, &["up", &file, "--erase", "n2", "--dry-run", "--json"]);
    assert!(plan["deletes"].as_array().unwrap().len() == 1 && has_key(&data), "{plan}");

    assert!(ok(&w, &lan, &["up", &file, "--erase", "n2"]).contains("deletes on n2: disk /dev/vd"));
    second.wait_for_reboot();
    assert!(is_zero(&data) && !is_zero(&shared) && !is_zero(&first));
    assert!(ok(&w, &lan, &["up", &file, "--erase", "n2"]).contains("nothing to do"));

    plain_rack(&w, lan.name, &[1, 2]);
    let mut up = stead_in_netns(&w, lan.name, &["up", &file]).spawn().unwrap();
    let served = w.state.join("metal/clusters/t-wiped/served.json");
    crate::common::eventually("the server knows n2", || fs::read_to_string(&served).unwrap().contains("n2"));
    let second = lan.machine(&w, 2, &data, &options);
    assert!(up.wait().unwrap().success(), "{}", second.text());
}

#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "grub-mkimage"), long)]
fn a_retired_server_cannot_pose_as_its_successor_whose_boot_disk_is_wiped() {
    let (w, lan) = (World::new(&["base"]), Lan::new("t-posed"));
    // The boot server only generates the specs.
    let boot_disk = |name: &str, node: u32| {
        let (spec, disk) = (
            w.state.join(format!("metal/clusters/t-posed/nodes/n{node}/spec/node.json")),
            w.state.join(name),
        );
        let (spec, to) = (spec.to_str().unwrap(), disk.to_str().unwrap());
        w.ok(&["image", "disk", "base", "--output", to, "--spec", spec, "--cmdline", KERNEL_ARGUMENTS]);
        let length = disk.metadata().unwrap().len();
        File::options().write(true).open(&disk).unwrap().set_len(length + (512 << 20)).unwrap();
        disk
    };
    let boot = |mac: u32, disk: &Path| {
        let machine = lan.machine(&w, mac, disk, &[]);
        machine.expect_output("] running");
        machine
    };
    let (both, one) = ([1, 2], [1]);
    let file = plain_rack(&w, lan.name, &both);
    drop(serve(&w, &lan, &file));
    let (_first, old_disk) = (boot(1, &boot_disk("first", 1)), boot_disk("old", 2));
    assert!(ok(&w, &lan, &["up", &plain_rack(&w, lan.name, &one)]).contains("so wipe them yourself"));

    drop(serve(&w, &lan, &plain_rack(&w, lan.name, &both)));
    let old = boot(2, &old_disk);
    let refused = stead(&w, &lan, &["exec", "-T", lan.name, "n2", "--", "true"]);
    assert!(refused.code != 0 && refused.stderr.contains("Revoked"), "{refused:?}");
    drop(old);

    let new_disk = boot_disk("new", 2);
    let mut new = boot(2, &new_disk);
    ok(&w, &lan, &["up", &plain_rack(&w, lan.name, &one), "--erase", "n2"]);
    new.wait_for_reboot();
    assert!(is_zero(&new_disk) && !is_zero(&old_disk));
}

/// Runs examples/rack.yaml, with the smaller kernel of `kubernetes-node`.
#[stead_test(vm, programs(QEMU, "ip", "dnsmasq", "curl"), alone, long)]
fn a_kubernetes_rack_on_a_bonded_vlan_retires_a_server() {
    let w = World::new(&["kubernetes-node"]);
    let mut lan = Lan::new("t-bonded-rack");
    lan.clock = Some(SlowClock::start());
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let text =
        format!("kubernetes:{SLOW_COMPONENTS}\n{}", fs::read_to_string(examples.join("rack.yaml")).unwrap())
            .replace("name: bonded-rack", &format!("name: {}", lan.name))
            .replace("kubernetes-metal", "kubernetes-node")
            .replace("8GiB", "4GiB")
            .replace("./rack/", &format!("{}/rack/", examples.display()));
    let file = w.file("rack", &text);
    let _server = serve(&w, &lan, &file);
    ip(&format!("-n {} link add switch up type bridge", lan.name));
    let disks = [1, 2, 3].map(|n| blank_disk(&w, &format!("disk{n}"), 4 << 30));
    let mut machines = [1, 2, 3].map(|n: u32| {
        let mut options = ["-boot", "n", "-m", "2560", "-drive", &drive(&disks[n as usize - 1])]
            .map(str::to_owned)
            .to_vec();
        for port in [1, 2] {
            let tap = format!("port{n}{port}");
            ip(&format!("-n {} tuntap add {tap} mode tap", lan.name));
            ip(&format!("-n {} link set {tap} master switch up", lan.name));
            options.extend(["-netdev".into(), format!("tap,id={tap},ifname={tap},script=no,downscript=no")]);
            let device =
                format!("virtio-net-pci,netdev={tap},romfile=,addr=1{port},mac=52:54:00:00:0{port}:0{n}");
            options.extend(["-device".into(), device]);
        }
        lan.diskless(&w, n, &Vec::from_iter(options.iter().map(String::as_str)))
    });
    ok(&w, &lan, &["up", &file]);
    let cat =
        |node: &str, path: &str| stead(&w, &lan, &["exec", "-T", lan.name, node, "--", "cat", path]).stdout;
    for n in 1..=3 {
        assert_eq!(cat(&format!("n{n}"), "/etc/motd"), format!("Rack A, slot {n}\n"));
    }
    let kubeconfig = stead(&w, &lan, &["kubernetes", "kubeconfig", lan.name]).stdout;
    assert!(kubeconfig.contains("https://10.99.0.2:6443"));
    fs::write(w.state.join("ca.crt"), cat("n1", "/etc/kubernetes/pki/ca.crt")).unwrap();
    let get_as = |node: &str| {
        let pem = format!("{node}.pem");
        let mut curl = in_netns(lan.name, "curl");
        curl.current_dir(&w.state).args([
            "-s",
            "-m",
            "120",
            "--noproxy",
            "*",
            "--cacert",
            "ca.crt",
            "--cert",
            &pem,
        ]);
        String::from_utf8(
            curl.arg(format!("https://10.99.0.2:6443/api/v1/nodes/{node}")).output().unwrap().stdout,
        )
        .unwrap()
    };
    let keep_key = |node: &str| {
        fs::write(
            w.state.join(format!("{node}.pem")),
            cat(node, "/var/lib/kubelet/pki/kubelet-client-current.pem"),
        )
    };
    keep_key("n3").unwrap();
    let node = get_as("n3");
    assert!(node.contains("10.98.0.4") && node.contains("fd98::4") && has_key(&disks[2]), "{node}");

    let shrunk = String::from_iter(text.split_inclusive('\n').filter(|line| !line.contains("name: n3")));
    ok(&w, &lan, &["up", &w.file("rack", &shrunk), "--erase", "n3"]);
    machines[2].wait_for_reboot();
    assert!(is_zero(&disks[2]) && has_key(&disks[1]));
    assert!(get_as("n3").contains("Unauthorized"));
    keep_key("n2").unwrap();
    assert!(get_as("n2").contains("10.98.0.3"));
}
