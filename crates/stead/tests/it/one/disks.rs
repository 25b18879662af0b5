//! Tests every datastore type with real storage: qcow2 through qemu-nbd, LVM volumes, a context CD and Ceph images.

use super::host::*;
use crate::common::{World, eventually};
use std::{collections::BTreeMap, fs, path::Path};
use stead_testkit::{
    parts::Parts,
    skip::{Skip, skip},
};

/// The extra packages for the node image: disk tools and a minimal Ceph cluster.
pub const PACKAGES: [&str; 8] =
    ["gdisk", "lvm2", "qemu-utils", "rbd-nbd", "xorriso", "ceph-common", "ceph-mon", "ceph-osd"];
/// A script that starts a Ceph cluster on a node. It takes the node's address as its argument.
const CEPH: &str = include_str!("ceph.sh");

/// Builds the node image from the shipped recipe plus `packages`, and returns its name.
pub fn build(w: &World, name: &str, driver: &str, packages: &[&str]) -> String {
    let base = format!("{driver}-node");
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../images/{base}.yaml"));
    let image = format!("{name}-{driver}-node");
    let packages: String = packages.iter().map(|p| format!("      - {p}\n")).collect();
    let recipe = fs::read_to_string(shipped).unwrap();
    let recipe = recipe.replacen(&format!("name: {base}\n"), &format!("name: {image}\n"), 1);
    let recipe = recipe.replacen("    packages:\n", &format!("    packages:\n{packages}"), 1);
    build_recipe(w, &base, &w.file(&image, &recipe));
    image
}

/// Builds a recipe file with the `stead-node` of the image `base`. Skips the test if the Debian mirror is unreachable.
pub fn build_recipe(w: &World, base: &str, file: &str) {
    let shown: serde_json::Value = serde_json::from_str(&w.ok(&["image", "show", base, "--json"])).unwrap();
    let program = shown["paths"]["stead-node"].as_str().unwrap();
    let built = w.stead(&["image", "build", file, "--stead-node", program]);
    if built.code == 1 && built.stderr.contains("cannot reach the Debian mirror") {
        skip(Skip::Unreachable("the Debian mirror".into()));
    }
    assert!(built.code == 0, "{}\n{}", built.stdout, built.stderr);
}

/// The OpenNebula host runs in a VM because it needs its own kernel's nbd devices. Ceph runs in a namespace node
/// because an OSD stalls under emulation.
pub const NODES: &str = "nodes: [{name: node1, machine: {backend: qemu, memory: 2GiB}}, {name: ceph, machine: {backend: namespace}}]";

pub fn every_kind(host: &Host<'_>) {
    host.ok(&["modprobe", "nbd"]);
    let mut parts = Parts::new();
    parts.run("images, volumes and context", || images_volumes_and_context(host));
    parts.run("partitions", || partitions(host));
    parts.run("ceph", || ceph(host));
    parts.end();
}

/// Tests a VM with four disks: a qcow2 root disk whose backing file is in the image datastore, an LVM volume, a
/// partitioned qcow2 image and a context CD.
fn images_volumes_and_context(host: &Host<'_>) {
    // Create each disk the way OpenNebula's transfer drivers do: qcow2's `clone` and `resize`, fs_lvm's `mkimage`, and
    // `context`.
    let make = "
        set -e
        export DM_DISABLE_UDEV=1
        one=/var/lib/one/datastores; mkdir -p $one/0/7; cd $one/0/7
        qemu-img convert -O qcow2 /var/lib/one/image $one/1/image
        qemu-img create -q -f qcow2 -F qcow2 -b $one/1/image disk.0
        qemu-img resize -q disk.0 40M

        mkdir /tmp/cd; echo ETH0_IP=10.0.0.7 >/tmp/cd/context.sh
        chmod 600 /tmp/cd/context.sh; chown 9869:9869 /tmp/cd/context.sh
        xorriso -as mkisofs -quiet -V CONTEXT -J -R -o disk.1 /tmp/cd

        truncate -s 160M /var/lib/one/volume
        pv=$(losetup --find --show /var/lib/one/volume)
        vgcreate -q vg-one-0 $pv >&2
        lvcreate -q -y -W n -Z n -n lv-one-7-2 -L 32M vg-one-0 >&2
        ln -s /dev/vg-one-0/lv-one-7-2 disk.2

        mkdir -p /tmp/first /tmp/second
        mount -o loop /var/lib/one/image /mnt; cp -a /mnt/. /tmp/second/; umount /mnt
        echo first >/tmp/first/which; echo second >/tmp/second/which
        mkdir /tmp/second/store; echo 'LABEL=store /store ext4 defaults 0 2' >/tmp/second/etc/fstab
        truncate -s 36M /tmp/whole
        sgdisk --new=1:2048:+8M --new=2:20480:+24M /tmp/whole >&2
        mkfs.ext4 -q -L store -d /tmp/first /tmp/first.part 8M
        mkfs.ext4 -q -L root -d /tmp/second /tmp/second.part 24M
        dd if=/tmp/first.part of=/tmp/whole bs=1M seek=1 conv=notrunc status=none
        dd if=/tmp/second.part of=/tmp/whole bs=1M seek=10 conv=notrunc status=none
        qemu-img convert -O qcow2 /tmp/whole disk.3
        mkdir ../9; cp /tmp/whole ../9/disk.0; cp disk.3 ../9/disk.2
        echo $pv";
    let volume = host.ok(&["sh", "-c", make]).lines().last().unwrap().to_owned();

    let qcow2 =
        "<DRIVER>qcow2</DRIVER><CACHE>writethrough</CACHE><SOURCE>/var/lib/one//datastores/1/image</SOURCE>";
    let more = format!(
        "<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><DISK_TYPE>BLOCK</DISK_TYPE><SIZE>32</SIZE><TARGET>/data</TARGET></DISK>\
         <DISK><DISK_ID>3</DISK_ID><DISK_TYPE>FILE</DISK_TYPE><SIZE>36</SIZE><TARGET>/parts</TARGET></DISK>{CONTEXT}"
    );
    let document = |deploy_id: &str| {
        vm(7, deploy_id, &more, "").replacen("<DRIVER>raw</DRIVER>", qcow2, 1).replacen(
            "<SIZE>24</SIZE>",
            "<SIZE>40</SIZE>",
            1,
        )
    };
    host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&document("")));

    // Each image has its own nbd device with the requested cache mode. The root filesystem is mounted from the first
    // nbd device.
    let nbds = connected(host);
    assert_eq!(nbds.len(), 2, "{nbds:?}");
    let of = |disk: &str| {
        let arguments = |l: &&str| l.starts_with("qemu-nbd ") && l.ends_with(disk);
        let found = nbds.iter().find(|(_, line)| arguments(&line.as_str()));
        found.unwrap_or_else(|| panic!("no qemu-nbd process serves {disk}: {nbds:?}"))
    };
    let (root, line) = of("/datastores/0/7/disk.0");
    assert!(line.contains(" --cache=writethrough "), "{line}");
    let (_, line) = of("/datastores/0/7/disk.3");
    assert!(!line.contains("--cache"), "{line}");
    let mounts = host.ok(&["cat", "/proc/mounts"]);
    let mounted = |device: &str, at: &str| {
        let is = |l: &str| l.starts_with(&format!("{device} ")) && l.contains(at);
        assert!(mounts.lines().any(is), "{device} is not mounted at {at}:\n{mounts}");
    };
    mounted(&format!("/dev/{root}"), "/one-7/rootfs ext4 rw");
    mounted("/dev/mapper/vg--one--0-lv--one--7--2", " /run/stead-one/one-7/disk.2 ext4 rw");

    // In the guest, the root filesystem has grown, the partitions are mounted as their fstab specifies, and the CD is
    // mounted read-only.
    assert!(
        kib(host, "one-7", "/") > 30 << 10,
        "the root filesystem did not grow: {} KiB",
        kib(host, "one-7", "/")
    );
    assert_eq!(host.inside("one-7", "cat /parts/which /parts/store/which"), "second\nfirst\n");
    let owners = "ls -ln /parts/which /parts/store/which | grep -c ' 0  *0 '";
    assert_eq!(host.inside("one-7", owners), "2\n");
    assert_eq!(host.inside("one-7", "cat /context/context.sh"), "ETH0_IP=10.0.0.7\n");
    let cd = host.inside("one-7", "grep ' /context ' /proc/mounts; touch /context/x 2>&1 || echo refused");
    assert!(cd.contains(" /context iso9660 ro,") && cd.ends_with("refused\n"), "{cd}");
    host.inside(
        "one-7",
        "echo kept >/kept && touch /data/written && ls -ln /data/written | grep -q ' 0  *0 '",
    );

    // An LVM volume can grow while the VM runs, once the transfer driver has run lvextend. An image that qemu-nbd
    // serves cannot grow while the VM runs.
    let before = kib(host, "one-7", "/data");
    host.ok(&["sh", "-c", "DM_DISABLE_UDEV=1 lvextend -q -L 64M vg-one-0/lv-one-7-2"]);
    let running = action("one-7", &document("one-7"));
    host.call_ok("resize_disk", &["one-7", "2", "64", "x", "host", "7", "host"], Some(&running));
    let after = kib(host, "one-7", "/data");
    assert!(
        before < 32 << 10 && after > 48 << 10,
        "the volume's filesystem did not grow as expected: from {before} KiB to {after} KiB"
    );
    let refused = host.call("resize_disk", &["one-7", "0", "80", "x", "host", "7", "host"], Some(&running));
    assert!(
        refused.code == 1 && refused.stderr.contains("qemu-nbd does not support resizing"),
        "{}",
        refused.stderr
    );

    // Shutdown releases all devices before it returns, so the transfer driver can use the image immediately.
    let of_one7 = ["one-7", "host", "7", "host"];
    host.call_ok("shutdown", &of_one7, None);
    let checked = "pidof qemu-nbd; qemu-img check /var/lib/one/datastores/0/7/disk.0";
    let checked = host.ok(&["sh", "-c", checked]);
    assert!(checked.starts_with("No errors were found on the image"), "{checked}");
    assert_released(host);
    // The guest's writes were persisted.
    host.call_ok("deploy", &["/x", "host", "7", "host"], Some(&document("")));
    assert_eq!(host.inside("one-7", "cat /kept; ls /data"), "kept\nlost+found\nwritten\n");
    host.call_ok("cancel", &of_one7, None);
    assert_released(host);
    let remove = format!(
        "export DM_DISABLE_UDEV=1; lvremove -q -y vg-one-0/lv-one-7-2 && vgremove -q vg-one-0 && losetup --detach {volume}"
    );
    host.ok(&["sh", "-c", &remove]);
}

/// Tests a VM whose root is a partition of a raw image, and hotplugs a partitioned qcow2 image into it.
fn partitions(host: &Host<'_>) {
    host.call_ok("deploy", &["/x", "host", "9", "host"], Some(&vm(9, "", "", "")));
    assert_eq!(host.inside("one-9", "cat /which /store/which"), "second\nfirst\n");
    host.inside("one-9", "touch /new /store/new && ls -ln /new /store/new");
    let disk = "<DISK><DISK_ID>2</DISK_ID><SIZE>36</SIZE><READONLY>YES</READONLY><TARGET>/parts</TARGET><ATTACH>YES</ATTACH></DISK>";
    let document = action("one-9", &vm(9, "one-9", disk, ""));
    let path = "/var/lib/one//datastores/0/9/disk.2";
    let attach = ["one-9", path, "vdb", "1", "x", "9", "host"];
    let attached = host.call("attach_disk", &attach, Some(&document));
    assert_eq!(attached.code, 0, "{}", attached.stderr);
    assert!(attached.stderr.contains("disk 2: its other partitions will appear"), "{}", attached.stderr);
    assert_eq!(host.inside("one-9", "cat /parts/which"), "second\n");
    let of_one9 = ["one-9", "host", "9", "host"];
    if attached.stderr.contains("after the next start") {
        host.call_ok("reboot", &of_one9, None);
    } else {
        // LXD 5.0 can hotplug only one idmapped filesystem per disk.
        assert!(
            host.driver == "lxd" && attached.stderr.contains("after the next deploy"),
            "{}",
            attached.stderr
        );
        host.call_ok("shutdown", &of_one9, None);
        host.call_ok("deploy", &["/x", "host", "9", "host"], Some(&vm(9, "", disk, "")));
    }
    assert_eq!(host.inside("one-9", "cat /parts/which /parts/store/which"), "second\nfirst\n");
    let write = "for at in /parts /parts/store; do touch $at/x 2>/dev/null || echo refused; done";
    assert_eq!(host.inside("one-9", write), "refused\nrefused\n");
    assert!(connected(host).values().all(|l| l.contains(" --read-only ")), "{:?}", connected(host));
    host.call_ok("detach_disk", &["one-9", path, "vdb", "1", "9", "host"], Some(&document));
    assert_eq!(connected(host), BTreeMap::new());
    host.call_ok("cancel", &of_one9, None);
    assert_released(host);
}

/// Tests a VM with one Ceph disk of each kind: cloned, volatile and persistent.
fn ceph(host: &Host<'_>) {
    let cluster = Host { node: "ceph", ..*host };
    let address = cluster.ok(&["ip", "-4", "-o", "address", "show", "scope", "global"]);
    let address = address.split_whitespace().find_map(|w| w.strip_suffix("/24")).unwrap();
    let made = cluster.run(&["sh", "-s", address], CEPH);
    assert!(made.code == 0, "Ceph failed to start: {}\n{}", made.stdout, made.stderr);
    // Install only the key of client.one, as on a real OpenNebula host.
    for (from, to) in [("ceph.conf", "second.conf"), ("ceph.client.one.keyring", "second.client.one.keyring")]
    {
        let text = cluster.ok(&["cat", &format!("/etc/ceph/{from}")]);
        host.run(&["sh", "-c", &format!("umask 077; mkdir -p /etc/ceph; cat >/etc/ceph/{to}")], &text);
    }
    // Create the images the way the Ceph transfer driver does. Occupy /dev/nbd0 with qemu-nbd first, so that rbd-nbd
    // has to choose another device.
    let make = "
        set -e
        qemu-nbd --connect=/dev/nbd0 --format=qcow2 /var/lib/one/datastores/0/7/disk.0
        qemu-nbd --disconnect /dev/nbd0
        mkdir -p /var/lib/one/datastores/0/8 /tmp/kept; echo persistent >/tmp/kept/which
        truncate -s 24M /tmp/kept.image; mkfs.ext4 -q -d /tmp/kept /tmp/kept.image
        rbd() { command timeout 60 rbd --conf /etc/ceph/second.conf --id one \"$@\"; }
        rbd import /var/lib/one/image one/image
        rbd snap create one/image@snap
        rbd snap protect one/image@snap
        rbd clone one/image@snap one/image-8-0
        rbd create --size 32M one/one-sys-8-2
        rbd import /tmp/kept.image one/kept";
    host.ok(&["sh", "-c", make]);
    let document = |deploy_id: &str, user: &str| {
        let access = format!("<CEPH_USER>{user}</CEPH_USER><CEPH_CONF>/etc/ceph/second.conf</CEPH_CONF>");
        let root = format!("<DISK_TYPE>RBD</DISK_TYPE><SOURCE>one/image</SOURCE>{access}");
        let more = format!(
            "<DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><DISK_TYPE>RBD</DISK_TYPE><POOL_NAME>one</POOL_NAME>\
             {access}<SIZE>32</SIZE><TARGET>/data</TARGET></DISK>\
             <DISK><DISK_ID>3</DISK_ID><DISK_TYPE>RBD</DISK_TYPE><SOURCE>one/kept</SOURCE><CLONE>NO</CLONE>\
             {access}<TARGET>/persistent</TARGET></DISK>"
        );
        vm(8, deploy_id, &more, "").replacen("<DISK_TYPE>FILE</DISK_TYPE>", &root, 1)
    };
    let deploy = ["/x", "host", "8", "host"];

    host.call("deploy", &deploy, Some(&document("", "one"))).assert_refused(":ceph_confs:");
    host.allow("{ceph_confs: [/etc/ceph/second.conf]}");

    // The deploy fails if the Ceph user has no key, or if rbd-nbd is missing. In both cases the error is clear and
    // nothing is left behind.
    let refused = host.call("deploy", &deploy, Some(&document("", "nobody")));
    assert!(refused.code == 1 && refused.stderr.contains(" --id nobody one/"), "{}", refused.stderr);
    assert!(!refused.stderr.contains("disk cleanup is incomplete"), "{}", refused.stderr);
    assert_released(host);
    host.ok(&["mv", "/usr/bin/rbd-nbd", "/usr/bin/rbd-nbd.away"]);
    let refused = host.call("deploy", &deploy, Some(&document("", "one")));
    assert!(refused.code == 1 && refused.stderr.contains("rbd-nbd is not installed"), "{}", refused.stderr);
    assert!(!refused.stderr.contains("disk cleanup is incomplete"), "{}", refused.stderr);
    assert_released(host);
    host.ok(&["mv", "/usr/bin/rbd-nbd.away", "/usr/bin/rbd-nbd"]);

    host.call_ok("deploy", &deploy, Some(&document("", "one")));
    let nbds = connected(host);
    let mut images: Vec<&str> =
        nbds.values().filter_map(|l| l.trim_end().split(" --id one one/").nth(1)).collect();
    images.sort_unstable();
    assert_eq!(images, ["image-8-0", "kept", "one-sys-8-2"], "{nbds:?}");
    for device in nbds.keys() {
        let most = host.ok(&["cat", &format!("/sys/block/{device}/queue/write_zeroes_max_bytes")]);
        assert_eq!(most, "0\n", "rbd-nbd was given {device}, on which WRITE_ZEROES would make it hang");
    }
    assert_eq!(host.inside("one-8", "cat /persistent/which"), "persistent\n");
    host.inside("one-8", "touch /written /data/written && ls -ln /data/written | grep -q ' 0  *0 '");
    host.inside("one-8", "echo of-the-instance >/persistent/new");

    let before = kib(host, "one-8", "/data");
    let running = action("one-8", &document("one-8", "one"));
    host.call_ok("resize_disk", &["one-8", "2", "64", "x", "host", "8", "host"], Some(&running));
    let after = kib(host, "one-8", "/data");
    assert!(
        before < 32 << 10 && after > 48 << 10,
        "the Ceph image's filesystem did not grow as expected: from {before} KiB to {after} KiB"
    );

    host.call_ok("shutdown", &["one-8", "host", "8", "host"], None);
    assert_released(host);
    // The guest's writes reached Ceph, and the images have no watchers left, so they can be removed.
    let remove = "
        set -e
        rbd() { command timeout 60 rbd --conf /etc/ceph/second.conf --id one \"$@\"; }
        rbd export one/kept /tmp/written.image
        grep -c of-the-instance /tmp/written.image
        for image in one-sys-8-2 image-8-0 kept; do rbd rm one/$image; done
        rbd ls one";
    assert_eq!(host.ok(&["sh", "-c", remove]), "1\nimage\n");
    host.allow("{}");
}

/// Returns the command line of the server behind each connected nbd device.
fn connected(host: &Host<'_>) -> BTreeMap<String, String> {
    let script = "cd /sys/block; for d in nbd*; do [ ! -e $d/pid ] || \
                  echo $d $(tr '\\0' ' ' </proc/$(cat $d/pid)/cmdline); done";
    let output = host.ok(&["sh", "-c", script]);
    output.lines().filter_map(|l| l.split_once(' ')).map(|(d, l)| (d.to_owned(), l.to_owned())).collect()
}

/// Asserts that no VM resources or nbd servers remain on the host.
#[track_caller]
fn assert_released(host: &Host<'_>) {
    host.assert_clean();
    assert_eq!(connected(host), BTreeMap::new());
    eventually("the nbd servers have exited", || host.run(&["pidof", "qemu-nbd", "rbd-nbd"], "").code == 1);
}

/// Returns the size in KiB of the filesystem at `at`, as seen in the instance.
fn kib(host: &Host<'_>, instance: &str, at: &str) -> u64 {
    let output = host.inside(instance, &format!("df -k {at}"));
    // Count columns from the right, because df puts a long filesystem name on its own line.
    output.split_whitespace().rev().nth(4).unwrap().parse().unwrap()
}
