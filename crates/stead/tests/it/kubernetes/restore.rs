//! Restores that fail.

use crate::common::World;
use serde_json::Value;
use std::fs;
use stead_testkit::host::run;

/// Copies the backup `$1` to `$2`, with a database that only the node can recognise as damaged.
const DAMAGE: &str =
    r#"mkdir "$2.d"; cd "$2.d"; tar -xf "$1"; truncate -s 100 */snapshot.db; tar -cf "$2" *"#;

/// Checks that a rejected backup neither starts a restore nor ends one. Leaves the restore of `backup` unfinished.
pub(super) fn interrupt_and_retry_with_a_damaged_backup(w: &World, cluster: &str, backup: &str) {
    let damaged = format!("{backup}-damaged");
    run("sh", &["-ec", DAMAGE, "sh", backup, &damaged]);
    let plan_after_rejection = || {
        let rejected = w.stead(&["kubernetes", "restore", cluster, &damaged]);
        assert!(rejected.code != 0 && rejected.stderr.contains("etcd snapshot"), "{rejected:?}");
        w.stead(&["up", cluster, "--dry-run"])
    };
    assert_eq!(plan_after_rejection().code, 0);

    // This is what a restore leaves if it is killed before its first request.
    let path = w.state.join("clusters").join(cluster).join("cluster.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record["restoring"] = backup.into();
    fs::write(path, record.to_string()).unwrap();
    let refused = plan_after_rejection();
    assert!(refused.code != 0 && refused.stderr.contains(&format!("{cluster} {backup}`")), "{refused:?}");
}
