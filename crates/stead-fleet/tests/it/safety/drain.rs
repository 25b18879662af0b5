//! Tests the moves of `scale` and of pods, which have neither fleet's planner nor its preflight check.

use super::{placement_of, unbalanced_cluster};
use stead_core::instance::{DROP_LINKS_AND_ACLS, PIN, RETURNS_TO, UNPROVEN};
use stead_incus::{Dialect, requests::instances::NewInstance, types::Config};
use stead_instance::{
    drain::{self, DrainError},
    mover::{Move, Mover},
};
use stead_placement::snapshot::InstanceId;
use stead_testkit::fake::{Fake, Usage};

#[tokio::test]
async fn a_pinned_instance_blocks_a_drain() {
    let fake = unbalanced_cluster(1, |_, new| drop(new.config.insert(PIN.into(), "true".into())));
    let error = drain::plan(&fake.client(), "node1").await.unwrap_err();
    assert!(matches!(&error, DrainError::Tied { reasons, .. } if reasons.contains(PIN)), "{error}");
}

#[tokio::test]
async fn an_instance_that_has_gained_a_host_directory_does_not_return() {
    let fake = unbalanced_cluster(1, |_, new| {
        let disk = [("type", "disk"), ("path", "/srv"), ("source", "/srv/data")];
        new.devices.insert("data".into(), Config::from(disk.map(|(key, value)| (key.into(), value.into()))));
        new.config.insert(RETURNS_TO.into(), "node2".into());
    });
    let client = fake.client();
    Box::pin(drain::restore(&Mover::new(&client), "node2")).await.unwrap();
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn the_mover_never_stops_an_ephemeral_instance() {
    let fake = unbalanced_cluster(1, |_, new| new.ephemeral = true);
    let client = fake.client();
    let planned = Move::new(InstanceId { project: "default".into(), name: "c0".into() }, "node1", "node2");
    let error = Box::pin(Mover::new(&client).perform(&planned)).await.unwrap_err();
    assert!(error.contains("ephemeral"), "{error}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Running".into()));
}

#[tokio::test]
async fn an_unproven_volume_is_not_moved_on() {
    let fake = Fake::cluster(Dialect::Incus, 3).pool_driver("dir").start();
    let config = Config::from([
        (UNPROVEN.into(), r#"{"schema":1,"source":"node3"}"#.into()),
        (DROP_LINKS_AND_ACLS.into(), "true".into()),
    ]);
    let new = NewInstance { name: "c0".into(), config, ..NewInstance::default() };
    fake.put_instance("default", "node1", &new, false, Usage::default());
    let client = fake.client();
    let planned = Move::new(InstanceId { project: "default".into(), name: "c0".into() }, "node1", "node2");
    let error = Box::pin(Mover::new(&client).perform(&planned)).await.unwrap_err();
    assert!(error.contains("node3 may have a better copy"), "{error}");
    assert_eq!(placement_of(&fake, "c0"), ("node1".into(), "Stopped".into()));
}
