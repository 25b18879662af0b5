//! Tests the QEMU backend with KVM, from inside the guests.

use stead_host_tests::{CLOCK_TOLERANCE_S, Guest, Host, Login, quote};
use stead_testkit::{parts::Parts, stead_test};

/// A guest script that prints `kvm` only under KVM. QEMU's emulator provides no kvmclock.
const ACCELERATOR: &str = "grep -o kvm /sys/devices/system/clocksource/clocksource0/available_clocksource";
/// Prints how many taps of this account's QEMU processes use vhost-net.
const VHOST_TAPS: &str = "ps -ww -o args= -u $(id -u) | grep -c 'tap,[i]d=[^ ]*,vhost=on' || true";

/// Starts the two-node cluster `kvm` with the backend that `auto` selects.
fn up<'a>(login: Login<'a>, fork: bool, keys: &str) -> [Guest<'a>; 2] {
    let machine = format!("{{cpus: 1, memory: 256MiB, fork: {fork}}}");
    login.write("kvm.yaml", &format!("name: kvm\nimage: base\nnodes: 2\nmachine: {machine}\n{keys}"));
    login.run("stead up kvm.yaml");
    ["node1", "node2"].map(|name| Guest::node(login, "kvm", name))
}

fn down(login: Login<'_>) {
    login.run("stead down kvm; ! pgrep -u $(id -u) qemu-system");
}

#[stead_test(hosts)]
fn root_cluster_of_forks() {
    let (host, mut parts) = (Host::fresh(), Parts::new());
    let root = host.root();
    let [one, two] = up(root, true, "");
    parts.run("auto selects KVM with q35 and vhost-net", || {
        assert_eq!(one.run(ACCELERATOR), "kvm");
        one.run("grep Q35 /sys/class/dmi/id/product_name");
        assert_eq!(root.run(VHOST_TAPS), "2");
    });
    parts.run("forks have their own identity and the right time", || {
        root.run(
            "for n in 1 2; do stead node console kvm node$n | grep 'restored from a boot snapshot'; done",
        );
        one.assert_differs_from(&two);
        two.assert_right_time();
    });
    parts.run("nodes exchange large packets", || one.reaches("-s 60000 node2"));
    parts.run("down", || down(root));
    parts.end();
}

#[stead_test(hosts)]
fn rootless_cluster() {
    let (host, mut parts) = (Host::fresh(), Parts::new());
    let user = host.user();
    user.run("mkdir shared; echo host >shared/in");
    let mounts = "mounts: [{source: shared, target: /rw, nodes: [node1]}, \
                  {source: shared, target: /ro, read_only: true, nodes: [node2]}]";
    let [one, two] = up(user, false, mounts);
    parts.run("nodes share a directory of the host", || {
        assert_eq!(one.run("cat /rw/in; echo node >/rw/out"), "host");
        assert_eq!(two.run("cat /ro/out; mount -o remount,rw /ro || true; ! touch /ro/new"), "node");
        assert_eq!(user.run("ls shared; cat shared/out"), "in\nout\nnode");
    });
    parts.run("auto selects KVM", || assert_eq!(one.run(ACCELERATOR), "kvm"));
    parts.run("a link fault cuts off a node until it is healed", || {
        one.reaches("node2");
        user.run("stead net fault kvm node2:eth0 --down");
        one.cannot_reach("node2");
        user.run("stead net heal kvm");
        one.reaches("node2");
    });
    parts.run("down", || down(user));
    parts.run("a standalone machine shares the directory too", || {
        let mounts = "--mount shared:/rw --mount shared:/ro:ro";
        let script = "echo machine >/rw/out; cat /ro/in; ! touch /ro/new";
        assert_eq!(user.run(&format!("stead machine run base {mounts} -- sh -c '{script}'")), "host");
        assert_eq!(user.run("cat shared/out"), "machine");
    });
    parts.end();
}

/// On a desktop, systemd-logind gives the user access to /dev/kvm but not to /dev/vhost-net.
#[stead_test(hosts)]
fn command_runs_with_a_tap_but_no_access_to_vhost_net() {
    let host = Host::disposable();
    host.root().run(
        "modprobe vhost_net; udevadm settle; chmod 600 /dev/vhost-net
        ip tuntap add tap0 mode tap user user; ip address add 10.9.0.1/24 dev tap0; ip link set tap0 up",
    );
    let script = format!("cat; {ACCELERATOR}; ping -q -c 1 -w 60 10.9.0.1 >&2 && exit 7");
    let run = "stead machine run base --memory 256MiB --nic tap0:address=10.9.0.2/24";
    let output = host.user().fails(7, &format!("echo input | {run} -- sh -c {}", quote(&script)));
    assert!(output.starts_with("input\nkvm\n"), "{output}");
}

#[stead_test(hosts)]
fn rootless_machine_on_a_switch() {
    let (host, mut parts) = (Host::fresh(), Parts::new());
    let user = host.user();
    user.run("nohup stead net switch run lan >switch.log 2>&1 & echo $! >switch.pid; until [ -S lan ]; do sleep 0.2; done");
    user.run("stead machine run -d base --name web --memory 256MiB --balloon 16MiB --nic switch:lan:address=10.9.0.1/24");
    let (web, fork) = (Guest::machine(user, "web"), Guest::machine(user, "web-1"));
    parts.run("the machine uses KVM and vhost-user", || {
        assert_eq!(web.run(ACCELERATOR), "kvm");
        user.run("pgrep -u $(id -u) -f 'netdev [v]host-user'");
    });
    let disk = "/dev/disk/by-serial/disk0";
    parts.run("a disk and a NIC are hotplugged", || {
        user.run("truncate -s 8M disk.img; stead machine attach web --disk disk.img --nic switch:lan/02:00:00:00:00:07");
        web.wait(&format!("grep 02:00:00:00:00:07 /sys/class/net/*/address; echo guest | dd of={disk} conv=fsync"));
        assert_eq!(user.run("head -c 5 disk.img"), "guest");
    });
    parts.run("adjust limits a disk", || {
        user.run("stead machine adjust web --disk disk.img:bytes=1MiB/s");
        // A slow host can only make this take longer. The limit delays each request after the first.
        web.run(&format!(
            "SECONDS=0; dd if={disk} of=/dev/null bs=1M count=7 iflag=direct; [ $SECONDS -ge 5 ]"
        ));
    });
    parts.run("adjust inflates the balloon", || {
        web.run("modprobe virtio_balloon");
        user.run("stead machine adjust web --balloon 48MiB");
        web.wait("grep -x 'balloon_inflate 12288' /proc/vmstat");
    });
    parts.run("a suspended machine resumes with its memory, its devices and the right time", || {
        web.run("echo memory >/run/file");
        user.run(&format!(
            "stead machine suspend web; sleep {}; stead machine start web",
            3 * CLOCK_TOLERANCE_S
        ));
        assert_eq!(
            web.run(&format!("cat /run/file; dd if={disk} count=1 iflag=direct | head -c 5")),
            "memory\nguest"
        );
        web.assert_right_time();
    });
    parts.run("the disk and the NIC are unplugged", || {
        user.run("stead machine detach web --disk disk.img --nic switch:lan/02:00:00:00:00:07");
        web.wait(&format!("test ! -e {disk}; ! grep 02:00:00:00:00:07 /sys/class/net/*/address"));
    });
    parts.run("a fork has the files of its source, its own identity and the right time", || {
        web.run("echo inherited >/root/file; sync");
        user.run("stead machine fork web; stead machine logs web-1 | grep 'restored from a boot snapshot'");
        assert_eq!(fork.run(&format!("cat /root/file; {ACCELERATOR}")), "inherited\nkvm");
        fork.assert_differs_from(&web);
        fork.assert_right_time();
    });
    parts.run("the switch forwards frames unless a link is down", || {
        web.reaches("-s 60000 10.9.0.2");
        user.run("stead net switch fault lan web-1 --down");
        web.cannot_reach("10.9.0.2");
        user.run("stead net switch fault lan web-1 --clear");
        fork.reaches("10.9.0.1");
    });
    parts.run("rm", || user.run("stead machine rm --force web web-1; ! pgrep -u $(id -u) qemu-system"));
    user.run("kill $(cat switch.pid)");
    parts.end();
}
