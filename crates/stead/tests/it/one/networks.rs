//! Tests the driver together with OpenNebula's own network drivers: a VM must reach its network, and a forged source
//! address must not.

use super::{
    disks::build,
    host::*,
    migration::{Kernel, NAMES, with_two_hosts},
};
use crate::common::{World, eventually};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};
use stead_testkit::{
    parts::Parts,
    root::succeed,
    skip::{Skip, skip},
    stead_test,
};

/// A directory with one OpenNebula source tree for each release to test. `STEAD_TEST_OPENNEBULA` overrides it.
const RELEASES: &str = "/opt/stead-test/opennebula";
const PACKAGES: [&str; 6] = ["ipset", "iptables", "openvswitch-switch", "procps", "ruby", "sudo"];
const VM7: [&str; 4] = ["one-7", "host", "7", "host"];

fn releases() -> Vec<PathBuf> {
    let root = env::var_os("STEAD_TEST_OPENNEBULA").map_or(RELEASES.into(), PathBuf::from);
    let mut all: Vec<PathBuf> =
        fs::read_dir(&root).into_iter().flatten().flatten().map(|e| e.path()).collect();
    all.sort();
    if all.is_empty() {
        skip(Skip::MissingProgram(format!("OpenNebula's source in {}", root.display())));
    }
    all
}

/// Starts Open vSwitch, and adds the physical interface for VLANs and VXLAN.
fn prepare(host: &Host<'_>, datapath: &str) {
    let script = format!(
        "set -e
        rm /usr/local/sbin/ovs-vsctl
        modprobe --all br_netfilter openvswitch 8021q vxlan veth 2>/dev/null || true
        sysctl -qw net.bridge.bridge-nf-call-iptables=1
        ip link add phy0 type veth peer name phy1; ip addr add 10.71.0.1/24 dev phy0
        ip link set phy0 up; ip link set phy1 up
        mkdir -p /run/openvswitch
        ovsdb-tool create /run/ovs.db
        ovsdb-server /run/ovs.db --remote=punix:/run/openvswitch/db.sock --detach --pidfile >/dev/null 2>&1
        ovs-vswitchd --detach --pidfile >/dev/null 2>&1
        ovs-vsctl add-br br-ovswitch -- set Bridge br-ovswitch datapath_type={datapath}"
    );
    host.ok(&["sh", "-c", &script]);
}

/// Installs a release's network drivers as its `install.sh` does.
fn install(host: &Host<'_>, release: &Path) {
    let archive = host.world.state.join("vnm.tar");
    succeed(
        Command::new("tar")
            .arg("-cf")
            .arg(&archive)
            .arg("-C")
            .arg(release)
            .args(["src/vnm_mad", "src/mad/ruby"]),
    );
    host.put(&archive, "/run/vnm.tar");
    let script = "set -e; cd /var/tmp/one; rm -rf vnm src; tar -xf /run/vnm.tar
        cp -a src/vnm_mad/remotes vnm; cp -a vnm/lib/. vnm/; cp src/mad/ruby/*.rb .
        mkdir -p etc/vnm /usr/lib/ruby/vendor_ruby; cp vnm/OpenNebulaNetwork.conf etc/vnm/
        touch /usr/lib/ruby/vendor_ruby/load_opennebula_paths.rb
        /usr/local/bin/stead one install --remotes /var/tmp/one";
    host.ok(&["sh", "-c", script]);
}

/// VM 7 on a network of one driver. Each host has a peer at 10.70.0.2 on the VM's bridge.
struct Network {
    driver: &'static str,
    /// The protocol that the security group allows.
    protocol: &'static str,
}

impl Network {
    fn bridge(&self) -> String {
        format!("br-{}", self.driver)
    }

    fn document(&self, deploy_id: &str) -> String {
        let Self { driver, protocol } = self;
        let tagged = match *driver {
            "fw" => "",
            "ovswitch" => "<VLAN_ID>10</VLAN_ID>",
            _ => "<VLAN_ID>10</VLAN_ID><PHYDEV>phy0</PHYDEV>",
        };
        let rule = |direction| {
            format!(
                "<SECURITY_GROUP_RULE><PROTOCOL>{protocol}</PROTOCOL><RULE_TYPE>{direction}</RULE_TYPE>\
                 <SECURITY_GROUP_ID>0</SECURITY_GROUP_ID></SECURITY_GROUP_RULE>"
            )
        };
        let nic = format!(
            "<NIC><NIC_ID>0</NIC_ID><NETWORK_ID>0</NETWORK_ID><BRIDGE>{}</BRIDGE><MAC>02:00:0a:46:00:07</MAC>\
             <IP>10.70.0.7</IP><TARGET>one-7-0</TARGET><VN_MAD>{driver}</VN_MAD>{tagged}\
             <FILTER_IP_SPOOFING>YES</FILTER_IP_SPOOFING><SECURITY_GROUPS>0</SECURITY_GROUPS></NIC>{}{}",
            self.bridge(),
            rule("INBOUND"),
            rule("OUTBOUND")
        );
        vm(7, deploy_id, &nic, "").replace("<![CDATA[lxd]]>", "incus")
    }

    /// Runs a script of OpenNebula's network driver.
    #[track_caller]
    fn run(&self, host: &Host<'_>, script: &str) {
        let path = format!("/var/tmp/one/vnm/{}/{script}", self.driver);
        let document = stead_one::instance::encode(&self.document("one-7"));
        let output = host.run(&["ruby", &path, "one-7", "host"], &document);
        assert_eq!(output.code, 0, "{path}: {}{}", output.stdout, output.stderr);
    }

    fn add_peer(&self, host: &Host<'_>) {
        let attach = match self.driver {
            "ovswitch" => format!("ovs-vsctl add-port {} peer0 tag=10", self.bridge()),
            _ => format!("ip link set peer0 master {}", self.bridge()),
        };
        let script = format!(
            "set -e; ip netns add peer; ip link add peer0 type veth peer name eth0 netns peer; ip link set peer0 up
            {attach}; ip -n peer addr add 10.70.0.2/24 dev eth0; ip -n peer link set eth0 up"
        );
        host.ok(&["sh", "-c", &script]);
    }

    /// Returns true if a ping from the guest with this source address arrives at the peer.
    fn arrives(&self, host: &Host<'_>, source: &str) -> bool {
        let echoes = || host.ok(&["sh", "-c", "ip netns exec peer nstat -asz IcmpInEchos | tail -1"]);
        let before = echoes();
        let script = format!(
            "ip link set eth0 up; ip addr flush dev eth0; ip addr add {source}/24 dev eth0
            /bin/busybox ping -c 1 -W 1 10.70.0.2; true"
        );
        host.inside("one-7", &script);
        echoes() != before
    }

    #[track_caller]
    fn assert_filtered(&self, host: &Host<'_>, after: &str) {
        eventually(&format!("the VM reaches its peer after {after}"), || self.arrives(host, "10.70.0.7"));
        assert!(!self.arrives(host, "10.70.0.99"), "a forged address arrives after {after}");
    }

    fn reboots(&self, host: &Host<'_>) {
        super::lifecycle::restart(host, "reboot");
        self.assert_filtered(host, "a reboot");
        let index = || host.run(&["cat", "/sys/class/net/one-7-0/ifindex"], "").stdout;
        let before = index();
        host.run(&["incus", "exec", "one-7", "--", "/bin/busybox", "reboot", "-f"], "");
        eventually("the guest has rebooted itself", || {
            ![before.as_str(), ""].contains(&index().as_str()) && host.status("one-7") == "RUNNING"
        });
        self.assert_filtered(host, "the guest's own reboot");
    }

    /// Takes the VM through its life cycle in the order of `one_vmm_exec`.
    fn life_cycle(&self, hosts: &[Host<'_>; 2], has_kernel_datapath: bool) {
        let [first, last] = hosts;
        for host in hosts {
            host.call_ok("cancel", &VM7, None);
            let reset = "ovs-vsctl --if-exists del-port peer0; ip link del peer0; ip netns del peer; true";
            host.ok(&["sh", "-c", reset]);
            self.run(host, "pre");
            self.add_peer(host);
        }
        first.prepare(7);
        first.call_ok("deploy", &["/x", NAMES[0], "7", NAMES[0]], Some(&self.document("")));
        eventually("a forged address arrives before the filters exist", || self.arrives(first, "10.70.0.99"));
        self.run(first, "post");
        self.assert_filtered(first, "the deploy");

        // The userspace datapath of Open vSwitch does not reattach an interface that was recreated.
        if self.driver != "ovswitch" || has_kernel_datapath {
            self.reboots(first);
        }

        // OpenNebula has no security groups for Open vSwitch.
        if self.driver != "ovswitch" {
            Self { protocol: "TCP", ..*self }.run(first, "update_sg");
            assert!(!self.arrives(first, "10.70.0.7"), "a ping passes a security group that allows only TCP");
            self.run(first, "update_sg");
            self.assert_filtered(first, "an update of the security group");
        }

        let document = action("one-7", &self.document("one-7"));
        first.call_ok("migrate", &["one-7", NAMES[1], NAMES[0], "7", NAMES[0]], Some(&document));
        self.run(first, "clean");
        self.run(last, "post");
        self.assert_filtered(last, "a migration");
        last.call_ok("cancel", &VM7, None);
        self.run(last, "clean");
        for host in hosts {
            let left = host.ok(&["sh", "-c", "iptables-save; ipset list -name; ovs-vsctl show; ip link"]);
            assert!(!left.contains("one-7"), "{left}");
        }
    }
}

fn every_driver(hosts: &[Host<'_>; 2], releases: &[PathBuf], datapath: &str, drivers: &[&'static str]) {
    hosts.iter().for_each(|host| prepare(host, datapath));
    let mut parts = Parts::new();
    for release in releases {
        hosts.iter().for_each(|host| install(host, release));
        for driver in drivers {
            let name = format!("{driver} of {}", release.file_name().unwrap().display());
            parts.run(&name, || Network { driver, protocol: "ALL" }.life_cycle(hosts, datapath == "system"));
        }
    }
    parts.end();
}

#[stead_test(engine, uses(OneDatastores), long)]
fn opennebulas_network_drivers_filter_a_vm() {
    let (releases, w) = (releases(), World::new(&["incus-node"]));
    let image = build(&w, "one-networks", "incus", &PACKAGES);
    with_two_hosts(
        &w,
        &image,
        Kernel::Shared,
        [("one-move-net", "node1"), ("one-move-net", "node2")],
        |hosts| {
            every_driver(hosts, &releases, "netdev", &["fw", "vxlan", "ovswitch"]);
        },
    );
}

/// Runs on Debian's kernel, because namespace nodes may lack 802.1Q and the kernel datapath of Open vSwitch.
#[stead_test(vm, programs("qemu-system-x86_64"), long)]
fn opennebulas_vlan_drivers_filter_a_vm() {
    let (releases, w) = (releases(), World::new(&["incus-node"]));
    let image = build(&w, "one-networks", "incus", &PACKAGES);
    with_two_hosts(&w, &image, Kernel::Own, [("one-vlan-a", "node1"), ("one-vlan-b", "node1")], |hosts| {
        every_driver(hosts, &releases[releases.len() - 1..], "system", &["802.1Q", "ovswitch"]);
    });
}
