//! Scenario tests: sequences of cluster files and failures, with the resulting plans stored in `golden/`.
//!
//! The real planner, checker and executor run against a simulated cluster ([`simulator`]).

mod random;
mod sequences;
mod simulator;

use crate::{
    fixtures::DATA,
    plan::{Power, RebootOptions},
};
use simulator::Simulator;
use stead_core::EngineKind;

/// A sequence of events, and the transcript that is compared with a golden file.
struct Scenario {
    cluster: Simulator,
    text: String,
}

impl Scenario {
    fn new(engine: EngineKind) -> Self {
        Self { cluster: Simulator::new(engine), text: String::new() }
    }
    fn section(&mut self, heading: &str) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
        self.text.push_str(&format!("## {heading}\n"));
    }
    /// Runs `up` with this cluster file. `layer` selects the image's root layer.
    fn up(&mut self, yaml: &str, layer: u8) {
        self.section(&format!("up: {}, image {layer}", yaml.replace('\n', "; ")));
        self.text.push_str(&self.cluster.up(yaml, layer));
    }
    fn switch(&mut self, command: &str, nodes: &[&str], power: Power) {
        self.section(&format!("{command} {}", nodes.join(" ")));
        self.text.push_str(&self.cluster.switch(nodes, power));
    }
    fn event(&mut self, what: &str, change: impl FnOnce(&mut Simulator)) {
        self.section(what);
        change(&mut self.cluster);
        self.text.push_str(&self.cluster.state());
    }
    fn end(self, name: &str) {
        insta::with_settings!({ snapshot_path => "golden", prepend_module_to_snapshot => false, omit_expression => true }, {
            insta::assert_snapshot!(name, self.text);
        });
    }
}

fn data(nodes: u32) -> String {
    format!("nodes: {nodes}\n{DATA}")
}

const REBOOT: Power = Power::Reboot(RebootOptions { deadline_s: 60, image: None, no_wait: false });

#[test]
fn power_states() {
    let mut s = Scenario::new(EngineKind::Incus);
    let all = ["node1", "node2", "node3"];
    s.up(&data(3), 1);
    s.switch("stop", &all, Power::Off);
    s.switch("start", &all, Power::On);
    s.switch("reboot", &["node2"], REBOOT);
    s.switch("stop --kill", &["node3"], Power::Kill);
    s.switch("reset", &["node1", "node3"], Power::Reset);
    s.end("power-states");
}

#[test]
fn a_node_with_a_volume_stays() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up(&data(2), 1);
    s.event("node2 gets a volume", |t| t.add_volume("node2"));
    s.up(&data(1), 2);
    s.switch("stop", &["node2"], Power::Off);
    s.up(&data(1), 1);
    s.end("a-node-with-a-volume-stays");
}

#[test]
fn first_up_and_no_change() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 3", 1);
    s.up("nodes: 3", 1);
    s.end("first-up-and-no-change");
}

#[test]
fn without_an_engine() {
    let mut s = Scenario::new(EngineKind::None);
    s.up("nodes: 2", 1);
    s.up("nodes: 3", 2);
    s.up(&data(1), 2);
    s.end("without-an-engine");
}

#[test]
fn scale_out_and_in() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 1", 1);
    s.up("nodes: 3", 1);
    s.up("nodes: 1", 1);
    s.end("scale-out-and-in");
}

#[test]
fn a_rolling_change_of_the_image_with_data_disks() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.up(&data(3), 2);
    s.end("rolling-change-with-data");
}

#[test]
fn a_rolling_change_of_the_image_without_data_disks() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.up("nodes: 2", 2);
    s.up("nodes: 3", 3);
    s.end("rolling-change-without-data");
}

#[test]
fn the_only_node_is_changed() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 1", 1);
    s.up("nodes: 1", 2);
    s.up("nodes: 2", 3);
    s.end("the-only-node-is-changed");
}

#[test]
fn one_node_dies() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 3", 1);
    s.event("node1 crashes", |t| t.crash("node1"));
    s.up("nodes: 3", 1);
    s.end("one-node-dies");
}

#[test]
fn one_node_with_a_data_disk_dies_during_a_change() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("node2 crashes", |t| t.crash("node2"));
    s.up(&data(3), 2);
    s.end("one-node-with-data-dies-and-image-changes");
}

#[test]
fn all_die_with_data_disks() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("the host reboots", Simulator::reboot);
    s.up(&data(4), 1);
    s.end("all-die-with-data");
}

#[test]
fn all_die_without_data_disks() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.event("the host reboots", Simulator::reboot);
    s.up("nodes: 2", 1);
    s.end("all-die-without-data");
}

#[test]
fn removal_is_interrupted() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 3", 1);
    s.event("`scale 2` is killed while node3 is evacuated", |t| t.interrupt_removal("node3", "node1", false));
    s.up("nodes: 3", 1);
    s.event("`scale 2` is killed, and the engine finishes the removal", |t| {
        t.interrupt_removal("node3", "node1", true)
    });
    s.up("nodes: 3", 1);
    s.event("`scale 2` is killed, the engine finishes the removal, node1 crashes", |t| {
        t.interrupt_removal("node3", "node1", true);
        t.crash("node1");
    });
    s.up("nodes: 3", 1);
    s.event("`scale 2` is killed while node3 is evacuated", |t| t.interrupt_removal("node3", "node1", false));
    s.up("nodes: 2", 1);
    s.end("a-removal-is-cut-short");
}

#[test]
fn removal_completes_during_readmission() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.event("`scale 1` is killed; node1 finishes removing node2 during the readmission", |t| {
        t.interrupt_removal("node2", "node1", false);
        t.when("node2: restore in incus through node1: its removal was interrupted", |t| t.expel("node2"));
    });
    s.up("nodes: 2", 1);
    s.end("a-removal-goes-on");
}

#[test]
fn the_quorum_is_lost() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 3", 1);
    s.event("node1 and node2 crash", |t| {
        t.crash("node1");
        t.crash("node2");
    });
    s.up("nodes: 3", 1);
    s.end("the-quorum-is-lost");
}

#[test]
fn a_running_member_is_erased_only_by_name() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.cluster.erases = false;
    s.up("nodes: 2", 1);
    s.event("node1 crashes", |t| t.crash("node1"));
    s.up("nodes: 2", 1);
    s.event("the user names the nodes", |t| t.erases = true);
    s.up("nodes: 2", 1);
    s.end("a-running-member-is-erased-only-by-name");
}

#[test]
fn the_quorum_is_lost_and_kept_on_data_disks() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("node1 and node2 crash", |t| {
        t.crash("node1");
        t.crash("node2");
    });
    s.up(&data(3), 2);
    s.end("the-quorum-is-lost-and-kept");
}

#[test]
fn the_network_is_repaired_without_restarts() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.event("the host's nftables ruleset is flushed", Simulator::flush_nftables);
    s.up("nodes: 2", 1);
    s.up("nodes: 2", 1);
    s.end("the-network-is-repaired");
}

#[test]
fn only_the_network_changes() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.up("nodes: 2\npublish: ['127.0.0.1:0:node1:8484']", 1);
    s.end("only-the-network-changes");
}

#[test]
fn a_member_lost_its_state() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("node2 crashes and its disk is replaced", |t| {
        t.crash("node2");
        t.lose_disk("node2");
    });
    s.up(&data(3), 1);
    s.end("a-member-lost-its-state");
}

#[test]
fn the_member_that_others_join_through_dies() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 3", 1);
    s.event("node1 crashes as soon as node4 joins through it", |t| {
        t.when("node4: join incus through node1", |t| t.crash("node1"));
    });
    s.up("nodes: 5", 1);
    s.end("the-seed-dies");
}

/// When a command replans, it must not discard the remaining engine state unless its first plan already called for
/// that.
#[test]
fn the_quorum_dies_with_the_member_that_others_join_through() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: 2", 1);
    s.event("node1 crashes as soon as node3 joins through it", |t| {
        t.when("node3: join incus through node1", |t| t.crash("node1"));
    });
    s.up("nodes: 3", 1);
    s.up("nodes: 3", 1);
    s.end("the-quorum-dies-with-the-seed");
}

#[test]
fn the_member_that_others_join_through_dies_each_time() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("every member that node4 joins through crashes", |t| {
        for through in ["node1", "node2", "node1", "node2"] {
            t.when(&format!("node4: join incus through {through}"), move |t| t.crash(through));
        }
    });
    s.up(&data(4), 1);
    s.up(&data(4), 1);
    s.end("each-seed-dies");
}

#[test]
fn the_first_node_does_not_start() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.event("node1 exits before its agent responds", |t| {
        t.when("node1: wait for its agent", |t| t.crash("node1"));
    });
    s.up("nodes: 2", 1);
    s.up("nodes: 2", 1);
    s.end("the-first-node-does-not-start");
}

#[test]
fn a_member_does_not_come_back_from_a_rolling_change() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up(&data(3), 1);
    s.event("node1 exits before its agent responds", |t| {
        t.when("node1: wait for its agent", |t| t.crash("node1"));
    });
    s.up(&data(3), 2);
    s.up(&data(3), 2);
    s.end("a-rolling-change-breaks-off");
}

#[test]
fn nodes_are_replaced_by_others() {
    let mut s = Scenario::new(EngineKind::Incus);
    s.up("nodes: [{name: a}, {name: b}]", 1);
    s.up("nodes: [{name: b}, {name: c}]", 1);
    s.event("b crashes", |t| t.crash("b"));
    s.up("nodes: [{name: c}]", 1);
    s.end("nodes-are-replaced");
}

/// Returns a cluster file for Kubernetes.
fn kubernetes(nodes: u32, control_planes: u32, with_data: bool) -> String {
    let machine = if with_data { format!("\n{DATA}") } else { String::new() };
    format!("nodes: {nodes}\nkubernetes: {{control_planes: {control_planes}}}{machine}")
}

#[test]
fn kubernetes_with_one_control_plane() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up("nodes: 3", 1);
    s.up("nodes: 3", 1);
    s.up("nodes: 5", 1);
    s.up("nodes: 2", 1);
    s.end("kubernetes-one-control-plane");
}

#[test]
fn kubernetes_with_three_control_planes() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up(&kubernetes(5, 3, false), 1);
    s.event("node1 crashes", |t| t.crash("node1"));
    s.up(&kubernetes(5, 3, false), 1);
    s.end("kubernetes-three-control-planes");
}

#[test]
fn kubernetes_is_upgraded() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up(&kubernetes(5, 3, true), 1);
    s.up(&kubernetes(5, 3, true), 2);
    s.end("kubernetes-is-upgraded");
}

#[test]
fn kubernetes_is_upgraded_without_data_disks() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up(&kubernetes(4, 3, false), 1);
    s.up(&kubernetes(4, 3, false), 2);
    s.up(&kubernetes(0, 1, false).replace("nodes: 0", "nodes: [{name: a}, {name: b}]"), 2);
    s.end("kubernetes-is-upgraded-without-data");
}

#[test]
fn a_lone_control_plane_is_upgraded() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up(&kubernetes(2, 1, true), 1);
    s.event("node2 does not come back from its restart", |t| {
        t.when("node2: wait for its agent", |t| t.crash("node2"));
    });
    s.up(&kubernetes(2, 1, true), 2);
    s.up(&kubernetes(2, 1, true), 2);
    s.event("the host reboots", Simulator::reboot);
    s.up(&kubernetes(2, 1, true), 2);
    s.end("a-lone-control-plane-is-upgraded");
}

#[test]
fn the_only_control_plane_loses_its_state() {
    let mut s = Scenario::new(EngineKind::Kubernetes);
    s.up("nodes: 3", 1);
    s.up("nodes: 3", 2);
    s.event("node1 crashes", |t| t.crash("node1"));
    s.up("nodes: 3", 2);
    s.end("the-only-control-plane-loses-its-state");
}
