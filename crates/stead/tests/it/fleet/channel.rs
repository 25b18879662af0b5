//! Tests of `stead fleet channel` on real clusters: setting, promoting and rolling back channels, rebuilding instances,
//! and syncing to another cluster.

use crate::{
    common::CommandOutput,
    engine,
    fleet::{Fleet, PROJECT},
};
use serde_json::Value;
use stead_incus::{
    Client,
    requests::instances::{InstanceSource, NewInstance, StateAction},
};
use stead_testkit::{image, parts::Parts, stead_test, wait::SOON};

const STABLE: &str = "tiny/stable";

#[stead_test(engine)]
fn channels_of_incus_6() {
    let f = Fleet::up("fl-channel", "incus-node", 94);
    let mut parts = Parts::new();
    parts.run("forward and back", || forward_and_back(&f));
    parts.run("rebuild", || rebuild(&f));
    parts.run("bad image", || bad_image(&f));
    parts.run("another cluster", || another_cluster(&f));
    parts.end();
    f.w.down(f.name);
}

impl Fleet {
    fn channel(&self, args: &[&str], cluster: &str) -> CommandOutput {
        let output = self.w.stead(&[&["fleet", "channel"], args, &["--cluster", cluster]].concat());
        println!("fleet channel {args:?}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
        output
    }
    #[track_caller]
    fn channel_ok(&self, args: &[&str]) -> String {
        let output = self.channel(args, self.name);
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        output.stdout
    }
    /// Returns the name of each instance that follows a channel, and how its image compares with the channel's current
    /// image.
    fn lags(&self) -> Vec<(String, Value)> {
        let status: Value = serde_json::from_str(&self.channel_ok(&["status", "--json"])).unwrap();
        let followers = status["followers"].as_array().unwrap();
        followers
            .iter()
            .map(|f| (f["instance"]["name"].as_str().unwrap().to_owned(), f["lag"].clone()))
            .collect()
    }
    fn target(&self, client: &Client, alias: &str) -> String {
        self.runtime.block_on(client.image_alias(PROJECT, alias)).unwrap().value.target
    }
}

fn forward_and_back(f: &Fleet) {
    f.channel_ok(&["set", STABLE, "stead-tiny"]);
    for (name, member, rebuild) in [("c1", "node1", "false"), ("c2", "node2", "true")] {
        let mut new = NewInstance::from_image(name, STABLE);
        new.config.insert("user.stead.rebuild".into(), rebuild.into());
        f.runtime.block_on(async {
            f.client.create_instance(PROJECT, Some(member), &new).await.unwrap();
            f.client.set_instance_state(PROJECT, name, StateAction::Start, SOON).await.unwrap();
        });
    }
    let old = f.target(&f.client, STABLE);
    let files = image::tiny(&f.w.state, "newer").unwrap();
    let new =
        f.runtime.block_on(f.client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs))).unwrap();
    f.channel_ok(&["set", "tiny/testing", &new[..12]]);
    assert_eq!(f.target(&f.client, STABLE), old);
    let all = |lag: Value| vec![("c1".to_owned(), lag.clone()), ("c2".to_owned(), lag)];
    assert_eq!(f.lags(), all("none".into()));
    f.channel_ok(&["promote", "tiny/testing", STABLE]);
    assert_eq!(
        (f.target(&f.client, STABLE), f.lags()),
        (new.clone(), all(serde_json::json!({ "behind": 1 })))
    );
    f.channel_ok(&["rollback", STABLE]);
    assert_eq!((f.target(&f.client, STABLE), f.lags()), (old, all("none".into())));
    let output = f.channel(&["rollback", STABLE], f.name);
    assert!(output.code == 2 && output.stderr.contains("no previous version"), "{output:?}");
    f.channel_ok(&["promote", "tiny/testing", STABLE]);
    let output = f.channel(&["set", STABLE, "nosuch"], f.name);
    assert!(output.code == 2 && output.stderr.contains("image nosuch not found"), "{output:?}");
}

fn rebuild(f: &Fleet) {
    let image = f.target(&f.client, STABLE);
    let output = f.channel(&["rebuild", STABLE, "c1"], f.name);
    assert!(output.code == 2 && output.stderr.contains("its root disk may hold data"), "{output:?}");
    let output = f.channel_ok(&["rebuild", STABLE]);
    assert!(
        output.contains("c1 is skipped: its root disk may hold data")
            && output.contains("1 rebuilt, 0 remaining"),
        "{output}"
    );
    let all = f.instances();
    let now = |name: &str| all.iter().find(|i| i.name == name).unwrap();
    assert_eq!(all.len(), 2, "a copy was left behind");
    let c2 = now("c2");
    assert_eq!((c2.status.as_str(), c2.location.as_str()), ("Running", "node2"));
    assert!(c2.config["volatile.base_image"] == image && now("c1").config["volatile.base_image"] != image);
    assert!(!c2.config.contains_key("user.stead.rebuilding"));
}

/// Checks that an image that cannot be unpacked damages no instance, and that an instance that has lost its root disk
/// is restored.
fn bad_image(f: &Fleet) {
    let files = image::tiny(&f.w.state, "truncated").unwrap();
    let rootfs = std::fs::File::options().write(true).open(&files.rootfs).unwrap();
    rootfs.set_len(rootfs.metadata().unwrap().len() / 2).unwrap();
    let bad =
        f.runtime.block_on(f.client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs))).unwrap();
    let c2 = || f.runtime.block_on(f.client.instance_full(PROJECT, "c2")).unwrap();
    let incus = |args: &[&str]| f.w.exec(f.name, "node2", &[&["incus"], args].concat());
    incus(&["exec", "c2", "--", "sh", "-c", "echo kept >/root/file"]);
    incus(&["config", "set", "c2", &format!("user.stead.channel={STABLE}")]);
    let before = c2();
    f.channel_ok(&["set", STABLE, &bad]);
    let output = f.channel(&["rebuild", STABLE], f.name);
    assert!(output.code == 1 && output.stderr.contains("cannot create a test instance"), "{output:?}");
    assert_eq!((c2().state.unwrap().pid, f.instances().len()), (before.state.as_ref().unwrap().pid, 2));

    // Simulate a run that was killed at the moment when the engine failed to rebuild the instance.
    let from = &before.config["volatile.base_image"];
    let record = serde_json::json!({ "from": from, "channel": STABLE, "ran": true, "had_address": false, "copied": true });
    incus(&["stop", "--force", "c2"]);
    incus(&["copy", "c2", "c2-before", "--target", "node2", "--config", "user.stead.copy-of=c2"]);
    incus(&["config", "set", "c2", &format!("user.stead.rebuilding={record}")]);
    f.runtime
        .block_on(f.client.rebuild_instance(PROJECT, "c2", &InstanceSource::Fingerprint(bad)))
        .unwrap_err();
    f.channel_ok(&["rollback", STABLE]);
    f.channel_ok(&["rebuild", STABLE]);
    assert_eq!(incus(&["exec", "c2", "--", "cat", "/root/file"]).trim(), "kept");
    let settings = |instance: &stead_incus::types::Instance| {
        let mut settings = instance.writable();
        // The engine rewrites these keys when an instance starts, stops or is rebuilt.
        let is_transient =
            |key: &str| [".host_name", ".idmap.", ".last_state."].iter().any(|part| key.contains(part));
        settings.config.retain(|key, _| !is_transient(key));
        (settings, instance.location.clone())
    };
    assert_eq!((settings(&c2()), f.instances().len()), (settings(&before), 2));
}

fn another_cluster(f: &Fleet) {
    let other = "fl-channel2";
    let yaml = format!("name: {other}\nimage: incus-node\nnodes: 1\nmachine: {{ backend: namespace }}\n");
    f.w.ok(&["up", &f.w.file(other, &yaml)]);
    let client = engine::client(&f.w, other);
    for moved in ["2 updated, 0 unchanged", "0 updated, 2 unchanged"] {
        let output = f.channel(&["sync", "--from", f.name], other);
        assert!(output.code == 0 && output.stdout.contains(moved), "{output:?}");
    }
    for channel in [STABLE, "tiny/testing"] {
        assert_eq!(f.target(&client, channel), f.target(&f.client, channel));
    }
    // The copied image is complete: an instance can start from it.
    f.runtime.block_on(async {
        client.create_instance(PROJECT, None, &NewInstance::from_image("c1", STABLE)).await.unwrap();
        client.set_instance_state(PROJECT, "c1", StateAction::Start, SOON).await.unwrap();
    });
    f.w.down(other);
}
