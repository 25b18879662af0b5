//! Runs one probe program as the services of a compose file. `expected.txt` is what it sees under Docker.

use super::compose::command;
use crate::common::{World, decode_output, eventually};
use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};
use stead_testkit::{host::run, stead_test};
use tempfile::TempDir;

const SERVICES: [&str; 5] = ["plain", "limited", "hidden", "sidecar", "offline"];
const TOKEN: (&str, &str) = ("PROBE_TOKEN", "a token");
const IMAGE: &str = r#"
name: probe
kind: container
base: scratch
overlays: [{path: root.tar}]
container: {names: ["localhost/probe:1"], command: [/probe.sh]}
"#;
const MAKE_ROOT: &str = r#"cd "$1" && mkdir -p root && cd root && mkdir bin data etc run www && mkdir -m 1777 tmp && ln -s run/lock lock
cp "$(command -v busybox)" bin/ && for name in $(busybox --list); do [ -e "bin/$name" ] || ln -s busybox "bin/$name"; done
echo root:x:0:0::/root:/bin/sh >etc/passwd; echo root:x:0: >etc/group; echo hello >www/index.html
cp -p ../probe.sh . && tar -cf ../root.tar ."#;
const UNDER_DOCKER: &str = r#"docker import --change 'CMD ["/probe.sh"]' root.tar localhost/probe:1 >&2
docker-compose up --detach
for service; do
  docker-compose exec -T "$service" sh -c 'until cat /dev/shm/report 2>/dev/null; do sleep 1; done' | sed "s/^/$service: /"
done
docker-compose down --volumes"#;

fn project() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::write(path("compose.yaml"), include_str!("compose.yaml")).unwrap();
    fs::write(path("probe.sh"), include_str!("probe.sh")).unwrap();
    fs::set_permissions(path("probe.sh"), fs::Permissions::from_mode(0o755)).unwrap();
    run("sh", &["-ec", MAKE_ROOT, "sh", directory.path().to_str().unwrap()]);
    directory
}

#[track_caller]
fn assert_as_expected(seen: &str) {
    let lines = |text: &str| Vec::from_iter(text.lines().map(|line| line.trim_end().to_owned()));
    let (seen, expected) = (lines(seen), lines(include_str!("expected.txt")));
    let differences = Vec::from_iter(seen.iter().zip(&expected).filter(|(seen, expected)| seen != expected));
    assert!(differences.is_empty() && seen.len() == expected.len(), "seen and expected: {differences:#?}");
}

#[stead_test(host, programs("busybox"))]
fn a_service_sees_what_it_sees_under_docker() {
    let (w, directory) = (World::new(&[]), project());
    let path = |name: &str| directory.path().join(name).display().to_string();
    fs::write(path("image.yaml"), IMAGE).unwrap();
    w.ok(&["image", "build", &path("image.yaml")]);
    for options in [&[][..], &["--for-test"]] {
        let mut up = command(&w, &[&["up", &path("compose.yaml")], options].concat());
        let up = decode_output(up.envs([TOKEN]).output().unwrap());
        assert_eq!(up.code, 0, "{up:?}");
        let mut seen = String::new();
        for service in SERVICES {
            let report = || w.stead(&["exec", "likeness", service, "--", "cat", "/dev/shm/report"]);
            eventually("the probe has reported", || report().code == 0);
            seen.extend(report().stdout.lines().map(|line| format!("{service}: {line}\n")));
        }
        w.ok(&["down", "likeness", "--volumes"]);
        assert_as_expected(&seen);
    }
}

#[stead_test(host, long, programs("busybox", "iptables"), inputs("docker", "docker-compose"))]
fn the_expected_view_of_a_service_is_that_under_docker() {
    let (directory, engine) = (project(), tempfile::tempdir().unwrap());
    let mut docker = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tools/own-docker.sh"));
    docker.arg(engine.path()).args(["sh", "-ec", UNDER_DOCKER, "sh"]).args(SERVICES);
    let output = decode_output(docker.current_dir(&directory).envs([TOKEN]).output().unwrap());
    assert_eq!(output.code, 0, "{output:?}");
    assert_as_expected(&output.stdout);
}
