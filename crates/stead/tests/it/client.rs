//! Tests the Incus and LXD client against real engines.
//!
//! This runs the conformance checks that the fake engine also passes (`stead_testkit::conformance`). It also runs the
//! checks that need a real engine: commands, files, metrics, copies between servers and restarts.

use crate::{
    common::{World, eventually},
    engine::{client, copies, real, remove_all, unix_client},
};
use std::time::Duration;
use stead_incus::{Client, Delivery, Dialect, Error, EventFilter, requests::instances};
use stead_testkit::{
    conformance,
    conformance::{Env, Group},
    image,
    parts::Parts,
    skip::Skip,
    stead_test,
};

fn cluster_file(name: &str, image: &str, network: u8, nodes: u8) -> String {
    format!(
        "name: {name}\nimage: {image}\nnodes: {nodes}\nmachine:\n  backend: namespace\n  disks: [{{name: pool, size: 4GiB, role: storage}}]\n\
         networks:\n  - {{ name: lan, ipv4: 10.{network}.0.0/24, ipv6: \"fd{network}::/64\" }}\n"
    )
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn env(w: &World, client: Client, flavour: &str, starts: bool) -> Env {
    let image = image::tiny(&w.state, flavour).unwrap();
    Env { client, members: ["node1".into(), "node2".into()], image, starts }
}

/// Runs all checks on one engine over HTTPS, and repeats the shared checks over the Unix socket. `no_instances` is the
/// reason why instances cannot start on this host, if any.
fn check_engine(image: &str, dialect: Dialect, network: u8, no_instances: Option<Skip>) {
    let w = World::new(&[image]);
    let name = format!("t-client-{network}");
    w.ok(&["up", &w.file(&name, &cluster_file(&name, image, network, 2))]);
    let runtime = runtime();
    let starts = no_instances.is_none();
    let https = env(&w, client(&w, &name), "one", starts);
    assert_eq!(https.client.dialect(), dialect);
    let unix = env(&w, unix_client(&w, &name, "node2", dialect), "two", starts);
    let mut parts = Parts::new();
    let mut run = |transport: &str, env: &Env, groups: &[Group]| {
        for (group, check) in groups {
            if parts.run(&format!("{transport}/{group}"), || runtime.block_on(check(env))).is_none() {
                // Clean up, so that leftover instances do not break the following checks.
                runtime.block_on(remove_all(&env.client));
            }
        }
    };
    run("https", &https, &conformance::GROUPS);
    run("https", &https, &real::GROUPS);
    run("https", &https, &[copies::COPIES]);
    run("unix", &unix, &conformance::GROUPS);
    if let Some(reason) = no_instances {
        parts.skip("running instances", reason);
    } else {
        run("https", &https, &real::RUNNING_INSTANCE_GROUPS);
        run("unix", &unix, &[real::COMMANDS]);
        // The engines have the same code here, and the check waits for half a minute.
        if dialect == Dialect::Lxd {
            parts.run("lost file helper", || check_lost_file_helper(&w, &runtime, &https, &name));
        }
        parts.run("restart", || check_restart(&w, &runtime, &https, &name, dialect));
    }
    parts.end();
    w.down(&name);
}

/// Removes the socket of a container's file helper, as the engine does by mistake when another container's helper exits.
fn check_lost_file_helper(w: &World, runtime: &tokio::runtime::Runtime, env: &Env, cluster: &str) {
    let c = &env.client;
    let names = ["stead-synced", "stead-read"];
    runtime.block_on(async {
        for name in names {
            let new = instances::NewInstance::from_image(name, "stead-tiny");
            c.create_instance("default", Some(&env.members[0]), &new).await.unwrap();
        }
        for name in names {
            c.read_file("default", name, "/", 1 << 20).await.unwrap();
        }
    });
    let remove = "find /var/log/ /run/ /var/lib/*/logs/ -name forkfile.sock -print -delete 2>/dev/null; true";
    let removed = w.exec(cluster, "node1", &["sh", "-c", remove]);
    assert!(names.iter().all(|name| removed.contains(name)), "{removed}");
    runtime.block_on(async {
        let (synced, read) = tokio::join!(
            c.sync_stopped_container("default", names[0]),
            c.read_file("default", names[1], "/", 1 << 20)
        );
        synced.unwrap();
        read.unwrap();
        remove_all(c).await;
    });
}

/// Kills the server while the client is waiting for an operation and reading the event stream.
fn check_restart(w: &World, runtime: &tokio::runtime::Runtime, env: &Env, cluster: &str, dialect: Dialect) {
    let c = unix_client(w, cluster, "node1", dialect);
    let (daemon, sleeping) = runtime.block_on(async {
        let daemon = c.server_info().await.unwrap().environment.server_pid;
        let new = instances::NewInstance::from_image("stead-r1", "stead-tiny");
        c.create_instance("default", Some(&env.members[0]), &new).await.unwrap();
        // Start a long-running command, so that an operation is in progress when the daemon dies.
        c.set_instance_state("default", "stead-r1", instances::StateAction::Start, Duration::from_secs(20))
            .await
            .unwrap();
        let command = stead_incus::requests::exec::Command::new(["sleep", "60"]);
        (daemon, c.exec("default", "stead-r1", &command).await.unwrap())
    });
    let mut events = runtime.block_on(c.events(EventFilter::lifecycle())).unwrap();
    // Kill the daemon by PID, because its short-lived helper processes have the same name.
    w.exec(cluster, "node1", &["sh", "-c", &format!("kill -KILL {daemon}")]);
    let outcome = runtime.block_on(sleeping.exit.wait(Duration::from_secs(60)));
    match outcome.unwrap_err() {
        Error::OutcomeUnknown { interrupted, .. } => assert!(interrupted),
        other => panic!("{other:?}"),
    }
    // Skip the events from before the restart.
    runtime.block_on(async { while events.next().await.unwrap() != Delivery::Reconnected {} });
    eventually("the restarted server accepts requests", || {
        runtime.block_on(c.members()).is_ok_and(|m| m.iter().all(|m| m.status == "Online"))
    });
    runtime.block_on(async {
        c.set_instance_state("default", "stead-r1", instances::StateAction::Kill, Duration::from_secs(20))
            .await
            .unwrap();
        c.delete_instance("default", "stead-r1").await.unwrap();
    });
}

#[stead_test(engine)]
fn the_client_on_incus_6() {
    check_engine("incus-node", Dialect::Incus, 96, None);
}

/// `make ci` builds the image for this test, but `make images` does not.
#[stead_test(engine)]
fn the_client_on_incus_7() {
    // LXC 7 cannot start containers with cgroup v1: "unsupported cgroup layout".
    let unified = std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    let reason = (!unified).then_some(Skip::NoCgroupV2);
    check_engine("incus7-node", Dialect::Incus, 94, reason);
}

#[stead_test(engine, long)]
fn the_client_on_lxd_5() {
    check_engine("lxd-node", Dialect::Lxd, 95, None);
}
