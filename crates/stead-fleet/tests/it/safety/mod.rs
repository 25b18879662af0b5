//! Tests that moves never harm an instance: destructive moves are refused, failed moves are undone, and pending
//! restarts are never forgotten.

mod drain;
mod evacuation;
mod failover;
mod site;

use crate::rebalance::{CLUSTER, planned};
use jiff::ZonedDateTime;
use std::{
    cell::RefCell,
    num::NonZeroU64,
    path::Path,
    time::{Duration, Instant},
};
use stead_core::instance::UNPROTECTED_MOVE;
use stead_fleet::{
    instance::power::Power,
    maintenance::repair::{Finding, Task, repair},
    observe,
    observe::GatherOptions,
    plan::{ObserveOptions, for_cluster, goal::Goal},
    rebalance::{
        Event, Executor, Limits, Outcome, OutsideWindow, RebalanceError, Report, Request, StartWindow,
        Summary,
        journal::{Entry, Journal, PendingRestart},
    },
    shell::NoShell,
    volumes::Volumes,
};
use stead_incus::{
    Client, Dialect,
    requests::{
        cluster::{EvacuationMode, MemberAction},
        instances::NewInstance,
    },
    types::Config,
};
use stead_placement::{
    Policy,
    snapshot::{InstanceId, MemberName},
};
use stead_testkit::fake::{Fake, Fault, Usage, Volume, VolumeKind};
use tokio::sync::watch;

const BALANCE: Goal = Goal::Balance(stead_placement::Objective::Even);

/// Starts a three-member cluster with `instances` running instances of 1 GiB on the first member.
pub fn unbalanced_cluster(instances: usize, change: impl Fn(usize, &mut NewInstance)) -> Fake {
    let fake = Fake::cluster(Dialect::Incus, 3).start();
    for n in 0..instances {
        let mut new = NewInstance {
            name: format!("c{n}"),
            config: Config::from([("limits.memory".into(), "1GiB".into())]),
            ..NewInstance::default()
        };
        change(n, &mut new);
        fake.put_instance("default", "node1", &new, true, Usage::default());
    }
    fake
}

pub fn placement_of(fake: &Fake, name: &str) -> (String, String) {
    fake.location_and_status("default", name).expect("the instance must still exist")
}

pub fn drain(member: &str) -> Policy {
    Policy { drain: [MemberName(member.to_owned())].into(), ..Policy::default() }
}

/// Returns a request to balance a cluster at any time and without shell access.
pub fn request<'a>(
    client: &'a Client,
    policy: &'a Policy,
    limits: &'a Limits,
    journals: &'a Path,
) -> Request<'a> {
    let (goal, outside_window) = (&BALANCE, OutsideWindow::Exit);
    Request { client, policy, goal, windows: &[], outside_window, limits, journals, shell: &NoShell }
}

/// Runs a full rebalance without windows, and returns its result and events.
pub async fn rebalance(
    client: &Client,
    policy: &Policy,
    dir: &Path,
    limits: Limits,
) -> (Result<Report, RebalanceError>, Vec<Event>) {
    let (_keep, stop) = watch::channel(false);
    let events = RefCell::new(Vec::new());
    let request = request(client, policy, &limits, dir);
    let emit = |event| events.borrow_mut().push(event);
    let report = stead_fleet::rebalance::rebalance(request, &ZonedDateTime::now, stop, emit).await;
    (report, events.into_inner())
}

pub async fn rebalanced(fake: &Fake, policy: &Policy, dir: &Path) -> (Summary, Vec<Event>) {
    let (report, events) = rebalance(&fake.client(), policy, dir, Limits::default()).await;
    (report.unwrap().summary, events)
}

#[tokio::test]
async fn an_instance_on_lxd_keeps_its_cluster_group() {
    // The saved key is what a crash in the middle of an earlier move leaves behind.
    for (key, fails, is_engines_move) in [
        ("volatile.cluster.group", false, false),
        ("volatile.cluster.group", false, true),
        ("volatile.cluster.group", true, true),
        ("user.stead.cluster-group", false, true),
    ] {
        let (fake, dir) = (Fake::cluster(Dialect::Lxd, 3).start(), tempfile::tempdir().unwrap());
        let config = Config::from([
            (key.into(), "default".into()),
            (UNPROTECTED_MOVE.into(), is_engines_move.to_string()),
        ]);
        let new = NewInstance { name: "c0".into(), config, ..NewInstance::default() };
        fake.put_instance("default", "node1", &new, true, Usage::default());
        if fails {
            fake.inject(Fault::Fail { operation: "Migrating".into(), message: "no space left".into() }, 9);
        }
        rebalanced(&fake, &drain("node1"), dir.path()).await;
        let now = fake.client().instance("default", "c0").await.unwrap().value;
        assert_eq!(now.location == "node1", fails, "{key}");
        assert_eq!(now.config.get("volatile.cluster.group").map(String::as_str), Some("default"), "{key}");
        assert!(!now.config.contains_key("user.stead.cluster-group"), "{key}");
    }
}

#[tokio::test]
async fn ephemeral_instances_are_not_destroyed() {
    let (fake, dir) = (unbalanced_cluster(6, |n, new| new.ephemeral = n < 3), tempfile::tempdir().unwrap());
    for policy in [Policy::default(), drain("node1")] {
        rebalanced(&fake, &policy, dir.path()).await;
        for n in 0..3 {
            assert_eq!(placement_of(&fake, &format!("c{n}")), ("node1".into(), "Running".into()));
        }
    }
    assert!((3..6).all(|n| placement_of(&fake, &format!("c{n}")).0 != "node1"));

    // An instance may become ephemeral after the plan was made.
    let (fake, dir) = (unbalanced_cluster(3, |_, _| {}), tempfile::tempdir().unwrap());
    let client = fake.client();
    let plan = planned(&client).await;
    for n in 0..3 {
        let Some(old) = fake.location_and_status("default", &format!("c{n}")) else { panic!("c{n} is lost") };
        let new = NewInstance { name: format!("c{n}"), ephemeral: true, ..NewInstance::default() };
        fake.put_instance("default", &old.0, &new, true, Usage::default());
    }
    let (journal, state) = Journal::open(dir.path(), CLUSTER).unwrap();
    let (_keep, stop) = watch::channel(false);
    let run = Executor::new(&client, journal, &state, Limits::default(), &ZonedDateTime::now, stop, |_| {});
    let summary = run.run(CLUSTER, &plan, &Default::default(), StartWindow::Always).await.unwrap();
    let refused = |o: &Outcome| matches!(o, Outcome::Failed(reason) if reason.contains("stopping it for a move would delete it"));
    assert!(summary.count(refused) > 0, "{summary:?}");
    for n in 0..3 {
        assert_eq!(placement_of(&fake, &format!("c{n}")), ("node1".into(), "Running".into()));
    }
    assert!(
        !fake.requests().iter().any(|r| r.contains("/state") && r.starts_with("PUT")),
        "an instance was stopped"
    );
}

#[tokio::test]
async fn nothing_is_stopped_for_a_target_that_lacks_what_it_needs() {
    let device = |keys: &[(&str, &str)]| -> Config {
        keys.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    };
    let data = device(&[("type", "disk"), ("path", "/srv"), ("pool", "default"), ("source", "data")]);
    let nic = device(&[("type", "nic"), ("nictype", "macvlan"), ("parent", "br7")]);
    let fake = unbalanced_cluster(2, |n, new| {
        new.devices.insert("extra".into(), if n == 0 { data.clone() } else { nic.clone() });
    });
    let volume = |member: &str| Volume {
        project: "default".into(),
        member: member.into(),
        name: "data".into(),
        kind: VolumeKind::Custom,
    };
    fake.put_volume(volume("node1"));
    let dir = tempfile::tempdir().unwrap();
    let (report, _) = rebalance(&fake.client(), &drain("node1"), dir.path(), Limits::default()).await;
    let report = report.unwrap();
    assert_eq!(report.plan.moves, []);
    let messages: Vec<String> = report.plan.report.refusals.iter().map(ToString::to_string).collect();
    assert!(messages[0].contains("its local volume data cannot move"), "{messages:?}");
    assert!(messages[1].contains("node2, node3: has no interface br7"), "{messages:?}");
    assert!(
        !fake.requests().iter().any(|r| r.contains("/state") && r.starts_with("PUT")),
        "an instance was stopped"
    );
    // A volume with the same name on another member is assumed to hold different data, unless the user declares the
    // device portable.
    fake.put_volume(volume("node3"));
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    let portable = Config::from([("user.stead.portable-devices".into(), "extra".into())]);
    fake.client().patch_instance("default", "c0", &portable, &Default::default()).await.unwrap();
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_eq!(placement_of(&fake, "c0"), ("node3".into(), "Running".into()));
    assert_eq!(placement_of(&fake, "c1"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn instance_that_fails_to_start_is_moved_back() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    fake.inject(Fault::Fail { operation: "Starting".into(), message: "Missing parent".into() }, 1);
    let (summary, events) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(
        events
            .iter()
            .any(|e| matches!(e, Event::MovingBack { reason, .. } if reason.contains("Missing parent")))
    );
    assert!(
        matches!(&summary.moves[..], [(_, Outcome::Failed(reason))] if reason.ends_with("it was moved back to node1")),
        "{summary:?}"
    );
    assert!(!summary.is_success());
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn failed_restart_is_retried_by_every_later_run() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    let broken = || Fault::Fail { operation: "Starting".into(), message: "No such profile".into() };
    fake.inject(broken(), 2);
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(
        matches!(&summary.moves[..], [(_, Outcome::Stranded(reason))] if reason.contains("moved back to node1; it failed to start")),
        "{summary:?}"
    );
    assert_eq!(summary.pending_restarts.len(), 1);
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Stopped".into()));
    assert_eq!(Journal::peek(dir.path(), "").unwrap().pending_restarts[0].power, Power::Running);

    // There is nothing to move, but the restart is still pending.
    fake.inject(broken(), 1);
    let (summary, events) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    assert!(summary.moves.is_empty() && !summary.is_success(), "{summary:?}");
    assert!(events.iter().any(
        |e| matches!(e, Event::Restarted { error: Some(reason), .. } if reason.contains("No such profile"))
    ));

    // The restart stays pending until a run manages to start the instance.
    let (summary, _) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    assert_eq!(Journal::peek(dir.path(), "").unwrap().pending_restarts, []);
}

#[tokio::test]
async fn move_resolves_a_pending_restart() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    let broken = || Fault::Fail { operation: "Starting".into(), message: "No such profile".into() };
    fake.inject(broken(), 2);
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    fake.inject(broken(), 1);
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0").1, "Running");
    assert_ne!(placement_of(&fake, "c0").0, "node1");
    assert_eq!(Journal::peek(dir.path(), "").unwrap().pending_restarts, []);
}

async fn leftovers(fake: &Fake, journals: &Path) -> Vec<Finding> {
    let client = fake.client();
    let facts = observe::gather(&client, GatherOptions::QUIET).await.unwrap();
    let volumes = Volumes { client: &client, shell: &NoShell };
    repair(volumes, &facts, journals, Task::Remove(&[]), true).await.unwrap().findings
}

fn has_record(leftover: &Finding) -> bool {
    leftover.commands.iter().any(|command| command.to_string().contains("DELETE FROM storage_volumes"))
}

#[tokio::test]
async fn member_with_a_leftover_volume_is_avoided() {
    let left = |member: &str, kind| Volume {
        project: "default".into(),
        member: member.into(),
        name: "c0".into(),
        kind,
    };
    // The leftover volume has a database record.
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    fake.put_volume(left("node2", VolumeKind::LeftOver));
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node3".into(), "Running".into()));
    let found = leftovers(&fake, dir.path()).await;
    assert_eq!((found.len(), found[0].member.0.as_str()), (1, "node2"));
    assert!(has_record(&found[0]));

    // The leftover volume exists only on disk. The first move fails, the second move uses another member, and the first
    // target's rejection is recorded.
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    let first = planned_target(&fake).await;
    fake.put_volume(left(&first, VolumeKind::Hidden));
    let (summary, events) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && events.contains(&Event::Replanning), "{summary:?} {events:?}");
    let (place, status) = placement_of(&fake, "c0");
    assert!(place != first && place != "node1" && status == "Running", "{place} {status}");
    let state = Journal::peek(dir.path(), "").unwrap();
    assert_eq!(state.rejections[0].member.0, first);
    assert!(!has_record(&leftovers(&fake, dir.path()).await[0]));

    // Every target has a leftover volume. The instance keeps running, and the next run does not stop it again.
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    fake.put_volume(left("node2", VolumeKind::Hidden));
    fake.put_volume(left("node3", VolumeKind::Hidden));
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.moves.is_empty(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    let stops = || fake.requests().iter().filter(|r| r.starts_with("PUT") && r.contains("/state")).count();
    let before = stops();
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert_eq!(stops(), before, "the instance was stopped needlessly");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

/// LXD renames an instance during a move, and a failed move can leave it under the temporary name.
#[tokio::test]
async fn interrupted_lxd_move_restores_the_instance_name() {
    let (fake, dir) = (Fake::cluster(Dialect::Lxd, 3).start(), tempfile::tempdir().unwrap());
    let config =
        Config::from([("volatile.uuid".into(), "5eed".into()), (UNPROTECTED_MOVE.into(), "true".into())]);
    let new = NewInstance { name: "c0".into(), config, ..NewInstance::default() };
    fake.put_instance("default", "node1", &new, true, Usage::default());
    let first = planned_target(&fake).await;
    let left = Volume {
        project: "default".into(),
        member: first.clone(),
        name: "c0".into(),
        kind: VolumeKind::Hidden,
    };
    fake.put_volume(left);
    let (summary, events) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && events.contains(&Event::Replanning), "{summary:?} {events:?}");
    let (place, status) = placement_of(&fake, "c0");
    assert!(place != first && place != "node1" && status == "Running", "{place} {status}");
    assert_eq!(fake.location_and_status("default", "lxd-move-of-5eed"), None);
}

/// Both Stead and the daemon died while the instance had LXD's temporary name.
#[tokio::test]
async fn resumed_move_finds_the_instance_under_its_temporary_name() {
    let (fake, dir) = (Fake::cluster(Dialect::Lxd, 3).start(), tempfile::tempdir().unwrap());
    let config = Config::from([("volatile.uuid".into(), "5eed".into())]);
    let new =
        |name: &str| NewInstance { name: name.into(), config: config.clone(), ..NewInstance::default() };
    fake.put_instance("default", "node1", &new("c0"), true, Usage::default());
    let plan =
        for_cluster(&fake.client(), &drain("node1"), &BALANCE, ObserveOptions::API_ONLY).await.unwrap().plan;
    let (mut journal, _) = Journal::open(dir.path(), "").unwrap();
    journal.begin("", &plan, vec![], vec![], 1).unwrap();
    let uuid = Some("5eed".to_owned());
    journal.write(&Entry::Begun { number: 0, power: Power::Running, uuid, at_s: 2 }).unwrap();
    drop(journal);
    fake.remove_instance("default", "c0");
    fake.put_instance("default", &plan.moves[0].to.0, &new("lxd-move-of-5eed"), false, Usage::default());

    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    let (place, status) = placement_of(&fake, "c0");
    assert!(place != "node1" && status == "Running", "{place} {status}");
    assert_eq!(fake.location_and_status("default", "lxd-move-of-5eed"), None);
}

#[tokio::test]
async fn pending_restart_survives_errors_and_never_starts_another_instance() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    let restart = |name: &str, uuid: &str| PendingRestart {
        instance: InstanceId { project: "default".into(), name: name.into() },
        home: MemberName("node1".into()),
        power: Power::Running,
        uuid: Some(uuid.into()),
        reason: "no such profile".into(),
        shutting_down: false,
        at_s: 1,
    };
    let config = Config::from([("volatile.uuid".into(), "new".into())]);
    let replaced = NewInstance { name: "replaced".into(), config, ..NewInstance::default() };
    fake.put_instance("default", "node1", &replaced, false, Usage::default());
    let (mut journal, _) = Journal::open(dir.path(), "").unwrap();
    let pending = vec![restart("gone", "5eed"), restart("replaced", "old")];
    let still = Policy { max_moves: Some(0), ..Policy::default() };
    let plan = for_cluster(&fake.client(), &still, &BALANCE, ObserveOptions::API_ONLY).await.unwrap().plan;
    journal.begin("", &plan, pending, vec![], 1).unwrap();
    drop(journal);

    let request = "GET /1.0/instances/lxd-move-of-5eed".to_owned();
    fake.inject(Fault::Refuse { request, code: 500, message: "database is locked".into() }, 1);
    let (summary, _) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    let names: Vec<&str> = summary.pending_restarts.iter().map(|(id, _)| id.name.as_str()).collect();
    assert_eq!(names, ["gone"]);
    assert_eq!(
        placement_of(&fake, "replaced").1,
        "Stopped",
        "a different instance with the same name was started"
    );
    // This time the lookup succeeds and shows that the instance is gone.
    let (summary, _) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    assert!(summary.pending_restarts.is_empty(), "{summary:?}");
}

/// A guest keeps shutting down after the stop request has timed out.
#[tokio::test]
async fn instance_that_stops_late_is_restarted() {
    let slow = || Fault::Fail { operation: "Stopping".into(), message: "context deadline exceeded".into() };
    let limits = Limits { stop_timeout: Duration::from_secs(1), ..Limits::default() };
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    fake.inject(slow(), 1);
    let (_keep, stop) = watch::channel(false);
    let (client, policy) = (fake.client(), drain("node1"));
    let request = request(&client, &policy, &limits, dir.path());
    let emit = |event: Event| {
        if matches!(&event, Event::Waiting(message) if message.contains("c0 still shuts down")) {
            fake.set_status("default", "c0", "Stopped");
        }
    };
    let report = stead_fleet::rebalance::rebalance(request, &ZonedDateTime::now, stop, emit).await.unwrap();
    assert!(
        matches!(&report.summary.moves[..], [(_, Outcome::Failed(reason))] if reason.contains("did not stop within 1 s")),
        "{report:?}"
    );
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));

    // If the instance stops only after the run has ended, the next run restarts it.
    fake.inject(slow(), 1);
    rebalance(&client, &policy, dir.path(), limits).await.0.unwrap();
    let state = Journal::peek(dir.path(), "").unwrap();
    assert!(state.pending_restarts[0].shutting_down, "{state:?}");
    let (summary, events) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    assert!(
        summary.is_success() && !events.iter().any(|e| matches!(e, Event::Restarted { .. })),
        "the instance is still running: {events:?}"
    );
    fake.set_status("default", "c0", "Stopped");
    let (summary, _) = rebalanced(&fake, &Policy::default(), dir.path()).await;
    assert!(summary.is_success(), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

/// Replanning after a target rejects one instance must not hide the failed move of another.
#[tokio::test]
async fn failures_survive_replanning() {
    let (fake, dir) = (unbalanced_cluster(2, |_, _| {}), tempfile::tempdir().unwrap());
    for member in ["node2", "node3"] {
        fake.put_volume(Volume {
            project: "default".into(),
            member: member.into(),
            name: "c1".into(),
            kind: VolumeKind::Hidden,
        });
    }
    // c0 fails to move and is deleted before the replanning.
    fake.inject(Fault::Fail { operation: "c0".into(), message: "no".into() }, 2);
    let (_keep, stop) = watch::channel(false);
    let (client, policy, limits) = (fake.client(), drain("node1"), Limits::default());
    let request = request(&client, &policy, &limits, dir.path());
    let emit = |event: Event| {
        if event == Event::Replanning {
            fake.remove_instance("default", "c0");
        }
    };
    let summary =
        stead_fleet::rebalance::rebalance(request, &ZonedDateTime::now, stop, emit).await.unwrap().summary;
    let failed: Vec<&str> = summary.moves.iter().map(|(m, _)| m.instance.name.as_str()).collect();
    assert_eq!(failed, ["c0"], "{summary:?}");
    assert!(!summary.is_success());
}

async fn planned_target(fake: &Fake) -> String {
    let plan =
        for_cluster(&fake.client(), &drain("node1"), &BALANCE, ObserveOptions::API_ONLY).await.unwrap().plan;
    plan.moves[0].to.0.clone()
}

#[tokio::test]
async fn instance_stopped_by_evacuation_starts_on_its_target() {
    let (fake, dir) = (unbalanced_cluster(4, |_, _| {}), tempfile::tempdir().unwrap());
    fake.set_status("default", "c3", "Stopped");
    let client = fake.client();
    client.set_member_state("node1", MemberAction::EvacuateAs(Some(EvacuationMode::Stop))).await.unwrap();
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Stopped".into()));
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && summary.moves.len() == 4, "{summary:?}");
    for n in 0..4 {
        let (place, status) = placement_of(&fake, &format!("c{n}"));
        assert_ne!(place, "node1");
        assert_eq!(status, if n < 3 { "Running" } else { "Stopped" }, "c{n}");
    }
}

#[tokio::test]
async fn frozen_instances_come_back_frozen() {
    let (fake, dir) = (unbalanced_cluster(2, |_, _| {}), tempfile::tempdir().unwrap());
    fake.set_status("default", "c0", "Frozen");
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && summary.moves.len() == 2, "{summary:?}");
    assert_eq!(
        (placement_of(&fake, "c0").1.as_str(), placement_of(&fake, "c1").1.as_str()),
        ("Frozen", "Running")
    );
    // An instance that fails to start on its target is frozen again on its source.
    fake.inject(Fault::Fail { operation: "Starting".into(), message: "Missing parent".into() }, 1);
    let before = placement_of(&fake, "c0");
    rebalanced(&fake, &drain(&before.0), dir.path()).await;
    assert_eq!(placement_of(&fake, "c0"), before);
}

#[tokio::test]
async fn drain_respects_cluster_evacuate() {
    let evacuate = ["stop", "stateful-stop", "force-stop", "live-migrate", "migrate", "auto"];
    let fake = unbalanced_cluster(evacuate.len(), |n, new| {
        new.config.insert("cluster.evacuate".into(), evacuate[n].into());
    });
    let dir = tempfile::tempdir().unwrap();
    rebalanced(&fake, &drain("node1"), dir.path()).await;
    for (n, how) in evacuate.iter().enumerate() {
        let (place, status) = placement_of(&fake, &format!("c{n}"));
        assert_eq!((place == "node1", status.as_str()), (n < 4, "Running"), "{how}");
    }
}

#[tokio::test]
async fn deleted_cluster_group_is_ignored() {
    let fake = unbalanced_cluster(2, |n, new| {
        let group = if n == 0 { "deleted" } else { "default" };
        new.config.insert("volatile.cluster.group".into(), group.into());
    });
    let dir = tempfile::tempdir().unwrap();
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(summary.is_success() && summary.moves.len() == 2, "{summary:?}");
}

#[tokio::test]
async fn plan_avoids_an_offline_member() {
    let fake = unbalanced_cluster(4, |_, _| {});
    let new = NewInstance { name: "far".into(), ..NewInstance::default() };
    fake.put_instance("default", "node3", &new, true, Usage::default());
    fake.set_online("node3", false);
    let plan = for_cluster(&fake.client(), &Policy::default(), &BALANCE, ObserveOptions::API_ONLY)
        .await
        .unwrap()
        .plan;
    assert!(!plan.moves.is_empty() && plan.moves.iter().all(|m| m.to.0 == "node2"), "{plan:?}");
    assert_eq!(plan.report.violations, []);
    let messages: Vec<String> = plan.report.findings.iter().map(ToString::to_string).collect();
    assert_eq!(messages, ["node3 is offline, so its instance is neither moved nor counted"]);
}

#[tokio::test]
async fn bandwidth_limit_needs_known_sizes() {
    let (fake, dir) = (unbalanced_cluster(3, |_, _| {}), tempfile::tempdir().unwrap());
    let client = fake.client();
    let limits = Limits { mib_per_s: NonZeroU64::new(1000), ..Limits::default() };
    let began = Instant::now();
    let (report, events) = rebalance(&client, &drain("node1"), dir.path(), limits.clone()).await;
    assert!(report.unwrap().summary.is_success());
    // Each instance has 256 MiB. Even the first move waits until the bandwidth budget covers its entire copy.
    assert!(matches!(events.first(), Some(Event::Throttled { .. })), "{events:?}");
    assert!(began.elapsed() >= Duration::from_millis(3 * 256), "{events:?}");

    // Now the sizes are unknown.
    for n in 0..3 {
        fake.set_usage("default", &format!("c{n}"), Usage { disk_mib: 0, ..Usage::default() });
    }
    let on: Vec<String> = (0..3).map(|n| placement_of(&fake, &format!("c{n}")).0).collect();
    // The error does not wait for the maintenance window.
    let (policy, windows) = (drain(&on[0]), ["22:00-06:00".parse().unwrap()]);
    let request = request(&client, &policy, &limits, dir.path());
    let request = Request { windows: &windows, outside_window: OutsideWindow::Wait, ..request };
    let noon = || "2026-01-05T12:00[+00:00]".parse().unwrap();
    let no_wait = |event| assert!(!matches!(event, Event::OutsideWindows { .. }));
    let run = stead_fleet::rebalance::rebalance(request, &noon, watch::channel(false).1, no_wait);
    let error = Box::pin(run).await.unwrap_err();
    assert!(
        matches!(&error, RebalanceError::UnknownSizes { mib_per_s: 1000, .. })
            && error.to_string().contains("c0"),
        "{error}"
    );
    let plan = for_cluster(&client, &drain(&on[0]), &BALANCE, ObserveOptions::API_ONLY).await.unwrap().plan;
    assert!(plan.moves.iter().all(|m| m.size_mib.is_none()), "an unknown size must not count as 0: {plan:?}");
}

#[tokio::test]
async fn nothing_is_stopped_if_the_target_pool_filled_up() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    fake.set_usage("default", "c0", Usage { disk_mib: 300, ..Usage::default() });
    let client = fake.client();
    let total_mib = client.storage_space("default", Some("node2")).await.unwrap().space.total >> 20;
    let fills = |event| {
        if let Event::Started { planned, .. } = event {
            let new = NewInstance { name: "hoard".into(), ..NewInstance::default() };
            let usage = Usage { disk_mib: total_mib - 100, ..Usage::default() };
            fake.put_instance("default", &planned.to.0, &new, true, usage);
        }
    };
    let (policy, limits) = (drain("node1"), Limits::default());
    let request = request(&client, &policy, &limits, dir.path());
    let (_keep, stop) = watch::channel(false);
    let summary =
        stead_fleet::rebalance::rebalance(request, &ZonedDateTime::now, stop, fills).await.unwrap().summary;
    let reason = "the target has 100 MiB free in pool default, but the instance needs 300 MiB";
    assert_eq!(summary.moves[0].1, Outcome::Failed(reason.into()));
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    assert!(
        !fake.requests().iter().any(|r| r.starts_with("PUT /1.0/instances/c0/state")),
        "the instance was stopped needlessly"
    );
}

#[tokio::test]
async fn terraform_instances_are_recognized() {
    let fake = unbalanced_cluster(2, |n, new| {
        new.config.extend((n == 1).then(|| ("user.access_interface".into(), "eth0".into())));
    });
    let dir = tempfile::tempdir().unwrap();
    let gather = GatherOptions { cache_dir: Some(dir.path()), on_wait: &|_| {} };
    let options = ObserveOptions { gather, shell: &NoShell, rejections: &Default::default() };
    let planned = for_cluster(&fake.client(), &drain("node1"), &BALANCE, options).await.unwrap();
    let managed = planned.snapshot.instances.iter().filter(|i| i.terraform);
    assert_eq!(managed.map(|i| i.workload.id.name.as_str()).collect::<Vec<_>>(), ["c1"]);
}

#[tokio::test]
async fn a_mistyped_member_is_refused_and_an_absurd_limit_is_not() {
    let fake = unbalanced_cluster(2, |n, new| {
        new.config.extend((n == 1).then(|| ("limits.memory".into(), "2EiB".into())));
    });
    let plan =
        async |member| for_cluster(&fake.client(), &drain(member), &BALANCE, ObserveOptions::API_ONLY).await;
    let refused = plan("nod1").await.unwrap_err();
    assert_eq!(refused.to_string(), "the policy drains nod1, which is not a member of the cluster");
    assert_eq!(plan("node1").await.unwrap().plan.moves.len(), 1);
}
