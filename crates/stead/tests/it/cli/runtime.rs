//! Tests of failures that are not caused by the command's input.

use super::Sandbox;
use serde_json::{Value, json};
use std::{
    fs,
    os::unix::net::{UnixDatagram, UnixListener},
    process::Command,
};
use stead_testkit::binaries;

fn write_remote(sandbox: &Sandbox, name: &str, content: &str) {
    fs::create_dir_all(sandbox.path("state/fleet/remotes")).unwrap();
    fs::write(sandbox.path(&format!("state/fleet/remotes/{name}.json")), content).unwrap();
}

#[test]
fn runtime_failures_exit_with_1() {
    let sandbox = Sandbox::new();
    // A server that crashes leaves its socket file behind, and connections to it are refused.
    for socket in ["cwd/crashed", "cwd/crashed.control"] {
        drop(UnixDatagram::bind(sandbox.path(socket)).unwrap());
    }
    let rude = UnixListener::bind(sandbox.path("cwd/rude.control")).unwrap();
    std::thread::spawn(move || drop(rude.accept()));
    write_remote(&sandbox, "damaged", "{");
    for (command, cause) in [
        ("fleet plan --socket crashed", "Connection refused"),
        ("fleet evacuate node1 --socket crashed", "Connection refused"),
        ("fleet upgrade --reboot --socket crashed", "Connection refused"),
        ("fleet upgrade-engine --run true --socket crashed", "the cluster is not responding"),
        ("fleet plan --remote damaged", "damaged.json"),
        ("net switch status crashed", "no switch is running"),
        ("net switch status rude", "invalid response from the switch"),
    ] {
        let result = sandbox.run(&command.split(' ').collect::<Vec<_>>());
        assert!(
            result.code == 1 && result.stderr.contains(cause),
            "{command}: {} {}",
            result.code,
            result.stderr
        );
    }
}

#[test]
fn an_unreadable_remote_does_not_hide_the_others() {
    let sandbox = Sandbox::new();
    let lab = json!({ "addresses": ["lab.invalid:8443"], "fingerprint": "f00", "certificate_pem": "", "key_pem": "" });
    write_remote(&sandbox, "damaged", "{");
    write_remote(&sandbox, "lab", &lab.to_string());
    let result = sandbox.run(&["fleet", "remotes"]);
    assert_eq!(result.code, 0, "{}", result.stderr);
    assert!(
        result.stdout.contains("unreadable") && result.stdout.contains("lab.invalid"),
        "{}",
        result.stdout
    );
    assert!(result.stderr.starts_with("warning: remote damaged: cannot read"), "{}", result.stderr);
    let listed: Value = serde_json::from_str(&sandbox.run(&["fleet", "remotes", "--json"]).stdout).unwrap();
    assert!(listed[0]["error"].is_string(), "{listed}");
    assert_eq!(listed[1], json!({ "name": "lab", "addresses": ["lab.invalid:8443"], "fingerprint": "f00" }));
}

#[test]
fn doctor_checks_the_version_of_firecracker() {
    let sandbox = Sandbox::new();
    let report = || {
        let mut doctor = Command::new(binaries::stead());
        doctor.args(["doctor", "vms"]).env("PATH", sandbox.path("cwd"));
        let text = doctor.env("STEAD_STATE_DIR", sandbox.path("state")).output().unwrap().stdout;
        String::from_utf8(text).unwrap()
    };
    let program = sandbox.path("cwd/firecracker");
    for (answer, expected) in [
        ("Firecracker v1.16.1", "firecracker, version 1.16"),
        ("Firecracker v1.7.0", "version 1.7 is older than 1.8"),
        ("something else", "cannot find a version"),
    ] {
        // A child process writes the script, because a descriptor that another test's fork inherits would keep it busy.
        let write = r#"printf '#!/bin/sh\necho %s\n' "$1" >"$0"; chmod +x "$0""#;
        assert!(Command::new("sh").args(["-c", write]).arg(&program).arg(answer).status().unwrap().success());
        assert!(report().contains(expected), "{}", report());
    }
}
