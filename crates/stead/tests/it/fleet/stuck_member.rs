//! Tests `stead fleet restore` on a member whose daemon was killed during an evacuation or a restore.

use super::Fleet;
use stead_testkit::stead_test;

#[stead_test(engine, long)]
fn a_member_stuck_in_maintenance_is_restored() {
    let f = Fleet::up("t-stuck", "incus7-node", 73);
    f.create("c1", "node2", &[]);
    for (state, status) in [(3, "Evacuating"), (4, "Restoring")] {
        assert_eq!(f.run_fleet(&["evacuate", "node2"]).code, 0);
        let query = format!("UPDATE nodes SET state={state} WHERE name='node2'");
        f.w.exec(f.name, "node1", &["incus", "admin", "sql", "global", &query]);
        assert_eq!(f.runtime.block_on(f.client.member("node2")).unwrap().value.status, status);
        assert_eq!(f.run_fleet(&["restore", "node2"]).code, 0, "{status}");
        f.assert_runs_on("c1", "node2");
        f.assert_clean();
    }
    f.w.down(f.name);
}
