//! Fault injection during `stead fleet` commands on real clusters: kills, cut links, full pools and daemon crashes. No
//! instance may be lost, duplicated or left stopped.

use crate::{
    common::{CommandOutput, decode_output},
    fleet::{
        DISKS, Fleet, PROJECT, REMOTE, engine_upgrade,
        engine_upgrade::{DAEMON, INSTALL, UNPACK},
        safety::init_pid,
        trust_remote,
    },
};
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::PermissionsExt,
    process::Stdio,
    thread,
    time::Duration,
};
use stead_incus::{Scope, requests::exec::Command};
use stead_testkit::{
    binaries,
    parts::Parts,
    random::Random,
    skip::{Skip, skip},
    stead_test,
    wait::{SOON, within},
};

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const POOL: &str = "/var/lib/incus/storage-pools/default";
/// Time allowed for a cluster on a busy machine to detect a fault or its recovery.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of times the upgrade is killed.
const KILLS: u32 = 50;

fn up(name: &'static str, network: u8) -> Fleet {
    Fleet::with_disks(name, "incus-node", network, DISKS)
}

/// Runs a script in an instance and returns its output.
fn run_in_instance(f: &Fleet, name: &str, script: &str) -> String {
    let command = Command::new(["sh", "-ec", script]);
    let done = f.runtime.block_on(f.client.exec_to_end(PROJECT, name, &command, b"", 1 << 16, SOON)).unwrap();
    assert_eq!(done.code, 0, "{}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

/// Asserts that exactly these instances exist and that they are running. Each must have exactly one volume, on the
/// member that hosts it.
#[track_caller]
fn assert_only(f: &Fleet, names: &[&str]) {
    let mut all: Vec<_> = f.instances().into_iter().map(|i| (i.name, i.location, i.status)).collect();
    all.sort();
    assert_eq!(all.iter().map(|i| i.0.as_str()).collect::<Vec<_>>(), names, "{all:?}");
    assert!(all.iter().all(|i| i.2 == "Running"), "{all:?}");
    let volumes = f.runtime.block_on(f.client.volumes("default", Scope::Project(PROJECT))).unwrap();
    let of_instances = volumes.into_iter().filter(|v| v.kind == "container");
    let mut volumes: Vec<_> = of_instances.map(|v| (v.name, v.location)).collect();
    volumes.sort();
    assert_eq!(volumes, all.into_iter().map(|i| (i.0, i.1)).collect::<Vec<_>>());
}

#[stead_test(engine, long)]
fn a_move_survives_links_pools_and_daemons() {
    let f = up("fl-cut", 87);
    f.create("big", "node2", &[]);
    run_in_instance(
        &f,
        "big",
        "head -c 30000000 /dev/urandom >/root/data; busybox md5sum /root/data >/root/sum",
    );
    let kill = |member: &str| {
        let pid = f.runtime.block_on(f.client.member_server(member)).unwrap().environment.server_pid;
        f.w.exec(f.name, member, &["sh", "-c", &format!("kill -KILL {pid}")]);
    };
    let mut parts = Parts::new();
    parts.run("a full pool", || full_pool(&f));
    parts.run("a pool that fills up", || fault_during_move(&f, |_, to| fill(&f, to)));
    parts.run("the target's daemon is killed", || fault_during_move(&f, |_, to| kill(to)));
    parts.run("the source's daemon is killed", || fault_during_move(&f, |from, _| kill(from)));
    parts.run("the entry member's daemon is killed", || fault_during_move(&f, |_, _| kill("node1")));
    parts.run("a link is cut", || fault_during_move(&f, |_, to| cut(&f, to)));
    parts.run("snapshots and backups", || snapshots_and_backups(&f));
    parts.run("a dir pool", || not_frozen(&f));
    parts.end();
    f.w.down(f.name);
}

/// Returns the member that hosts the instance `big`, the member to move it to (node2 or node3), and a policy file that
/// causes this move.
fn next_move(f: &Fleet) -> (String, &'static str, String) {
    let from = f.places(&["big"]).remove(0);
    let to = if from == "node2" { "node3" } else { "node2" };
    let policy = f.w.file("drain", &format!("drain: [node1, {from}]\n"));
    (from, to, policy)
}

/// Fills a member's pool completely.
fn fill(f: &Fleet, member: &str) {
    let script = format!(
        "n=0; for size in 256M 16M 1M 64K; do while fallocate -l $size {POOL}/fill$((n+=1)); do :; done; done; sync -f {POOL}"
    );
    f.w.exec(f.name, member, &["sh", "-c", &script]);
}

fn unfill(f: &Fleet, member: &str) {
    f.w.exec(f.name, member, &["sh", "-c", &format!("rm -f {POOL}/fill*; sync -f {POOL}")]);
}

/// Disconnects a member and waits until the cluster marks it offline.
fn cut(f: &Fleet, member: &str) {
    f.w.ok(&["net", "fault", f.name, &format!("{member}:lan"), "--down"]);
    within(DETECTION_TIMEOUT, "the member is offline", || {
        thread::sleep(Duration::from_secs(1));
        f.runtime.block_on(f.client.member(member)).is_ok_and(|m| m.value.status == "Offline")
    });
}

fn full_pool(f: &Fleet) {
    let (from, to, policy) = next_move(f);
    let pid = || f.runtime.block_on(f.client.instance_state(PROJECT, "big")).unwrap().pid;
    let before = pid();
    fill(f, to);
    let output = f.run_fleet(&["rebalance", "--policy", &policy]);
    unfill(f, to);
    assert!(
        output.stdout.contains("nothing to move") && output.stdout.contains("pool default"),
        "{output:?}"
    );
    assert_only(f, &["big"]);
    f.assert_runs_on("big", &from);
    assert_eq!(pid(), before, "the instance was stopped needlessly");
}

/// Injects `fault(source, target)` while the target member is receiving the instance. The instance must still be
/// running afterwards. After `repair`, rerunning the interrupted command must move the instance.
fn fault_during_move(f: &Fleet, fault: impl FnOnce(&str, &str)) {
    f.await_members();
    let (from, to, policy) = next_move(f);
    let rebalance = ["rebalance", "--policy", &policy];
    // Throttle the link so that the copy takes about 30 s.
    f.w.ok(&["net", "fault", f.name, &format!("{to}:lan"), "--rate", "8mbit"]);
    let mut command = f.w.command(&[&["fleet"], &rebalance[..], &["--cluster", f.name]].concat());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let receives = format!("until ls {POOL}/containers/migration.*/* >/dev/null 2>&1; do sleep 0.2; done");
    f.w.exec(f.name, to, &["timeout", "120", "sh", "-c", &receives]);
    fault(&from, to);
    f.w.ok(&["net", "heal", f.name]);
    let CommandOutput { code, stdout, stderr } = decode_output(child.wait_with_output().unwrap());
    println!("exit {code}\n{stderr}{stdout}");
    unfill(f, to);
    f.await_members();
    f.assert_runs_on("big", if code == 0 { to } else { &from });
    assert_eq!(f.run_fleet(&["repair"]).code, 0);
    assert_eq!(f.run_fleet(&rebalance).code, 0);
    f.assert_runs_on("big", to);
    assert_only(f, &["big"]);
    run_in_instance(f, "big", "busybox md5sum -c /root/sum");
    f.assert_clean();
}

/// Snapshots move with their instance. An instance with a backup is neither stopped nor moved.
fn snapshots_and_backups(f: &Fleet) {
    let incus = |args: &[&str]| f.w.exec(f.name, "node1", &[&["incus"], args].concat());
    let now = || f.runtime.block_on(f.client.instance_full(PROJECT, "big")).unwrap();
    incus(&["snapshot", "create", "big", "before"]);
    run_in_instance(f, "big", "echo more >>/root/data");
    let (_, to, policy) = next_move(f);
    assert_eq!(f.run_fleet(&["rebalance", "--policy", &policy]).code, 0);
    f.assert_runs_on("big", to);
    assert_eq!(now().snapshots.iter().flatten().map(|s| s.name.as_str()).collect::<Vec<_>>(), ["before"]);
    incus(&["snapshot", "restore", "big", "before"]);
    run_in_instance(f, "big", "busybox md5sum -c /root/sum");

    let backup = r#"{"name": "kept", "compression_algorithm": "none"}"#;
    incus(&["query", "--wait", "-X", "POST", "-d", backup, "/1.0/instances/big/backups"]);
    let pid = now().state.unwrap().pid;
    let (from, _, policy) = next_move(f);
    let output = f.run_fleet(&["rebalance", "--policy", &policy]);
    assert!(format!("{}{}", output.stderr, output.stdout).contains("backups"), "{output:?}");
    f.assert_runs_on("big", &from);
    assert_eq!((now().state.unwrap().pid, now().backups.unwrap().len()), (pid, 1));
}

/// An instance in a `dir` pool is stopped before it is copied, because copying it while it runs would freeze it. The
/// command reports this reason.
fn not_frozen(f: &Fleet) {
    f.delete("big");
    let incus = |args: &[&str]| f.w.exec(f.name, "node1", &[&["incus"], args].concat());
    for target in [&["--target", "node1"][..], &["--target", "node2"], &["--target", "node3"], &[]] {
        incus(&[&["storage", "create", "plain", "dir"], target].concat());
    }
    incus(&["launch", "stead-tiny", "big", "--storage", "plain", "--target", "node2"]);
    run_in_instance(f, "big", "echo mark >/etc/mark");
    let (_, to, policy) = next_move(f);
    let output = f.run_fleet(&["rebalance", "--policy", &policy]);
    assert!(output.code == 0 && output.stderr.contains("would freeze it"), "{}", output.stderr);
    f.assert_runs_on("big", to);
    assert_eq!(run_in_instance(f, "big", "cat /etc/mark"), "mark\n");
}

#[stead_test(engine, long)]
fn host_upgrade_survives_kills() {
    let f = up("fl-kup", 86);
    for (name, member) in ["a", "b", "c"].into_iter().zip(NODES) {
        f.create(name, member, &[]);
    }
    let upgrade = ["fleet", "upgrade", "--cluster", f.name, "--run", "touch /run/upgraded", "--reboot"];
    let settings = || NODES.map(|node| f.runtime.block_on(f.client.member_server(node)).unwrap().config);
    let before = settings();
    let mut random = Random::new();
    let (mut kills, mut upgrades) = (0, 0);
    while kills < KILLS {
        // Kill after a number of output lines instead of after a delay, so that the upgrade makes as much progress on a
        // busy host as on an idle one.
        let mut child = f.w.command(&upgrade).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let mut printed: Vec<String> = lines.by_ref().take(random.below(7) as usize).collect();
        thread::sleep(Duration::from_millis(random.below(1500)));
        child.kill().unwrap();
        let code = child.wait().unwrap().code();
        printed.extend(lines);
        println!("--- {kills} kills, exit {code:?}\n{}", printed.join("\n"));
        kills += u32::from(code.is_none());
        assert!(code.is_none_or(|code| code == 0), "{printed:?}");
        if code.is_none() && kills == KILLS {
            assert_eq!(f.run_fleet(&[&upgrade[1..2], &upgrade[4..]].concat()).code, 0);
        } else if code.is_none() {
            continue;
        }
        upgrades += 1;
        assert_only(&f, &["a", "b", "c"]);
        assert_eq!(f.places(&["a", "b", "c"]), NODES);
        // A reboot empties /run.
        for node in NODES {
            f.w.exec(f.name, node, &["test", "!", "-e", "/run/upgraded"]);
        }
        f.assert_clean();
        assert_eq!(settings(), before);
    }
    println!("{kills} kills in {upgrades} upgrades");
    f.w.down(f.name);
}

#[stead_test(engine, long)]
fn host_and_engine_upgrade_variants() {
    let f = up("fl-ways", 85);
    trust_remote(&f, &["incus", "config", "trust", "add"]);
    f.create("web", "node2", &[]);
    let mut parts = Parts::new();
    parts.run("low key quota", || low_key_quota(&f));
    parts.run("a refused setting", || refused_setting(&f));
    parts.run("a second operator", || second_operator(&f));
    parts.run("hosts reached by a shell", || upgrade_through_shell(&f));
    if f.w.stead(&["image", "show", "incus7-node"]).code == 0 {
        parts.run("an engine by commands", || upgrade_engine_by_commands(&f));
    } else {
        parts.skip("an engine by commands", Skip::MissingImage("incus7-node".into()));
    }
    parts.end();
    f.w.down(f.name);
}

/// `up` and `doctor` warn that the kernel's default key quota limits the number of containers.
fn low_key_quota(f: &Fleet) {
    if fs::read_to_string("/proc/sys/kernel/keys/maxkeys").unwrap().trim() != "200" {
        skip(Skip::Other("this host has raised kernel.keys.maxkeys".into()));
    }
    let one = f.w.file("one", "name: fl-room\nimage: incus-node\nnodes: 1\nmachine: {backend: namespace}\n");
    for output in [f.w.stead(&["up", &one]).stderr, f.w.stead(&["doctor"]).stdout] {
        let line = output.lines().find(|line| line.contains("more system containers"));
        println!("{}", line.unwrap_or_else(|| panic!("{output}")));
    }
    f.w.down("fl-room");
}

/// A failed change to the server configuration leaves the other settings intact. Such a failure happens, for example,
/// when the cluster lock is written while a member is starting.
fn refused_setting(f: &Fleet) {
    let all = || NODES.map(|node| f.runtime.block_on(f.client.member_server(node)).unwrap().config);
    let before = all();
    assert!(before.iter().all(|config| config.contains_key("cluster.https_address")), "{before:?}");
    let unknown = f.client.change_config(|_| Some([("no.such.key".into(), "1".into())].into()));
    assert!(f.runtime.block_on(unknown).unwrap_err().to_string().contains("no.such.key"));
    assert_eq!(all(), before);
}

/// Builds the image `incus-next` in a copy of the store. It is `incus-node` plus the file /etc/next.
fn next_image(f: &Fleet) {
    crate::machine::use_private_store(&f.w);
    let recipe =
        include_str!("../../../../../images/incus-node.yaml").replace("name: incus-node", "name: incus-next");
    let recipe = recipe.replace("\nfiles:\n", "\nfiles:\n  - {path: /etc/next, contents: next}\n");
    f.w.ok(&["image", "build", &f.w.file("incus-next", &recipe)]);
}

/// While one operator upgrades a member, a second operator with another state directory can neither move nor repair
/// anything.
fn second_operator(f: &Fleet) {
    let (other, log) = (f.w.state.join("other"), f.w.state.join("other.log"));
    let hook = format!(
        "for verb in 'evacuate node3' rebalance repair; do \
         {} --state-dir {} fleet $verb --socket /proc/{}/root/var/lib/incus/unix.socket; echo exit $?; done >{} 2>&1",
        binaries::stead(),
        other.display(),
        init_pid(f, "node1"),
        log.display()
    );
    next_image(f);
    let output = f.run_fleet(&["upgrade", "--member", "node2", "--image", "incus-next", "--before", &hook]);
    assert_eq!(output.code, 0);
    let log = fs::read_to_string(log).unwrap();
    assert_eq!((log.matches("UTC (upgrade)").count(), log.matches("exit 1").count()), (3, 3), "{log}");
    let is_next = |node| f.w.stead(&["exec", f.name, node, "--", "test", "-e", "/etc/next"]).code == 0;
    assert_eq!(NODES.map(is_next), [false, true, false]);
    f.assert_runs_on("web", "node2");
    f.assert_clean();
}

/// Upgrades the cluster as a remote, with a script in place of ssh. The script emulates `reboot` and the boot ID, which
/// namespace nodes lack.
fn upgrade_through_shell(f: &Fleet) {
    let stead = format!("{} --state-dir {}", binaries::stead(), f.w.state.display());
    let script = format!(
        "#!/bin/sh\nmember=$1; shift\ncase \"$*\" in\n\
         *reboot) {stead} node reboot {0} $member </dev/null >/dev/null 2>&1 & exit 255;;\n\
         *boot_id) set -- 'test -s /run/boot || cat /proc/sys/kernel/random/uuid >/run/boot; cat /run/boot';;\n\
         esac\nexec {stead} exec -T {0} $member -- sh -c \"$*\"\n",
        f.name
    );
    let ssh = f.w.file("ssh", &script);
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    let shell = format!("{ssh} {{member}}");
    let upgrade =
        ["fleet", "upgrade", "--remote", REMOTE, "--shell", &shell, "--member", "node2", "--reboot"];
    let unneeded = f.w.ok(&[&upgrade[..], &["--only-needed", "--dry-run"]].concat());
    assert!(unneeded.contains("no newer kernel is installed"), "{unneeded}");
    f.w.exec(f.name, "node2", &["sh", "-c", "mkdir -p /boot; touch /boot/vmlinuz-99.0 /run/before"]);
    let output = f.w.stead(&[&upgrade[..], &["--only-needed"]].concat());
    println!("{}{}", output.stderr, output.stdout);
    assert_eq!((output.code, output.stdout.as_str()), (0, "1 upgraded, 0 remaining\n"));
    f.w.exec(f.name, "node2", &["test", "!", "-e", "/run/before"]);
    f.assert_runs_on("web", "node2");
    f.assert_clean();
}

/// Upgrades to Incus 7 with shell commands that unpack it and restart the daemons, as a package would. First checks
/// that the upgrade fails if a command fails or does not install a working new version.
fn upgrade_engine_by_commands(f: &Fleet) {
    NODES.into_iter().for_each(|node| engine_upgrade::download(f, node));
    let pid = || f.runtime.block_on(f.client.instance_state(PROJECT, "web")).unwrap().pid;
    let before = pid();
    let refused = |args: &[&str], expected: &str| {
        let output = f.run_fleet(&[&["upgrade-engine", "--restart"], args].concat());
        assert!(output.code == 1 && output.stderr.contains(expected), "{}", output.stderr);
        output.stderr
    };
    refused(&["--stage", "test {member} != node3", "--run", "touch /run/switched"], "node3: exit code 1");
    for node in NODES {
        f.w.exec(f.name, node, &["test", "!", "-e", "/run/switched"]);
    }
    refused(&["--run", "true"], "still runs 6.");
    let program = "/usr/libexec/incus/incusd";
    let breaks = format!("mv {program} /srv/incusd; kill -KILL {DAEMON}");
    refused(&["--run", &breaks, "--timeout", "5"], "did not start with the new version");
    let repairs = format!("if test -e /srv/incusd; then mv /srv/incusd {program}; echo broken; fi");
    assert_eq!(NODES.map(|node| f.w.exec(f.name, node, &["sh", "-c", &repairs])).concat(), "broken\n");
    within(DETECTION_TIMEOUT, "the cluster is healthy", || f.run_fleet(&["health"]).code == 0);

    // The first member's daemon does not become ready until the others have the new version.
    let ready = "until incus admin waitready; do sleep 1; done";
    let run = format!("{INSTALL} && kill -KILL {DAEMON} && {ready}");
    let output = f.run_fleet(&["upgrade-engine", "--restart", "--stage", UNPACK, "--run", &run]);
    assert!(output.code == 0 && output.stdout.contains(" to 7."), "{}", output.stdout);
    f.assert_runs_on("web", "node2");
    assert_eq!(pid(), before, "the instance was restarted");
    f.assert_clean();
}
