//! Tests of compose files, with an image that has one static program and neither a shell nor /etc.

use super::{EXAMPLES, report};
use crate::common::{CommandOutput, World, decode_output};
use serde_json::Value;
use std::{fs, process::Command};
use stead_testkit::{host::run, parts::Parts, stead_test};
use tempfile::TempDir;

/// `serve` counts its starts in /data/starts, and refuses to start if that file is empty. Only with SYNC=1 is it durable.
const PROGRAM: &str = r#"
#define _GNU_SOURCE
#include <netinet/in.h>
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>
void stop(int signal) { _exit(creat("/data/stopped", 0644) < 0); }
int main(int count, char **words) {
    if (getenv("PRINT")) {
        char line[999];
        printf("printed %s %s", getenv("ORDINARY_NAME"), strrchr(getenv("URL"), ':'));
        for (int i = 2; i < count; i++) {
            FILE *file = fopen(words[i], "r");
            printf(" %s", words[i]);
            while (file && fscanf(file, "%998s", line) == 1) printf(" %s", line);
        }
        puts(""), fflush(stdout);
    }
    // Process 1 gets only the signals that it handles.
    signal(SIGTERM, _exit);
    if (!strcmp(words[1], "idle")) return pause();
    if (!strcmp(words[1], "status")) {
        FILE *from = fopen("/proc/self/status", "r"), *to = fopen("/tmp/status.new", "w");
        for (int byte; (byte = getc(from)) != EOF;) putc(byte, to);
        // Bits for /dev/null, a pipe, a disk, /dev/mem, and a device of the host that is already there.
        fprintf(to, "Devices:\t%x\n", !mknod("/null", S_IFCHR, 0x103) | !mknod("/tmp/pipe", S_IFIFO, 0) << 1 |
            !mknod("/disk", S_IFBLK, 0x103) << 2 | !mknod("/mem", S_IFCHR, 0x101) << 3 | !access("/dev/loop-control", F_OK) << 4);
        fprintf(to, "Unshare:\t%d\n", unshare(CLONE_NEWUSER) ? errno : 0), fclose(to);
        return rename("/tmp/status.new", "/tmp/status") || pause();
    }
    signal(SIGTERM, stop);
    struct sockaddr_in address = {AF_INET, htons(7000), {htonl(INADDR_LOOPBACK)}};
    int server = socket(AF_INET, SOCK_STREAM, 0), yes = 1, byte;
    if (!strcmp(words[1], "check")) return words[2][0] == '$' || connect(server, (void *)&address, sizeof address);
    struct stat status;
    if (!strcmp(words[1], "time")) return stat(words[2], &status) || printf("%ld", status.st_mtime) < 0;
    if (!strcmp(words[1], "job")) return sleep(1);
    if (!strcmp(words[1], "write")) return !fopen(words[2], "a") || fputs("", stdout) < 0;
    if (!strcmp(words[1], "cat")) {
        FILE *file = fopen(words[2], "r");
        while (file && (byte = getc(file)) != EOF) putchar(byte);
        return !file;
    }
    int starts = open("/data/starts", O_RDWR | O_APPEND);
    if (starts >= 0 && lseek(starts, 0, SEEK_END) == 0) return puts("the file is empty"), 1;
    if (starts < 0) starts = open("/data/starts", O_WRONLY | O_CREAT, 0644), fsync(open("/data", O_RDONLY));
    if (write(starts, "x", 1) != 1 || (atoi(getenv("SYNC")) && fsync(starts))) return perror("starts"), 1;
    struct rlimit files; gid_t groups[2] = {0};
    getrlimit(RLIMIT_NOFILE, &files); getgroups(2, groups);
    FILE *facts = fopen("/tmp/facts", "w");
    fprintf(facts, "%d %d %d %s", getuid(), groups[1], (int)files.rlim_cur, getenv("STEAD_NODE")); fclose(facts);
    address.sin_addr.s_addr = INADDR_ANY;
    setsockopt(server, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    if (bind(server, (void *)&address, sizeof address) || listen(server, 50)) return perror("bind"), 1;
    for (;;) close(accept(server, 0, 0));
}
"#;

const IMAGE: &str = r#"
name: app
kind: container
base: scratch
files: [{path: /app, source: app, mode: "0755"}, {path: /data, directory: true, mode: "0777"}, {path: /data/seed, contents: seed}]
container: {names: ["localhost/app:1", "localhost/app:latest"], entrypoint: [/app], command: [serve]}
"#;

const COMPOSE: &str = r#"
name: app
services:
  db_main:
    image: localhost/app:1
    pull_policy: never
    container_name: primary
    user: "1000"
    group_add: [77]
    ulimits: {nofile: 999}
    environment: {SYNC: "${SYNC:-1}"}
    expose: [7000, 7001]
    volumes: [data:/data, ./settings:/etc/settings:ro, ./settings:/copy]
    healthcheck: {test: [CMD, /app, check, "$$(STEAD_NODE_ADDRESS)"]}
    depends_on: {prepare: {condition: service_completed_successfully}}
    post_start: [{command: /app write /tmp/hook}]
    mac_address: 02:00:00:00:00:01
    restart: always
  prepare: {image: localhost/app, pull_policy: never, command: job}
volumes: {data: }
"#;

/// Keeps a container engine of this host out of the test.
pub(super) fn command(w: &World, args: &[&str]) -> Command {
    let socket = format!("unix://{}/none.sock", w.state.display());
    let mut command = w.command(args);
    command.env("DOCKER_HOST", &socket).env("CONTAINER_HOST", &socket);
    command
}

pub(super) fn stead(w: &World, args: &[&str]) -> CommandOutput {
    decode_output(command(w, args).output().unwrap())
}

/// Returns the compose file's directory too, because nodes may not mount anything of the state directory.
pub(super) fn project() -> (World, String, TempDir) {
    let w = World::new(&[]);
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::write(path("app.c"), PROGRAM).unwrap();
    run("gcc", &["-static", "-o", &path("app"), &path("app.c")]);
    fs::write(path("settings"), "from the host").unwrap();
    fs::write(path("image.yaml"), IMAGE).unwrap();
    fs::write(path("compose.yaml"), COMPOSE).unwrap();
    w.ok(&["image", "build", &path("image.yaml")]);
    (w, path("compose.yaml"), directory)
}

fn failed_checks(report: &Value) -> Vec<&str> {
    let findings = report["runs"][0]["findings"].as_array().unwrap().iter();
    findings.filter(|it| it["verdict"] == "failed").map(|it| it["check"].as_str().unwrap()).collect()
}

#[stead_test(host, programs("gcc"))]
fn a_compose_file_becomes_a_cluster() {
    let (w, compose, _directory) = project();
    let up = stead(&w, &["up", &compose, "--json"]);
    assert!(
        up.code == 0 && up.stderr.contains("compose.yaml:17: services.db_main.mac_address"),
        "{}",
        up.stderr
    );
    let cat = |path: &str| w.exec("app", "db-main", &["/app", "cat", path]);
    let mut parts = Parts::new();
    parts.run("a_service_starts_after_its_job", || {
        let plan: Value = serde_json::from_str(&up.stdout).unwrap();
        let steps = plan["plan"]["steps"].as_array().unwrap();
        let step = |action: &str, node: &str| {
            steps.iter().find(|it| it["do"] == action && it["node"] == node).unwrap()
        };
        assert_eq!(step("start", "db-main")["after"][0], step("await-services", "prepare")["id"]);
    });
    parts.run("the_keys_have_their_effects", || {
        assert_eq!(cat("/tmp/facts"), "1000 77 999 db-main");
        assert_eq!([cat("/data/seed"), cat("/tmp/hook")], ["seed", ""]);
        let hosts = w.exec("app", "prepare", &["/app", "cat", "/etc/hosts"]);
        assert!(
            ["primary", "db_main"].iter().all(|name| hosts.split_whitespace().any(|word| word == *name)),
            "{hosts}"
        );
    });
    parts.run("only_a_writable_bind_mount_can_be_changed", || {
        assert_eq!([cat("/etc/settings"), cat("/copy")], ["from the host"; 2]);
        let write = |path: &str| w.stead(&["exec", "app", "db-main", "--", "/app", "write", path]).code;
        assert_eq!([write("/etc/settings"), write("/copy")], [1, 0]);
    });
    parts.run("volumes_and_tmp_outlast_a_restart", || {
        w.exec("app", "db-main", &["/app", "write", "/tmp/own"]);
        w.ok(&["down", &compose, "--keep-disks"]);
        assert_eq!(stead(&w, &["up", &compose]).code, 0);
        assert_eq!([cat("/data/starts"), cat("/tmp/own")], ["xx", ""]);
        assert!(stead(&w, &["up", &compose]).stdout.contains("nothing to do"));
    });
    w.ok(&["down", "app", "--volumes"]);
    w.assert_nothing_left("app");
    parts.end();
}

#[stead_test(host, programs("gcc"))]
fn services_have_the_privileges_that_docker_gives_them() {
    let (w, compose, _directory) = project();
    let cases = [
        ("plain", "", "a80425fb 0 2 1 3"),
        (
            "dropped",
            "cap_drop: [ALL], cap_add: [KILL], security_opt: ['no-new-privileges:true']",
            "20 1 2 1 2",
        ),
        ("admin", "cap_add: [SYS_ADMIN]", "a82425fb 0 2 0 3"),
        ("user", "user: '1000'", "0 0 2 1 2"),
        ("unconfined", "security_opt: ['seccomp=unconfined']", "a00425fb 0 0 0 2"),
    ];
    let common =
        "image: 'localhost/app:1', command: status, healthcheck: {test: [CMD, /app, cat, /tmp/status]}";
    let services = cases.map(|(name, keys, _)| format!("  {name}: {{{common}, {keys}}}\n"));
    fs::write(&compose, format!("name: confined\nservices:\n{}", services.concat())).unwrap();
    let up = stead(&w, &["up", &compose]);
    assert_eq!(up.code, 0, "{}", up.stderr);
    for (name, _, expected) in cases {
        let status = w.exec("confined", name, &["/app", "cat", "/tmp/status"]);
        let field = |key: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            format!("{:x}", u64::from_str_radix(value.trim(), 16).unwrap())
        };
        assert_eq!(
            ["CapEff:", "NoNewPrivs:", "Seccomp:", "Unshare:", "Devices:"].map(field).join(" "),
            expected,
            "{name}"
        );
    }
    w.down("confined");
}

#[stead_test(host, programs("gcc"))]
fn a_service_of_a_compose_file_loses_what_it_has_not_synced() {
    let (w, compose, _directory) = project();
    let text = "cluster: compose.yaml\nparameters: {SYNC: 1}\nfaults: [{at: 0s, for: 1s, node: db-main, power_cut: true}]\n\
                checks: {recovers_within: 20s}";
    let scenario = w.file("test", &text.replace("compose.yaml", &compose));
    let safe = stead(&w, &["test", &scenario, "--json"]);
    assert!(safe.stderr.contains("port 7001 of db-main never accepted a connection"), "{}", safe.stderr);
    assert_eq!(report(safe, 0)["runs"][0]["workloads"][0]["name"], "the probe of db-main");
    let found = report(stead(&w, &["test", &scenario, "--json", "--no-shrink", "--set", "SYNC=0"]), 1);
    assert!(
        failed_checks(&found).contains(&"restarts") && found.to_string().contains("the file is empty"),
        "{found:#}"
    );
    assert!(!w.state.join("volumes").exists());
    let rerun = stead(&w, &["test", &scenario, "--json"]);
    assert!(rerun.stderr.contains("earlier-1"), "{}", rerun.stderr);
    assert!(w.state.join("test.results/earlier-1/seed-1/history.jsonl").exists());
}

#[stead_test(host, programs("gcc"))]
fn a_health_check_does_not_pass_for_a_service_that_has_ended() {
    let (w, compose, _directory) = project();
    let service =
        "{image: 'localhost/app:1', command: job, healthcheck: {test: [CMD, /app, cat, /data/seed]}}";
    fs::write(&compose, format!("services: {{a: {service}}}")).unwrap();
    let text = format!(
        "cluster: {compose}\nfaults: [{{at: 0s, for: 2s, node: a, pause: true}}]\nchecks: {{recovers_within: 3s}}"
    );
    let found = stead(&w, &["test", &w.file("test", &text), "--no-shrink"]);
    assert!(
        found.code != 0 && found.stdout.contains("the service is not running"),
        "{}{}",
        found.stdout,
        found.stderr
    );
}

#[stead_test(host, programs("gcc"))]
fn a_test_shares_volumes_and_its_snapshots_have_them() {
    let (w, compose, directory) = project();
    let service = "{image: 'localhost/app:1', command: idle, volumes: ['data:/data', './new:/new']}";
    fs::write(
        &compose,
        format!("name: sharing\nservices: {{a: {service}, b: {service}}}\nvolumes: {{data: }}"),
    )
    .unwrap();
    let up = stead(&w, &["up", &compose, "--for-test"]);
    assert_eq!(up.code, 0, "{}", up.stderr);
    let has =
        |node: &str, path: &str| w.stead(&["exec", "sharing", node, "--", "/app", "cat", path]).code == 0;
    let write = |path: &str| w.exec("sharing", "a", &["/app", "write", path]);
    write("/data/early");
    write("/new/early");
    assert_eq!(["/data/seed", "/data/early", "/new/early"].map(|path| has("b", path)), [true; 3]);
    w.ok(&["snapshot", "create", "sharing", "sharing"]);
    write("/data/late");
    w.ok(&["fault", "sharing", "a", "--power-cut"]);
    assert!(has("b", "/data/late") && !directory.path().join("new").exists());
    w.ok(&["down", "sharing", "--volumes"]);
    w.ok(&["create", "sharing", "--from-snapshot", "sharing"]);
    assert_eq!(["/data/early", "/data/late"].map(|path| has("b", path)), [true, false]);
    w.ok(&["down", "sharing", "--volumes"]);
    w.ok(&["snapshot", "rm", "sharing"]);
}

#[stead_test(host, programs("gcc"))]
fn the_files_of_an_image_keep_their_times() {
    let (w, compose, directory) = project();
    let save = r#"cd "$1" && tar --mtime=@1234567890 -cf layer.tar app
        printf '{"architecture":"%s","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
          "$2" "$(sha256sum <layer.tar | cut -c 1-64)" >config.json
        echo '[{"Config":"config.json","RepoTags":["old:1"],"Layers":["layer.tar"]}]' >manifest.json
        tar -cf old.tar manifest.json config.json layer.tar"#;
    run(
        "sh",
        &["-ec", save, "sh", directory.path().to_str().unwrap(), stead_core::Architecture::HOST.name()],
    );
    fs::write(&compose, "name: times\nservices: {a: {image: ./old.tar, command: /app idle}}").unwrap();
    let up = stead(&w, &["up", &compose]);
    assert_eq!(up.code, 0, "{}", up.stderr);
    assert_eq!(w.exec("times", "a", &["/app", "time", "/app"]), "1234567890");
    w.down("times");
}

#[stead_test(host, programs("gcc"))]
fn a_service_that_docker_would_leave_down_fails_the_test() {
    let (w, compose, _directory) = project();
    fs::write(&compose, COMPOSE.replace("restart: always", "")).unwrap();
    let text = format!(
        "cluster: {compose}\nfaults: [{{at: 0s, for: 1s, node: db-main, service: app, kill: true}}]\nchecks: {{recovers_within: 20s}}"
    );
    let found = report(stead(&w, &["test", &w.file("test", &text), "--json"]), 1);
    assert_eq!(failed_checks(&found), ["restart_policy"], "{found:#}");
    assert!(found["not_checked"].to_string().contains("whether data survives"), "{found:#}");
}

#[stead_test(engine, programs("mmdebstrap"), long, soak)]
fn etcd_in_a_compose_file_needs_no_scenario() {
    let w = World::new(&[]);
    w.ok(&["image", "build", &format!("{EXAMPLES}/etcd/container.yaml")]);
    let (file, results) = (format!("{EXAMPLES}/etcd/compose.yaml"), w.state.join("results"));
    let test =
        ["test", &file, "--json", "--no-shrink", "--seeds", "2", "--output", results.to_str().unwrap()];
    let found = report(stead(&w, &test), 0);
    assert!(found["crash_points"].to_string().contains("/data/etcd/member/wal/"), "{found:#}");
    assert!(found["runs"][0]["faults"].as_array().unwrap().len() > 5, "{found:#}");
}
