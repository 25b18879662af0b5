//! Tests what users' own suites rely on: the pytest plugin, the Go packages, `wait`, and the host's name.

use crate::{
    common::{CommandOutput, World, decode_output, network},
    kubernetes::client::Kube,
};
use serde_json::Value;
use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};
use stead_testkit::{binaries, parts::Parts, released::checkout, stead_test};

pub const CLUSTER: &str = r#"
name: t-suite
image: base
nodes: 2
machine: {backend: namespace, persistent_root: true, disks: [{name: data, size: 256MiB, role: data}]}
publish: ["127.0.0.1:0:node2:7000"]
services:
  - name: greeter
    ready: {tcp_port: 7000}
    command: [perl, -MIO::Socket::INET, -e, '$SIG{PIPE} = "IGNORE";
      $s = IO::Socket::INET->new(LocalPort => 7000, Listen => 50, ReuseAddr => 1);
      while ($c = $s->accept) { print $c "hello"; close $c }']
"#;

const KEEP_FAILED: &str = "STEAD_KEEP_FAILED";
/// The values of `prepare_next` and of [`KEEP_FAILED`].
const SETTINGS: [(&str, &str); 3] = [("false", "false"), ("false", "true"), ("true", "true")];

/// Runs a suite in the state directory.
fn run_suite(w: &World, command: &mut Command) -> CommandOutput {
    command.current_dir(&w.state).env("STEAD", binaries::stead()).env("STEAD_STATE_DIR", &w.state);
    let output = decode_output(command.stdin(Stdio::null()).output().unwrap());
    println!("{}{}", output.stdout, output.stderr);
    if command.get_envs().any(|variable| variable == (KEEP_FAILED.as_ref(), Some("true".as_ref()))) {
        let (_, rest) = output.stdout.split_once("kept cluster ").expect("a cluster is kept");
        let (kept, _) = rest.split_once(';').unwrap();
        assert_eq!(w.ok(&["exec", kept, "node1", "--", "cat", "/root/state"]), "failed\n");
        w.ok(&["down", kept]);
    }
    assert_eq!([w.ok(&["ls", "--json"]).trim(), w.ok(&["snapshot", "ls", "--json"]).trim()], ["[]"; 2]);
    output
}

/// Asserts that only the test with this name has a support bundle.
fn assert_one_bundle(w: &World, test: &str, output: &CommandOutput) {
    let bundles = Vec::from_iter(fs::read_dir(w.state.join("stead.results")).unwrap().flatten());
    let [bundle] = &bundles[..] else { panic!("{bundles:?}") };
    let name = bundle.file_name().into_string().unwrap();
    assert!(name.contains(test) && output.stdout.contains(&name), "{name}");
    let listing = Command::new("tar").arg("--list").arg("--file").arg(bundle.path()).output().unwrap();
    assert!(decode_output(listing).stdout.contains("nodes/node2/services/greeter.log"));
    fs::remove_file(bundle.path()).unwrap();
}

pub fn compile_go_tests(directory: &Path, package: &str) -> PathBuf {
    let binary = directory.join("suite.test");
    let mut go = Command::new("go");
    go.args(["test", "-c", "-o"]).arg(&binary).current_dir(checkout().join("integrations/go").join(package));
    assert!(go.status().unwrap().success());
    binary
}

#[stead_test(host, programs("pytest-3"))]
fn the_pytest_plugin_resets_its_cluster_for_each_test() {
    let w = World::new(&["base"]);
    w.file("cluster", CLUSTER);
    let plugin = checkout().join("integrations/pytest");
    for (prepares_next, keeps) in SETTINGS {
        let mut pytest = Command::new("pytest-3");
        pytest
            .args(["-p", "pytest_stead", "-p", "no:cacheprovider", "--rootdir", "."])
            .arg(plugin.join("tests"));
        pytest.arg(format!("--override-ini=stead_prepare_next={prepares_next}")).env(KEEP_FAILED, keeps);
        let output = run_suite(&w, pytest.env("PYTHONPATH", &plugin).env("PYTHONDONTWRITEBYTECODE", "1"));
        assert!(output.code == 1 && output.stdout.contains("= 1 failed, 3 passed, 1 skipped in"));
        assert_one_bundle(&w, "test_that_fails", &output);
    }
}

#[stead_test(host, programs("go"))]
fn the_go_package_resets_its_cluster_for_each_test() {
    let w = World::new(&["base"]);
    w.file("cluster", CLUSTER);
    let binary = compile_go_tests(&w.state, ".");
    for (prepares_next, keeps) in SETTINGS {
        let output = run_suite(
            &w,
            Command::new(&binary).arg("-test.v").env("PREPARE_NEXT", prepares_next).env(KEEP_FAILED, keeps),
        );
        assert_eq!(["--- PASS", "--- FAIL"].map(|line| output.stdout.matches(line).count()), [4, 1]);
        assert_one_bundle(&w, "TestThatFails", &output);
    }
}

#[stead_test(engine, programs("go"), uses(Kubernetes), long)]
fn e2e_framework_creates_its_cluster_with_the_provider() {
    let w = World::new(&["kubernetes-node"]);
    let output = run_suite(&w, Command::new(compile_go_tests(&w.state, "provider")).arg("-test.v"));
    assert!(output.code == 0 && output.stdout.contains("--- PASS"));
    assert!(w.state.join("logs/stead-support-t-e2e.tar.gz").exists());
}

#[stead_test(host)]
fn commands_print_one_json_value() {
    let w = World::new(&["base"]);
    let file = w.file("cluster", CLUSTER);
    let json = |line: &str| -> Value {
        serde_json::from_str(&w.ok(&Vec::from_iter(line.split(' ').chain(["--json"])))).expect(line)
    };
    assert_eq!(json(&format!("up {file} --name t-json"))["plan"]["cluster"], "t-json");
    assert_eq!(w.stead(&["up", "t-json", "--name", "other"]).code, 2);
    assert_eq!(json("node stop node1 --dry-run")["steps"][0]["id"], 1);
    for command in ["stop", "start", "reboot", "reset"] {
        assert_eq!(json(&format!("node {command} node1"))["nodes"][0], "node1");
    }
    assert_eq!(json("cluster wait")["cluster"], "t-json");
    assert_eq!(json("net partition node1")["faults"].as_array().unwrap().len(), 1);
    assert_eq!(json("net heal")["faults"], serde_json::json!([]));
    assert_eq!(w.ok(&["exec", "--json", "node1", "--", "echo", "--json"]), "--json\n");
    let archive =
        |options: &[&str]| w.ok(&[&["node", "cp", "t-json/node1:/etc/hostname", "-"], options].concat());
    assert_eq!(archive(&["--json"]), archive(&[]));
    assert!(json("tool schema cluster")["properties"].is_object());
    assert!(json("down t-json")["text"].as_str().unwrap().starts_with("cluster t-json is down"));
    let error: Value = serde_json::from_str(&w.stead(&["snapshot", "rm", "none", "--json"]).stderr).unwrap();
    assert_eq!(error["error"]["exit_code"], 2);
}

/// Answers every HTTP request on all addresses, and returns the port.
fn serve(body: &'static str) -> u16 {
    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let response = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let _ = client.read(&mut [0; 1000]).and_then(|_| client.write_all(response.as_bytes()));
        }
    });
    port
}

fn write_file(path: &Path, text: &str) -> String {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[stead_test(engine, programs("nft"), uses(Kubernetes), long)]
fn a_copy_of_kubernetes_is_ready_for_a_suite() {
    const COPY: &str = "t-ready-a";
    network::isolate("t-ready");
    let w = World::new(&["kubernetes-node"]);
    let manifest = fs::read_to_string(checkout().join("examples/kubernetes/hello.yaml")).unwrap();
    write_file(&w.state.join("config/hello.yaml"), &manifest);
    let text = "name: t-ready\nimage: kubernetes-node\nnodes: 2\nkubernetes: {manifests: [../../config]}\n\
                machine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}\n\
                networks: [{name: lan, ipv4: 10.163.4.0/24, nat: true}]\n";
    w.ok(&["up", &write_file(&w.state.join("test/e2e/cluster.yaml"), text)]);
    w.ok(&["cluster", "wait"]);
    w.ok(&["snapshot", "create", "installed", "--no-restart"]);
    fs::remove_dir_all(w.state.join("config")).unwrap();
    w.ok(&["create", COPY, "--from-snapshot", "installed", "--keep-keys"]);
    let kube = Kube::new(&w, COPY);
    let in_pod = |command: &[&str]| kube.ok(&[&["exec", "writer", "--"], command].concat());
    let mut parts = Parts::new();

    parts.run("pods run when the wait ends, also after a power cut", || {
        w.ok(&["cluster", "wait", COPY]);
        assert_eq!(in_pod(&["cat", "/notes/lines"]), "kept\nkept\n");
        w.ok(&["node", "reset", COPY, "node2"]);
        w.ok(&["cluster", "wait", COPY]);
        assert!(in_pod(&["cat", "/notes/lines"]).starts_with("kept\n"));
    });
    parts.run("pods reach the host by name", || {
        let url = format!("http://host.stead.internal:{}/", serve("from the host"));
        assert_eq!(in_pod(&["wget", "-q", "-O", "-", &url]), "from the host");
    });
    parts.run("a timeout names the workload", || {
        kube.ok(&["create", "deployment", "broken", "--image", "localhost/toolbox:1", "--", "false"]);
        kube.ok(&["patch", "deployment", "broken", "--patch", r#"{"spec": {"minReadySeconds": 60}}"#]);
        let waited = w.stead(&["cluster", "wait", COPY, "--timeout", "2s"]);
        assert!(waited.code == 1 && waited.stderr.contains("deployment default/broken has"), "{waited:?}");
    });
    parts.end();
}
