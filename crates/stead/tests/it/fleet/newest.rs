//! Runs the fleet tests on a monthly release of Incus, which the built-in images do not have.

use super::{
    Fleet,
    client::{cli, run},
    differential, engine_upgrade, failover, host_upgrade, recorded, spread, trust_remote,
};
use crate::{common::World, engine};
use serde_json::json;
use std::{env, path::PathBuf};
use stead_testkit::{
    parts::Parts,
    skip::{Skip, skip},
    stead_test,
};

const IMAGE: &str = "t-incus-newest";
/// Has the programs `incus` and `incusd`. `STEAD_TEST_INCUS` overrides this directory.
const RELEASE: &str = "/opt/stead-test/incus";

fn build_image() {
    let dir = env::var_os("STEAD_TEST_INCUS").map_or(RELEASE.into(), PathBuf::from);
    let [client, daemon] = ["incus", "incusd"].map(|name| dir.join(name));
    if !daemon.exists() {
        skip(Skip::MissingProgram(daemon.display().to_string()));
    }
    let programs =
        json!([{ "path": client, "to": "/usr/bin" }, { "path": daemon, "to": "/usr/libexec/incus" }]);
    let recipe = json!({ "name": IMAGE, "extends": "incus7-node", "programs": programs });
    let w = World::new(&["incus7-node"]);
    w.ok(&["image", "build", &w.file(IMAGE, &recipe.to_string())]);
}

#[stead_test(engine, long)]
fn the_newest_incus_is_rebalanced_upgraded_and_recovered() {
    build_image();
    let f = Fleet::with_disks("fl-new", IMAGE, 71, super::DISKS);
    println!("{}", run(&f, "version"));
    trust_remote(&f, &["incus", "config", "trust", "add"]);
    let mut parts = Parts::new();
    let mut part = |name: &str, test: fn(&Fleet)| {
        parts.run(name, || test(&f));
        f.runtime.block_on(engine::remove_all(&f.client));
    };
    part("healthy", host_upgrade::healthy);
    part("rebalance", |f| {
        f.create_unbalanced();
        spread(f);
    });
    part("evacuate and restore", host_upgrade::evacuate_and_restore);
    part("move methods", move_methods);
    part("slow shutdown", slow_shutdown);
    part("upgrade", host_upgrade::upgraded);
    part("failover plan", failover::settings_come_from_the_database);
    part("recover", |f| engine_upgrade::recover_from_quorum_loss(f, "incus", "node1", f.name));
    parts.end();
    f.w.down(f.name);
}

#[stead_test(engine, long, soak)]
fn moves_equal_those_of_the_newest_incus() {
    build_image();
    differential::moves_equal_those_of("fl-twnew", IMAGE, 174);
}

/// Moves containers that ask for refresh migration, on pools that do and do not support it.
fn move_methods(f: &Fleet) {
    for member in ["node1", "node2", "node3"] {
        run(f, &format!("storage create plain dir --target {member}"));
    }
    run(f, "storage create plain dir");
    f.create("ordinary", "node1", &[]);
    let containers = [
        ("refreshed", "default", None),
        ("root-on-dir", "plain", None),
        ("volume-on-btrfs", "default", Some("default")),
        ("volume-on-dir", "default", Some("plain")),
    ];
    for (name, root, volume) in containers {
        run(
            f,
            &format!("launch stead-tiny {name} -s {root} -c cluster.evacuate=refresh-migrate --target node1"),
        );
        run(f, &format!("config set {name} user.stead.unprotected-move=true"));
        if let Some(pool) = volume {
            run(f, &format!("storage volume create {pool} {name} --target node1"));
            run(
                f,
                &format!(
                    "config device add {name} data disk pool={pool} source={name} path=/root dependent=true"
                ),
            );
        }
        cli(f, &["exec", name, "--", "sh", "-c", &format!("echo {name} >/root/kept")]);
    }
    recorded::check_and_record(f);
    for (command, is_back) in [("evacuate", false), ("restore", true)] {
        assert_eq!(f.run_fleet(&[command, "node1"]).code, 0);
        for (name, ..) in containers {
            assert_eq!(f.places(&[name]) == ["node1"], is_back, "{name}");
            assert_eq!(run(f, &format!("exec {name} -- cat /root/kept")).trim(), name);
        }
    }
    assert_eq!(f.instances().len(), containers.len() + 1);
}

/// A container that ignores the shutdown signal stays, and is not killed as a refresh migration would do.
fn slow_shutdown(f: &Fleet) {
    f.create(
        "slow",
        "node1",
        &[("raw.lxc", "lxc.signal.halt=SIGWINCH"), ("boot.host_shutdown_timeout", "1")],
    );
    let drain = f.w.file("drain", "drain: [node1]\n");
    let output = f.run_fleet(&["rebalance", "--policy", &drain, "--stop-timeout", "2"]);
    assert_eq!(output.code, 1, "{output:?}");
    f.assert_runs_on("slow", "node1");
}
