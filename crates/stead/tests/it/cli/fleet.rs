//! Tests the options and hints of `stead fleet` against a fake engine.

use super::{CommandOutput, Sandbox};
use stead_incus::{Dialect, Endpoint, requests::instances::NewInstance};
use stead_testkit::fake::{Fake, Usage};

/// Starts a cluster with two instances on one member. Passes `test` a function that runs `stead fleet` against it, and
/// the path of its socket.
fn with_cluster(test: impl FnOnce(&dyn Fn(&str) -> CommandOutput, &Sandbox, &str) + Send) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let fake = runtime.block_on(async { Fake::cluster(Dialect::Incus, 2).start() });
    for name in ["c0", "c1"] {
        let config = [("limits.memory".to_owned(), "1GiB".to_owned())].into();
        let new = NewInstance { name: name.into(), config, ..NewInstance::default() };
        fake.put_instance("default", "node1", &new, true, Usage::default());
    }
    let Endpoint::Unix(socket) = fake.endpoint() else { unreachable!("the fake listens on a unix socket") };
    let (running, ended) = tokio::sync::oneshot::channel::<()>();
    std::thread::scope(|scope| {
        // As much as the program's main thread has.
        let thread = std::thread::Builder::new().stack_size(8 << 20);
        let spawned = thread.spawn_scoped(scope, move || {
            let _running = running;
            let sandbox = Sandbox::new();
            let socket = socket.to_str().unwrap();
            let fleet = |line: &str| {
                let words: Vec<&str> = line.split(' ').collect();
                sandbox.run(&[&["fleet"], &words[..], &["--socket", socket]].concat())
            };
            test(&fleet, &sandbox, socket);
        });
        spawned.unwrap();
        let _ = runtime.block_on(ended);
    });
}

#[test]
fn released_options_without_effect_give_a_warning() {
    with_cluster(|fleet, sandbox, _| {
        sandbox.file("p.yaml", "tolerance_percent: 5\n");
        for (line, option) in [
            ("frontend keepalived --address 10.0.0.9/24 --port 1", "--port"),
            ("frontend haproxy --address 10.0.0.9/24 --interface {eth1}", "--interface"),
            ("frontend haproxy --address 10.0.0.9/24 --router-id 7", "--router-id"),
            ("scriptlet --force", "--force"),
            ("scriptlet --remove --policy p.yaml", "--policy"),
            ("rebalance --dry-run --parallel 0", "--parallel 0"),
            ("evacuate node1 --dry-run --parallel 0", "--parallel 0"),
        ] {
            let output = fleet(line);
            let is_warned = output.stderr.contains(&format!("warning: {option} has no effect"));
            assert!(output.code == 0 && is_warned, "{line}: {}", output.stderr);
        }
        let keepalived =
            |name: &str| fleet(&format!("frontend keepalived --address 10.0.0.9/24 --interface={name}"));
        assert!(keepalived("eth0:1").stdout.contains("    interface eth0:1\n"));
        for name in ["", "eth0\ninclude", "eth0#", "${x}", "a\"b"] {
            assert_eq!(keepalived(name).code, 2, "{name}");
        }
    });
}

#[test]
fn hints_keep_the_target_in_text_and_json_but_not_in_generated_files() {
    with_cluster(|fleet, _, socket| {
        let hint = format!("`stead fleet channel status --socket {socket}`");
        assert!(fleet("channel rollback a/b").stderr.contains(&hint));
        let error: serde_json::Value =
            serde_json::from_str(&fleet("channel rollback a/b --json").stderr).unwrap();
        assert!(error["error"]["hint"].as_str().unwrap().contains(&hint), "{error}");
        assert!(fleet("scriptlet").stdout.contains("`stead fleet place`"));
        let evacuated = fleet("evacuate node1");
        let hint = format!("`stead fleet restore node1 --socket {socket}`");
        assert!(evacuated.stdout.contains(&hint), "{}{}", evacuated.stdout, evacuated.stderr);
    });
}
