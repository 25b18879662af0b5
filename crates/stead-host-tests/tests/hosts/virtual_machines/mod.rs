//! `stead fleet` with the virtual machines of Incus and LXD. Transfers are very slow under emulation, so the guest is only
//! the host's kernel with BusyBox.

mod differential;

use std::process::Command;
use stead_host_tests::{Guest, Host, pod::here};
use stead_testkit::{parts::Parts, stead_test};

/// Writes the boot ID to the disk. Port 7 then serves the boot ID, followed by the copy on the disk.
const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox --install -s /bin
mkdir -p /dev /proc; mount -t devtmpfs dev /dev; mount -t proc proc /proc
for module in /*.ko; do insmod $module; done
until [ -b /dev/sda ]; do sleep 1; done
id=/proc/sys/kernel/random/boot_id
dd if=$id of=/dev/sda seek=1024 conv=fsync
ip address add 10.88.0.250/24 dev eth0; ip link set eth0 up
exec nc -ll -p 7 -e sh -c "cat $id; dd if=/dev/sda skip=1024 count=1 2>/dev/null | head -c 37"
"#;

/// Writes GRUB to `$1`. It boots the kernel at 1 MiB of the disk with the initrd at 16 MiB.
const GRUB: &str = r#"
printf 'linux (hd0)2048+30720 console=ttyS0,115200\ninitrd (hd0)32768+8192\nboot\n' >"$1.cfg"
{ cat /usr/lib/grub/i386-pc/boot.img; grub-mkimage -O i386-pc -p / -c "$1.cfg" biosdisk linux; } >"$1"
"#;

/// Creates the disk from `tree/init`.
const DISK: &str = r#"
chmod +x tree/init; install -D /bin/busybox tree/bin/busybox
n=10
for module in $(modprobe -a --show-depends virtio_pci virtio_net virtio_scsi sd_mod | awk '/^insmod/ && !seen[$2]++ { print $2 }'); do
  n=$((n + 1)); xz -dc $module >tree/$n.ko
done
cp $SHARE/grub.img disk
dd if=/vmlinuz of=disk bs=1M seek=1
(cd tree; find . | busybox cpio -o -H newc | gzip -1) | dd of=disk obs=1M seek=16
"#;

const VM: &str = "--vm --empty --target node1 -d root,size=20MiB -d root,size.state=512MiB -c limits.memory=192MiB \
    -c migration.stateful=true -c security.secureboot=false";
/// With the default UEFI firmware and SMM, the reference host's emulator aborts.
const BIOS: &str = "-machine smm=off -bios /usr/share/seabios/bios-256k.bin";

const LXD: &str = "
name: test-lxd-vms
extends: lxd-node
base: {debian: {packages: [gdisk, genisoimage, lxd-agent, ovmf, qemu-system-x86, qemu-utils]}}
";

fn create_linux_disk(host: &Host) {
    let root = host.root();
    here(Command::new("bash").args(["-ec", GRUB, "grub"]).arg(host.shared("grub.img")));
    root.run("mkdir tree");
    root.write("tree/init", INIT);
    root.run(DISK);
}

/// Starts two members, which see the file `disk` as `/disk`.
fn up(host: &Host, image: &str) {
    let keys =
        "nodes: 2, machine: {backend: namespace}, mounts: [{source: disk, target: /disk, read_only: true}]";
    host.root().write("vms.yaml", &format!("{{name: vms, image: {image}, {keys}}}"));
    host.root().run("modprobe vhost_vsock; stead up vms.yaml");
}

/// `qemu` has further arguments for QEMU, and `downtime` is what the plan must expect of a live migration.
fn check_moves(host: &Host, client: &str, qemu: &str, downtime: &str) {
    let (root, mut parts) = (host.root(), Parts::new());
    let node = Guest::node(root, "vms", "node1");
    let options = format!("{VM} -c raw.qemu='{BIOS} {qemu}'");
    node.run(&format!(
        "{client} init vm {options} </dev/null
         dd if=/disk of=$(echo /var/lib/*/virtual-machines/vm/root.img) bs=1M conv=notrunc,nocreat"
    ));
    let evacuate = |downtime: &str| {
        let plan = root.json("stead fleet evacuate node1 --cluster vms --dry-run --json");
        assert_eq!(plan["moves"][0]["downtime"], downtime, "{plan}");
        root.run("stead fleet evacuate node1 --cluster vms");
    };
    let restore = || root.run("stead fleet restore node1 --cluster vms");
    let place = |vm: &str| node.run(&format!("{client} list {vm} -c Ls -f csv"));
    let report = || {
        let read = "timeout 60 bash -c 'cat </dev/tcp/10.88.0.250/7'";
        node.wait(&format!("{read} | uniq -d | grep ."));
        node.run(read)
    };
    parts.run("a stopped VM moves", || {
        evacuate("none");
        assert_eq!(place("vm"), "node2,STOPPED");
        restore();
        assert_eq!(place("vm"), "node1,STOPPED");
    });
    parts.run("a running VM keeps its memory, its disk and its address", || {
        node.run(&format!("{client} start vm"));
        let before = report();
        let refusal = root.fails(1, "stead fleet evacuate node1 --cluster vms");
        assert!(refusal.contains("user.stead.unprotected-move"), "{refusal}");
        node.run(&format!("{client} config set vm user.stead.unprotected-move=true"));
        evacuate(downtime);
        assert_eq!((place("vm"), report()), ("node2,RUNNING".into(), before.clone()));
        restore();
        assert_eq!((place("vm"), report()), ("node1,RUNNING".into(), before));
    });
    parts.run("a running ephemeral VM blocks the evacuation", || {
        node.run(&format!("{client} delete --force vm"));
        node.run(&format!("{client} init scratch --ephemeral {options} </dev/null; {client} start scratch"));
        let error = root.fails(1, "stead fleet evacuate node1 --cluster vms");
        assert!(error.contains("would delete it"), "{error}");
        assert_eq!(place("scratch"), "node1,RUNNING");
    });
    parts.end();
}

#[stead_test(hosts, programs("grub-mkimage"))]
fn incus_vms_move_stopped_and_live() {
    let host = Host::disposable();
    create_linux_disk(&host);
    up(&host, "incus-full");
    check_moves(&host, "incus", "", "none");
}

#[stead_test(hosts, programs("grub-mkimage"))]
fn lxd_vms_move_stopped_and_suspended() {
    let host = Host::disposable();
    host.import_image("test-lxd-vms", LXD);
    create_linux_disk(&host);
    up(&host, "test-lxd-vms");
    // LXD 5.0.2 lets QEMU open its tap after it has dropped privileges, which Debian 13's kernel refuses.
    let [first, second] = ["node1", "node2"].map(|name| Guest::node(host.root(), "vms", name));
    first.run("lxc profile device remove default eth0");
    for node in [first, second] {
        node.run("ip tuntap add guest0 mode tap user root; ip link set guest0 master br0 up");
    }
    let nic =
        "-netdev tap,id=lan,ifname=guest0,script=no,downscript=no -device virtio-net-pci,netdev=lan,romfile=";
    check_moves(&host, "lxc", nic, "full");
}
