//! Tests of `stead test`, with a store that forgets everything when it restarts, and with the examples.

mod compose;
mod compose_config;
mod exits;
mod likeness;
mod own_part;
mod reruns;
mod search;
mod secrets;
mod stacks;
mod volumes;
mod zoo;

use crate::common::{CommandOutput, World, eventually};
use serde_json::Value;
use std::{fs, path::PathBuf, process::Stdio};
use stead_testkit::{
    needs::repetitions,
    parts::Parts,
    skip::{Skip, skip},
    stead_test,
};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/faults");

/// Each connection sends a number to add or an empty line, and gets all numbers.
const CLUSTER: &str = r#"
name: store
image: base
nodes: {node: 2, tester: 1}
machine: {backend: namespace, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}
services:
  - name: store
    ready: {tcp_port: 7000}
    command: [perl, -MIO::Socket::INET, -e, '$| = 1; $SIG{PIPE} = "IGNORE"; print "the store is empty\n";
      $s = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1);
      while ($c = $s->accept) { push @all, <$c> =~ /(\d+)/; print $c "[", join(",", @all), "]\n"; close $c }']
"#;

const CLIENT: &str = r#"
use IO::Socket::INET;
$| = 1; $SIG{TERM} = sub { $stop = 1 }; $SIG{PIPE} = "IGNORE";
sub perform {
    my ($f, $value) = @_;
    print qq({"type":"invoke","f":"$f","value":$value}\n);
    my $server = IO::Socket::INET->new(PeerAddr => (split " ", $ENV{STEAD_ADDRESSES})[0] . ":7000", Timeout => 10);
    $server->sockopt(SO_RCVTIMEO, pack "l!l!", 10, 0) if $server;
    my $all = $server && print($server "$value\n") && <$server>;
    chomp $all;
    print $all ? qq({"type":"ok","value":$all}\n) : qq({"type":"info"}\n);
    select undef, undef, undef, 0.1;
    $all
}
perform("add", ++$number) until $stop;
1 until perform("read", "null");
"#;

struct Bench {
    w: World,
}

impl Bench {
    fn new() -> Self {
        let w = World::new(&["base"]);
        w.file("cluster", CLUSTER);
        fs::write(w.state.join("client.pl"), CLIENT).unwrap();
        Self { w }
    }

    fn scenario(&self, text: &str) -> String {
        self.w.file("test", &format!("cluster: cluster.yaml\ntimeout: 5min\n{text}"))
    }

    fn result(&self, name: &str) -> PathBuf {
        self.w.state.join("test.results").join(name)
    }

    #[track_caller]
    fn test(&self, text: &str, options: &[&str], code: i32) -> Value {
        report(self.w.stead(&[&["test", &self.scenario(text), "--json"], options].concat()), code)
    }

    fn clusters(&self) -> Vec<String> {
        let names = fs::read_dir(self.w.state.join("clusters")).into_iter().flatten();
        let dirs = names.map(Result::unwrap).filter(|entry| entry.path().is_dir());
        dirs.map(|entry| entry.file_name().into_string().unwrap())
            .filter(|name| !name.starts_with('.'))
            .collect()
    }

    #[track_caller]
    fn assert_clean(&self) {
        assert_eq!(self.clusters(), [""; 0]);
        assert_eq!(self.w.ok(&["snapshot", "ls", "--json"]).trim(), "[]");
    }
}

#[track_caller]
fn report(output: CommandOutput, code: i32) -> Value {
    println!("{}", output.stderr);
    assert_eq!(output.code, code, "{}", output.stdout);
    serde_json::from_str(&output.stdout).unwrap()
}

#[stead_test(host, programs("perl"))]
fn a_failure_is_found_explained_and_shrunk() {
    let bench = Bench::new();
    let text = "
workload: [{run: perl client.pl}]
targets: {owner: {run: echo 10.88.0.2}}
faults:
  - {at: 1s, for: 1s, node: node2, pause: true}
  - {at: 3s, for: 2s, node: [owner, node2], power_cut: true}
checks: {no_lost_writes: true}";
    let found = bench.test(text, &["--jobs", "3"], 1);
    assert_eq!(found["runs"][0]["faults"][1]["description"], "node1, node2: power cut");
    let smallest = &found["smallest"];
    assert_eq!(
        smallest["faults"],
        serde_json::json!([{"node": ["owner"], "at": "3s", "for": "1s", "power_cut": true}])
    );
    assert_eq!(smallest["failures"], 5);
    let page = fs::read_to_string(bench.result("report.html")).unwrap();
    assert!(page.matches("the store is empty").count() >= 2, "the page has the logs of both boots");
    bench.assert_clean();

    let [file, history] = ["smallest.yaml", "seed-1/history.jsonl"].map(|name| bench.result(name));
    let [file, history] = [&file, &history].map(|path| path.to_str().unwrap());
    assert!(bench.w.ok(&["test", file, "--dry-run"]).starts_with("seed 1: 1 fault in 4.0 s"));
    assert_eq!(bench.test(text, &["--check", history], 1)["runs"], found["runs"]);
}

#[stead_test(host, programs("perl"))]
fn runs_pass_only_if_they_prove_something() {
    let (bench, mut parts) = (Bench::new(), Parts::new());
    parts.run("seeds_start_from_one_set_up", || {
        let text = "
setup:
  - run: echo once >>count && stead node cp client.pl $STEAD_CLUSTER/tester1:/root/
workload: [{run: perl client.pl, node: tester1}, {tcp: 'node2:7000', timeout: 1min}]
duration: 4s
random: {kinds: [partition], keep: one, for: 2s}
checks:
  no_lost_writes: true
  commands: [{run: 'test $STEAD_SEED = 6 -o $STEAD_SEED = 8'}, {run: 'grep -q :.add $STEAD_HISTORY'}]";
        let found = bench.test(text, &["--seed", "5", "--seeds", "4", "--shard", "2/2", "--jobs", "2"], 0);
        assert_eq!(found["runs"].as_array().unwrap().len(), 2);
        assert_eq!(found["runs"][1]["faults"][0]["errors"], 0, "the client reaches both sides");
        assert_eq!(fs::read_to_string(bench.w.state.join("count")).unwrap(), "once\n");
        assert_eq!(bench.clusters(), [""; 0]);
    });
    parts.run("the_next_cluster_starts_early_and_waits_for_its_turn", || {
        let text = r#"
workload: [{run: 'mkdir busy && exec perl client.pl'}]
duration: 1s
checks:
  commands:
    - run: test -e seen || until [ $(stead ls | grep -c ^test-) = 2 ]; do sleep 1; done; touch seen; rmdir busy"#;
        bench.test(text, &["--seeds", "3", "--jobs", "1", "--prepare-next"], 0);
        bench.assert_clean();
    });
    parts.run("faults_with_one_start_may_share_a_node", || {
        let text = "
workload: [{tcp: 'tester1:7000'}]
faults:
  - {at: 1s, for: 1s, node: node1, pause: true}
  - {at: 1s, for: 1s, node: node2, power_cut: true}
  - {at: 1s, for: 2s, node: [node1, node2], service: store, kill: true}
  - {at: 4s, for: 1s, link: 'node1:lan', down: true}
  - {at: 4s, node: node1, service: store, kill: true}
duration: 6s
checks: {recovers_within: 5min, fail_on_exit: any}";
        let found = bench.test(text, &["--no-shrink"], 0);
        assert_eq!(found["runs"][0]["faults"].as_array().unwrap().len(), 5);
    });
    for (part, text, reason) in [
        (
            "a_fault_is_not_applied",
            "faults: [{node: node1, service: typo, kill: true}]\nduration: 1s",
            "not applied",
        ),
        ("the_set_up_fails", "setup: [{run: 'echo broken; exit 4'}]", "exit code 4: broken"),
        ("a_workload_ends_early", "workload: [{run: 'true'}]", "before the end of the run"),
        ("a_workload_prints_nonsense", "workload: [{run: 'echo {; sleep 600'}]", "in the line {"),
    ] {
        parts.run(part, || {
            let workload = if text.starts_with("workload") { "" } else { "workload: [{tcp: 'node1:7000'}]" };
            let found = bench.test(&format!("{text}\n{workload}\nchecks: {{recovers_within: 5min}}"), &[], 3);
            assert!(found.to_string().contains(reason), "{found:#}");
            bench.assert_clean();
        });
    }
    parts.run("a_failed_set_up_keeps_the_logs", || {
        bench.test(
            "setup: [{run: 'false'}]\nworkload: [{tcp: 'node1:7000'}]\nchecks: {recovers_within: 5min}",
            &[],
            3,
        );
        assert!(fs::read_to_string(bench.result("report.html")).unwrap().contains("the store is empty"));
        assert!(bench.result("setup/support.tar.gz").exists());
    });
    parts.run("an_interrupted_check_keeps_the_history", || {
        let text = "workload: [{tcp: 'node1:7000'}]\nduration: 1s\nchecks: {recovers_within: 5min, commands: [{run: 'touch checking; sleep 600'}]}";
        let mut test = bench.w.command(&["test", &bench.scenario(text)]).stderr(Stdio::null()).spawn().unwrap();
        eventually("the command runs", || bench.w.state.join("checking").exists());
        stead_testkit::host::run("kill", &["-TERM", &test.id().to_string()]);
        assert_eq!(test.wait().unwrap().code(), Some(130));
        bench.test(text, &["--check", bench.result("seed-1/history.jsonl").to_str().unwrap()], 0);
    });
    let text = "workload: [{tcp: 'node1:7000'}]\nfaults: [{node: node2, pause: true, for: 1h}]\nchecks: {commands: [{run: 'false'}]}";
    let start_and_signal = |signal: &str| {
        let mut test =
            bench.w.command(&["test", &bench.scenario(text)]).stderr(Stdio::null()).spawn().unwrap();
        let is_paused = |name: &String| bench.w.stead(&["status", name]).stdout.contains("paused");
        eventually("the fault is active", || bench.clusters().iter().any(is_paused));
        let name = bench.clusters().remove(0);
        stead_testkit::host::run("kill", &[signal, &test.id().to_string()]);
        (test.wait().unwrap().code(), name)
    };
    parts.run("an_interruption_cleans_up", || {
        let (code, name) = start_and_signal("-TERM");
        assert_eq!(code, Some(130));
        bench.w.assert_nothing_left(&name);
    });
    parts.run("the_next_test_cleans_up_after_a_kill_and_keeps_a_failure", || {
        start_and_signal("-KILL");
        let found = bench.test(&text.replace("1h", "1s"), &["--keep", "--no-shrink"], 1);
        let kept = found["kept"].as_str().unwrap();
        assert_eq!(bench.clusters(), [kept]);
        assert_eq!(bench.w.exec(kept, "node2", &["hostname"]), "node2\n");
        bench.w.down(kept);
    });
    parts.end();
}

/// Checks that a store on other machines survives a partition and a pause, and not a power cut. The set-up leaves a file
/// in memory.
pub fn check_backend(w: &World, backend: &str, stead: impl Fn(&[&str]) -> CommandOutput) {
    w.file(
        "cluster",
        &CLUSTER.replace("backend: namespace, persistent_root: true", backend).replace(", tester: 1", ""),
    );
    fs::write(w.state.join("client.pl"), CLIENT).unwrap();
    let harmless = "{at: 1s, for: 5s, partition: [[node1]]}, {at: 7s, for: 5s, node: node1, pause: true}";
    for (faults, code) in [(harmless, 0), ("{at: 1s, for: 5s, node: node1, power_cut: true}", 1)] {
        let text = format!(
            "cluster: cluster.yaml\ntimeout: 5min\nsetup: [{{node: node2, run: touch /run/installed}}]\n\
             workload: [{{run: perl client.pl}}]\nfaults: [{faults}]\n\
             checks: {{no_lost_writes: true, commands: [{{node: node2, run: test -e /run/installed}}]}}"
        );
        let found = report(stead(&["test", &w.file("test", &text), "--json", "--no-shrink"]), code);
        let findings = found["runs"][0]["findings"].as_array().unwrap();
        assert!(
            findings.iter().all(|one| one["verdict"] == "passed" || one["check"] == "no_lost_writes"),
            "{found:#}"
        );
        assert!(!stead(&["ls"]).stdout.contains("test-"));
    }
}

#[stead_test(vm, programs("perl", "qemu-system-x86_64", "unshare", "setpriv"), long)]
fn vms_are_tested_without_root() {
    let w = World::new(&["base"]);
    check_backend(&w, "backend: qemu, cpus: 1, memory: 384MiB", crate::qemu::rootless(&w));
}

#[stead_test(host)]
fn a_readiness_check_that_fails_after_a_power_cut_is_quoted_in_time() {
    let bench = Bench::new();
    // The check passes only in the first boot.
    let check = "ready: {command: [sh, -c, 'mkdir /root/checked && sync /root']}";
    bench.w.file("cluster", &CLUSTER.replace("ready: {tcp_port: 7000}", check));
    let text = "
workload: [{tcp: 'node1:7000'}]
faults: [{at: 1s, for: 1s, node: node2, power_cut: true}]
checks: {recovers_within: 5s}";
    let output = bench.w.stead(&["test", &bench.scenario(text), "--json", "--no-shrink"]);
    let report: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let reason = "store on node2 did not start again: it runs, but its readiness check fails: exit 1: mkdir:";
    assert!(output.code != 0 && report.to_string().contains(reason), "{report:#}");
    // The wait for a boot alone would take five minutes.
    assert!(report["runs"][0]["stopped_us"].as_u64().unwrap() < 200_000_000, "{report:#}");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn a_zone_loses_its_power() {
    let bench = Bench { w: World::new(&["kubernetes-node"]) };
    let cluster = "
name: zones
image: kubernetes-node
nodes: 3
machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}
kubernetes:
  labels: {topology.kubernetes.io/zone: east}
  nodes: {node1: {labels: {topology.kubernetes.io/zone: west}}}";
    bench.w.file("cluster", cluster);
    let text = "
workload: [{tcp: 'node3:10250'}]
targets: {east: {zone: east}}
faults: [{at: 1s, for: 10s, node: east, power_cut: true}]
checks: {recovers_within: 5min}";
    let fault = &bench.test(text, &[], 0)["runs"][0]["faults"][0];
    assert!(fault["description"] == "node2, node3: power cut" && fault["errors"] != 0, "{fault}");
}

/// Runs a scenario of the examples, and returns the number of failed seeds and the report.
fn run_example(w: &World, scenario: &str, options: &[&str]) -> (usize, Value) {
    let (file, results) = (format!("{EXAMPLES}/{scenario}"), w.state.join("results"));
    let output =
        w.stead(&[&["test", &file, "--json", "--output", results.to_str().unwrap()], options].concat());
    let found: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let runs = found["runs"].as_array().unwrap();
    assert!(!runs.is_empty() && runs.iter().all(|run| run["verdict"] != "inconclusive"), "{found:#}");
    (runs.iter().filter(|run| run["verdict"] == "failed").count(), found)
}

fn check_example(system: &str, check: &str, has_safe_setting: bool) {
    let w = World::new(&["base"]);
    w.ok(&["image", "build", &format!("{EXAMPLES}/{system}/image.yaml")]);
    let seeds = repetitions(4, 10);
    let options = ["--seeds", &seeds.to_string(), "--jobs", "4"];
    let (_, found) = run_example(&w, &format!("{system}/unsafe.yaml"), &options);
    let findings =
        found["runs"].as_array().unwrap().iter().flat_map(|run| run["findings"].as_array().unwrap());
    let failed = findings.filter(|one| one["check"] == check && one["verdict"] == "failed").count();
    assert!(failed >= seeds * 8 / 10, "{found:#}");
    assert!((1..=2).contains(&found["smallest"]["faults"].as_array().unwrap().len()), "{found:#}");
    if has_safe_setting {
        let options = ["--seeds", &repetitions(4, 20).to_string(), "--jobs", "4", "--no-shrink"];
        let (failed, found) = run_example(&w, &format!("{system}/safe.yaml"), &options);
        assert_eq!(failed, 0, "{found:#}");
    }
}

#[stead_test(engine, programs("python3", "mmdebstrap"), long, soak)]
fn etcd_has_stale_reads_only_if_they_are_serializable() {
    check_example("etcd", "linearizable", true);
}

#[stead_test(engine, programs("python3", "mmdebstrap"), long, soak)]
fn nats_loses_messages_unless_it_syncs() {
    check_example("nats", "no_lost_writes", true);
}

#[stead_test(engine, programs("python3", "mmdebstrap"), long, soak)]
fn patroni_loses_commits_unless_it_is_synchronous() {
    check_example("patroni", "no_lost_writes", true);
}

#[stead_test(engine, programs("python3", "mmdebstrap"), long, soak)]
fn valkey_loses_the_writes_to_an_isolated_master() {
    check_example("valkey", "no_lost_writes", false);
}

#[stead_test(engine, programs("python3", "mmdebstrap"), uses(Kubernetes), long)]
fn a_stateful_set_survives_faults_of_its_pods_and_nodes() {
    let w = World::new(&["kubernetes-node"]);
    let (failed, found) = run_example(&w, "etcd/kubernetes.yaml", &["--no-shrink"]);
    assert_eq!((failed, found["runs"][0]["faults"].as_array().unwrap().len()), (0, 3), "{found:#}");
}

#[stead_test(engine, programs("python3", "go"), uses(Kubernetes), long)]
fn a_controller_loses_writes_only_if_it_works_without_its_lease() {
    let w = World::new(&["kubernetes-node"]);
    let options = ["--seeds", "4", "--jobs", "2", "--no-shrink", "--set"];
    let run = |setting| run_example(&w, "controller/test.yaml", &[&options[..], &[setting]].concat());
    let (failed, found) = run("on_lost_lease=continue");
    assert!(failed >= 3 && found.to_string().contains("cut off from the API server"), "{found:#}");
    let (failed, found) = run("on_lost_lease=exit");
    assert_eq!(failed, 0, "{found:#}");
}

#[stead_test(engine, uses(Kubernetes), long)]
fn targets_select_pods_by_label_and_by_owner() {
    let bench = Bench { w: World::new(&["kubernetes-node"]) };
    bench.w.file("cluster", "name: targets\nimage: kubernetes-node\nnodes: 2\nmachine: {backend: namespace}");
    let text = "
workload: [{tcp: 'node1:10250'}]
targets:
  dns: {labels: 'k8s-app in (kube-dns)', namespace: kube-system}
  first: {owner: Deployment/coredns, namespace: kube-system, count: 1}
faults:
  - {at: 1s, for: 2s, pod: dns, pause: true}
  - {at: 4s, for: 1s, pod: first, down: true, peer_pod: dns}
  - {at: 6s, for: 1s, node: first, cpu: 50%}
checks: {recovers_within: 1min}";
    let report = bench.test(text, &[], 0);
    let described = |index: usize| report["runs"][0]["faults"][index]["description"].as_str().unwrap();
    let pods = |index: usize| described(index).matches("pod kube-system/coredns-").count();
    assert!(pods(0) == 2 && described(0).ends_with(": paused"), "{report:#}");
    assert!(pods(1) == 2 && described(1).contains(": cut off from pod"), "{report:#}");
    assert!(described(2).starts_with("node") && !described(2).contains(','), "{report:#}");
}

#[test]
fn the_controllers_example_has_at_most_twenty_lines() {
    let lines =
        |name| fs::read_to_string(format!("{EXAMPLES}/controller/{name}.yaml")).unwrap().lines().count();
    assert!(lines("test") + lines("cluster") <= 20);
}

#[stead_test(engine, programs("python3", "mmdebstrap"), long, soak)]
fn postgresql_is_strictly_serializable() {
    if !std::process::Command::new("python3")
        .args(["-c", "import psycopg2"])
        .output()
        .unwrap()
        .status
        .success()
    {
        skip(Skip::MissingProgram("python3-psycopg2".into()));
    }
    let w = World::new(&["base"]);
    w.ok(&["image", "build", &format!("{EXAMPLES}/postgresql/image.yaml")]);
    let options = ["--seeds", &repetitions(4, 10).to_string(), "--jobs", "2", "--no-shrink"];
    let (failed, found) = run_example(&w, "postgresql/test.yaml", &options);
    assert_eq!(failed, 0, "{found:#}");
}

#[test]
fn the_transactions_example_has_at_most_twenty_five_lines() {
    let lines = |name| fs::read_to_string(format!("{EXAMPLES}/postgresql/{name}")).unwrap().lines().count();
    assert!(["image.yaml", "cluster.yaml", "test.yaml", "client.py"].map(lines).iter().sum::<usize>() <= 25);
}

#[test]
fn the_examples_are_short_and_valid() {
    let scenarios = ["etcd/kubernetes", "etcd/safe", "etcd/unsafe", "nats/safe", "nats/unsafe"];
    for name in scenarios.into_iter().chain([
        "patroni/safe",
        "patroni/unsafe",
        "postgresql/test",
        "valkey/unsafe",
        "../outage/test",
    ]) {
        let file = format!("{EXAMPLES}/{name}.yaml");
        assert!(fs::read_to_string(&file).unwrap().lines().count() <= 30, "{name}");
        let output = std::process::Command::new(stead_testkit::binaries::stead())
            .args(["test", &file, "--dry-run"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
    }
}
