//! Tests that moves respect their surroundings: the instance that Stead runs in, and a site's placement scriptlet.

use super::{
    drain,
    evacuation::{Command, on_node1},
    placement_of, rebalanced, unbalanced_cluster,
};
use std::fs;
use stead_core::instance::UNPROTECTED_MOVE;
use stead_fleet::maintenance::evacuation::EvacuationError;
use stead_incus::{requests::instances::NewInstance, types::Config};
use stead_testkit::fake::{Fake, Fault};

fn stops(fake: &Fake) -> usize {
    fake.requests().iter().filter(|r| r.starts_with("PUT /1.0/instances/c0/state")).count()
}

/// Returns one of this host's MAC addresses.
pub(super) fn own_address() -> String {
    let interfaces = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let addresses = interfaces.filter_map(|entry| fs::read_to_string(entry.path().join("address")).ok());
    addresses.max().expect("every host has a loopback interface").trim().to_owned()
}

#[tokio::test]
async fn the_instance_with_this_hosts_address_is_never_stopped() {
    let address = own_address();
    let fake = unbalanced_cluster(2, |n, new| {
        if n == 0 {
            let nic = [("type", "nic"), ("nictype", "p2p"), ("hwaddr", &address)];
            new.devices.insert("eth0".into(), nic.map(|(k, v)| (k.to_owned(), v.to_owned())).into());
            new.config.insert("user.stead.portable-devices".into(), "eth0".into());
        }
    });
    let dir = tempfile::tempdir().unwrap();
    for stop in [false, true] {
        let error = on_node1(&fake, dir.path(), Command::Evacuate { stop }).await.unwrap_err();
        assert!(matches!(error, EvacuationError::StopsOwnInstance { .. }), "{error}");
        assert_eq!(placement_of(&fake, "c1").0, "node1");
    }
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_ne!(placement_of(&fake, "c1").0, "node1");
    assert_eq!((placement_of(&fake, "c0").0.as_str(), stops(&fake)), ("node1", 0));
}

pub(super) async fn install(fake: &Fake, text: &str) {
    let config = Config::from([("instances.placement.scriptlet".to_owned(), text.to_owned())]);
    fake.client().change_config(|_| Some(config.clone())).await.unwrap();
}

/// Makes the requests whose line contains `request` fail as they do when the scriptlet fails.
pub(super) fn reject(fake: &Fake, request: &str) {
    let message = "Failed instance placement scriptlet: Failed to run: fail: not here".to_owned();
    fake.inject(Fault::Refuse { request: request.into(), code: 400, message }, 1000);
}

#[tokio::test]
async fn nothing_is_stopped_for_a_member_that_the_scriptlet_rejects() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    install(&fake, "pass").await;
    reject(&fake, "POST /1.0/instances?");
    let error = on_node1(&fake, dir.path(), Command::Evacuate { stop: false }).await.unwrap_err();
    assert!(error.to_string().contains("is rejected by the placement scriptlet (not here)"), "{error}");
    assert_eq!(stops(&fake), 0);

    fake.clear_faults();
    reject(&fake, "POST /1.0/instances?project=default&target=node2");
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node3".into(), "Running".into()));
}

#[tokio::test]
async fn a_rejected_move_is_not_repeated_until_the_scriptlet_changes() {
    // A copy cannot replace the instance under such a scriptlet, and there is no shell for a safety copy.
    let waive = |_, new: &mut NewInstance| drop(new.config.insert(UNPROTECTED_MOVE.into(), "true".into()));
    let (fake, dir) = (unbalanced_cluster(1, waive), tempfile::tempdir().unwrap());
    install(&fake, "request.reason").await;
    reject(&fake, "POST /1.0/instances/c0?");
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    let tried = stops(&fake);
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    assert!(tried > 0 && stops(&fake) == tried);

    // The new scriptlet rejects every new instance, but no move.
    install(&fake, "request.reason == 'new'").await;
    fake.clear_faults();
    reject(&fake, "POST /1.0/instances?");
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_ne!(placement_of(&fake, "c0").0, "node1");
}
