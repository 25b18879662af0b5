//! Tests of channels: interrupted `set` and `rebuild` commands, and copying images between clusters.

use jiff::Timestamp;
use std::{cell::Cell, path::Path, time::Duration};
use stead_fleet::channel::{ChannelError, ChannelName, Channels, rebuild::Timing, record::Lag};
use stead_incus::{
    Client, Dialect,
    requests::instances::{NewInstance, StateAction},
};
use stead_instance::service::Outages;
use stead_testkit::{
    fake::{Fake, Fault},
    kill::killed_after,
};
use tokio::sync::watch;

const PROJECT: &str = "default";
const SOON: Duration = Duration::from_secs(5);
const PACE: Timing = Timing { stop_timeout: SOON, settle: Duration::ZERO };
const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn stable() -> ChannelName {
    "tiny/stable".parse().unwrap()
}

/// Uploads an image that consists only of `content`.
async fn image(client: &Client, dir: &Path, content: &str) -> String {
    let file = dir.join(content);
    std::fs::write(&file, content).unwrap();
    client.upload_image(PROJECT, &file, None).await.unwrap()
}

#[tokio::test]
async fn interrupted_set_leaves_the_old_or_the_new_image() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let mut old = image(&client, dir.path(), "0").await;
    channels.set(&stable(), &old, NOW).await.unwrap();
    for n in 1..4 {
        let new = image(&client, dir.path(), &n.to_string()).await;
        let mut steps = 0;
        while killed_after(steps, channels.set(&stable(), &new, NOW)).await.map(Result::unwrap).is_none() {
            steps += 1;
            let is = channels.target(&stable()).await.unwrap();
            assert!([&old, &new].contains(&&is), "{is}");
        }
        assert!(steps > 5, "only {steps} kills landed");
        assert_eq!(channels.roll_back(&stable()).await.unwrap().to, old);
        assert_eq!(channels.set(&stable(), &new, NOW).await.unwrap().to, new);
        old = new;
    }
}

#[tokio::test]
async fn copy_transfers_a_missing_image() {
    let dir = tempfile::tempdir().unwrap();
    let (source, target) =
        (Fake::cluster(Dialect::Incus, 1).start(), Fake::cluster(Dialect::Incus, 1).start());
    let (source, target) = (source.client(), target.client());
    let fingerprint = image(&source, dir.path(), "x").await;
    source.set_image_alias(PROJECT, "x/stable", &fingerprint).await.unwrap();
    let from = Channels::open(&source, PROJECT).await.unwrap();
    let channels = Channels::open(&target, PROJECT).await.unwrap();
    for _ in 0..2 {
        assert_eq!(channels.copy(&from, "x/stable", dir.path()).await.unwrap(), fingerprint);
    }
    assert_eq!(target.images(PROJECT).await.unwrap().len(), 1);
    let missing = channels.copy(&from, "y/stable", dir.path()).await.unwrap_err();
    assert!(matches!(missing, ChannelError::NoImage { .. }), "{missing}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the copy left a temporary file behind");
}

/// Creates three instances of an old image and points the channel at a new image. Instance `b` is stopped, and `c` has
/// not opted in to rebuilds.
async fn outdated(client: &Client, dir: &Path) -> String {
    let channels = Channels::open(client, PROJECT).await.unwrap();
    let old = image(client, dir, "old").await;
    channels.set(&stable(), &old, NOW).await.unwrap();
    for (name, may) in [("a", "true"), ("b", "true"), ("c", "")] {
        let mut new = NewInstance::from_image(name, "tiny/stable");
        new.config.insert("user.stead.rebuild".into(), may.into());
        client.create_instance(PROJECT, None, &new).await.unwrap();
        if name != "b" {
            client.set_instance_state(PROJECT, name, StateAction::Start, SOON).await.unwrap();
        }
    }
    let new = image(client, dir, "new").await;
    channels.set(&stable(), &new, NOW).await.unwrap();
    new
}

#[tokio::test]
async fn interrupted_rebuild_resumes() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let new = outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let (_keep, stop) = watch::channel(false);
    let has_begun = Cell::new(false);
    let run = async || {
        let plan = channels.plan_rebuild(&stable(), &[]).await?;
        channels.rebuild(&plan, PACE, &Outages::default(), stop.clone(), &|_| has_begun.set(true)).await?;
        Ok::<_, ChannelError>(plan)
    };
    let (mut kills, mut steps) = (0, 0);
    while killed_after(steps, run()).await.map(Result::unwrap).is_none() {
        (kills, steps) = (kills + u32::from(has_begun.take()), steps + 1);
    }
    assert!(kills > 5, "only {kills} kills landed");
    let all = client.instances().await.unwrap();
    let states: Vec<_> = all.iter().map(|i| (i.name.as_str(), i.status.as_str())).collect();
    assert_eq!(states, [("a", "Running"), ("b", "Stopped"), ("c", "Running")]);
    for i in &all {
        let is_new = i.config["volatile.base_image"] == new;
        assert_eq!(
            (is_new, i.config.contains_key("user.stead.rebuilding")),
            (i.name != "c", false),
            "{}",
            i.name
        );
    }
    let plan = run().await.unwrap();
    assert!(plan.instances.is_empty() && plan.skipped[0].1.contains("may hold data"), "{plan:?}");
}

#[tokio::test]
async fn an_instance_that_gets_data_after_the_plan_is_not_rebuilt() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let new = outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
    client.create_snapshot(PROJECT, "a", "mine", false).await.unwrap();
    let (_keep, stop) = watch::channel(false);
    let error = channels.rebuild(&plan, PACE, &Outages::default(), stop, &drop).await.unwrap_err();
    assert!(matches!(error, ChannelError::NotRebuildable { .. }), "{error}");
    let a = client.instance(PROJECT, "a").await.unwrap().value;
    assert!(a.status == "Running" && a.config["volatile.base_image"] != new, "{a:?}");
}

#[tokio::test]
async fn failed_start_rolls_back_and_keeps_the_copy() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let (_keep, stop) = watch::channel(false);
    fake.inject(Fault::Fail { operation: "Starting instance".into(), message: "no init".into() }, 1);
    let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
    let error =
        channels.rebuild(&plan, PACE, &Outages::default(), stop, &|_| {}).await.unwrap_err().to_string();
    assert!(error.starts_with("a failed to run on the new image: ") && error.contains("no init"), "{error}");
    assert!(error.ends_with("again; its original state is preserved in a-before"), "{error}");
    let a = client.instance(PROJECT, "a").await.unwrap().value;
    assert_eq!(a.status, "Running");
    let status = channels.status().await.unwrap();
    assert!(status.followers.iter().all(|f| f.lag == Lag::Behind(1)), "{status:?}");
    // The copy may hold the only remaining data, so it must not be overwritten.
    let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
    assert!(plan.skipped[0].1.contains("needs the name a-before"), "{plan:?}");
}

#[tokio::test]
async fn instance_runs_again_after_a_failed_copy_or_rebuild() {
    // Fail the probe, the copy and the rebuild in turn.
    for operation in ["a-probe", "a-before", "Rebuilding instance"] {
        let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
        let client = fake.client();
        outdated(&client, dir.path()).await;
        let channels = Channels::open(&client, PROJECT).await.unwrap();
        let (_keep, stop) = watch::channel(false);
        let run = async || {
            let plan = channels.plan_rebuild(&stable(), &[]).await?;
            channels.rebuild(&plan, PACE, &Outages::default(), stop.clone(), &|_| {}).await
        };
        fake.inject(Fault::Fail { operation: operation.into(), message: "no space left".into() }, 1);
        let error = stead_os::chain(&run().await.unwrap_err());
        assert!(error.contains("no space left"), "{error}");
        assert_eq!(client.instance(PROJECT, "a").await.unwrap().value.status, "Running", "{operation}");
        run().await.unwrap();
        assert_eq!(client.instances().await.unwrap().len(), 3);
    }
}

#[tokio::test]
async fn rebuild_needs_a_rollback_image_and_stays_with_its_channel() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let other: ChannelName = "other/stable".parse().unwrap();
    channels.set(&other, &image(&client, dir.path(), "other").await, NOW).await.unwrap();
    let (_keep, stop) = watch::channel(false);
    let plan = channels.plan_rebuild(&stable(), &["a".into()]).await.unwrap();
    fake.inject(Fault::Fail { operation: "Rebuilding instance".into(), message: "no space left".into() }, 1);
    fake.inject(Fault::Spare { operation: "Deleting instance".into() }, 1);
    fake.inject(Fault::Fail { operation: "Deleting instance".into(), message: "busy".into() }, 1);
    let error = channels.rebuild(&plan, PACE, &Outages::default(), stop, &|_| {}).await.unwrap_err();
    assert!(matches!(error, ChannelError::NotRestored { .. }), "{error}");
    assert_eq!(channels.plan_rebuild(&other, &[]).await.unwrap().instances, []);

    let b = client.instance(PROJECT, "b").await.unwrap().value;
    client.delete_image(PROJECT, &b.config["volatile.base_image"]).await.unwrap();
    let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
    // The rebuild of `a` is already in progress, and `b` is stopped.
    assert_eq!(plan.instances.len(), 2, "{plan:?}");
    client.set_instance_state(PROJECT, "b", StateAction::Start, SOON).await.unwrap();
    let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
    assert!(
        plan.skipped.iter().any(|(id, why)| id.name == "b" && why.contains("could not be rolled back")),
        "{plan:?}"
    );
}

/// Each run fails to rebuild and is killed after a different number of steps. The next run must restore the instance,
/// even if the channel has been rolled back in between.
#[tokio::test]
async fn a_failed_rebuild_is_undone_after_a_kill_at_any_point() {
    let dir = tempfile::tempdir().unwrap();
    let (_keep, stop) = watch::channel(false);
    let mut was_missing = false;
    for steps in 0.. {
        let fake = Fake::cluster(Dialect::Incus, 2).start();
        let client = fake.client();
        outdated(&client, dir.path()).await;
        let channels = Channels::open(&client, PROJECT).await.unwrap();
        let before = client.instance(PROJECT, "a").await.unwrap().value;
        fake.inject(Fault::Fail { operation: "Rebuilding instance".into(), message: "bad image".into() }, 9);
        let plan = channels.plan_rebuild(&stable(), &["a".into()]).await.unwrap();
        let ended =
            killed_after(steps, channels.rebuild(&plan, PACE, &Outages::default(), stop.clone(), &|_| {}))
                .await;
        was_missing |= client.instance(PROJECT, "a").await.is_err();
        channels.roll_back(&stable()).await.unwrap();
        // The server may finish the killed run's last request after the first plan was made.
        for _ in 0..2 {
            let plan = channels.plan_rebuild(&stable(), &[]).await.unwrap();
            channels.rebuild(&plan, PACE, &Outages::default(), stop.clone(), &|_| {}).await.unwrap();
        }
        let after = client.instance(PROJECT, "a").await.unwrap().value;
        let settings = |i: &stead_incus::types::Instance| {
            let mut settings = i.writable();
            settings.config.retain(|key, _| !key.starts_with("volatile.") || key == "volatile.base_image");
            (settings, i.status.clone(), i.location.clone())
        };
        assert_eq!(settings(&after), settings(&before), "killed after {steps} steps");
        assert_eq!(client.instances().await.unwrap().len(), 3, "killed after {steps} steps");
        if let Some(result) = ended {
            assert!(stead_os::chain(&result.unwrap_err()).contains("bad image"));
            break;
        }
    }
    assert!(was_missing, "no kill landed between the deletion and the restore");
}

#[tokio::test]
async fn records_of_a_newer_release_are_refused_and_left_unchanged() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    let current = outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    let newer =
        |key: &str| stead_incus::types::Config::from([(key.to_owned(), r#"{"schema":2}"#.to_owned())]);
    let refused =
        |error: ChannelError| assert!(stead_os::chain(&error).ends_with("upgrade Stead"), "{error:?}");

    client.patch_instance(PROJECT, "a", &newer("user.stead.rebuilding"), &Default::default()).await.unwrap();
    refused(channels.plan_rebuild(&stable(), &[]).await.unwrap_err());

    let key = "user.stead.channel.tiny/stable";
    client.change_config(|_| Some(newer(key))).await.unwrap();
    refused(channels.set(&stable(), &image(&client, dir.path(), "next").await, NOW).await.unwrap_err());
    refused(channels.roll_back(&stable()).await.unwrap_err());
    assert_eq!(client.server().await.unwrap().value.config[key], newer(key)[key]);
    assert_eq!(channels.target(&stable()).await.unwrap(), current);
}

#[tokio::test]
async fn an_instance_whose_channel_is_a_guess_is_rebuilt_only_by_name() {
    let (fake, dir) = (Fake::cluster(Dialect::Incus, 2).start(), tempfile::tempdir().unwrap());
    let client = fake.client();
    outdated(&client, dir.path()).await;
    let channels = Channels::open(&client, PROJECT).await.unwrap();
    // The instances come from the stable channel, but this one has had their image as recently.
    let canary: ChannelName = "tiny/canary".parse().unwrap();
    for content in ["old", "untested"] {
        channels.set(&canary, &image(&client, dir.path(), content).await, NOW).await.unwrap();
    }
    for channel in [&canary, &stable()] {
        let plan = channels.plan_rebuild(channel, &[]).await.unwrap();
        assert!(plan.instances.is_empty() && plan.skipped[0].1.contains("user.stead.channel"), "{plan:?}");
    }
    assert_eq!(channels.plan_rebuild(&stable(), &["a".into()]).await.unwrap().instances.len(), 1);
}
