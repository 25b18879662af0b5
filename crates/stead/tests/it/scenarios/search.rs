//! Tests of crash points, commands, changes of the image and assertions, with a store that has one bug.

use super::{Bench, CLIENT};
use crate::common::World;
use serde_json::{Value, json};
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

/// Syncs each number before it answers. After SIGUSR1, it rewrites its file, and deletes the old one too early.
const STORE: &str = r#"
use IO::Socket::INET;
$| = 1; $SIG{PIPE} = "IGNORE"; $SIG{USR1} = sub { $compacts = 1 };
sub append { open my $file, ">>", shift; syswrite $file, join "", map "$_\n", @_; $file->sync }
sub sync_directory { open my $directory, "/srv"; $directory->sync }
open FILE, "/srv/numbers"; chomp(@all = <FILE>);
append "/srv/numbers"; sync_directory;
open PID, ">/run/store.pid"; print PID $$; close PID;
$server = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1);
while (1) {
    if ($compacts) { $compacts = 0; unlink "/srv/new"; append "/srv/new", @all; unlink "/srv/numbers" if $ENV{BUG};
                     rename "/srv/new", "/srv/numbers"; sync_directory }
    $client = $server->accept or next;
    if (<$client> =~ /(\d+)/) { append "/srv/numbers", $1; push @all, $1 }
    print $client "[", join(",", @all), "]\n"; close $client;
}
"#;

const COMPACT: &str = "{node: node, run: 'kill -USR1 $(cat /run/store.pid)'}";

fn write_cluster(w: &World, has_bug: bool) {
    let store = json!({"name": "store", "command": ["perl", "-e", STORE], "environment": {"BUG": u8::from(has_bug).to_string()}});
    let machine =
        "{backend: namespace, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}";
    w.file(
        "cluster",
        &format!("name: store\nimage: base\nnodes: 1\nmachine: {machine}\nservices: [{store}]"),
    );
}

fn bench(has_bug: bool) -> Bench {
    let w = World::new(&["base"]);
    write_cluster(&w, has_bug);
    fs::write(w.state.join("client.pl"), CLIENT).unwrap();
    Bench { w }
}

fn descriptions(run: &Value) -> Vec<&str> {
    run["faults"].as_array().unwrap().iter().map(|fault| fault["description"].as_str().unwrap()).collect()
}

fn exhaustive() -> String {
    format!(
        "workload: [{{run: perl client.pl}}]\nchecks: {{no_lost_writes: true}}\n\
         random: {{kinds: [crash-point], exhaustive: true, for: 1s, commands: [{COMPACT}]}}"
    )
}

#[stead_test(host, programs("perl"))]
fn the_crash_point_of_a_bug_is_found_without_naming_a_file() {
    let bench = bench(true);
    let found = bench.test(&exhaustive(), &["--no-shrink"], 1);
    let has_point = |file: &str, call: &str, cause: Value| {
        let points = found["crash_points"].as_array().unwrap();
        points.iter().any(|point| point["file"] == file && point["call"] == call && point["cause"] == cause)
    };
    assert!(has_point("/srv/numbers", "sync", json!("workload")), "{found:#}");
    assert!(has_point("/srv/numbers", "rename", json!({"command": 0})), "{found:#}");
    assert!(has_point("/srv", "sync", json!("restart")), "{found:#}");
    assert!(
        descriptions(&found["runs"][0])
            .contains(&"service store on node1: at the rename of /srv/numbers: killed"),
        "{found:#}"
    );
    assert_eq!(found["runs"][0]["findings"][0]["check"], "no_lost_writes");
    bench.assert_clean();
}

#[stead_test(host, programs("perl"), long, soak)]
fn a_crash_point_is_shrunk_and_a_correct_store_survives_the_mix() {
    let bench = bench(true);
    let smallest = &bench.test(&exhaustive(), &["--jobs", "6"], 1)["smallest"];
    let [trap, command] = &smallest["faults"].as_array().unwrap()[..] else { panic!("{smallest:#}") };
    assert!(trap["when"]["file"] == "/srv/numbers" && command["run"].is_string(), "{smallest:#}");

    write_cluster(&bench.w, false);
    bench.test(&exhaustive(), &[], 0);
    // This store checks no result of its calls, so it gets no disk faults.
    let kinds = "crash-point, slow-call, kill, restart, pause, power-cut, command";
    let text = format!(
        "workload: [{{run: perl client.pl}}]\nchecks: {{no_lost_writes: true}}\nduration: 20s\n\
         random: {{kinds: [{kinds}], harsh: true, commands: [{COMPACT}]}}"
    );
    bench.test(&text, &["--seeds", "12", "--jobs", "6", "--no-shrink"], 0);
}

#[stead_test(host, programs("perl"))]
fn scenarios_run_commands_change_images_and_read_assertions() {
    let (bench, mut parts) = (bench(false), Parts::new());
    let probe = "workload: [{tcp: 'node1:7000', timeout: 1min}]";
    parts.run("a node runs another image for a while, and a command is undone", || {
        let recipe = bench.w.file("recipe", "{name: base-next, extends: base, files: [{path: /etc/next, contents: x}]}");
        bench.w.ok(&["image", "build", &recipe]);
        let text = format!(
            "{probe}\nchecks: {{commands: [{{node: node1, run: 'test ! -e /etc/next'}}]}}\nfaults:
  - {{at: 0s, for: 4s, node: node1, image: base-next}}
  - {{at: 2s, node: node1, run: test -e /etc/next}}
  - {{at: 5s, for: 2s, after_recovery: true, run: echo do >>steps, undo: 'echo undo >>steps; test $(wc -l <steps) = 3'}}"
        );
        let found = bench.test(&text, &[], 0);
        assert_eq!(descriptions(&found["runs"][0])[0], "node1: restarted into image base-next");
        assert_eq!(fs::read_to_string(bench.w.state.join("steps")).unwrap(), "do\nundo\nundo\n");
    });
    parts.run("a scripted fault that does not occur is no pass", || {
        let text = format!(
            "{probe}\nchecks: {{recovers_within: 1min}}\nfaults:
  - {{for: 1s, node: node1, service: store, when: {{call: delete}}, kill: true}}
  - {{run: exit 7}}"
        );
        let run = &bench.test(&text, &[], 3)["runs"][0];
        let missed = run["missed"].to_string();
        assert!(missed.contains("exit code 7") && missed.contains("did not come"), "{run:#}");
    });
    parts.run("assertions outlast a power cut, and one seed must satisfy each", || {
        let report = |id: &str, kind: &str, condition: &str| {
            let line = json!({"antithesis_assert": {"id": id, "assert_type": kind, "hit": true, "must_hit": true, "condition": "C"}});
            format!("echo '{}' >$ANTITHESIS_SDK_LOCAL_OUTPUT", line.to_string().replace("\"C\"", &format!("'{condition}'")))
        };
        let on_seed_2 = "$(test $STEAD_SEED = 2 && echo true || echo false)";
        let scenario = |faults: Value| format!("{probe}\nchecks: {{assertions: all}}\nfaults: {faults}");
        let sometimes = scenario(json!([{"for": "1s", "run": report("rare", "sometimes", on_seed_2)}]));
        assert!(bench.test(&sometimes, &[], 3)["problems"][0].as_str().unwrap().contains("\"rare\""));
        bench.test(&sometimes, &["--seeds", "2", "--jobs", "2"], 0);

        let twice = format!("{}; {}", report("first", "always", "false"), report("second", "always", "true"));
        for command in [json!({"run": twice}), json!({"run": twice, "node": "node1"})] {
            let found = bench.test(&scenario(json!([command])), &["--no-shrink"], 1);
            assert!(found["runs"][0]["findings"].to_string().contains("first"), "{found:#}");
        }

        let asserts = format!("test -e /srv/once || {{ {}; touch /srv/once; sync /srv/once /srv; }}; exec sleep 1d", report("safe", "always", "false"));
        let cluster = fs::read_to_string(bench.w.state.join("cluster.yaml")).unwrap();
        let service = json!({"name": "checker", "command": ["sh", "-c", asserts]});
        bench.w.file("cluster", &cluster.replace("services: [", &format!("services: [{service}, ")));
        let cut = scenario(json!([{"at": "1s", "for": "1s", "node": "node1", "power_cut": true}]));
        let found = bench.test(&cut, &["--no-shrink"], 1);
        assert!(found["runs"][0]["findings"].to_string().contains("in checker on node1"), "{found:#}");
    });
    parts.end();
}

#[stead_test(host, programs("perl"), long)]
fn an_image_in_which_a_service_does_not_start_fails_the_test() {
    let bench = bench(false);
    let perl = "{path: /usr/local/bin/perl, mode: '0755', contents: \"#!/bin/sh\\nexit 1\"}";
    let recipe = bench.w.file("recipe", &format!("{{name: base-broken, extends: base, files: [{perl}]}}"));
    bench.w.ok(&["image", "build", &recipe]);
    let text = "workload: [{tcp: 'node1:7000'}]\nchecks: {recovers_within: 1s}\nduration: 1s\n\
                faults: [{node: node1, image: base-broken}]";
    let run = &bench.test(text, &["--no-shrink"], 1)["runs"][0];
    assert!(run["findings"].to_string().contains("store on node1 did not start again"), "{run:#}");
}
