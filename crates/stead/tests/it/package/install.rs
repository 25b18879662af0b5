//! Installs Stead in a minimal Debian system, as a new user does, and starts real clusters there.

use super::stead;
use crate::suites;
use serde_json::Value;
use std::{fs, process::Command};
use stead_testkit::{
    inputs,
    needs::is_long_run,
    parts::Parts,
    released::checkout,
    root::{IMAGE_REGISTRY, Network, Packages, Root, succeed},
    skip::require_images,
    stead_test,
};

const INSTALL: &str = "apt install --yes ./stead.deb";
const INSTALL_DEPENDENCIES: &str =
    r#"apt-get satisfy --yes --no-install-recommends "$(dpkg-deb --field stead.deb Depends)""#;
/// Lists the services, sockets and timers that systemd or SysV init would start at boot.
const ENABLED: &str =
    "find /etc/systemd/system /etc/rc?.d -type l ! -name 'K*' -printf '%f\\n' 2>/dev/null | sort -u";

/// Returns a cluster name that is unique on the host, whose cgroups the system shares.
fn unique(name: &str) -> String {
    format!("{name}-{}", std::process::id())
}

#[track_caller]
fn json(root: &Root, script: &str) -> Value {
    serde_json::from_str(&root.sh(script)).unwrap()
}

#[track_caller]
fn create(root: &Root, arguments: &str) {
    succeed(root.command(&format!("stead create {arguments}")).env("STEAD_IMAGE_REGISTRY", IMAGE_REGISTRY));
}

/// Asks Incus itself whether it has three online members and a running container `web`.
#[track_caller]
fn assert_incus_runs(root: &Root, cluster: &str) {
    let incus = format!("stead exec -T {cluster} node1 -- incus");
    let members = json(root, &format!("{incus} cluster list --format json"));
    let states: Vec<&Value> = members.as_array().unwrap().iter().map(|member| &member["status"]).collect();
    assert_eq!(states, ["Online"; 3]);
    assert_eq!(root.sh(&format!("{incus} exec web -- cat /proc/1/comm")), "systemd\n");
}

/// Copies files or directories of the checkout to the same relative paths under `to`.
fn copy_from_checkout(root: &Root, paths: &[&str], to: &str) {
    fs::create_dir_all(root.path(to)).unwrap();
    succeed(
        Command::new("cp").args(["-r", "--parents"]).args(paths).arg(root.path(to)).current_dir(checkout()),
    );
}

#[stead_test(engine, programs("mmdebstrap", "docker-registry", "go"), uses(Kubernetes), extended)]
fn debian_package_gives_clusters() {
    let mut images = vec!["incus-node", "debian-12"];
    if is_long_run() {
        images.push("kubernetes-node");
    }
    let store = require_images(&images);
    let packages = Packages::pack(stead(), &["deb"]);
    let mut root = Root::start("bookworm", &packages.file(".deb"), Network::Isolated);
    root.start_registry(stead(), &store, &images);
    let (dev, k8s) = (unique("dev"), unique("k8s"));
    let enabled = root.sh(ENABLED);
    root.sh(INSTALL);

    let mut parts = Parts::new();
    parts.run("installing_enables_no_service", || {
        // Hosts that boot already have these two: libdbus, which dnsmasq-base needs, recommends the bus, and kmod has
        // an init script that loads /etc/modules.
        assert_eq!(root.sh(ENABLED).replace("S01dbus\n", "").replace("S01kmod\n", ""), enabled);
        root.sh(
            "test ! -e /var/lib/stead; for tool in cargo go gcc git; do ! command -v $tool || exit 1; done",
        );
        assert_eq!(root.sh("stead --version"), format!("stead {}\n", stead::version::TEXT));
    });
    parts.run("one_command_gives_incus_and_a_container", || {
        create(&root, &format!("{dev} --launch web"));
        assert_incus_runs(&root, &dev);
    });
    parts.run("upgrade_and_removal_leave_the_cluster_running", || {
        let boot = format!("stead exec -T {dev} node1 -- cut -d ' ' -f 22 /proc/1/stat");
        let started = root.sh(&boot);
        root.sh("dpkg --install stead.deb; dpkg --purge stead; test ! -e /usr/bin/stead; dpkg --install stead.deb");
        assert_eq!(root.sh(&boot), started, "node1 was restarted");
        // The node's supervisor is still the process of the deleted executable.
        root.sh(&format!("stead node reboot {dev} node3"));
        assert_incus_runs(&root, &dev);
    });
    if is_long_run() {
        parts.run("one_more_command_gives_kubernetes", || {
            create(&root, &format!("{k8s} --engine kubernetes"));
            let kubectl =
                format!("stead exec -T {k8s} node1 -- kubectl --kubeconfig=/etc/kubernetes/admin.conf");
            let nodes = json(&root, &format!("{kubectl} get nodes -o json"));
            let is_ready = |node: &Value| {
                let conditions = node["status"]["conditions"].as_array().unwrap();
                conditions
                    .iter()
                    .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
            };
            assert_eq!(
                nodes["items"].as_array().unwrap().iter().map(is_ready).collect::<Vec<_>>(),
                [true; 3]
            );
        });
    }
    parts.run("github_action", || {
        root.sh(&format!("stead down {dev} --if-exists; stead down {k8s} --if-exists"));
        root.sh("dpkg --purge stead; rm -rf /var/lib/stead");
        root.sh("apt-get install --yes --no-install-recommends nodejs sudo; useradd --create-home runner");
        fs::write(root.path("/etc/sudoers.d/runner"), "runner ALL=(ALL) NOPASSWD: ALL\n").unwrap();
        copy_from_checkout(&root, &["action.yml", "Cargo.toml", "packaging/action"], "/opt/action");
        let name = unique("action");
        root.sh(&format!(
            "ln stead.deb /opt/stead.deb; chmod -R a+rX /opt; cd /home/runner; \
             runuser -u runner -- node /opt/action/packaging/action/test.mjs /opt/stead.deb {IMAGE_REGISTRY} {name}"
        ));
    });
    parts.run("suites_of_a_user_who_may_run_only_stead_through_sudo", || check_suites_with_sudo(&root));
    parts.end();
}

fn check_suites_with_sudo(root: &Root) {
    root.sh("dpkg --install stead.deb; apt-get install --yes --no-install-recommends python3-pytest sudo");
    root.sh(&format!("mkdir -p /etc/stead; echo 'image_registry: {IMAGE_REGISTRY}' >/etc/stead/config.yaml"));
    root.sh("useradd --create-home dev; echo 'dev ALL=(root) NOPASSWD: /usr/bin/stead' >/etc/sudoers.d/dev");
    copy_from_checkout(root, &["integrations/pytest"], "/home/dev");
    let cluster = suites::CLUSTER.replace("image: base", "image: incus-node").replace("256MiB", "2GiB");
    fs::write(root.path("/home/dev/cluster.yaml"), cluster).unwrap();
    suites::compile_go_tests(&root.path("/home/dev"), ".");
    root.sh("chown -R dev: /home/dev");
    // Each suite has a test that fails, and one that reads the client's files.
    let python =
        "PYTHONPATH=integrations/pytest pytest-3 -p pytest_stead --rootdir . integrations/pytest/tests";
    for (suite, passed) in
        [(python, "1 failed, 4 passed"), ("./suite.test -test.v", "--- PASS: TestClientFiles")]
    {
        let as_user = |script: &str| root.sh(&format!("cd /home/dev; runuser -u dev -- sh -c '{script}'"));
        let output = as_user(&format!("export STEAD_SUDO=true HAS_ENGINE=true; {suite} 2>&1; true"));
        assert!(output.contains(passed) && output.matches("--- FAIL").count() <= 1, "{output}");
        assert!(as_user("tar -tf stead.results/*.tar.gz && rm -r stead.results").contains("greeter.log"));
        assert_eq!(root.sh("stead ls --json; find /tmp -name 'stead-client-*'"), "[]\n");
    }
}

#[stead_test(engine, programs("mmdebstrap"), long)]
fn debian_package_can_build_its_images() {
    let packages = Packages::pack(stead(), &["deb"]);
    let mut parts = Parts::new();
    for suite in ["bookworm", "trixie"] {
        parts.run(suite, || {
            let root = Root::start(suite, &packages.file(".deb"), Network::Host);
            let cluster = unique(suite);
            root.sh(&format!("{INSTALL} --no-install-recommends"));
            root.sh(&format!("stead create {cluster} --no-internet --launch web"));
            assert_incus_runs(&root, &cluster);
        });
    }
    parts.end();
}

#[stead_test(engine, programs("mmdebstrap", "docker-registry"), long)]
fn tarball_gives_a_cluster() {
    let images = ["incus-node", "debian-12"];
    let store = require_images(&images);
    let packages = Packages::pack(stead(), &["deb", "tar"]);
    let mut root = Root::start("bookworm", &packages.file(".deb"), Network::Isolated);
    root.start_registry(stead(), &store, &images);
    root.sh(INSTALL_DEPENDENCIES);
    fs::copy(packages.file(".tar.gz"), root.path("/root/stead.tar.gz")).unwrap();
    root.sh("tar -xf stead.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir");
    let cluster = unique("tarball");
    create(&root, &format!("{cluster} --launch web"));
    assert_incus_runs(&root, &cluster);
}

/// Tests what `cargo install --git` makes of the last commit. The images are built, so that the nodes run the installed
/// stead-node.
#[stead_test(engine, programs("mmdebstrap"), long, inputs("cargo-install"))]
fn cargo_install_gives_a_cluster() {
    let root = Root::start("bookworm", &Packages::pack(stead(), &["deb"]).file(".deb"), Network::Host);
    root.sh(INSTALL_DEPENDENCIES);
    let installed = inputs::path("cargo-install");
    succeed(Command::new("cp").arg("-r").arg(installed.join("bin")).arg(root.path("/usr/local")));

    let commit = fs::read_to_string(installed.join("commit")).unwrap();
    assert!(root.sh("stead --version").contains(&commit[..12]));
    for program in ["stead", "stead-node"] {
        let headers =
            succeed(Command::new("readelf").arg("-l").arg(root.path("/usr/local/bin").join(program)));
        assert!(!headers.contains("INTERP"), "{program} is not static");
    }
    let cluster = unique("cargo");
    root.sh(&format!("stead create {cluster} --no-internet --launch web"));
    assert_incus_runs(&root, &cluster);
}

#[stead_test(host, programs("mmdebstrap"), long)]
fn set_up_enables_no_service_and_upgrades_nothing() {
    let packages = Packages::pack(stead(), &["deb"]);
    let root = Root::start("bookworm", &packages.file(".deb"), Network::Host);
    copy_from_checkout(&root, &["tools/deps.sh", "tools/debian-packages.txt"], "/root");
    let versions = || root.sh("dpkg-query --show");
    let (enabled, before) = (root.sh(ENABLED), versions());

    root.sh("tools/deps.sh --no-upgrade run demo; incus --version");
    let after = versions();
    assert_eq!(before.lines().find(|line| !after.lines().any(|same| same == *line)), None);
    assert!(!after.contains("docker-registry") && !after.contains("chromium"), "{after}");

    // These packages enable a service, a socket and timers when they are installed in the usual way.
    root.sh("printf '[services]\\ndocker-registry\\npodman\\n' >>tools/debian-packages.txt; tools/deps.sh services");
    root.sh("test -e /lib/systemd/system/docker-registry.service");
    assert_eq!(root.sh(ENABLED), enabled);
}

#[stead_test(host, programs("mmdebstrap"), long)]
fn opennebula_package_lets_oneadmin_run_only_the_driver() {
    let (main, node) = (Packages::pack(stead(), &["deb"]), Packages::pack(stead(), &["opennebula"]));
    let root = Root::start("trixie", &main.file(".deb"), Network::Host);
    fs::copy(node.file(".deb"), root.path("/root/node.deb")).unwrap();
    // The system shares the host's network, so no package may start a service.
    root.sh("printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d");
    root.sh("apt-get update; apt-get install --yes --no-install-recommends ./stead.deb ./node.deb; useradd oneadmin");
    let may_run = |arguments: &str| {
        let script = format!("runuser -u oneadmin -- sudo -n -l /usr/bin/stead {arguments}");
        root.command(&script).output().unwrap().status.success()
    };
    assert!(may_run("one run --help") && !may_run("ls"));
    // The check fails as a whole, because the engine is not running.
    let report = root.sh("stead one check --driver incus || true");
    println!("{report}");
    assert!(report.contains("oneadmin is allowed to run the driver as root"));
    root.sh("apt-get purge --yes stead-opennebula-node");
    assert!(!may_run("one run --help"));
}
