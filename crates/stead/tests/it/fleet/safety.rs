//! Tests on real clusters that moves never damage an instance. Ephemeral instances are not moved, an instance that
//! fails to start on its target is moved back, evacuated instances run again, and leftovers of interrupted moves are
//! found and removed.

use crate::{
    common::{CommandOutput, decode_output, eventually},
    fleet::{Fleet, PROJECT},
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
    time::Instant,
};
use stead_incus::{
    Scope, Source,
    client::FileKind,
    requests::{
        cluster::{EvacuationMode, MemberAction},
        files::{Attributes, NewFile},
        instances::StateAction,
        storage,
    },
    types::{Config, Devices, Instance},
};
use stead_testkit::{stead_test, wait::SOON};

/// Additional helpers for [`Fleet`].
trait FleetExt {
    fn on(&self, node: &str, command: &[&str]) -> String;
    fn fleet_local(&self, args: &[&str]) -> CommandOutput;
    fn drain(&self, member: &str, more: &[&str]) -> CommandOutput;
    fn instance(&self, name: &str) -> Instance;
    fn set(&self, name: &str, action: StateAction);
    fn configure(&self, name: &str, config: &[(&str, &str)], devices: Devices);
    fn assert_at(&self, name: &str, member: &str, status: &str);
}

impl FleetExt for Fleet {
    fn on(&self, node: &str, command: &[&str]) -> String {
        self.w.exec(self.name, node, command)
    }
    /// Runs `stead fleet` with `--cluster`, so that commands reach the nodes through their agents.
    fn fleet_local(&self, args: &[&str]) -> CommandOutput {
        let output = self.w.stead(&[&["fleet"], args, &["--cluster", self.name]].concat());
        println!("fleet {args:?}: exit {}\n{}{}", output.code, output.stderr, output.stdout);
        output
    }
    fn drain(&self, member: &str, more: &[&str]) -> CommandOutput {
        let policy = self.w.file(&format!("drain-{member}"), &format!("drain: [{member}]\n"));
        self.fleet_local(&[&["rebalance", "--policy", &policy, "--stop-timeout", "20"], more].concat())
    }
    fn instance(&self, name: &str) -> Instance {
        self.runtime.block_on(self.client.instance_full(PROJECT, name)).unwrap()
    }
    fn set(&self, name: &str, action: StateAction) {
        self.runtime.block_on(self.client.set_instance_state(PROJECT, name, action, SOON)).unwrap();
    }
    fn configure(&self, name: &str, config: &[(&str, &str)], devices: Devices) {
        let config: Config = config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        self.runtime.block_on(self.client.patch_instance(PROJECT, name, &config, &devices)).unwrap();
    }
    #[track_caller]
    fn assert_at(&self, name: &str, member: &str, status: &str) {
        let now = self.instance(name);
        assert_eq!((now.location.as_str(), now.status.as_str()), (member, status), "{name}");
    }
}

#[stead_test(engine, extended)]
fn no_instance_of_incus_6_is_harmed() {
    let f = Fleet::up("fl-safe", "incus-node", 96);
    sizes(&f);
    keeps_identity(&f);
    ephemeral(&f);
    preflight(&f);
    moved_back_and_restarted(&f);
    // No frozen instance here: with cgroup v1, Incus 6.0 reports a frozen container as running and cannot stop it.
    evacuated(&f);
    leftover_volumes(&f, "default", &["btrfs", "subvolume", "create"]);
    f.w.down(f.name);
}

#[stead_test(engine)]
fn dead_incus_6_members_are_cleaned_up_and_reported() {
    let f = Fleet::up("fl-gone", "incus-node", 94);
    stale_transfer_directory(&f);
    offline(&f);
    f.w.down(f.name);
}

#[stead_test(engine, long)]
fn no_instance_of_lxd_5_is_harmed() {
    let f = Fleet::up("fl-slxd", "lxd-node", 95);
    ephemeral(&f);
    preflight(&f);
    moved_back_and_restarted(&f);
    frozen(&f);
    for target in [&["--target", "node1"][..], &["--target", "node2"], &["--target", "node3"], &[]] {
        f.on("node1", &[&["lxc", "storage", "create", "plain", "dir"], target].concat());
    }
    leftover_volumes(&f, "plain", &["mkdir"]);
    f.w.down(f.name);
}

/// A btrfs pool without quotas reports no usage. With only API access, an instance's size is therefore unknown and a
/// bandwidth limit is rejected. With shell access, `du` measures the size.
fn sizes(f: &Fleet) {
    f.create("sized", "node1", &[]);
    let drain = f.w.file("drain-sized", "drain: [node1]\n");
    let plan: serde_json::Value =
        serde_json::from_str(&f.fleet_local(&["plan", "--json", "--policy", &drain]).stdout).unwrap();
    let measured = plan["moves"][0]["size_mib"].as_u64().expect("measured by du");
    assert!(measured > 0, "{plan}");

    let socket = format!("/proc/{}/root/var/lib/incus/unix.socket", init_pid(f, "node1"));
    let by_api = |args: &[&str]| {
        let output = f.w.stead(&[&["fleet"], args, &["--policy", &drain, "--socket", &socket]].concat());
        println!("{}{}", output.stderr, output.stdout);
        output
    };
    assert!(by_api(&["plan"]).stdout.contains("at least"), "the image size should be a lower bound");
    let refused = by_api(&["rebalance", "--bandwidth", "1"]);
    assert!(refused.code == 2 && refused.stderr.contains("no size is known for sized"), "{}", refused.stderr);
    assert_eq!(f.fleet_local(&["rebalance", "--bandwidth", "0"]).code, 2);
    f.assert_at("sized", "node1", "Running");

    let output = f.drain("node1", &["--bandwidth", "1"]);
    assert!(output.code == 0 && output.stderr.contains("before moving sized"), "{}", output.stderr);
    f.delete("sized");
}

/// A running container is moved by copy and refresh and keeps its settings, addresses, snapshots and files.
fn keeps_identity(f: &Fleet) {
    f.create("same", "node1", &[("boot.autostart", "true"), ("user.mine", "1")]);
    let file = NewFile::File(Source::Bytes("mark".into()));
    let written = f.client.write_file(PROJECT, "same", "/root/mark", &file, Attributes::default());
    f.runtime.block_on(written).unwrap();
    let identity = |i: &Instance| {
        // These keys depend on the member or on the current boot.
        let passing = ["volatile.idmap", "volatile.last_state", "volatile.eth0.host_name"];
        let own = |key: &String| !passing.iter().any(|p| key.starts_with(p));
        let config: Config = i.config.clone().into_iter().filter(|(key, _)| own(key)).collect();
        // A transfer rounds snapshot dates to seconds.
        let to_the_second = |at: &str| at.chars().take("2026-12-23T00:00:00".len()).collect::<String>();
        let snapshots = i.snapshots.iter().flatten();
        let snapshots: Vec<_> = snapshots.map(|s| (s.name.clone(), to_the_second(&s.created_at))).collect();
        (config, i.devices.clone(), i.profiles.clone(), i.description.clone(), snapshots)
    };
    let before = identity(&f.instance("same"));
    let output = f.drain("node1", &[]);
    assert!(
        output.code == 0 && !output.stderr.contains("must be stopped before it is copied"),
        "{}",
        output.stderr
    );
    let now = f.instance("same");
    assert_ne!(now.location, "node1");
    assert_eq!((now.status.as_str(), identity(&now)), ("Running", before));
    let mark = f.runtime.block_on(f.client.read_file(PROJECT, "same", "/root/mark", 100)).unwrap();
    assert_eq!(mark.kind, FileKind::File("mark".into()));
    f.delete("same");
    assert!(f.instances().is_empty(), "the move left a temporary instance behind");
}

/// Returns the host PID of a node's init process.
pub fn init_pid(f: &Fleet, node: &str) -> String {
    let file = f.w.state.join("clusters").join(f.name).join("nodes").join(node).join("state.json");
    let state: serde_json::Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    state["machine_pid"].to_string()
}

/// An ordinary balance plan and a drain leave ephemeral instances where they are.
fn ephemeral(f: &Fleet) {
    f.create("lasting", "node1", &[]);
    for n in 0..3 {
        let mut new =
            stead_incus::requests::instances::NewInstance::from_image(format!("eph{n}"), "stead-tiny");
        new.ephemeral = true;
        f.runtime.block_on(f.client.create_instance(PROJECT, Some("node1"), &new)).unwrap();
        f.set(&format!("eph{n}"), StateAction::Start);
    }
    assert_eq!(f.fleet_local(&["rebalance"]).code, 0);
    let output = f.drain("node1", &[]);
    assert!(
        output.stdout.contains("is ephemeral, so stopping it for a move would delete it"),
        "{}",
        output.stdout
    );
    for n in 0..3 {
        f.assert_at(&format!("eph{n}"), "node1", "Running");
        f.set(&format!("eph{n}"), StateAction::Kill);
    }
    assert_ne!(f.places(&["lasting"]), ["node1"]);
    f.delete("lasting");
    eventually("stopping the ephemeral instances deletes them", || {
        f.instances().iter().all(|i| !i.name.starts_with("eph"))
    });
}

fn device(keys: &[(&str, &str)]) -> Config {
    keys.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

/// An instance is not stopped if the targets lack its local custom volume or its parent interface.
fn preflight(f: &Fleet) {
    f.runtime
        .block_on(f.client.send(&storage::create_volume(
            "default",
            PROJECT,
            "data",
            "filesystem",
            &Config::new(),
            Some("node1"),
        )))
        .unwrap();
    f.on("node1", &["ip", "link", "add", "br7", "type", "bridge"]);
    f.create("withdata", "node1", &[("user.stead.portable-devices", "data")]);
    f.create("withnic", "node1", &[]);
    let data = device(&[("type", "disk"), ("path", "/srv"), ("pool", "default"), ("source", "data")]);
    f.configure("withdata", &[], Devices::from([("data".into(), data)]));
    let nic = device(&[("type", "nic"), ("nictype", "bridged"), ("parent", "br7")]);
    f.configure("withnic", &[], Devices::from([("eth7".into(), nic)]));
    let pid = |name: &str| f.instance(name).state.unwrap().pid;
    let before = [pid("withdata"), pid("withnic")];
    let output = f.drain("node1", &[]);
    for reason in ["has no volume data in pool default", "has no interface br7"] {
        assert!(output.stdout.contains(reason), "{}", output.stdout);
    }
    assert_eq!([pid("withdata"), pid("withnic")], before, "an instance was stopped needlessly");
    f.delete("withnic");
    f.delete("withdata");
    f.on("node1", &["ip", "link", "delete", "br7"]);
}

/// An instance with the hook below starts only on a node that has this directory.
const NEEDED: &str = "/srv/needed";
const NEEDS: &str = "lxc.hook.pre-start = /usr/bin/test -e /srv/needed";

fn moved_back_and_restarted(f: &Fleet) {
    f.on("node1", &["mkdir", "-p", NEEDED]);
    f.create("picky", "node1", &[("raw.lxc", NEEDS)]);
    let output = f.drain("node1", &[]);
    assert!(
        output.code == 1 && output.stderr.contains("moving picky back to node1"),
        "exit {}: {}",
        output.code,
        output.stderr
    );
    f.assert_at("picky", "node1", "Running");

    // Now the instance cannot start on any member. Every run reports this until a run succeeds in starting it.
    f.on("node1", &["rmdir", NEEDED]);
    let output = f.drain("node1", &[]);
    assert!(
        output.code == 1 && output.stderr.contains("picky was running and is now stopped"),
        "{}",
        output.stderr
    );
    f.assert_at("picky", "node1", "Stopped");
    let output = f.fleet_local(&["rebalance"]);
    assert!(output.code == 1 && output.stderr.contains("still cannot be started"), "{}", output.stderr);
    f.on("node1", &["mkdir", "-p", NEEDED]);
    let output = f.fleet_local(&["rebalance"]);
    assert!(
        output.code == 0 && output.stderr.contains("had been left stopped and is running again"),
        "{}",
        output.stderr
    );
    f.assert_at("picky", "node1", "Running");
    f.delete("picky");
}

fn frozen(f: &Fleet) {
    f.create("icy", "node1", &[]);
    f.set("icy", StateAction::Freeze);
    assert_eq!(f.drain("node1", &[]).code, 0);
    let at = f.places(&["icy"]).remove(0);
    assert_ne!(at, "node1");
    f.assert_at("icy", &at, "Frozen");
    f.set("icy", StateAction::Unfreeze);
    f.delete("icy");
}

fn evacuated(f: &Fleet) {
    f.create("leaves", "node2", &[]);
    f.create("stays", "node2", &[("cluster.evacuate", "stop")]);
    f.create("idle", "node2", &[]);
    f.set("idle", StateAction::Kill);
    let state = |action| f.runtime.block_on(f.client.set_member_state("node2", action)).unwrap();
    state(MemberAction::EvacuateAs(Some(EvacuationMode::Stop)));
    f.assert_at("leaves", "node2", "Stopped");
    assert_eq!(f.drain("node2", &[]).code, 0);
    let places = f.places(&["leaves", "idle"]);
    assert!(places.iter().all(|p| p != "node2"), "{places:?}");
    f.assert_at("leaves", &places[0], "Running");
    f.assert_at("idle", &places[1], "Stopped");
    f.assert_at("stays", "node2", "Stopped");
    state(MemberAction::Restore);
    f.assert_at("stays", "node2", "Running");
    assert_eq!(f.drain("node2", &[]).code, 0);
    f.assert_at("stays", "node2", "Running");
    for name in ["leaves", "stays", "idle"] {
        f.delete(name);
    }
}

/// Simulates the leftovers of moves that were interrupted by a network failure: a database row on one member, and a
/// volume on another member's disk.
fn leftover_volumes(f: &Fleet, pool: &str, make: &[&str]) {
    let lxd = f.client.dialect() == stead_incus::Dialect::Lxd;
    let sql: &[&str] = if lxd { &["lxd", "sql", "global"] } else { &["incus", "admin", "sql", "global"] };
    // The SQL command does not retry while another member is writing.
    let query = |text: &str| {
        let command = [&["exec", "-T", f.name, "node1", "--"], sql, &[text]].concat();
        eventually("the database is not locked", || f.w.stead(&command).code == 0);
    };
    let mut new = stead_incus::requests::instances::NewInstance::from_image("torn", "stead-tiny");
    new.devices.insert("root".into(), device(&[("type", "disk"), ("path", "/"), ("pool", pool)]));
    f.runtime.block_on(f.client.create_instance(PROJECT, Some("node1"), &new)).unwrap();
    f.set("torn", StateAction::Start);
    // Copy the row of the instance's own volume to another member.
    let columns = "name, storage_pool_id, type, description, project_id, content_type";
    query(&format!(
        "INSERT INTO storage_volumes ({columns}, node_id) SELECT {columns}, (SELECT id FROM nodes WHERE name='node2') \
         FROM storage_volumes WHERE name='torn'"
    ));
    let path = format!("{}/storage-pools/{pool}/containers/torn", f.client.dialect().facts().directory);
    f.on("node3", &[make, &[&path]].concat());

    // Stead can see the leftover on node2 in advance, but finds the one on node3 only by attempting the move. After
    // that attempt, it does not stop the instance again.
    let output = f.drain("node1", &[]);
    let left = format!("has a leftover volume with the instance's name in pool {pool}");
    assert!(output.stdout.contains(&left), "{}", output.stdout);
    f.assert_at("torn", "node1", "Running");
    let pid = f.instance("torn").state.unwrap().pid;
    let output = f.drain("node1", &[]);
    assert!(output.stdout.contains("node2, node3: has a leftover volume"), "{}", output.stdout);
    assert_eq!(f.instance("torn").state.unwrap().pid, pid, "the instance was stopped needlessly");

    let output = f.fleet_local(&["repair", "--dry-run"]);
    assert!(output.code == 0 && output.stdout.contains("its name is node2:"), "{}", output.stdout);
    assert!(!output.stdout.contains("DELETE FROM") && !output.stdout.contains("rm -rf"), "{}", output.stdout);
    let output = f.fleet_local(&["repair", "torn"]);
    assert!(
        output.code == 0
            && output.stdout.contains("removed from node2")
            && output.stdout.contains("removed from node3"),
        "{}",
        output.stdout
    );
    assert!(f.fleet_local(&["repair"]).stdout.contains("no leftovers found"));
    assert!(
        f.w.stead(&["exec", f.name, "node3", "--", "test", "-e", &path]).code != 0,
        "the leftover is still on disk"
    );
    assert_eq!(f.drain("node1", &[]).code, 0);
    let at = f.places(&["torn"]).remove(0);
    assert_ne!(at, "node1");
    f.assert_at("torn", &at, "Running");
    let volumes = f.runtime.block_on(f.client.volumes(pool, Scope::Project(PROJECT))).unwrap();
    let copies: Vec<&str> =
        volumes.iter().filter(|v| v.name == "torn").map(|v| v.location.as_str()).collect();
    assert_eq!(copies, [at.as_str()]);
    f.delete("torn");
}

/// In an idle cluster, `repair` removes the transfer directories of a killed daemon and of the running one.
fn stale_transfer_directory(f: &Fleet) {
    let dir = "/var/lib/incus/storage-pools/default/containers";
    let (left, failed) = (format!("{dir}/migration.4711"), format!("{dir}/migration.4712"));
    for copy in [&left, &failed] {
        f.on("node3", &["mkdir", "-m", "0100", copy]);
        f.on("node3", &["btrfs", "subvolume", "create", &format!("{copy}/.migration-send")]);
        f.on("node3", &["btrfs", "subvolume", "create", &format!("{copy}/.migration-send/inner")]);
    }
    f.on("node3", &["touch", "-d", "1 hour ago", &left]);
    let output = f.fleet_local(&["repair", "--dry-run"]);
    assert!(
        output.code == 0 && output.stdout.contains(&format!("its name is node3:{left}")),
        "{}",
        output.stdout
    );
    let output = f.fleet_local(&["repair"]);
    assert!(output.code == 0 && output.stdout.ends_with("removed from node3\n"), "{}", output.stdout);
    assert_eq!(f.on("node3", &["sh", "-c", &format!("find {dir} -maxdepth 1 -name 'migration.*'")]), "");
    assert!(f.fleet_local(&["repair"]).stdout.contains("no leftovers found"));
}

/// With one dead member, the plan avoids that member and names it. With two dead members, the error explains that the
/// quorum is lost.
fn offline(f: &Fleet) {
    // Run as if from another machine on the members' network.
    let within = |args: &[&str], input: &str| {
        let stead = f.w.command(&[&["fleet"], args].concat());
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/stead-{}", f.name))
            .arg(stead.get_program())
            .args(stead.get_args());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (began, mut child) = (Instant::now(), command.spawn().unwrap());
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = decode_output(child.wait_with_output().unwrap());
        println!(
            "fleet {args:?}: exit {} in {:?}\n{}{}",
            output.code,
            began.elapsed(),
            output.stderr,
            output.stdout
        );
        output
    };
    let token = f.on("node1", &["incus", "config", "trust", "add", "stead-within"]);
    assert_eq!(within(&["trust", "within"], &token).code, 0);
    f.create("far", "node3", &[]);
    assert_eq!(within(&["plan", "--remote", "within"], "").code, 0);
    let end = |node: &str| {
        let pid = init_pid(f, node).parse().ok().and_then(Pid::from_raw).unwrap();
        kill_process(pid, Signal::KILL).unwrap();
    };
    end("node3");
    let plan = within(&["plan", "--remote", "within"], "");
    assert!(
        plan.code == 0
            && plan.stdout.contains("node3 is offline, so its instance is neither moved nor counted"),
        "{}",
        plan.stdout
    );
    end("node2");
    let lost = within(&["plan", "--remote", "within"], "");
    let reason = "1 of 3 database voters is reachable, but 2 are required; node2, node3 are unreachable";
    assert!(lost.code == 1 && lost.stderr.contains(reason), "{}", lost.stderr);
    // With `--cluster`, the nodes are known from the cluster file.
    for lost in [f.fleet_local(&["plan"]), f.w.stead(&["env", f.name])] {
        assert!(lost.code == 1 && lost.stderr.contains(reason), "{}", lost.stderr);
    }
}
