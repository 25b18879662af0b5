//! Plants a marker in every kind of secret, has the system print it, and searches all output for it.

use super::{
    Bench, CLUSTER,
    compose::{command, project},
};
use crate::common::decode_output;
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};
use stead_testkit::stead_test;

/// Expects a failed test whose results have `public`, which the system has printed beside each secret.
#[track_caller]
fn assert_no_marker(test: &mut Command, results: &Path, public: &[&str]) {
    let output = decode_output(test.output().unwrap());
    assert_eq!(output.code, 1, "{output:?}");
    let mut texts = vec![(PathBuf::from("stdout"), output.stdout), ("stderr".into(), output.stderr)];
    let mut pending = vec![results.to_owned()];
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else {
            // This also copies a file that is not compressed.
            let text = decode_output(Command::new("gzip").arg("-dcf").arg(&path).output().unwrap()).stdout;
            texts.push((path, text));
        }
    }
    for (path, text) in &texts {
        let line = text.lines().find(|line| line.contains("marker-"));
        assert_eq!(line, None, "{}", path.display());
    }
    for (file, word) in public.iter().map(|it| it.split_once(' ').unwrap()) {
        assert!(
            texts.iter().any(|(path, text)| path.ends_with(file) && text.contains(word)),
            "{file} lacks {word}"
        );
    }
}

#[stead_test(host, programs("gcc"))]
fn the_secrets_of_a_compose_file_reach_no_result() {
    let (w, compose, directory) = project();
    for (name, text) in [
        (".env", "API_TOKEN=marker-dotenv"),
        ("db.env", "ORDINARY_NAME=marker-env-file"),
        ("second", "user = marker-secret-value\n"),
        ("config", "password: marker-config"),
    ] {
        fs::write(directory.path().join(name), text).unwrap();
    }
    fs::write(directory.path().join("first"), b"marker-secret\xe9\n").unwrap();
    let words = "'${API_TOKEN}', '${SET_PASS}', '${HOST_SECRET}', /run/secrets/first, /etc/second, /config";
    let text = format!(
        "services:
  db:
    image: localhost/app:1
    env_file: db.env
    environment: {{SYNC: 1, PRINT: 1, DB_USER: exited, URL: 'db://app:marker-url@db'}}
    secrets: [first, {{source: second, target: /etc/second}}]
    configs: [config]
    command: [serve, {words}]
    healthcheck: {{test: [CMD, /app, check, {words}]}}
secrets: {{first: {{file: first}}, second: {{file: second}}}}
configs: {{config: {{file: config}}}}"
    );
    fs::write(&compose, text).unwrap();
    let text = format!(
        "cluster: {compose}\nfaults: [{{at: 0s, for: 3s, node: db, service: app, kill: true}}]\n\
         checks: {{recovers_within: 1min, fail_on_log: [printed]}}"
    );
    let mut test =
        command(&w, &["test", &w.file("test", &text), "--no-shrink", "--set", "SET_PASS=marker-set"]);
    // The exit is recorded although a variable has the value `exited`.
    let public =
        ["report.html printed", "history.jsonl printed", "support.tar.gz printed", "history.jsonl signal 9"];
    assert_no_marker(test.env("HOST_SECRET", "marker-host"), &w.state.join("test.results"), &public);

    let mut up = command(&w, &["up", &compose, "--name", "rotated", "--set", "SET_PASS=marker-set"]);
    assert!(up.env("HOST_SECRET", "marker-host").status().unwrap().success());
    fs::write(directory.path().join("first"), "another").unwrap();
    fs::remove_file(directory.path().join("second")).unwrap();
    let bundle = w.state.join("bundle.tar.gz");
    w.ok(&["cluster", "support-bundle", "rotated", "-o", bundle.to_str().unwrap()]);
    let text = decode_output(Command::new("gzip").arg("-dc").arg(bundle).output().unwrap()).stdout;
    assert!(text.contains("printed"));
    assert_eq!(text.lines().find(|line| line.contains("marker-")), None);
    w.ok(&["down", "rotated", "--volumes"]);
}

#[stead_test(host, programs("perl"))]
fn the_secrets_of_a_scenario_and_its_cluster_reach_no_result() {
    let bench = Bench::new();
    let key = bench.w.state.join("overlay/etc/keyring");
    fs::create_dir_all(key.parent().unwrap()).unwrap();
    fs::write(&key, "[client]\nkey = marker-overlay\n").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let service = r#"  - {name: printer, environment: {A: marker-variable},
     command: [sh, -c, 'echo printed $A $1 `cut -d= -f2 /etc/keyring`; exec sleep 1d', --token, marker-flag]}"#;
    let cluster = CLUSTER.replace("node: 2, tester: 1", "node: 1");
    bench.w.file("cluster", &format!("{cluster}{service}\noverlays: [overlay]"));
    let client = r#"echo printed $CI_TOKEN $1 >&2
echo '{"type":"invoke","f":"write","value":"printed '$1'"}'; echo '{"type":"ok"}'
echo '{"type":"invoke","f":"read"}'; echo '{"type":"fail","error":"printed '$CI_TOKEN'"}'
while sleep 0.1; do echo '{"type":"invoke","f":"read"}'; echo '{"type":"ok"}'; done"#;
    fs::write(bench.w.state.join("client.sh"), client).unwrap();
    let scenario = bench.scenario(
        "workload: [{run: sh client.sh $(db_password)}]\nduration: 100ms\n\
         faults: [{run: echo $(db_password)}]\n\
         checks: {commands: [{node: node1, run: 'echo printed $(db_password); cat /etc/keyring; false'}]}",
    );
    let mut test =
        bench.w.command(&["test", &scenario, "--no-shrink", "--set", "db_password=marker-parameter"]);
    let public = ["output.log printed", "history.edn printed", "junit.xml printed", "support.tar.gz printed"];
    assert_no_marker(test.env("CI_TOKEN", "marker-host"), &bench.result(""), &public);
}
