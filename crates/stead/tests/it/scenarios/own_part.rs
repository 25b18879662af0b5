//! Tests that Stead's own part of a run neither hides a failure nor causes one.

use super::{Bench, EXAMPLES};
use serde_json::{Value, json};
use std::fs;
use stead_testkit::{parts::Parts, stead_test};

const PROBE: &str = "workload: [{tcp: 'node1:7000', timeout: 1min}]";

/// Gives the cluster one node, whose service runs `code` for each connection.
fn serve(bench: &Bench, image: &str, code: &str) {
    let program = format!(
        "use IO::Socket::INET; $| = 1; $SIG{{PIPE}} = 'IGNORE'; open $log, '>>', '/root/log';
         $server = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1);
         while (1) {{ $client = $server->accept or next; {code}; close $client }}"
    );
    let disks = json!([{"name": "data", "size": "256MiB", "role": "data"}]);
    let cluster = json!({
        "name": "own",
        "image": image,
        "nodes": 1,
        "machine": {"backend": "namespace", "memory": "256MiB", "persistent_root": true, "disks": disks},
        "services": [{"name": "db", "ready": {"tcp_port": 7000}, "command": ["perl", "-e", program]}],
    });
    bench.w.file("cluster", &cluster.to_string());
}

fn exits(report: &Value) -> &str {
    let findings = report["runs"][0]["findings"].as_array().unwrap();
    findings.iter().find(|finding| finding["check"] == "fail_on_exit").unwrap()["summary"].as_str().unwrap()
}

#[stead_test(host, programs("perl"))]
fn crashes_are_seen_and_not_caused() {
    let (bench, mut parts) = (Bench::new(), Parts::new());
    let test = |code: &str, fault: &str, expected: i32| {
        serve(&bench, "base", code);
        let text =
            format!("{PROBE}\nfaults: [{{at: 1s, node: node1, {fault}}}]\nchecks: {{recovers_within: 5min}}");
        bench.test(&text, &["--no-shrink"], expected)
    };
    parts.run("a kill for lack of memory", || {
        let leak = "if (unlink '/run/leak') { push @leak, 'x' x (1 << 20) for 1 .. 600 }";
        let found =
            test(leak, "for: 5s, run: 'touch /run/leak; while test -e /run/leak; do sleep 1; done'", 1);
        assert!(exits(&found).contains("signal 9 (out of memory)"), "{found:#}");
    });
    parts.run("a panic on a full disk", || {
        let panic = r#"syswrite($log, 'x' x 65536) && $log->sync or do { print "warning: $!\n" x 200, "panic: bad index\n"; exit 2 }"#;
        let found = test(panic, "for: 3s, disk: data, full: true", 1);
        assert!(exits(&found).contains("panic: bad index"), "{found:#}");
    });
    parts.run("a signal during a held call", || {
        let sync =
            r#"$SIG{ALRM} = sub {}; alarm 1; $log->sync or do { print "panic: $!\n"; exit 2 }; alarm 0"#;
        test(sync, "for: 4s, service: db, when: {call: sync}, hold: 2s", 0);
    });
    parts.end();
}

#[stead_test(host, programs("perl"))]
fn a_timed_search_tests_one_build_until_a_seed_fails() {
    let bench = Bench::new();
    let recipe = |version: u8| {
        let text = format!(
            "{{name: base-pinned, extends: base, files: [{{path: /etc/version, contents: '{version}'}}]}}"
        );
        bench.w.file(&format!("recipe-{version}"), &text)
    };
    bench.w.ok(&["image", "build", &recipe(1)]);
    serve(&bench, "base-pinned", "");
    let commands = json!([
        {"node": "node1", "run": "grep 1 /etc/version"},
        {"run": format!("stead image build {} && test $STEAD_SEED = 1", recipe(2))},
    ]);
    let text = format!("{PROBE}\nduration: 100ms\nchecks: {{commands: {commands}}}");
    let found = bench.test(&text, &["--for", "1h", "--jobs", "1", "--no-shrink"], 1);
    let [_, second] = &found["runs"].as_array().unwrap()[..] else { panic!("{found:#}") };
    let failed =
        second["findings"].as_array().unwrap().iter().filter(|finding| finding["verdict"] != "passed");
    assert_eq!(Vec::from_iter(failed.map(|finding| &finding["check"])), [&commands[1]["run"]]);
    assert!(found["inputs"]["image base-pinned"].is_string(), "{found:#}");
    assert_eq!(bench.test(&text, &["--for", "1s", "--jobs", "1"], 1)["runs"].as_array().unwrap().len(), 1);
    bench.w.ok(&["image", "rm", "base-pinned"]);
}

#[stead_test(host, programs("perl", "python3"))]
fn a_suspended_queue_client_still_notices_a_loss() {
    let bench = Bench::new();
    fs::copy(format!("{EXAMPLES}/history.py"), bench.w.state.join("history.py")).unwrap();
    let client = r#"
import json, socket, history
def call(line):
    with socket.create_connection((history.ADDRESSES[0], 7000), 60) as server:
        server.sendall(f"{line}\n".encode())
        return json.loads(server.makefile().readline())
history.queue(call, lambda: call(""))"#;
    fs::write(bench.w.state.join("client.py"), client).unwrap();
    serve(
        &bench,
        "base",
        r#"$_ = <$client> // next; print $client /(\d+)/ ? push @queue, $1 : shift(@queue) // 'null', "\n""#,
    );
    let test = |effect: &str, expected: i32| {
        let faults = format!(
            "{{at: 1s, for: 4s, idle: true}}, {{at: 2s, for: 1s, node: node1, service: db, {effect}: true}}"
        );
        let text = format!(
            "workload: [{{run: exec python3 client.py}}]\nfaults: [{faults}]\nchecks: {{delivery: exactly-once}}"
        );
        bench.test(&text, &["--no-shrink"], expected)
    };
    assert_eq!(test("pause", 0)["runs"][0]["faults"][0]["errors"], 0);
    let history: Value = serde_json::from_str(
        fs::read_to_string(bench.result("seed-1/history.jsonl")).unwrap().lines().next().unwrap(),
    )
    .unwrap();
    assert_eq!(history["idle"].as_array().unwrap().len(), 1);
    assert!(test("kill", 1).to_string().contains("lost: the queue is empty"));
}
