//! Tests that a link between two nodes behaves like a cable, and that captures on several links are correct.

use crate::common::{World, eventually};
use std::{fs, process::Stdio};
use stead_testkit::{host::run, stead_test, wait};

/// Sends a broadcast, an LLDP and an LACP frame on eth1. Each frame contains its name.
const SEND: &str = r#"socket(S, 17, 3, 0) or die; open I, "/sys/class/net/eth1/ifindex"; $to = pack("S n i x12", 17, 0, scalar <I>);
    for (["0180c200000e", "88cc", "lldp"], ["0180c2000002", "8809", "lacp"], ["ffffffffffff", "88b5", "last"]) {
        send(S, pack("H12 H12 H4 a60", $$_[0], "020000000001", $$_[1], "frame-$$_[2]"), 0, $to) or die }"#;

#[stead_test(host, programs("tcpdump"))]
fn a_link_passes_link_local_protocols_and_captures_are_ordered() {
    let w = World::new(&["base"]);
    let lab = "t-cable";
    let text = format!(
        "name: {lab}\nimage: base\nnodes: 2\nmachine: {{backend: namespace}}\nlinks: [[node1, node2]]\n"
    );
    w.ok(&["up", &w.file(lab, &text)]);
    let file = w.state.join("seen.pcapng");
    let capture = |words: &[&str], traffic: &[&str]| {
        let command = [&["net", "capture", lab], words, &["--write", file.to_str().unwrap()]].concat();
        let mut capture = w.command(&command).stderr(Stdio::null()).spawn().unwrap();
        eventually("the capture is complete", || {
            w.exec(lab, "node1", traffic);
            capture.try_wait().unwrap().is_some()
        });
        assert!(capture.wait().unwrap().success());
    };
    for fault in [None, Some("5ms")] {
        if let Some(delay) = fault {
            w.ok(&["net", "fault", lab, "node1-node2", "--delay", delay]);
        }
        capture(&["node2:eth1", "ether src 02:00:00:00:00:01", "--count", "6"], &["perl", "-e", SEND]);
        let frames = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(frames.contains("frame-lldp") && frames.contains("frame-lacp"), "{fault:?}");
    }

    // The kernel takes the tag out of a frame before it runs the filter.
    let tagged = SEND.replace(r#""88b5", "last""#, r#""8100000a", "tagged""#).replace("H4", "H*");
    capture(&["node2:eth1", "vlan 10", "--count", "2"], &["perl", "-e", &tagged]);
    let frames = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
    assert_eq!((frames.matches("frame-tagged").count(), frames.matches("frame-").count()), (2, 2));

    capture(&["node2:lan", "node1:lan", "icmp", "--count", "201"], &["ping", "-4fc100", "-l20", "10.88.0.3"]);
    let read = run("tcpdump", &["-n", "-tt", "-Z", "root", "-r", file.to_str().unwrap()]);
    let times: Vec<f64> = read.lines().map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
    assert_eq!(times.len(), 201);
    // A frame that one CPU has timestamped can be queued after a later frame from another CPU.
    assert!(times.windows(2).filter(|pair| pair[0] > pair[1]).count() < 10, "{read}");
    w.down(lab);
}

/// Uses VMs, because their kernel supports bonds.
#[stead_test(vm, long)]
fn a_bond_negotiates_both_links_by_lacp() {
    let w = World::new(&["base"]);
    let lab = "t-lacp";
    let text = format!(
        "name: {lab}\nimage: base\nnodes: 2\nmachine: {{backend: qemu, memory: 256MiB, cpus: 1}}\nnetworks:\n\
         - {{name: lan, ipv4: 10.88.0.0/24}}\n- {{name: left, host: 0}}\n- {{name: right, host: 0}}\n\
         - {{name: both, ipv4: 10.1.0.0/24, over: [left, right], bond: lacp}}\n"
    );
    w.ok(&["up", &w.file(lab, &text)]);
    let bond = |key: &str| w.exec(lab, "node1", &["cat", &format!("/sys/class/net/bond0/bonding/{key}")]);
    wait::within(wait::EMULATED, "both links are in the aggregator", || bond("ad_num_ports").trim() == "2");
    assert!(bond("ad_partner_mac").starts_with("02:ad:"));
    w.exec(lab, "node1", &["ping", "-c1", "-w30", "10.1.0.3"]);
    w.down(lab);
}
