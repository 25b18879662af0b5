//! Each caller of the mover moves a container with a file of 200 MiB. The target loses power at the moment when the source
//! no longer has the container's files.

use super::{
    Lab, Matrix, SOURCE, TARGET,
    guest::Guest,
    lab::{BTRFS, DIR, RECOVERY_TIMEOUT},
};
use crate::{
    common::World,
    fleet::Fleet,
    one::host::{Host, action, image, vm},
};
use serde_json::Value;
use std::{
    fs,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};
use stead_fleet::hold;
use stead_testkit::{stead_test, wait::within};

/// Returns a guest whose snapshot rules out a copy while it runs.
fn large_guest<'a>(lab: &'a Lab, pool: &'static str) -> Guest<'a> {
    let guest = Guest::start(lab, pool, 1, &[]);
    guest.write_large();
    guest
}

/// Cuts the power of `target` once `caller` has removed the guest from the source. The guest must keep its files.
fn cut_after_deletion(
    lab: &Lab,
    guest: &Guest<'_>,
    target: &str,
    off: &[&str],
    caller: impl FnOnce() -> Child,
) {
    let pool = lab.path_on(SOURCE, &format!("{}/storage-pools/{}", lab.engine_dir(), guest.pool));
    assert!(guest.is_on_source(&pool));
    let (mut caller, began) = (caller(), Instant::now());
    while guest.is_on_source(&pool) {
        assert!(caller.try_wait().unwrap().is_none_or(|status| status.success()), "the caller has failed");
        assert!(began.elapsed() < RECOVERY_TIMEOUT / 3, "the guest does not leave");
        thread::sleep(Duration::from_millis(1));
    }
    lab.f.w.ok(&["fault", lab.f.name, target, "--power-cut"]);
    let _ = caller.kill();
    caller.wait().unwrap();
    lab.f.w.ok(&["heal", lab.f.name, target]);
    within(RECOVERY_TIMEOUT, "the guest is listed", || {
        guest.instance().is_some_and(|now| now.status != "Error")
    });
    assert!(guest.is_intact(), "the synced files of {} are lost", guest.name);
    lab.await_members(off);
    // The move may have ended before the cut. The engine then starts the guest, and is ready once it has.
    lab.sh(target, "if command -v lxd; then lxd waitready; else incus admin waitready; fi");
}

/// Lets fleet finish whatever a caller has left, and deletes the guest.
fn finish(lab: &Lab, guest: Guest<'_>) {
    super::moves::recover(lab, &[guest]);
}

fn fleet_without_shell(name: &'static str, image: &str) {
    let mut matrix = Matrix::new(|| Lab::up(name, image));
    for pool in [BTRFS, DIR] {
        matrix.cell(&format!("pool {pool}"), |lab| {
            let guest = large_guest(lab, pool);
            let command =
                ["fleet", "rebalance", "--policy", &super::moves::drain(lab), "--socket", &lab.socket()];
            cut_after_deletion(lab, &guest, TARGET, &[], || lab.f.w.command(&command).spawn().unwrap());
            finish(lab, guest);
        });
    }
    matrix.end();
}

#[stead_test(engine, long)]
fn fleet_without_shell_access_on_incus() {
    fleet_without_shell("cr-large", "incus-node");
}

#[stead_test(engine, long)]
fn fleet_without_shell_access_on_lxd() {
    fleet_without_shell("cr-large-lxd", "lxd-node");
}

#[stead_test(engine, long)]
fn scaling_down() {
    let lab = Lab::up("cr-scale", "incus-node");
    lab.sh("node1", "incus cluster unset node1 scheduler.instance");
    lab.f.w.ok(&["cluster", "scale", lab.f.name, "2"]);
    let guest = large_guest(&lab, BTRFS);
    let scale = ["cluster", "scale", lab.f.name, "1"];
    cut_after_deletion(&lab, &guest, "node1", &[TARGET], || lab.f.w.command(&scale).spawn().unwrap());
    lab.f.w.ok(&scale);
    guest.assert_sound("after the second scale");
    assert_eq!(lab.f.instances().len(), 1);
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn scaling_down_finishes_the_move_of_the_last_instance() {
    let lab = Lab::up("cr-scale-last", "incus-node");
    lab.sh("node1", "incus cluster unset node1 scheduler.instance");
    lab.f.w.ok(&["cluster", "scale", lab.f.name, "2"]);
    let guest = Guest::start(&lab, BTRFS, 1, &[]);
    let (scale, steps) = (["cluster", "scale", lab.f.name, "1"], tempfile::tempdir().unwrap());
    fs::write(steps.path().join("move-source-given-up.hold"), "").unwrap();
    let mut first = lab.f.w.command(&scale).env(hold::VARIABLE, steps.path()).spawn().unwrap();
    within(RECOVERY_TIMEOUT, "the guest has left", || {
        steps.path().join("move-source-given-up.reached").exists()
    });
    first.kill().unwrap();
    first.wait().unwrap();
    lab.f.w.ok(&scale);
    guest.assert_sound("after the second scale");
    lab.f.w.down(lab.f.name);
}

/// Sends the request with which a pod leaves, to the agent of node1.
fn agent_request(lab: &Lab, route: &str, body: &str) -> Command {
    let cluster = lab.f.w.state.join("clusters").join(lab.f.name);
    let operator: Value =
        serde_json::from_slice(&fs::read(cluster.join("pki/operator.json")).unwrap()).unwrap();
    let identity = lab.f.w.state.join("operator.pem");
    fs::write(&identity, ["certificate_pem", "key_pem"].map(|key| operator[key].as_str().unwrap()).concat())
        .unwrap();
    let url = lab.f.runtime.block_on(lab.f.client.member("node1")).unwrap().value.url;
    let mut curl = Command::new("nsenter");
    curl.arg(format!("--net=/run/netns/stead-{}", lab.f.name));
    curl.args([
        "curl",
        "--silent",
        "--insecure",
        "--fail-with-body",
        "--noproxy",
        "*",
        "--json",
        body,
        "--cert",
    ]);
    curl.arg(identity).arg(format!("{}:8484/v1/engine/{route}", url.rsplit_once(':').unwrap().0));
    curl
}

#[stead_test(engine, programs("curl"), long)]
fn the_drain_of_a_pod() {
    let lab = Lab::up("cr-pod", "incus-node");
    let guest = large_guest(&lab, DIR);
    let mut drain = agent_request(&lab, "remove", r#"{"member": "node2", "force": false, "stays": true}"#);
    cut_after_deletion(&lab, &guest, TARGET, &[], || drain.spawn().unwrap());
    within(RECOVERY_TIMEOUT / 3, "the drain is repeated", || drain.status().unwrap().success());
    assert_eq!(lab.f.member_status(SOURCE), "Evacuated");
    assert!(agent_request(&lab, "restore", r#"{"member": "node2"}"#).status().unwrap().success());
    lab.f.assert_runs_on(&guest.name, SOURCE);
    super::advice::finish(&lab, &[guest]);
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn memory_pressure() {
    let yaml = "name: cr-short\nimage: incus-node\nnodes: 3\nengine: {kind: incus, pressure: {free: 700MiB, move: true}}\n\
                machine: {backend: namespace, memory: 2GiB, disks: [{name: pool, size: 1GiB, role: storage}, \
                {name: data, size: 1GiB, role: data}]}\nnetworks: [{name: lan, ipv4: 10.61.0.0/24}]\n";
    let lab = Lab::new(Fleet::from_file(World::new(&["incus-node"]), "cr-short", yaml));
    let guest = large_guest(&lab, BTRFS);
    let fill = "mkdir /run/full && mount -t tmpfs -o size=2g full /run/full && head -c 1400M /dev/zero >/run/full/file";
    let fill = ["exec", "-T", lab.f.name, SOURCE, "--", "sh", "-c", fill];
    cut_after_deletion(&lab, &guest, TARGET, &[], || lab.f.w.command(&fill).spawn().unwrap());
    lab.sh(SOURCE, "umount /run/full");
    finish(&lab, guest);
    lab.f.w.down(lab.f.name);
}

#[stead_test(engine, long)]
fn the_migration_of_an_imported_opennebula_vm() {
    let lab = Lab::up("cr-one", "incus-node");
    let host = Host { world: &lab.f.w, cluster: lab.f.name, node: SOURCE, driver: "incus", local: false };
    host.install(&image(&lab.f.w), "7.0.0");
    let guest = large_guest(&lab, BTRFS);
    let script = r#"echo "$1" | /var/tmp/one/vmm/incus/migrate "$0" node3 node2 42 node2"#;
    let document = action(&guest.name, &vm(42, &guest.name, "", ""));
    let migrate = ["exec", "-T", lab.f.name, SOURCE, "--", "sh", "-c", script, &guest.name, &document];
    cut_after_deletion(&lab, &guest, TARGET, &[], || lab.f.w.command(&migrate).spawn().unwrap());
    finish(&lab, guest);
    lab.f.w.down(lab.f.name);
}
