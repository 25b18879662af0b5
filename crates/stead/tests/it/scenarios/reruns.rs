//! Tests of what makes a second test cheaper than the first: a reused set-up, parameters, early ends and parallel runs.

use super::{Bench, CLUSTER};
use serde_json::Value;
use std::{
    fs,
    process::{Child, Command},
};
use stead_testkit::{parts::Parts, stead_test};

fn summaries(report: &Value) -> String {
    report["runs"].as_array().unwrap().iter().map(|run| run["findings"].to_string()).collect()
}

#[stead_test(host, programs("perl"))]
fn a_set_up_is_repeated_only_if_an_input_has_changed() {
    let (bench, mut parts) = (Bench::new(), Parts::new());
    let write = |name: &str, text: &str| fs::write(bench.w.state.join("project").join(name), text).unwrap();
    fs::create_dir(bench.w.state.join("project")).unwrap();
    write("cluster.yaml", &CLUSTER.replace("node: 2, tester: 1", "node: $(count)"));
    write("client.pl", super::CLIENT);
    write("install.sh", "stead node cp value $STEAD_CLUSTER/node1:/root/value");
    write("value", "first");
    write(
        "test.yaml",
        "cluster: cluster.yaml\nparameters: {count: 1, expected: first}\ntimeout: 5min\nsetup: [{run: sh install.sh}]\n\
         workload: [{run: perl client.pl}]\nduration: 100ms\nchecks: {commands: [{node: node1, run: grep $(expected) value}]}",
    );
    let file = bench.w.state.join("project/test.yaml").display().to_string();
    let test = |options: &[&str], expected: &str| {
        let output = bench.w.stead(&[&["test", &file, "--no-shrink"], options].concat());
        assert!(output.code == 0 && output.stderr.contains(expected), "{}{}", output.stderr, output.stdout);
    };
    test(&[], "setup: kept for the next test");
    parts.run("the_client_is_no_input", || {
        write("client.pl", &format!("{}# edited", super::CLIENT));
        test(&[], "setup: unchanged");
    });
    parts.run("a_file_that_only_a_script_names_is_one", || {
        write("value", "other");
        test(&["--set", "expected=other"], "project/value has changed");
    });
    parts.run("so_is_a_parameter_of_the_cluster", || {
        test(&["--set", "expected=other", "--set", "count=2"], "the cluster has changed");
    });
    parts.run("so_is_a_variable_of_the_environment", || {
        let mut command = bench.w.command(&["test", &file, "--set", "expected=other", "--set", "count=2"]);
        let stderr = String::from_utf8(command.env("APP_VERSION", "2").output().unwrap().stderr).unwrap();
        assert!(stderr.contains("an environment variable has changed"), "{stderr}");
    });
    parts.run("a_parameter_without_an_effect_is_refused", || {
        let output = bench.w.stead(&["test", &file, "--set", "cuont=2"]);
        assert!(output.code == 2 && output.stderr.contains("cuont is not used"), "{}", output.stderr);
    });
    parts.run("a_scenario_without_a_set_up_removes_the_snapshot", || {
        write("test.yaml", "{cluster: cluster.yaml, parameters: {count: 1}, workload: [{tcp: 'node1:7000'}], duration: 100ms, checks: {recovers_within: 5min}}");
        test(&[], "seed 1: passed");
        bench.assert_clean();
    });
    parts.end();
}

#[stead_test(host, programs("perl"))]
fn a_run_ends_once_its_failure_is_certain() {
    let text = "
workload: [{run: perl client.pl}]
faults: [{at: 1s, for: 1s, node: node1, service: store, kill: true}, {at: 2h, for: 1s, node: node2, pause: true}]
checks: {no_lost_writes: true}";
    let bench = Bench::new();
    let reading = super::CLIENT.replace("++$number)", r#"++$number), perform("read", "null")"#);
    fs::write(bench.w.state.join("client.pl"), reading).unwrap();
    let found = summaries(&bench.test(text, &["--no-shrink"], 1));
    assert!(found.contains("skipped 1 fault, because no_lost_writes had failed"), "{found}");
}

struct Spinner(Child);

impl Drop for Spinner {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[stead_test(host, programs("perl"), long)]
fn an_overloaded_host_is_not_blamed_on_the_system() {
    let text = "
workload: [{tcp: 'node1:7000'}]
faults: [{at: 2s, for: 5s, node: node1, service: store, kill: true}]
checks: {longest_outage: 4s}";
    let bench = Bench::new();
    let count = 4 * std::thread::available_parallelism().unwrap().get();
    let spin = |_| Spinner(Command::new("perl").args(["-e", "alarm 600; 1 while 1"]).spawn().unwrap());
    let _spinners: Vec<Spinner> = (0..count).map(spin).collect();
    let output = bench.w.stead(&["test", &bench.scenario(text), "--json", "--seeds", "2", "--jobs", "2"]);
    assert!(
        output.stderr.contains("the host was overloaded; repeating the run with 1 job"),
        "{}",
        output.stderr
    );
    let found = summaries(&super::report(output, 3));
    assert_eq!(found.matches("this may be because the host was overloaded").count(), 2, "{found}");
}
