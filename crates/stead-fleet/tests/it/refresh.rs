//! Tests of the copy-and-refresh move. After any failure or crash, exactly one instance must exist, running and with
//! its original settings.

use crate::safety::{drain, placement_of, rebalance, rebalanced, unbalanced_cluster};
use futures_util::future::join_all;
use std::{path::Path, time::Duration};
use stead_fleet::rebalance::{Event, Limits, MoveMethod, Outcome, move_method};
use stead_incus::{
    requests::instances::{NewInstance, StateAction},
    types::{Config, Instance, Network, Snapshot, StoragePool},
};
use stead_placement::Policy;
use stead_testkit::fake::{Fake, Fault, Usage};

/// Starts a cluster with one running container on node1. Its settings include some that a plain copy would lose.
fn cluster_with_container() -> Fake {
    unbalanced_cluster(1, |_, new| {
        for (key, value) in [
            ("boot.autostart", "true"),
            ("volatile.uuid", "5eed"),
            ("volatile.cloud-init.instance-id", "1d"),
            ("volatile.eth0.hwaddr", "00:16:3e:00:00:01"),
            ("volatile.idmap.base", "7"),
        ] {
            new.config.insert(key.into(), value.into());
        }
        new.description = "the one".into();
    })
}

async fn c0(fake: &Fake) -> Instance {
    fake.client().instance_full("default", "c0").await.unwrap()
}

/// Returns the instance's settings, except the settings that depend on which member it is on.
fn portable_config(instance: &Instance) -> Config {
    let of_member = ["volatile.idmap.base", "volatile.last_state.power"];
    let config = instance.config.clone().into_iter();
    config.filter(|(key, _)| !of_member.contains(&key.as_str())).collect()
}

/// Asserts that the instance exists exactly once, is running, and is unchanged.
async fn assert_same(fake: &Fake, before: &Instance, when: &str) {
    assert_eq!(fake.names("default"), ["c0"], "{when}");
    let now = c0(fake).await;
    assert_eq!(now.status, "Running", "{when}");
    assert_eq!(portable_config(&now), portable_config(before), "{when}");
    let rest = |i: &Instance| (i.description.clone(), i.profiles.clone(), i.snapshots.clone());
    assert_eq!(rest(&now), rest(before), "{when}");
    assert_eq!(fake.collisions(), Vec::<String>::new(), "two instances ran with the same address: {when}");
}

#[tokio::test]
async fn a_running_container_is_copied_before_it_is_stopped() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    let before = c0(&fake).await;
    let (summary, events) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && summary.moves.len() == 1, "{summary:?}");
    assert!(!events.iter().any(|e| matches!(e, Event::StopsBeforeCopy { .. })), "{events:?}");
    assert_ne!(placement_of(&fake, "c0").0, "node1");
    assert_same(&fake, &before, "moved").await;
    let requests = fake.requests();
    let first = |of: &str| requests.iter().position(|r| r.starts_with(of)).expect(of);
    assert!(first("POST /1.0/instances?") < first("PUT /1.0/instances/c0/state"), "{requests:?}");
}

#[test]
fn copy_is_used_only_for_covered_instances() {
    let device = |text: &str| -> Config {
        text.split(' ').filter_map(|pair| pair.split_once('=')).map(|(k, v)| (k.into(), v.into())).collect()
    };
    let pool = |name: &str, driver: &str| StoragePool {
        name: name.into(),
        driver: driver.into(),
        ..StoragePool::default()
    };
    let pools = [pool("fast", "btrfs"), pool("plain", "dir"), pool("far", "ceph")];
    let networks = [Network { name: "over".into(), kind: "ovn".into(), ..Network::default() }];
    let with = |root: &str, change: fn(&mut Instance)| {
        let root = device(&format!("type=disk path=/ pool={root}"));
        let mut i = Instance {
            name: "c0".into(),
            profiles: vec!["default".into()],
            expanded_devices: [("root".into(), root)].into(),
            ..Instance::default()
        };
        change(&mut i);
        move_method(&i, &pools, &networks)
    };
    assert_eq!(with("fast", |_| {}), MoveMethod::CopyAndRefresh);
    assert!(matches!(with("plain", |_| {}), MoveMethod::Stopped(reason) if reason.contains("freeze")));
    assert_eq!(with("far", |_| {}), MoveMethod::SharedStorage);
    let losing: [fn(&mut Instance); 9] = [
        |i| drop(i.expanded_config.insert("snapshots.schedule".into(), "@hourly".into())),
        |i| drop(i.expanded_config.insert("future.setting".into(), "1".into())),
        |i| drop(i.expanded_devices.get_mut("root").unwrap().insert("size".into(), "1GiB".into())),
        |i| i.snapshots = Some(vec![Snapshot::default()]),
        |i| i.kind = "virtual-machine".into(),
        |i| i.snapshots = Some(vec![Snapshot { stateful: true, ..Snapshot::default() }]),
        |i| drop(i.expanded_config.insert("security.protection.delete".into(), "true".into())),
        |i| drop(i.expanded_devices.insert("eth0".into(), [("network".into(), "over".into())].into())),
        |i| {
            let data = [("type", "disk"), ("pool", "fast"), ("source", "data"), ("dependent", "true")];
            let data = data.map(|(k, v)| (k.to_owned(), v.to_owned()));
            i.expanded_devices.insert("data".into(), data.into());
        },
    ];
    for (n, losing) in losing.into_iter().enumerate() {
        assert!(matches!(with("fast", losing), MoveMethod::Stopped(_)), "{n}");
    }
}

#[tokio::test]
async fn uncovered_instance_falls_back_to_the_engine_move() {
    let fake = unbalanced_cluster(1, |_, new| {
        new.config.insert("security.protection.delete".into(), "true".into());
    });
    let dir = tempfile::tempdir().unwrap();
    let (summary, events) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    let mentions_protection =
        |e: &Event| matches!(e, Event::StopsBeforeCopy { reason, .. } if reason.contains("protection"));
    assert!(events.iter().any(mentions_protection), "{events:?}");
}

#[tokio::test]
async fn failure_at_any_step_leaves_one_running_instance() {
    let steps = ["Snapshotting", "Creating", "Updating", "Stopping", "Renaming", "Starting", "Deleting"];
    let cases = steps.iter().flat_map(|step| (0..3).map(move |nth| (*step, nth)));
    let failing = |(step, nth): (&'static str, u32)| async move {
        let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
        let before = c0(&fake).await;
        fake.inject(Fault::Spare { operation: step.into() }, nth);
        fake.inject(Fault::Fail { operation: step.into(), message: "no space left".into() }, 1);
        let limits = Limits { stop_timeout: Duration::from_secs(1), ..Limits::default() };
        let (report, events) = rebalance(&fake.client(), &drain("node1"), dir.path(), limits).await;
        let when = format!("{step} {nth}: {report:?} {events:?}");
        fake.clear_faults();
        rebalanced(&fake, &Policy::default(), dir.path()).await;
        assert_same(&fake, &before, &when).await;
    };
    join_all(cases.map(failing)).await;
}

#[tokio::test]
async fn kill_at_any_point_leaves_one_running_instance_after_the_next_run() {
    let killed = |moment: usize| async move {
        let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
        let before = c0(&fake).await;
        // Slow down operations so that a kill can land in the middle of one.
        fake.inject(Fault::Delay { operation: "instance".into(), by: Duration::from_millis(20) }, 1000);
        let (client, policy) = (fake.client(), drain("node1"));
        let run = rebalance(&client, &policy, dir.path(), Limits::default());
        let requested = async {
            while fake.requests().len() < 2 * moment {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! { _ = run => {}, () = requested => {} }
        if moment % 2 == 1 {
            // Restart the daemons too, which autostarts instances.
            fake.halt();
            fake.resume();
        }
        let is_halfway = fake.names("default").len() > 1;
        fake.clear_faults();
        rebalanced(&fake, &drain("node1"), dir.path()).await;
        assert_ne!(placement_of(&fake, "c0").0, "node1");
        assert_same(&fake, &before, &format!("killed at {moment}")).await;
        usize::from(is_halfway)
    };
    let halfway: usize = join_all((0..80).map(killed)).await.into_iter().sum();
    assert!(halfway > 10, "only {halfway} kills hit a copy");
}

#[tokio::test]
async fn a_snapshot_taken_at_any_point_of_a_move_is_kept() {
    let taken = |moment: usize| async move {
        let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
        fake.inject(Fault::Delay { operation: "instance".into(), by: Duration::from_millis(20) }, 1000);
        let client = fake.client();
        let policy = drain("node1");
        let ended = std::cell::Cell::new(false);
        let run = async {
            let result = Box::pin(rebalance(&client, &policy, dir.path(), Limits::default())).await;
            ended.set(true);
            result
        };
        let snapshot = async {
            while fake.requests().len() < 3 * moment && !ended.get() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            client.create_snapshot("default", "c0", "hourly", false).await.is_ok()
        };
        let ((report, events), is_taken) = tokio::join!(run, snapshot);
        let when = format!("at request {}: {report:?} {events:?}", 3 * moment);
        assert!(report.unwrap().summary.is_success(), "{when}");
        assert_eq!(fake.names("default"), ["c0"], "{when}");
        let now = c0(&fake).await;
        let snapshots: Vec<String> = now.snapshots.into_iter().flatten().map(|s| s.name).collect();
        assert_eq!(snapshots.join(" "), if is_taken { "hourly" } else { "" }, "{when}");
        assert_eq!((&*now.status, &*now.config["boot.autostart"]), ("Running", "true"), "{when}");
        events
            .iter()
            .any(|e| matches!(e, Event::StopsBeforeCopy { reason, .. } if reason.contains("during the move")))
    };
    assert!(join_all((0..50).map(taken)).await.contains(&true), "no snapshot fell between the two copies");
}

/// Leaves a move as a kill does right after the copy has taken the instance's name.
async fn killed_after_the_swap(fake: &Fake, dir: &Path) {
    killed_before(fake, dir, SECOND_RENAME).await;
    fake.client().rename_instance("default", "stead-copy-of-c0", "c0").await.unwrap();
}

#[tokio::test]
async fn a_snapshot_of_a_copy_that_loses_the_name_again_is_kept() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    killed_after_the_swap(&fake, dir.path()).await;
    fake.client().create_snapshot("default", "c0", "hourly", false).await.unwrap();
    assert!(Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await.0.is_success());
    let snapshots: Vec<String> = c0(&fake).await.snapshots.into_iter().flatten().map(|s| s.name).collect();
    assert_eq!(snapshots, ["hourly"]);
}

#[tokio::test]
async fn a_change_to_a_complete_copy_is_kept() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    killed_after_the_swap(&fake, dir.path()).await;
    let changed = |now: &Instance| {
        let mut put = now.writable();
        put.config.insert("volatile.uuid".into(), "5eed".into());
        put.description = "changed".into();
        put
    };
    fake.client().change_instance("default", "c0", changed).await.unwrap();
    assert!(Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await.0.is_success());
    let now = c0(&fake).await;
    assert_eq!((&*now.description, &*now.status, fake.names("default").len()), ("changed", "Running", 1));
}

#[tokio::test]
async fn a_copy_that_has_run_is_kept_even_if_it_fails_to_start_again() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    killed_after_the_swap(&fake, dir.path()).await;
    for action in [StateAction::Start, StateAction::Stop] {
        fake.client().set_instance_state("default", "c0", action, Duration::ZERO).await.unwrap();
    }
    // The fake has no files. A snapshot is the only part of a copy that its original's identity does not replace.
    fake.client().create_snapshot("default", "c0", "written", false).await.unwrap();
    fake.inject(Fault::Fail { operation: "Starting".into(), message: "no such device".into() }, 1);
    Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await;
    let now = c0(&fake).await;
    let snapshots = Vec::from_iter(now.snapshots.iter().flatten().map(|snapshot| snapshot.name.as_str()));
    assert_eq!((snapshots, &*now.status), (vec!["written"], "Running"));
    let requests = fake.requests();
    assert!(
        !requests.iter().any(|r| r.starts_with("POST /1.0/instances/stead-original-of-c0")),
        "{requests:?}"
    );
    assert_eq!(fake.names("default"), ["c0"]);
}

/// If a run leaves a copy behind and its journal is lost, the next run ignores the copy when planning and deletes it.
#[tokio::test]
async fn orphaned_copy_is_ignored_and_removed() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    let before = c0(&fake).await;
    fake.inject(Fault::Fail { operation: "Stopping".into(), message: "it hangs".into() }, 1);
    fake.inject(Fault::Fail { operation: "Deleting instance".into(), message: "it is in use".into() }, 9);
    let limits = Limits { stop_timeout: Duration::ZERO, ..Limits::default() };
    let (report, _) = rebalance(&fake.client(), &drain("node1"), dir.path(), limits).await;
    assert!(report.unwrap().summary.count(|o| matches!(o, Outcome::Failed(_))) == 1);
    assert_eq!(fake.names("default"), ["c0", "stead-copy-of-c0"]);
    fake.clear_faults();
    let elsewhere = tempfile::tempdir().unwrap();
    let (summary, _) = rebalanced(&fake, &Policy::default(), elsewhere.path()).await;
    assert!(summary.moves.is_empty(), "{summary:?}");
    assert_same(&fake, &before, "forgotten").await;
    // A user's instance that merely has a name like a copy's is kept.
    let client = fake.client();
    client.set_instance_state("default", "c0", StateAction::Stop, Duration::ZERO).await.unwrap();
    client.rename_instance("default", "c0", "stead-copy-of-c1").await.unwrap();
    rebalanced(&fake, &Policy::default(), elsewhere.path()).await;
    assert_eq!(fake.names("default"), ["stead-copy-of-c1"]);
}

/// Earlier releases copied instances in projects with limits, where the engine then refuses to restore the cloud-init ID.
#[tokio::test]
async fn an_instance_starts_although_its_project_forbids_restoring_its_identity() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    killed_before(&fake, dir.path(), SECOND_RENAME).await;
    let message =
        r#"Changing "volatile.cloud-init.instance-id" on container "c0" in project "default" is forbidden"#;
    fake.inject(
        Fault::Refuse { request: "PUT /1.0/instances/c0?".into(), code: 500, message: message.into() },
        1,
    );
    assert!(Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await.0.is_success());
    let now = c0(&fake).await;
    assert_eq!(
        (fake.names("default").len(), &*now.status, &*now.config["boot.autostart"]),
        (1, "Running", "true")
    );
}

/// The request that gives the copy the instance's name.
const SECOND_RENAME: &str = "POST /1.0/instances/stead-copy-of-c0";
/// The request that renames the original. The engine's own move uses the same method and path.
const FIRST_RENAME: &str = "POST /1.0/instances/c0?";

/// Starts a move and kills it just before `request`.
async fn killed_before(fake: &Fake, dir: &Path, request: &str) {
    fake.inject(Fault::Drop { request: request.into(), after_acting: false }, 1000);
    let (client, policy) = (fake.client(), drain("node1"));
    let requested = async {
        while !fake.requests().iter().any(|line| line.contains(request)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = requested => {}
        _ = Box::pin(rebalance(&client, &policy, dir, Limits::default())) => panic!("{:?}", fake.requests()),
    }
    fake.clear_faults();
}

fn create_another_c0(fake: &Fake, running: bool) {
    let config =
        Config::from([("user.stead.pin".into(), "true".into()), ("volatile.uuid".into(), "07".into())]);
    let new = NewInstance { name: "c0".into(), config, ..NewInstance::default() };
    fake.put_instance("default", "node1", &new, running, Usage::default());
}

#[tokio::test]
async fn original_survives_when_another_instance_takes_its_name() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    let before = c0(&fake).await;
    killed_before(&fake, dir.path(), SECOND_RENAME).await;
    create_another_c0(&fake, true);
    let elsewhere = tempfile::tempdir().unwrap();
    for dir in [&dir, &dir, &elsewhere] {
        let (summary, _) = Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await;
        assert!(
            summary.pending_restarts[0].1.contains("it is still named stead-original-of-c0"),
            "{summary:?}"
        );
        assert!(fake.names("default").contains(&"stead-original-of-c0".to_owned()));
    }
    fake.remove_instance("default", "c0");
    assert!(Box::pin(rebalanced(&fake, &Policy::default(), dir.path())).await.0.is_success());
    assert_same(&fake, &before, "the other instance was deleted").await;
}

#[tokio::test]
async fn another_operator_restarts_the_instance_of_a_killed_move() {
    for request in [FIRST_RENAME, SECOND_RENAME] {
        let (fake, [dir, elsewhere]) =
            (cluster_with_container(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
        let before = c0(&fake).await;
        killed_before(&fake, dir.path(), request).await;
        assert!(Box::pin(rebalanced(&fake, &Policy::default(), elsewhere.path())).await.0.is_success());
        assert_same(&fake, &before, request).await;
    }
}

#[tokio::test]
async fn manually_started_copy_gets_its_identity() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    let (client, before) = (fake.client(), c0(&fake).await);
    killed_before(&fake, dir.path(), SECOND_RENAME).await;
    client.rename_instance("default", "stead-copy-of-c0", "c0").await.unwrap();
    client.set_instance_state("default", "c0", StateAction::Start, Duration::ZERO).await.unwrap();
    assert!(Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await.0.is_success());
    assert_same(&fake, &before, "started by hand").await;
}

#[tokio::test]
async fn resumed_move_uses_the_current_state_of_the_instance() {
    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    fake.set_status("default", "c0", "Stopped");
    killed_before(&fake, dir.path(), FIRST_RENAME).await;
    fake.set_status("default", "c0", "Running");
    Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await;
    let (member, status) = placement_of(&fake, "c0");
    assert!(member != "node1" && status == "Running", "{status} on {member}");

    let (fake, dir) = (cluster_with_container(), tempfile::tempdir().unwrap());
    killed_before(&fake, dir.path(), FIRST_RENAME).await;
    fake.remove_instance("default", "c0");
    create_another_c0(&fake, false);
    Box::pin(rebalanced(&fake, &drain("node1"), dir.path())).await;
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Stopped".into()));
}
