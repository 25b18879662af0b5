//! Tests that an evacuation continues with the other instances when one instance cannot be moved, stopped or started.

use super::{BALANCE, drain, placement_of, rebalance, rebalanced, request, unbalanced_cluster};
use jiff::ZonedDateTime;
use std::{path::Path, time::Duration};
use stead_fleet::{
    instance::power::Power,
    maintenance::{
        evacuation,
        evacuation::{EvacuationError, Report},
    },
    plan::{ObserveOptions, for_cluster},
    rebalance::{
        Event, Limits, Outcome,
        journal::{Entry, Journal},
    },
};
use stead_incus::requests::{instances, instances::StateAction};
use stead_placement::Policy;
use stead_testkit::fake::{Fake, Fault};
use tokio::sync::watch;

pub(super) enum Command {
    Evacuate { stop: bool },
    Restore,
}

pub(super) async fn on_node1(fake: &Fake, dir: &Path, command: Command) -> Result<Report, EvacuationError> {
    let (_keep, stopping) = watch::channel(false);
    let (client, policy, limits) = (fake.client(), Policy::default(), Limits::default());
    let request = request(&client, &policy, &limits, dir);
    let member = "node1".into();
    match command {
        Command::Evacuate { stop } => {
            Box::pin(evacuation::evacuate(request, &member, stop, &ZonedDateTime::now, stopping, &drop)).await
        }
        Command::Restore => {
            Box::pin(evacuation::restore(request, &member, &ZonedDateTime::now, stopping, &drop)).await
        }
    }
}

fn with_settings(settings: &[(&str, &str)]) -> Fake {
    unbalanced_cluster(settings.len(), |n, new| {
        drop(new.config.insert(settings[n].0.into(), settings[n].1.into()))
    })
}

#[tokio::test]
async fn an_unknown_evacuation_mode_is_neither_moved_nor_stopped() {
    let (fake, dir) = (with_settings(&[("cluster.evacuate", "future")]), tempfile::tempdir().unwrap());
    let error = on_node1(&fake, dir.path(), Command::Evacuate { stop: false }).await.unwrap_err();
    assert!(error.to_string().contains(r#"does not support cluster.evacuate="future""#), "{error}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn restore_waits_for_a_member_that_misses_a_heartbeat() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    assert!(on_node1(&fake, dir.path(), Command::Evacuate { stop: false }).await.unwrap().is_done);
    // The clock is first read after the member is restored, and before the moves are planned.
    let first = std::sync::Once::new();
    let clock = || {
        first.call_once(|| fake.set_online("node1", false));
        ZonedDateTime::now()
    };
    let waited = std::cell::Cell::new(false);
    let emit = |event| {
        if matches!(event, Event::Waiting(_)) {
            waited.set(true);
            fake.set_online("node1", true);
        }
    };
    let (_keep, stopping) = watch::channel(false);
    let (client, policy, limits) = (fake.client(), Policy::default(), Limits::default());
    let (request, member) = (request(&client, &policy, &limits, dir.path()), "node1".into());
    let report = Box::pin(evacuation::restore(request, &member, &clock, stopping, &emit)).await.unwrap();
    assert!(waited.get() && report.is_done, "{report:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn evacuation_mode_does_not_override_force_stop() {
    let fake = with_settings(&[("cluster.evacuate", "force-stop"), ("cluster.evacuate", "live-migrate")]);
    let dir = tempfile::tempdir().unwrap();
    // The engine's evacuation fails after Stead has stopped c0.
    fake.inject(Fault::Fail { operation: "Evacuating".into(), message: "no".into() }, 1);
    let error = on_node1(&fake, dir.path(), Command::Evacuate { stop: true }).await.unwrap_err();
    assert!(matches!(error, EvacuationError::Mark { .. }), "{error}");
    assert_eq!(
        (placement_of(&fake, "c0").1.as_str(), placement_of(&fake, "c1").1.as_str()),
        ("Stopped", "Running")
    );
    assert!(on_node1(&fake, dir.path(), Command::Restore).await.unwrap().is_done);
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn records_of_a_newer_release_are_refused_and_kept() {
    let (newer, dir) = (r#"{"schema":2}"#, tempfile::tempdir().unwrap());
    let (evacuated, moving) =
        (unbalanced_cluster(1, |_, _| {}), with_settings(&[("user.stead.identity", newer)]));
    let with_record = |member: &stead_incus::types::Member| {
        let mut changed = member.writable();
        changed.config.insert("user.stead.evacuation".into(), newer.into());
        changed
    };
    evacuated.client().change_member("node1", with_record).await.unwrap();
    let evacuate = || Command::Evacuate { stop: true };
    for (fake, command) in [(&evacuated, evacuate()), (&evacuated, Command::Restore), (&moving, evacuate())] {
        let before = fake.requests().len();
        let error = stead_os::chain(&on_node1(fake, dir.path(), command).await.unwrap_err());
        assert!(error.ends_with("upgrade Stead"), "{error}");
        assert!(fake.requests()[before..].iter().all(|r| r.starts_with("GET")), "{:?}", fake.requests());
    }
}

#[tokio::test]
async fn stop_also_applies_to_an_instance_whose_move_fails() {
    let (fake, dir) = (with_settings(&[("security.nesting", "true")]), tempfile::tempdir().unwrap());
    fake.inject(Fault::Fail { operation: "Creating".into(), message: "no space left".into() }, 2);
    assert!(!on_node1(&fake, dir.path(), Command::Evacuate { stop: false }).await.unwrap().is_done);
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
    let report = on_node1(&fake, dir.path(), Command::Evacuate { stop: true }).await.unwrap();
    assert!(report.is_done && report.remaining[0].1.contains("no space left"), "{report:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Stopped".into()));
}

#[tokio::test]
async fn a_refusal_with_status_500_leaves_the_instance_running() {
    let (fake, dir) = (with_settings(&[("security.nesting", "true")]), tempfile::tempdir().unwrap());
    let (request, message) = ("POST /1.0/instances/c0?".into(), "Reached maximum number of instances".into());
    fake.inject(Fault::Refuse { request, code: 500, message }, 100);
    let (summary, _) = rebalanced(&fake, &drain("node1"), dir.path()).await;
    assert!(matches!(&summary.moves[..], [(_, Outcome::Failed(_))]), "{summary:?}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn an_endless_operation_is_reported_and_blocks_no_other_move() {
    let limits = Limits { stop_timeout: Duration::from_secs(1), ..Limits::default() };
    let run = async |was_interrupted: bool| {
        let (fake, dir) = (unbalanced_cluster(2, |_, _| {}), tempfile::tempdir().unwrap());
        let client = fake.client();
        if was_interrupted {
            let plan =
                for_cluster(&client, &drain("node1"), &BALANCE, ObserveOptions::API_ONLY).await.unwrap().plan;
            let number = plan.moves.iter().position(|m| m.instance.name == "c0").unwrap();
            let (mut journal, _) = Journal::open(dir.path(), "").unwrap();
            journal.begin("", &plan, vec![], vec![], 1).unwrap();
            journal.write(&Entry::Begun { number, power: Power::Running, uuid: None, at_s: 2 }).unwrap();
        }
        fake.inject(Fault::Delay { operation: "Stopping".into(), by: Duration::from_secs(3600) }, 1);
        client
            .begin(&instances::set_state("default", "c0", StateAction::Stop, Duration::ZERO))
            .await
            .unwrap();
        let (report, events) =
            Box::pin(rebalance(&client, &drain("node1"), dir.path(), limits.clone())).await;
        assert!(!report.unwrap().summary.is_success());
        assert!(
            events
                .iter()
                .any(|e| matches!(e, Event::Waiting(text) if text.contains("(Stopping instance) on c0")))
        );
        assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
        assert_ne!(placement_of(&fake, "c1").0, "node1");
    };
    tokio::join!(run(false), run(true));
}

#[tokio::test]
async fn a_missed_heartbeat_does_not_make_instances_unmovable() {
    let (fake, dir) = (unbalanced_cluster(1, |_, _| {}), tempfile::tempdir().unwrap());
    let (client, policy, limits) = (fake.client(), Policy::default(), Limits::default());
    // The clock is read between the check of the member's status and the plan.
    let clock = || {
        fake.set_online("node1", false);
        ZonedDateTime::now()
    };
    let on_wait = |_| fake.set_online("node1", true);
    let (request, member) = (request(&client, &policy, &limits, dir.path()), "node1".into());
    let planned = evacuation::plan_evacuation(request, &member, &clock, &on_wait);
    let planned = Box::pin(planned).await.unwrap();
    assert_eq!((planned.moves.len(), planned.remaining.len()), (1, 0));
}

#[tokio::test]
async fn an_instance_that_was_renamed_meanwhile_returns() {
    let (fake, dir) = (with_settings(&[("volatile.uuid", "5eed")]), tempfile::tempdir().unwrap());
    assert!(on_node1(&fake, dir.path(), Command::Evacuate { stop: false }).await.unwrap().is_done);
    let client = fake.client();
    client.set_instance_state("default", "c0", StateAction::Kill, Duration::from_secs(60)).await.unwrap();
    client.rename_instance("default", "c0", "new").await.unwrap();
    assert!(on_node1(&fake, dir.path(), Command::Restore).await.unwrap().is_done);
    assert_eq!(placement_of(&fake, "new"), ("node1".into(), "Stopped".into()));
}
