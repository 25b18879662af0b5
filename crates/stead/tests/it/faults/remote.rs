//! Faults of the nodes of a cluster on a remote.

use super::Lab;
use crate::common::eventually;

/// Checks a running cluster with the nodes node1 and node2 and a disk `data`.
pub fn check(lab: Lab) {
    let recovers = || {
        lab.heal();
        let reaches = |from, to| lab.try_sh(from, &format!("ping -4 -c1 -W1 {to}")).code == 0;
        eventually("the nodes reach each other", || reaches("node1", "node2") && reaches("node2", "node1"));
    };
    let boot = lab.boot_id("node2");
    for fault in ["--partition node2", "--partition node1 --one-way", "--node node2 --pause"] {
        lab.ok(&format!("fault {fault}"));
        assert!(!lab.pings("node1", "node2") && lab.faults().len() == 1, "{fault}");
        recovers();
    }
    assert_eq!(lab.boot_id("node2"), boot);
    lab.ok("fault --node node2 --power-cut");
    assert!(!lab.pings("node1", "node2"));
    recovers();
    assert_ne!(lab.boot_id("node2"), boot);
    lab.refuses("fault --node node1 --lose", "use a power cut");
    lab.refuses("fault --link node1:lan --delay 1ms", "use a partition");
    lab.refuses("fault --node node1 --disk data --full", "directories in a pool");
}
