//! Tests of `stead fleet` on real clusters. This module has the shared fixture and the tests of trust, rebalancing,
//! placement and resuming after kills and daemon restarts.

mod ceph;
pub mod channel;
mod client;
mod crash;
mod crash_database;
mod database;
pub mod differential;
pub mod engine_upgrade;
mod failover;
pub mod faults;
mod health;
pub mod host_upgrade;
mod newest;
mod observed;
mod recorded;
pub mod safety;
mod services;
mod site;
mod storage;
mod stuck_member;
mod succession;
pub mod sysctl;
pub mod unmovable;
mod week;

use crate::{
    common::{CommandOutput, World, decode_output, eventually, faults::kill_after},
    engine,
};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
    time::{Duration, Instant},
};
use stead_incus::{
    Client, Endpoint, Scope, TrustToken,
    requests::instances::{NewInstance, StateAction},
    types::{Config, Devices, Instance},
};
use stead_testkit::{
    image,
    needs::{is_long_run, repetitions},
    parts::Parts,
    random::Random,
    skip::Skip,
    stead_test,
    wait::SOON,
};

pub const PROJECT: &str = "default";
/// Disks that let members keep their state across a reboot.
pub const DISKS: &str = "[{name: pool, size: 4GiB, role: storage}, {name: data, size: 1GiB, role: data}]";
/// The name of the remote for the test cluster.
pub const REMOTE: &str = "lab";
/// The one instance that is stopped and must stay stopped.
const STOPPED: &str = "c9";

/// A running test cluster with a client.
pub struct Fleet {
    pub w: World,
    pub name: &'static str,
    pub runtime: tokio::runtime::Runtime,
    pub client: Client,
}

impl Fleet {
    /// Starts a three-member cluster and uploads the tiny image.
    pub fn up(name: &'static str, image: &str, network: u8) -> Self {
        Self::with_disks(name, image, network, "[{name: pool, size: 4GiB, role: storage}]")
    }

    /// Like [`Self::up`], with the given disks.
    pub fn with_disks(name: &'static str, image: &str, network: u8, disks: &str) -> Self {
        let lan = format!("{{ name: lan, ipv4: 10.{network}.0.0/24, ipv6: \"fd{network}::/64\" }}");
        Self::with_network(name, image, &lan, disks)
    }

    /// Like [`Self::with_disks`], on the given network.
    pub fn with_network(name: &'static str, image: &str, lan: &str, disks: &str) -> Self {
        let w = World::new(&[image]);
        let yaml = format!(
            "name: {name}\nimage: {image}\nnodes: 3\nmachine:\n  backend: namespace\n  disks: {disks}\n\
             networks: [{lan}]\n"
        );
        Self::from_file(w, name, &yaml)
    }

    /// Starts the cluster that `yaml` describes, and uploads the tiny image.
    pub fn from_file(w: World, name: &'static str, yaml: &str) -> Self {
        w.ok(&["up", &w.file(name, yaml)]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = engine::client(&w, name);
        let files = image::tiny(&w.state, "fleet").unwrap();
        runtime.block_on(async {
            let image = client.upload_image(PROJECT, &files.metadata, Some(&files.rootfs)).await.unwrap();
            client.set_image_alias(PROJECT, "stead-tiny", &image).await.unwrap();
        });
        Self { w, name, runtime, client }
    }

    /// Removes all addresses except the loopback address from a remote. Connections from this host to the members' own
    /// addresses would be routed to an external network.
    pub fn keep_to_loopback(&self, remote: &str) {
        let file = self.w.state.join(format!("fleet/remotes/{remote}.json"));
        let mut known: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        known["addresses"].as_array_mut().unwrap().truncate(1);
        fs::write(file, known.to_string()).unwrap();
    }

    /// Creates an instance on a member and starts it, unless it is [`STOPPED`].
    pub fn create(&self, name: &str, member: &str, config: &[(&str, &str)]) {
        // A late heartbeat on a busy host makes the engine refuse the member for a few seconds.
        eventually("the member is not offline", || self.member_status(member) != "Offline");
        let mut new = NewInstance::from_image(name, "stead-tiny");
        new.config = config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<Config>();
        self.runtime.block_on(async {
            self.client.create_instance(PROJECT, Some(member), &new).await.unwrap();
            if name != STOPPED {
                self.client.set_instance_state(PROJECT, name, StateAction::Start, SOON).await.unwrap();
            }
        });
    }

    pub fn delete(&self, name: &str) {
        self.runtime.block_on(async {
            let _ = self.client.set_instance_state(PROJECT, name, StateAction::Kill, SOON).await;
            self.client.delete_instance(PROJECT, name).await.unwrap();
        });
    }

    /// Creates ten instances on node1: three in a spread group, two in a compact group, and five without a group.
    fn create_unbalanced(&self) {
        for n in 0..10 {
            let group: &[(&str, &str)] = match n {
                0..3 => &[("user.stead.group", "web"), ("user.stead.group.strength", "strict")],
                3..5 => &[
                    ("user.stead.group", "db"),
                    ("user.stead.group.mode", "compact"),
                    ("user.stead.group.strength", "strict"),
                ],
                _ => &[],
            };
            let config = [&[("limits.memory", "1GiB")], group].concat();
            self.create(&format!("c{n}"), "node1", &config);
        }
    }

    pub fn instances(&self) -> Vec<Instance> {
        self.runtime.block_on(self.client.instances()).unwrap()
    }

    /// Returns the member of each named instance.
    pub fn places(&self, names: &[&str]) -> Vec<String> {
        let all = self.instances();
        let place = |name: &&str| {
            all.iter().find(|i| i.name == **name).expect("the instance must exist").location.clone()
        };
        names.iter().map(place).collect()
    }

    pub fn await_members(&self) {
        eventually("every member is online again", || {
            self.runtime.block_on(self.client.members()).is_ok_and(|m| m.iter().all(|m| m.status == "Online"))
        });
    }

    /// Asserts that all ten instances exist exactly once, in the database and as volumes, and have their original power
    /// state.
    #[track_caller]
    fn assert_intact(&self) {
        let all = self.instances();
        let names: BTreeSet<&str> = all.iter().map(|i| i.name.as_str()).collect();
        let expected: Vec<String> = (0..10).map(|n| format!("c{n}")).collect();
        assert_eq!(names, expected.iter().map(String::as_str).collect(), "an instance was lost or added");
        assert_eq!(all.len(), 10, "an instance is duplicated");
        for i in &all {
            let want = if i.name == STOPPED { "Stopped" } else { "Running" };
            assert_eq!(i.status, want, "{} on {}", i.name, i.location);
        }
        let volumes = self.runtime.block_on(self.client.volumes("default", Scope::Project(PROJECT))).unwrap();
        let mut copies: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for v in volumes.iter().filter(|v| v.kind == "container") {
            copies.entry(&v.name).or_default().push(&v.location);
        }
        for i in &all {
            assert_eq!(
                copies.remove(i.name.as_str()),
                Some(vec![i.location.as_str()]),
                "volumes of {}",
                i.name
            );
        }
        assert!(copies.is_empty(), "orphaned volumes: {copies:?}");
    }

    /// Returns the arguments for running `stead fleet` against this cluster as a remote.
    fn arguments<'a>(&self, args: &[&'a str]) -> Vec<&'a str> {
        [&["fleet"], args, &["--remote", REMOTE]].concat()
    }
    fn fleet(&self, args: &[&str]) -> CommandOutput {
        self.w.stead(&self.arguments(args))
    }
    #[track_caller]
    fn fleet_ok(&self, args: &[&str]) -> String {
        let output = self.fleet(args);
        assert!(
            output.code == 0,
            "fleet {args:?}: exit {}\n{}\n{}",
            output.code,
            output.stdout,
            output.stderr
        );
        output.stdout
    }
    #[track_caller]
    fn planned(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.fleet_ok(&[&["plan", "--json"], args].concat())).unwrap()
    }
    /// Runs the `incus` or `lxc` client against this cluster.
    fn stock(&self, args: &[&str]) -> Option<CommandOutput> {
        self.w.client(self.name, args)
    }
}

fn moves(plan: &Value) -> &Vec<Value> {
    plan["moves"].as_array().unwrap()
}

#[stead_test(engine, extended, soak)]
fn fleet_operations_on_incus_6() {
    let f = Fleet::up("fl-incus", "incus-node", 97);
    trust_remote(&f, &["incus", "config", "trust", "add"]);
    f.create_unbalanced();
    let mut parts = Parts::new();
    parts.run("spread", || spread(&f));
    parts.run("too small", || too_small(&f));
    let with_stock_client = |parts: &mut Parts, name: &str, part: fn(&Fleet)| match f.stock(&["version"]) {
        Some(_) => drop(parts.run(name, || part(&f))),
        None => parts.skip(name, Skip::MissingProgram(f.client.dialect().client().into())),
    };
    with_stock_client(&mut parts, "new instances", new_instances);
    with_stock_client(&mut parts, "racks", racks);
    parts.run("windows", || windows(&f));
    parts.run("preferred", || preferred(&f));
    parts.run("killed runs", || killed_runs(&f));
    if is_long_run() {
        with_stock_client(&mut parts, "restarted daemons", restarted_daemons);
    }
    parts.end();
    f.w.down(f.name);
}

#[stead_test(engine)]
fn fleet_operations_on_lxd_5() {
    let f = Fleet::up("fl-lxd", "lxd-node", 98);
    trust_remote(&f, &["lxc", "config", "trust", "add", "--name"]);
    f.create_unbalanced();
    let mut parts = Parts::new();
    parts.run("spread", || spread(&f));
    parts.run("too small", || too_small(&f));
    parts.run("new instances", || placement_without_a_scriptlet(&f));
    parts.run("backup with an odd member", || database::an_odd_member_does_not_stop_a_backup(&f));
    parts.run("backup of other schemas", || database::backups_are_checked_against_the_schema(&f));
    parts.end();
    f.w.down(f.name);
}

fn placement_without_a_scriptlet(f: &Fleet) {
    let output = f.fleet(&["place", "n1", "n2", "-c", "limits.memory=1GiB"]);
    assert!(output.code == 0 && output.stdout.contains("n2 "), "{}{}", output.stdout, output.stderr);
    for variant in [&["scriptlet"][..], &["scriptlet", "--install"], &["scriptlet", "--remove"]] {
        let output = f.fleet(variant);
        assert_eq!(output.code, 1);
        assert!(
            output.stderr.contains("the server does not support placement scriptlets")
                && output.stderr.contains("instances_placement_scriptlet"),
            "{}",
            output.stderr
        );
    }
}

/// Tests `trust`, `remotes` and `forget`, and leaves the remote [`REMOTE`] in place. `add` is the engine's command that
/// creates a token, without the trailing name.
pub(crate) fn trust_remote(f: &Fleet, add: &[&str]) {
    let token = |name: &str| f.w.exec(f.name, "node1", &[add, &[name]].concat());
    // Runs `stead`, optionally through a wrapper command.
    let run = |by: &[&str], args: &[&str], input: &str| {
        let stead = f.w.command(&[&["fleet"], args].concat());
        let mut words: Vec<&OsStr> = by.iter().map(OsStr::new).collect();
        words.push(stead.get_program());
        words.extend(stead.get_args());
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // The process may exit without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        decode_output(child.wait_with_output().unwrap())
    };
    let trust = |by: &[&str], args: &[&str], input: &str| run(by, &[&["trust"], args].concat(), input);
    // The token's addresses are reachable only inside the cluster's network namespace.
    let inside = ["nsenter", &format!("--net=/run/netns/stead-{}", f.name)];
    let output = trust(&inside, &["inside"], &token("stead-inside"));
    assert_eq!(output.code, 0, "{}", output.stderr);
    let known =
        |name: &str| f.runtime.block_on(f.client.certificates()).unwrap().iter().any(|c| c.name == name);
    assert!(known("stead-inside"));
    let restricted =
        f.w.exec(f.name, "node1", &[add, &["guest", "--restricted", "--projects", "default"]].concat());
    let output = trust(&inside, &["guest"], &restricted);
    assert!(output.code == 0 && output.stdout.contains("only for project default"), "{output:?}");
    let output = run(&inside, &["plan", "--remote", "guest"], "");
    assert!(output.code == 2 && output.stderr.contains("restricted to project default"), "{output:?}");

    let Endpoint::Https { address, .. } = f.client.endpoint() else { panic!("expected an HTTPS endpoint") };
    let outside = [REMOTE, "--address", address.as_str()];
    let printed = token("stead");
    let mut wrong = TrustToken::decode(printed.lines().last().unwrap()).unwrap();
    wrong.fingerprint = "0".repeat(64);
    let output = trust(&[], &outside, &wrong.encode());
    assert!(output.code == 2 && output.stderr.contains("certificate mismatch"), "{}", output.stderr);
    assert_eq!(trust(&[], &outside, "not-a-token").code, 2);
    let output = trust(&[], &outside, &printed);
    assert_eq!(output.code, 0, "{}", output.stderr);
    f.keep_to_loopback(REMOTE);
    let file = f.w.state.join(format!("fleet/remotes/{REMOTE}.json"));
    assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    let output = trust(&[], &outside, &printed);
    assert!(output.code == 2 && output.stderr.contains("already"), "{}", output.stderr);
    let output = trust(&[], &["other", "--address", address], &printed);
    assert_eq!(output.code, 1, "a token was accepted twice");
    let listed = f.w.ok(&["fleet", "remotes"]);
    assert!(listed.contains("inside") && listed.contains(address.as_str()), "{listed}");

    let output = run(&inside, &["forget", "inside"], "");
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(!known("stead-inside") && known("stead"));
    let output = f.w.stead(&["fleet", "plan", "--remote", "inside"]);
    assert!(output.code == 2 && output.stderr.contains("remote inside not found"), "{}", output.stderr);
    assert!(f.fleet_ok(&["plan"]).contains("nothing to move"));
}

/// A rebalance makes exactly the planned moves, and a second plan is empty.
fn spread(f: &Fleet) {
    let plan = f.planned(&[]);
    let shown = f.fleet_ok(&["plan"]);
    for m in moves(&plan) {
        assert_eq!(m["from"], "node1");
        let line = shown.lines().find(|l| l.starts_with(m["instance"]["name"].as_str().unwrap())).unwrap();
        assert!(line.contains("node1") && line.contains(m["to"].as_str().unwrap()), "{line}");
        assert!(line.contains("balance") || line.contains("group"), "no reason given: {line}");
    }
    assert!(shown.contains("group web") && shown.contains("balance"), "{shown}");
    assert!((5..=8).contains(&moves(&plan).len()), "{shown}");
    // A dry run changes nothing.
    assert_eq!(f.fleet_ok(&["rebalance", "--dry-run"]), shown);
    assert!(f.instances().iter().all(|i| i.location == "node1"));

    let output = f.fleet(&["rebalance", "--parallel", "2"]);
    println!("{}{}", output.stderr, output.stdout);
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(
        output.stdout.contains(&format!("{} moved, 0 failed, 0 remaining", moves(&plan).len())),
        "{}",
        output.stdout
    );
    f.assert_intact();
    let to: BTreeMap<&str, &str> = moves(&plan)
        .iter()
        .map(|m| (m["instance"]["name"].as_str().unwrap(), m["to"].as_str().unwrap()))
        .collect();
    for i in f.instances() {
        assert_eq!(i.location, *to.get(i.name.as_str()).unwrap_or(&"node1"), "{}", i.name);
    }
    let web: BTreeSet<String> = f.places(&["c0", "c1", "c2"]).into_iter().collect();
    assert_eq!(web.len(), 3, "the strictly spread group is together on {web:?}");
    let db = f.places(&["c3", "c4"]);
    assert_eq!(db[0], db[1], "the strictly compact group is split");
    let again = f.fleet_ok(&["plan"]);
    assert!(again.contains("nothing to move"), "{again}");
    assert!(f.fleet_ok(&["rebalance"]).contains("nothing to move"));
}

/// Changes the strict placement groups to preferred ones, so that any member can be drained.
fn preferred(f: &Fleet) {
    let config = Config::from([("user.stead.group.strength".into(), "preferred".into())]);
    f.runtime.block_on(async {
        for name in ["c0", "c1", "c2", "c3", "c4"] {
            f.client.patch_instance(PROJECT, name, &config, &Devices::new()).await.unwrap();
        }
    });
}

/// If an instance fits on no member, the report shows both its size and the largest member's capacity.
fn too_small(f: &Fleet) {
    let has = f.runtime.block_on(f.client.resources(Some("node2"))).unwrap().memory.total >> 20;
    f.create("big", "node2", &[("limits.memory", &format!("{}MiB", has + 1024))]);
    let plan = f.planned(&[]);
    let refusals = plan["report"]["refusals"].as_array().unwrap();
    let big = refusals.iter().find(|r| r["violation"]["overload"]["member"] == "node2").expect("a refusal");
    assert_eq!(big["verdict"], "impossible", "{big}");
    assert_eq!(big["violation"]["overload"]["usable"], has);
    let shown = f.fleet_ok(&["plan"]);
    println!("{shown}");
    assert!(
        shown.contains("big cannot be moved: no member has") && shown.contains("the most available is"),
        "{shown}"
    );
    f.delete("big");
}

/// `place` and the installed scriptlet choose the same members, including for instances created with the `incus`
/// client.
fn new_instances(f: &Fleet) {
    let has = f.runtime.block_on(f.client.resources(Some("node1"))).unwrap().memory.total >> 20;
    // Commit the most memory on the member with the fewest instances, so that the server's default choice is wrong.
    let mut count: BTreeMap<String, u32> = BTreeMap::new();
    f.instances().into_iter().for_each(|i| *count.entry(i.location).or_default() += 1);
    let (crowded, _) = count.iter().min_by_key(|(_, n)| **n).unwrap();
    f.create("heavy", crowded, &[("limits.memory", &format!("{}MiB", has / 3))]);
    for (n, other) in ["node1", "node2", "node3"].iter().filter(|m| *m != crowded).enumerate() {
        for k in 0..2 {
            f.create(&format!("light{n}{k}"), other, &[("limits.memory", "16MiB")]);
        }
    }
    let too_much = format!("limits.memory={}MiB", has + 1);
    let output = f.fleet(&["place", "n1", "-c", &too_much]);
    assert_eq!(output.code, 1);
    assert!(
        output.stdout.contains("cannot place n1: impossible: no member has")
            && output.stdout.contains("the most available is"),
        "the message lacks the numbers: {}",
        output.stdout
    );
    let place = |names: &[&str], config: &[&str]| -> Value {
        let output = f.fleet(&[&["place", "--json"], names, config].concat());
        serde_json::from_str(&output.stdout)
            .unwrap_or_else(|e| panic!("{e}: {}{}", output.stdout, output.stderr))
    };
    let one = ["-c", "limits.memory=1GiB"];
    let apart =
        [&one[..], &["-c", "user.stead.group=new", "-c", "user.stead.group.strength=strict"]].concat();
    let batch = place(&["n1", "n2", "n3", "n4"], &apart);
    let members: BTreeSet<&str> =
        batch["placed"].as_array().unwrap().iter().map(|p| p["member"].as_str().unwrap()).collect();
    assert_eq!((members.len(), batch["refused"].as_array().unwrap().len()), (3, 1), "{batch}");
    let chosen = place(&["n1"], &one)["placed"][0]["member"].as_str().unwrap().to_owned();
    assert_ne!(chosen, *crowded);

    let text = f.fleet_ok(&["scriptlet"]);
    assert!(text.contains("def instance_placement("), "{text}");
    let unmanaged =
        "instances.placement.scriptlet=def instance_placement(request, candidate_members):\n    return\n";
    let output = f.stock(&["config", "set", unmanaged]).unwrap();
    assert_eq!(output.code, 0, "{}", output.stderr);
    for variant in ["--install", "--remove"] {
        let output = f.fleet(&["scriptlet", variant]);
        assert!(output.code == 1 && output.stderr.contains("--force"), "{}", output.stderr);
    }
    assert!(f.fleet_ok(&["scriptlet", "--install", "--force"]).starts_with("installed"));
    assert!(f.fleet_ok(&["scriptlet", "--install"]).contains("already"));
    let init = |name: &str, config: &[&str]| {
        let began = Instant::now();
        let output = f.stock(&[&["init", "stead-tiny", name], config].concat()).unwrap();
        println!("{name}: {:?} {}", began.elapsed(), output.stderr.trim());
        output
    };
    assert_eq!(init("n1", &one).code, 0);
    assert_eq!(f.places(&["n1"]), [chosen]);
    for name in ["n2", "n3", "n4"] {
        assert_eq!(init(name, &apart).code, 0);
    }
    let members: BTreeSet<String> = f.places(&["n2", "n3", "n4"]).into_iter().collect();
    assert_eq!(members.len(), 3, "the strictly spread group is together on {members:?}");
    let fourth = init("n5", &apart);
    assert!(fourth.code != 0 && fourth.stderr.contains("stead: no member for n5"), "{}", fourth.stderr);

    // Create them concurrently, as Terraform does, so that no request sees the others.
    let parallel = ["p0", "p1", "p2"].map(|name| {
        let mut new = NewInstance::from_image(name, "stead-tiny");
        let config = [("user.stead.group", "at-once"), ("user.stead.group.strength", "strict")];
        new.config = config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<Config>();
        new
    });
    f.runtime.block_on(async {
        let [a, b, c] = parallel.each_ref().map(|new| f.client.create_instance(PROJECT, None, new));
        let created = tokio::join!(a, b, c);
        created.0.and(created.1).and(created.2).unwrap();
    });
    let members: BTreeSet<String> = f.places(&["p0", "p1", "p2"]).into_iter().collect();
    assert_eq!(members.len(), 3, "the concurrently created group shares a member: {members:?}");
    ["p0", "p1", "p2"].into_iter().for_each(|name| f.delete(name));

    assert!(f.fleet_ok(&["scriptlet", "--remove"]).starts_with("removed"));
    let output = f.stock(&["config", "get", "instances.placement.scriptlet"]).unwrap();
    assert_eq!(output.stdout.trim(), "");
    for name in ["n1", "n2", "n3", "n4", "heavy", "light00", "light01", "light10", "light11"] {
        f.delete(name);
    }
}

/// With two members in one rack and one member in another, two instances of a group are placed in different racks. An
/// offline plan from a snapshot of the cluster gives the same result.
fn racks(f: &Fleet) {
    for (member, rack) in [("node1", "rack1"), ("node2", "rack1"), ("node3", "rack2")] {
        let setting = format!("user.stead.domain={rack}");
        let output = f.stock(&["cluster", "set", member, &setting]).unwrap();
        assert_eq!(output.code, 0, "{}", output.stderr);
    }
    let pair = ["-c", "user.stead.group=racks", "-c", "limits.memory=16MiB"];
    let batch = f.fleet_ok(&[&["place", "r1", "r2", "--json"], &pair[..]].concat());
    assert!(batch.contains("\"node3\""), "the pair is in one rack: {batch}");
    let snapshot = f.fleet_ok(&["snapshot"]);
    assert!(snapshot.contains("\"domain\": \"rack2\""), "{snapshot}");
    let output = f.w.stead(&["fleet", "plan", "--snapshot", &f.w.file("lab.json", &snapshot)]);
    assert_eq!((output.code, output.stdout), (0, f.fleet_ok(&["plan"])), "{}", output.stderr);
    for member in ["node1", "node2", "node3"] {
        assert_eq!(f.stock(&["cluster", "unset", member, "user.stead.domain"]).unwrap().code, 0);
    }
}

/// A rebalance starts no move outside its maintenance window.
fn windows(f: &Fleet) {
    let drain = f.w.file("drain", "drain: [node1]\n");
    let now = jiff::ZonedDateTime::now();
    let hour = |ahead: i64| (&now + jiff::Span::new().hours(ahead)).strftime("%H:%M").to_string();
    let later = format!("{}-{}", hour(2), hour(3));
    let rebalance = ["rebalance", "--policy", &drain, "--window", &later];
    let output = f.fleet(&[&rebalance[..], &["--no-wait"]].concat());
    assert_eq!(output.code, 1, "{}", output.stderr);
    assert!(
        output.stderr.contains("the next one opens on") && output.stdout.contains("0 moved, 0 failed"),
        "{}",
        output.stdout
    );
    // A waiting rebalance can be interrupted and has moved nothing.
    let mut child =
        f.w.command(&f.arguments(&rebalance)).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    stderr.read_line(&mut line).unwrap();
    assert!(line.contains("waiting until") && line.contains(&hour(2)), "{line}");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let out = child.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&out.stdout).contains("0 moved, 0 failed"), "{out:?}");
    f.assert_intact();
}

/// Writes one drain policy per member, so that there is always something to move.
fn drains(f: &Fleet) -> [String; 3] {
    [1, 2, 3].map(|n| f.w.file(&format!("drain{n}"), &format!("drain: [node{n}]\n")))
}

const KILLS_PER_DRAIN: usize = 3;

/// After a rebalance is killed and rerun, no instance is lost, duplicated or left stopped.
fn killed_runs(f: &Fleet) {
    let drains = drains(f);
    let mut random = Random::new();
    let began = Instant::now();
    f.fleet_ok(&["rebalance", "--policy", &drains[0], "--parallel", "3"]);
    let mut takes = began.elapsed();
    let kills = repetitions(3, 50);
    let (mut landed, mut drained, mut unfinished) = (0, 0, 0);
    while landed < kills || unfinished == 0 {
        drained += 1;
        assert!(drained < kills + 30, "{landed} kills in {drained} drains, {unfinished} in a move");
        let drain = &drains[drained as usize % 3];
        // Also kill the runs that resume a killed one.
        let mut after = Vec::new();
        while after.len() < KILLS_PER_DRAIN {
            let parallel = ["1", "2", "3"][random.below(3) as usize];
            let run = f.arguments(&["rebalance", "--policy", drain, "--parallel", parallel]);
            let time = Duration::from_micros(random.below(takes.as_micros() as u64 / 2));
            if !kill_after(&f.w, &run, time) {
                break;
            }
            after.push(time);
        }
        if after.is_empty() {
            // The run finished before the kill, so the machine is faster than when it was measured.
            takes /= 2;
            continue;
        }
        landed += after.len() as u32;
        let began = Instant::now();
        let output = f.fleet(&["rebalance", "--policy", drain, "--parallel", "3"]);
        assert_eq!(output.code, 0, "killed after {after:?}\n{}{}", output.stderr, output.stdout);
        println!(
            "{landed} kills of {kills}, the last after {after:?}; the next run took {:?}",
            began.elapsed()
        );
        takes = takes.max(began.elapsed());
        unfinished += u32::from(output.stderr.contains("resuming the move of"));
        f.assert_intact();
        assert_eq!(moves(&f.planned(&["--policy", drain])).len(), 0, "killed after {after:?}");
    }
    println!("{landed} kills in {drained} drains, of which {unfinished} resumed a move");
}

/// A delay that ends in the middle of the copy, because moving the large instance takes at least a second.
const INTO_THE_MOVE: Duration = Duration::from_millis(600);

/// Restarts a daemon during a move: first on the target, then on the source, and then on the member that the client is
/// connected to. The rebalance must report the outage, wait and resume.
fn restarted_daemons(f: &Fleet) {
    // Make the instance large enough that a restart lands in the middle of its copy.
    let fill = ["exec", "c5", "--", "sh", "-c", "head -c 200000000 /dev/urandom > /root/large"];
    let filled = f.stock(&fill).unwrap();
    assert_eq!(filled.code, 0, "{}", filled.stderr);
    let drains = drains(f);
    let mut outages = 0;
    // Use SIGTERM for any daemon that may be receiving the instance. After SIGKILL, Incus keeps the record of the
    // incomplete volume and rejects the instance from then on (docs/guides/rebalance.md).
    for (role, how) in [("to", "TERM"), ("from", "KILL"), ("asked", "TERM")] {
        let at = f.places(&["c5"]).remove(0);
        let n: usize = at.trim_start_matches("node").parse().unwrap();
        let drain = &drains[n - 1];
        // A member that missed a heartbeat while it was restarting is briefly marked offline 20 s later.
        let mut plan = f.planned(&["--policy", drain]);
        while !moves(&plan).iter().any(|m| m["instance"]["name"] == "c5") {
            assert!(plan.to_string().contains("offline"), "the plan does not move c5: {plan}");
            f.await_members();
            plan = f.planned(&["--policy", drain]);
        }
        let planned = moves(&plan).iter().find(|m| m["instance"]["name"] == "c5").unwrap();
        let victim = if role == "asked" { "node1" } else { planned[role].as_str().unwrap() };
        let args = f.arguments(&["rebalance", "--policy", drain]);
        let daemon =
            f.runtime.block_on(f.client.member_server(victim)).unwrap().environment.server_pid.to_string();
        let began = Instant::now();
        let (child, mut stderr, lines) = loop {
            let mut child = f.w.command(&args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
            let mut stderr: Vec<String> = Vec::new();
            let begun = |line: &String| line.starts_with("moving c5 from");
            while !stderr.last().is_some_and(begun)
                && let Some(line) = lines.next()
            {
                stderr.push(line);
            }
            if stderr.last().is_some_and(begun) {
                break (child, stderr, lines);
            }
            let out = decode_output(child.wait_with_output().unwrap());
            assert!(out.stdout.contains("is offline"), "c5 was not moved: {stderr:?}\n{out:?}");
            f.await_members();
        };
        std::thread::sleep(INTO_THE_MOVE);
        f.w.exec(f.name, victim, &["sh", "-c", &format!("kill -{how} {daemon}")]);
        stderr.extend(lines);
        let (out, stderr) = (decode_output(child.wait_with_output().unwrap()), stderr.join("\n"));
        println!("{role} ({victim}), {how}, {:?}:\n{stderr}\n{}", began.elapsed(), out.stdout);
        // Requests to the member that the client is connected to (node1) are retried without a message.
        outages += u32::from(stderr.contains("waiting for the server"));
        assert_eq!(out.code, 0, "the run failed after the daemon of {victim} got SIG{how}");
        // If the rebalance no longer needed the restarted member, it did not wait for that member's heartbeat, so wait
        // here.
        f.await_members();
        assert_eq!(f.places(&["c5"]), [planned["to"].as_str().unwrap()]);
        f.assert_intact();
    }
    assert!(outages > 0, "no daemon restart landed in the middle of a move");
}
