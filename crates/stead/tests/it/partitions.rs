//! Tests of network partitions and carrier loss, with real packets.

use crate::common::{World, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

const LAB: &str = "t-split";
const FILE: &str = "name: t-split\nimage: base\nnodes: 3\nmachine: {backend: namespace}
networks: [{name: lan}, {name: second}]\naddresses: ['10.32.{net}.{index}/24']\n";

struct Lab(World);

impl Lab {
    fn net(&self, command: &str, args: &[&str]) -> String {
        self.0.ok(&[&["net", command, LAB], args].concat())
    }

    /// Returns whether a node, given by its number, reaches another on either network.
    fn reaches(&self, from: u8, to: u8) -> bool {
        let ping = |net| format!("ping -c1 -W0.3 10.32.{net}.{}", to + 1);
        let script = format!("{} || {}", ping(0), ping(1));
        let result = self.0.stead(&["exec", "-T", LAB, &format!("node{from}"), "--", "sh", "-c", &script]);
        assert!(result.stdout.contains("PING"), "the host must still reach the node: {result:?}");
        result.code == 0
    }

    /// Asserts that one node is cut off from the two others, which reach each other.
    #[track_caller]
    fn assert_isolated(&self, node: u8, [a, b]: [u8; 2]) {
        eventually("the other nodes are connected", || self.reaches(a, b));
        assert!(!self.reaches(node, a) && !self.reaches(b, node));
    }

    fn has_carrier(&self) -> bool {
        !self.0.exec(LAB, "node2", &["ip", "link", "show", "eth1"]).contains("NO-CARRIER")
    }

    fn heal(&self) {
        assert_eq!(self.net("heal", &[]), "");
        eventually("all nodes are connected", || {
            self.reaches(1, 3) && self.reaches(1, 2) && self.has_carrier()
        });
    }

    fn replace_supervisor(&self) {
        let state = fs::read(self.0.state.join("clusters").join(LAB).join("network/state.json")).unwrap();
        let pid = serde_json::from_slice::<Value>(&state).unwrap()["supervisor_pid"].as_i64().unwrap();
        kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
        eventually("the supervisor has exited", || self.0.stead(&["net", "status", LAB]).code != 0);
        self.0.ok(&["up", LAB]);
    }
}

#[stead_test(host, programs("nft"))]
fn partitions_and_carrier_loss() {
    let lab = Lab(World::new(&["base"]));
    let w = &lab.0;
    w.ok(&["up", &w.file(LAB, FILE)]);
    let mut parts = Parts::new();
    parts.run("partition", || {
        let line = "partition: node1,node2 | node3\n";
        assert_eq!(w.ok(&["net", "partition", "node1,node2", "node3"]), line);
        lab.assert_isolated(3, [1, 2]);
        assert!(lab.net("status", &[]).ends_with(line));
        let links: Value = serde_json::from_str(&lab.net("status", &["--json"])).unwrap();
        assert_eq!(links[4]["partitioned_from"], json!(["node1", "node2"]));
        for groups in [&["node9"][..], &["node"], &["node1,"]] {
            assert_eq!(w.stead(&[&["net", "partition", LAB], groups].concat()).code, 2, "{groups:?}");
        }
    });
    parts.run("partition_with_link_faults_and_restarts", || {
        assert_eq!(w.ok(&["net", "partition", "node1"]), "partition: node1 | node2,node3\n");
        lab.net("fault", &["node1:lan", "--delay", "1ms"]);
        lab.net("fault", &["node2:lan", "--delay", "1ms"]);
        w.ok(&["node", "reset", LAB, "node1"]);
        lab.replace_supervisor();
        lab.assert_isolated(1, [2, 3]);
        lab.heal();
    });
    parts.run("carrier", || {
        assert!(lab.net("fault", &["node2:second", "--no-carrier"]).contains("no carrier"));
        eventually("the carrier is lost", || !lab.has_carrier());
        assert!(lab.net("status", &[]).contains("no carrier"));
        w.ok(&["node", "reset", LAB, "node2"]);
        lab.replace_supervisor();
        eventually("the carrier is still lost", || !lab.has_carrier());
        lab.net("fault", &["node2:second", "--clear", "--down"]);
        eventually("--down leaves the carrier", || lab.has_carrier());
        lab.net("fault", &["node2:second", "--no-carrier"]);
        assert_eq!(lab.net("fault", &["node2:second", "--up"]), "node2:second: no faults\n");
        lab.heal();
    });
    parts.run("timeline", || {
        let faults = "faults:\n- {partition: [[node1]], for: 1s}\n- {partition: [[node3]], at: 1s}\n\
                      - {link: 'node2:second', no_carrier: true, at: 1s}\n";
        let file = w.file(LAB, &format!("{FILE}{faults}"));
        let plans_faults = || w.ok(&["up", &file, "--dry-run"]).contains("start the timeline of faults");
        assert!(plans_faults());
        w.ok(&["up", &file]);
        assert!(!plans_faults(), "an unchanged file would restart the timeline");
        eventually("the second partition starts", || lab.net("status", &[]).contains("partition: node3 |"));
        lab.assert_isolated(3, [1, 2]);
        eventually("the carrier is lost", || !lab.has_carrier());
        lab.heal();
    });
    parts.run("down", || w.down(LAB));
    parts.end();
}
