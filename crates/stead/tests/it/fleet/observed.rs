//! Breaks what the engine's records still call working, and checks that health, plans and upgrades notice it. Each part
//! follows health's advice, and leaves the cluster healthy.

use crate::{
    common::{CommandOutput, decode_output, eventually},
    fleet::{DISKS, Fleet, PROJECT},
};
use serde_json::{Value, json};
use std::process::Command;
use stead_incus::{
    Dialect,
    requests::instances::{InstanceSource, NewInstance},
};
use stead_testkit::{parts::Parts, stead_test};

const NODES: [&str; 3] = ["node1", "node2", "node3"];
/// A remote without shell access.
const API_ONLY: &str = "api-only";

impl Fleet {
    fn engine_directory(&self) -> &'static str {
        self.client.dialect().facts().directory
    }

    /// Runs the engine's own client on node1.
    fn engine(&self, arguments: &str) -> String {
        self.run_on("node1", &format!("{} {arguments}", self.client.dialect().client()))
    }

    /// Runs `stead fleet` in the cluster's network namespace, where the members' own addresses are reachable.
    fn run_inside(&self, arguments: &[&str]) -> CommandOutput {
        let stead = self.w.command(&[&["fleet"], arguments].concat());
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/stead-{}", self.name));
        command.arg(stead.get_program()).args(stead.get_args());
        let output = decode_output(command.output().unwrap());
        println!("fleet {arguments:?}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
        output
    }

    fn run_without_shell(&self, arguments: &[&str]) -> CommandOutput {
        self.run_inside(&[arguments, &["--remote", API_ONLY]].concat())
    }

    fn trust_without_shell(&self) {
        let flag = if self.client.dialect().client() == "lxc" { "--name" } else { "" };
        let token = self.w.file("token", &self.engine(&format!("config trust add {flag} {API_ONLY}")));
        assert_eq!(self.run_inside(&["trust", API_ONLY, "--token", &token]).code, 0);
    }

    /// Waits for a problem, and returns it.
    #[track_caller]
    fn await_kind(&self, kind: &str) -> Value {
        let mut found = None;
        eventually(kind, || {
            found = problems(&self.report(), kind).pop();
            found.is_some()
        });
        found.unwrap()
    }

    fn set_pool_mode(&self, node: &str, mode: &str) {
        self.run_on(
            node,
            &format!("mount -o remount,{mode} {}/storage-pools/default", self.engine_directory()),
        );
    }

    /// Kills the daemon, which its node then starts again.
    fn restart_daemon(&self, node: &str) {
        self.w.ok(&["fault", self.name, node, "--service", self.client.dialect().facts().daemon, "--kill"]);
    }

    fn pid_of(&self, instance: &str) -> i64 {
        self.runtime.block_on(self.client.instance_state(PROJECT, instance)).unwrap().pid
    }

    /// Returns the member to which an evacuation of node1 would move its first instance.
    fn evacuation_target(&self) -> String {
        let plan = parse(&self.run_fleet(&["evacuate", "node1", "--dry-run", "--json"]));
        plan["moves"][0]["to"].as_str().unwrap().to_owned()
    }
}

fn parse(output: &CommandOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap()
}

fn problems(report: &Value, kind: &str) -> Vec<Value> {
    report["problems"].as_array().unwrap().iter().filter(|p| p["kind"] == kind).cloned().collect()
}

/// Returns the first command that a problem's advice quotes.
fn advised_command(problem: &Value) -> &str {
    problem["next"].as_str().unwrap().split('`').nth(1).unwrap()
}

pub(super) fn a_failed_check_is_a_warning(f: &Fleet) {
    assert_eq!(f.report()["complete"], true);
    let output = f.run_fleet(&["health", "--shell", "false {member}", "--json"]);
    let report = parse(&output);
    assert_eq!(output.code, 1);
    assert_eq!(report["complete"], false);
    let failed = problems(&report, "check-failed");
    assert!(
        failed.iter().any(|problem| problem["subject"] == "writes to pool default on node2"),
        "{report:#}"
    );
}

fn a_skipped_check_is_not_called_healthy(f: &Fleet) {
    let output = f.run_without_shell(&["health"]);
    assert_eq!(output.code, 0);
    assert!(output.stdout.contains("not checked: images: it needs --shell"));
    assert!(output.stdout.lines().last().unwrap().starts_with("no problems found, but "));
    let report = parse(&f.run_without_shell(&["health", "--json"]));
    assert_eq!(report["level"], "well");
    assert_eq!(report["complete"], false);
}

pub(super) fn a_read_only_pool_is_critical_and_receives_nothing(f: &Fleet) {
    f.create("web", "node1", &[]);
    let broken = f.evacuation_target();
    f.set_pool_mode(&broken, "ro");
    let unwritable = problems(&f.report(), "pool-unwritable");
    let working = if broken == "node2" { "node3" } else { "node2" };
    let without_working = f.w.file("without-working", &format!("drain: [{working}]\n"));
    let report = parse(&f.run_fleet(&["health", "--policy", &without_working, "--json"]));
    let target = f.evacuation_target();
    let placed = f.run_fleet(&["place", "a", "b", "c", "--json"]);
    f.set_pool_mode(&broken, "rw");
    f.delete("web");
    assert_eq!(unwritable.len(), 1);
    assert_eq!(unwritable[0]["member"], broken);
    assert_eq!(unwritable[0]["level"], "critical");
    assert_eq!(report["losses"][0]["can_be_lost"], false, "only {broken} is left for web");
    assert_ne!(target, broken);
    let placed = parse(&placed);
    let members = Vec::from_iter(placed["placed"].as_array().unwrap().iter().map(|new| &new["member"]));
    assert!(members.len() == 3 && members.iter().all(|member| **member != broken), "{placed:#}");
}

/// Without a shell, only the move itself shows that a pool is read-only.
fn a_member_that_has_refused_a_move_is_avoided(f: &Fleet) {
    let instances = ["one", "two"];
    instances.iter().for_each(|name| f.create(name, "node1", &[]));
    let only_node2 = f.w.file("only-node2", "drain: [node1, node3]\n");
    let pids = instances.map(|name| f.pid_of(name));
    f.set_pool_mode("node2", "ro");
    let refused = f.run_without_shell(&["rebalance", "--policy", &only_node2]);
    f.set_pool_mode("node2", "rw");
    assert_eq!(refused.code, 1);
    assert!(refused.stderr.contains("the target has just refused a move"));
    assert!(instances.iter().zip(pids).any(|(name, pid)| f.pid_of(name) == pid), "both were restarted");

    let plan = parse(&f.run_without_shell(&["evacuate", "node1", "--dry-run", "--json"]));
    assert_eq!(Vec::from_iter(plan["moves"].as_array().unwrap().iter().map(|m| &m["to"])), ["node3"; 2]);
    // The member is tried again if there is no other.
    assert_eq!(f.run_without_shell(&["rebalance", "--policy", &only_node2]).code, 0);
    for name in instances {
        f.assert_runs_on(name, "node2");
        f.delete(name);
    }
}

/// Cuts the link between the two followers, and returns the leader.
fn split_followers(f: &Fleet) -> String {
    let leader = f.report()["leader"].as_str().unwrap().to_owned();
    let followers = NODES.iter().filter(|node| **node != leader);
    let sides = Vec::from_iter(followers.map(|follower| format!("--partition={leader},{follower}")));
    f.w.ok(&["fault", f.name, &sides[0], &sides[1]]);
    leader
}

#[track_caller]
fn assert_only_the_leader_is_needed(report: &Value, leader: &str) {
    assert_eq!(report["level"], "critical");
    assert_eq!(report["quorum"]["may_lose"], 0);
    assert_eq!(problems(report, "voter-link-down").len(), 2);
    for loss in report["losses"].as_array().unwrap() {
        assert_eq!(loss["can_be_lost"], loss["members"] != json!([leader]), "{loss}");
    }
}

pub(super) fn split_followers_cannot_lose_their_leader(f: &Fleet) {
    let leader = split_followers(f);
    let report = f.report();
    f.w.ok(&["heal", f.name]);
    assert_only_the_leader_is_needed(&report, &leader);
    f.await_healthy();
}

fn split_followers_block_upgrades_and_need_no_shell(f: &Fleet) {
    let leader = split_followers(f);
    let upgrade = f.run_fleet(&["upgrade", "--reboot", "--member", &leader, "--dry-run"]);
    let report = parse(&f.run_without_shell(&["health", "--json"]));
    f.w.ok(&["heal", f.name]);
    assert_eq!(upgrade.code, 1);
    assert!(upgrade.stdout.contains(&format!("without {leader}, no voter would reach enough others")));
    assert_only_the_leader_is_needed(&report, &leader);
    f.await_healthy();
}

pub(super) fn a_network_whose_creation_failed(f: &Fleet) {
    for node in NODES {
        f.engine(&format!("network create wan --type physical parent=absent --target {node}"));
    }
    f.engine("network create wan --type physical || true");
    let problem = f.await_kind("network-unavailable");
    f.run_on("node1", advised_command(&problem));
    assert_eq!(problem["text"], "network wan cannot be used: its status is Errored");
}

fn a_bridge_that_is_down_or_gone(f: &Fleet) {
    for node in NODES {
        f.engine(&format!("network create inner --target {node}"));
    }
    f.engine("network create inner ipv4.address=none ipv6.address=none");
    f.create("web", "node1", &[]);
    let broken = f.evacuation_target();
    f.run_on(&broken, "ip link set inner down");
    let problem = f.await_kind("network-unavailable");
    assert_eq!(problem["member"], broken);
    assert_ne!(f.evacuation_target(), broken);
    f.run_on(&broken, advised_command(&problem));
    f.await_healthy();
    f.delete("web");

    f.run_on("node3", "ip link delete inner");
    assert_eq!(
        f.await_kind("network-unavailable")["text"],
        "cannot use network inner: its bridge does not exist"
    );
    f.restart_daemon("node3");
    f.await_healthy();
    // Incus stops the networks of an evacuated member.
    assert_eq!(f.run_fleet(&["evacuate", "node3"]).code, 0);
    f.await_healthy();
    assert_eq!(f.run_fleet(&["restore", "node3"]).code, 0);
    f.engine("network delete inner");
}

pub(super) fn an_empty_image(f: &Fleet) {
    let images = format!("{}/images", f.engine_directory());
    f.run_on("node2", &format!("cp -a {images} /run/images && truncate -s 0 {images}/*.rootfs"));
    let damaged = problems(&f.report(), "image-damaged");
    f.run_on("node2", &format!("mv /run/images/* {images} && rmdir /run/images"));
    assert_eq!(damaged.len(), 1);
    assert_eq!(damaged[0]["member"], "node2");
}

fn an_image_that_a_power_cut_has_emptied(f: &Fleet) {
    let files = stead_testkit::image::tiny(&f.w.state, "unsynced").unwrap();
    let upload = || f.runtime.block_on(f.client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs)));
    let fingerprint = upload().unwrap();
    f.w.ok(&["fault", f.name, "node3", "--power-cut"]);
    f.w.ok(&["heal", f.name]);
    let problem = f.await_kind("image-damaged");
    assert!(fingerprint.starts_with(problem["subject"].as_str().unwrap()), "{problem}");
    f.await_members();
    let source = InstanceSource::Fingerprint(fingerprint);
    let new = NewInstance { name: "fresh".into(), source, ..NewInstance::default() };
    let create = || f.runtime.block_on(f.client.create_instance(PROJECT, Some("node3"), &new));
    assert!(create().is_err(), "the image works");
    f.run_on("node1", advised_command(&problem));
    upload().unwrap();
    create().unwrap();
    f.delete("fresh");
    f.await_healthy();
}

/// node1 has bootstrapped the cluster, so it would start a database of its own in an empty directory.
fn a_damaged_raft_segment(f: &Fleet) {
    let global = format!("{}/database/global", f.engine_directory());
    // Each start closes the open segment.
    for _ in 0..2 {
        f.restart_daemon("node1");
        f.await_healthy();
    }
    let damage = r#"for segment in 0*-0*; do
        printf damaged | dd of="$segment" bs=1 seek=40 conv=notrunc status=none
    done"#;
    f.run_on("node1", &format!("cd {global}; {damage}"));
    f.restart_daemon("node1");
    let problem = f.await_kind("database-damaged");
    assert_eq!(problem["member"], "node1");
    f.run_on("node1", advised_command(&problem));
    // Whether the leader sends a new copy by itself depends on what it last heard from node1.
    let mut report = Value::Null;
    eventually("node1 responds", || {
        report = f.report();
        report["members"][0]["api"] == "ready" && report["leader"].is_string()
    });
    f.restart_daemon(report["leader"].as_str().unwrap());
    f.await_healthy();
    // The power cut would otherwise empty the image that the engine has not synced.
    f.run_on("node2", &format!("sync -f {global}"));
    // With node2 off, a change needs the vote of node1.
    f.cut_power("node2");
    let client = f.client.dialect().client();
    let set = ["exec", f.name, "node3", "--", "timeout", "20", client, "config", "set", "user.mark=1"];
    eventually("node1 and node3 have a quorum", || f.w.stead(&set).code == 0);
    f.w.ok(&["node", "start", f.name, "node2"]);
    f.await_healthy();
}

/// The daemon keeps its open files, so it continues to work while its directory has no log.
fn a_voter_without_a_log_does_not_count(f: &Fleet) {
    let leader = f.report()["leader"].clone();
    let follower = NODES.into_iter().find(|node| leader != *node).unwrap();
    let database = format!("{}/database", f.engine_directory());
    let hide = "mkdir aside && find global -type f ! -name 'metadata?' -exec mv -t aside {} +";
    f.run_on(follower, &format!("cd {database} && {hide}"));
    let report = f.report();
    f.run_on(follower, &format!("cd {database} && mv aside/* global && rmdir aside"));
    assert_eq!(problems(&report, "database-damaged")[0]["member"], follower);
    assert_eq!(report["quorum"]["may_lose"], 0);
}

/// Health first asks node1 for the cluster's certificate, so that member is the hardest case.
fn an_old_cluster_certificate(f: &Fleet) {
    let directory = f.engine_directory();
    let file = |name: &str| f.w.state.join(name).to_str().unwrap().to_owned();
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 99 -subj /CN=new \
                   -addext subjectAltName=DNS:new -keyout new.key -out new.crt";
    let created = Command::new("openssl").args(request.split_whitespace()).current_dir(&f.w.state).output();
    assert!(created.unwrap().status.success());
    f.w.ok(&["node", "cp", &file("new.crt"), &file("new.key"), &format!("{}/node1:/tmp/", f.name)]);
    f.run_on("node1", &format!("cp {directory}/cluster.* /tmp"));
    f.engine("cluster update-certificate /tmp/new.crt /tmp/new.key");
    f.run_on("node1", &format!("cp /tmp/cluster.* {directory}"));
    f.restart_daemon("node1");
    assert_eq!(f.await_kind("wrong-certificate")["member"], "node1");
    assert!(!f.run_fleet(&["health"]).stdout.contains("failover"));
    f.run_on(
        "node1",
        &format!("cp /tmp/new.crt {directory}/cluster.crt && cp /tmp/new.key {directory}/cluster.key"),
    );
    f.restart_daemon("node1");
    f.await_healthy();
}

/// Each case breaks one thing about a volume on node2, and puts it right again.
fn volumes_whose_records_and_files_differ(f: &Fleet) {
    const NAME: &str = "fragile";
    f.create(NAME, "node2", &[]);
    f.runtime.block_on(f.client.create_snapshot(PROJECT, NAME, "s0", false)).unwrap();
    f.engine("storage volume create default data --target node2");
    let pool = format!("{}/storage-pools/default", f.engine_directory());
    let damage = |text: &str| {
        let found = problems(&f.report(), "volume-damaged");
        assert!(
            found.iter().any(|problem| problem["text"].as_str().unwrap().contains(text)),
            "{text}: {found:#?}"
        );
        found[0].clone()
    };
    let sql = |statement: &str| {
        let command = if f.client.dialect() == Dialect::Lxd { "lxd sql" } else { "incus admin sql" };
        f.run_on("node1", &format!("{command} global \"{statement}\""));
    };
    let assert_not_moved = || {
        let pid = f.pid_of(NAME);
        let output = f.run_fleet(&["rebalance", "--policy", &f.w.file("drain", "drain: [node2]\n")]);
        assert!(format!("{}{}", output.stdout, output.stderr).contains("has no record"));
        assert_eq!(f.pid_of(NAME), pid, "the instance was stopped");
    };
    assert_eq!(problems(&f.report(), "volume-damaged"), [] as [Value; 0]);

    for (path, text) in [
        (format!("{pool}/containers/{NAME}/rootfs"), "no files in the volume"),
        (format!("{pool}/containers-snapshots/{NAME}/s0"), "no files for the snapshot s0"),
        (format!("{pool}/custom/default_data"), "no files for the custom volume"),
    ] {
        f.run_on("node2", &format!("mv {path} {path}.away"));
        damage(text);
        f.run_on("node2", &format!("mv {path}.away {path}"));
    }

    f.run_on("node3", &format!("mkdir {pool}/containers/stray && touch {pool}/containers/stray/backup.yaml"));
    damage("unknown instance stray");
    f.run_on("node3", &format!("rm -r {pool}/containers/stray"));

    f.run_on("node2", &format!("rm {}/containers/{NAME}", f.engine_directory()));
    f.run_on("node2", advised_command(&damage("lacks the engine's link")));

    sql("UPDATE storage_volumes_snapshots SET name='other' WHERE name='s0'");
    assert_not_moved();
    sql("UPDATE storage_volumes_snapshots SET name='s0' WHERE name='other'");

    let move_record = |member: &str| {
        sql(&format!(
            "UPDATE storage_volumes SET node_id=(SELECT id FROM nodes WHERE name='{member}') WHERE name='{NAME}'"
        ));
    };
    move_record("node3");
    f.run_fleet(&["repair"]);
    damage("no record of the volume");
    move_record("node2");

    let snapshot = format!("{pool}/containers-snapshots/{NAME}/s0");
    f.run_on("node2", &format!("btrfs subvolume delete {snapshot} || rm -r {snapshot}"));
    f.run_on("node1", advised_command(&damage("no files for the snapshot s0")));
    f.await_healthy();
    f.engine("storage volume delete default data --target node2");
    f.delete(NAME);
}

fn break_everything(name: &'static str, image: &str, network: u8) {
    let f = Fleet::with_disks(name, image, network, DISKS);
    for node in NODES {
        f.run_on(node, &format!("sync -f {}/images", f.engine_directory()));
    }
    f.trust_without_shell();
    let mut parts = Parts::new();
    parts.run("a failed check", || a_failed_check_is_a_warning(&f));
    parts.run("a skipped check", || a_skipped_check_is_not_called_healthy(&f));
    parts.run("a read-only pool", || a_read_only_pool_is_critical_and_receives_nothing(&f));
    parts.run("a failed network", || a_network_whose_creation_failed(&f));
    parts.run("a broken bridge", || a_bridge_that_is_down_or_gone(&f));
    parts.run("damaged volumes", || volumes_whose_records_and_files_differ(&f));
    parts.run("a refused move", || a_member_that_has_refused_a_move_is_avoided(&f));
    parts.run("split followers", || split_followers_block_upgrades_and_need_no_shell(&f));
    parts.run("an image after a power cut", || an_image_that_a_power_cut_has_emptied(&f));
    parts.run("a voter without a log", || a_voter_without_a_log_does_not_count(&f));
    parts.run("a damaged raft segment", || a_damaged_raft_segment(&f));
    parts.run("an old certificate", || an_old_cluster_certificate(&f));
    parts.end();
    f.w.down(f.name);
}

#[stead_test(engine, programs("openssl"), long)]
fn hidden_faults_on_incus() {
    break_everything("fl-oin", "incus-node", 54);
}

#[stead_test(engine, programs("openssl"), long)]
fn hidden_faults_on_lxd() {
    break_everything("fl-olx", "lxd-node", 55);
}
