//! Removes the leader of two members, which is the database's only voter.

use super::{DISKS, Fleet};
use crate::common::eventually;
use stead_testkit::stead_test;

fn remove_the_only_voter(name: &'static str, image: &str, network: u8) {
    let f = Fleet::with_disks(name, image, network, DISKS);
    let roles = |node: &str| f.runtime.block_on(f.client.member(node)).map(|member| member.value.roles).ok();
    let leads = |node: &&str| roles(node).is_some_and(|roles| roles.iter().any(|r| r == "database-leader"));
    // A leader that stops hands over to the first other voter that is online.
    eventually("node2 leads", || {
        if let Some(leader) = ["node1", "node3"].into_iter().find(leads) {
            f.w.ok(&["node", "reboot", name, leader]);
        }
        leads(&"node2")
    });
    f.w.ok(&["cluster", "scale", name, "2"]);
    f.create("web", "node2", &[]);
    eventually("node1 is a spare", || roles("node1").is_some_and(|roles| roles.is_empty()));
    assert!(leads(&"node2"));
    f.w.ok(&["cluster", "scale", name, "1"]);
    f.assert_runs_on("web", "node1");
    f.w.ok(&["node", "reboot", name, "node1"]);
    eventually("web runs again", || f.instances()[0].status == "Running");
    f.w.down(name);
}

#[stead_test(engine, long)]
fn incus_keeps_a_voter() {
    remove_the_only_voter("fl-sin", "incus-node", 65);
}

#[stead_test(engine, long)]
fn lxd_keeps_a_voter() {
    remove_the_only_voter("fl-slx", "lxd-node", 66);
}
