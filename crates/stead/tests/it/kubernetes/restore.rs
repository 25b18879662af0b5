//! Restores that fail, and restores after access has been revoked.

use super::{IMAGE, client::Kube};
use crate::common::{World, eventually};
use serde_json::Value;
use std::fs;
use stead_testkit::{host::run, stead_test};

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

#[stead_test(engine, uses(Kubernetes), long)]
fn a_repeated_restore_can_be_undone() {
    const NAME: &str = "t-kundo";
    let w = World::new(&[IMAGE]);
    w.ok(&["create", NAME, "--engine", "kubernetes", "--nodes", "1", "--no-internet"]);
    let kube = Kube::new(&w, NAME);
    let backup = w.state.join("backup").display().to_string();
    w.ok(&["kubernetes", "backup", NAME, &backup]);
    kube.ok(&["create", "configmap", "later", "--from-literal=a=b"]);
    for _ in 0..2 {
        w.ok(&["kubernetes", "restore", NAME, &backup]);
    }
    assert_ne!(kube.run(&["get", "configmap", "later"]).code, 0);
    let original = w.state.join("clusters").join(NAME).join("before-restore-1.tar");
    w.ok(&["kubernetes", "restore", NAME, original.to_str().unwrap()]);
    kube.ok(&["get", "configmap", "later"]);
    w.down(NAME);
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_restore_readmits_no_revoked_user_or_token() {
    const NAME: &str = "t-krevoked";
    let w = World::new(&[IMAGE]);
    w.ok(&["create", NAME, "--engine", "kubernetes", "--nodes", "1", "--no-internet"]);
    let kube = Kube::new(&w, NAME);
    let run = |line: &str| kube.ok(&Vec::from_iter(line.split(' ')));
    run("create serviceaccount ci");
    // A controller creates this account again as soon as the restore deletes it.
    eventually("the default account exists", || kube.run(&["get", "serviceaccount", "default"]).code == 0);
    run("create rolebinding ci --clusterrole=view --serviceaccount=default:ci");
    run("create rolebinding ann --clusterrole=view --user=ann");
    run("create rolebinding bob --clusterrole=view --user=bob");
    run("create secret generic -n kube-system bootstrap-token-abcdef --type=bootstrap.kubernetes.io/token");
    let is_valid = |token: &str| {
        let review = serde_json::json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token.trim() }
        });
        let file = w.file("review", &review.to_string());
        kube.ok(&["create", "-f", &file, "-o", "jsonpath={.status.authenticated}"]) == "true"
    };
    let token = run("create token ci");
    assert!(is_valid(&token));
    let backup = w.state.join("backup").display().to_string();
    w.ok(&["kubernetes", "backup", NAME, &backup]);
    run("delete serviceaccount/default serviceaccount/ci rolebinding/ci rolebinding/bob");
    run("delete secret -n kube-system bootstrap-token-abcdef");

    let restored = w.stead(&["kubernetes", "restore", NAME, &backup]);
    assert!(restored.code == 0 && restored.stderr.contains("without User bob"), "{restored:?}");
    let can_read = |user: &str| kube.run(&["auth", "can-i", "get", "pods", "--as", user]).code == 0;
    eventually("the others have their roles", || {
        can_read("ann") && can_read("system:serviceaccount:default:ci")
    });
    assert!(!can_read("bob"));
    assert!(!is_valid(&token) && is_valid(&run("create token ci")));
    assert_ne!(kube.run(&["get", "secret", "-n", "kube-system", "bootstrap-token-abcdef"]).code, 0);
    w.down(NAME);
}
