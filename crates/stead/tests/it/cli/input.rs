//! Tests of input handling: size limits, encodings, escaping of untrusted text, and options that have no effect.

use super::{CommandOutput, Sandbox};
use serde_json::Value;
use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    process::{Command, Output, Stdio},
};
use stead_testkit::binaries;

const CLUSTER: &str = "name: a\nimage: base\nnodes: 2\nengine: incus\n";
const CONTAINER: &str = "name: a\nkind: container\nbase: scratch\n";

/// Commands that take a configuration file as their next argument.
const READERS: [&[&str]; 11] = [
    &["init", "-", "--from-kind"],
    &["up", "--dry-run"],
    &["test", "--dry-run"],
    &["net", "graph"],
    &["cluster", "serve"],
    &["image", "build", "--dry-run"],
    &["image", "import-linuxkit", "--name", "a"],
    &["machine", "run", "--dry-run", "--spec"],
    &["machine", "import-config"],
    &["pod", "run", "--dry-run"],
    &["fleet", "plan", "--snapshot", "unread.json", "--policy"],
];

#[track_caller]
fn assert_bad_input(result: &CommandOutput, cause: &str) {
    assert!(
        result.code == 2 && result.stderr.contains(cause),
        "expected {cause:?}: {} {}",
        result.code,
        result.stderr
    );
}

/// Runs the binary as a separate process, for tests that need a real environment and stdin.
fn process(sandbox: &Sandbox, args: &[&str], stdin: &[u8]) -> Output {
    let mut command = Command::new(binaries::stead());
    command.args(args).current_dir(sandbox.path("cwd"));
    command.env("HOME", sandbox.path("home")).env("STEAD_STATE_DIR", sandbox.path("state"));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn every_reader_has_a_limit() {
    let sandbox = Sandbox::new();
    fs::File::create(sandbox.path("cwd/disk.img")).unwrap().set_len(10 << 30).unwrap();
    for file in ["disk.img", "/dev/zero"] {
        for reader in READERS {
            assert_bad_input(&sandbox.run(&[reader, &[file]].concat()), "limit of 4 MiB");
        }
        assert_bad_input(&sandbox.run(&["up", "--from", file]), "is not a saved cluster");
    }
    assert_bad_input(&sandbox.run(&["fleet", "plan", "--snapshot", "disk.img"]), "limit of");
    assert_bad_input(&sandbox.run(&["image", "kernel", "check", "disk.img"]), "limit of 2048 MiB");
    sandbox.file("r.yaml", "name: a\nkind: container\nbase: {tar: /dev/zero}\n");
    assert_bad_input(&sandbox.run(&["image", "build", "r.yaml"]), "not a regular file");
}

#[test]
fn deep_nesting_alias_bombs_and_long_values_get_short_errors() {
    let sandbox = Sandbox::new();
    let aliases: String =
        (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9))).collect();
    for text in [
        format!("name: {}", "[".repeat(100_000)),
        format!("a0: &a0 [x]\n{aliases}"),
        format!("name: {}\n", "x".repeat(100_000)),
        format!("{{\"{}\": 1}}", "x y".repeat(30_000)),
    ] {
        sandbox.file("f.yaml", text);
        for reader in READERS {
            let result = sandbox.run(&[reader, &["f.yaml"]].concat());
            assert!(result.stderr.len() < 4000, "{reader:?}: {} bytes", result.stderr.len());
            // The importers only warn about unknown keys.
            assert!(result.code == 2 || reader[1].starts_with("import"), "{reader:?}: {}", result.stderr);
        }
    }
    assert!(sandbox.run(&["cluster", "scale", "a", &"9".repeat(100_000)]).stderr.len() < 4000);
}

#[test]
fn a_recipe_cannot_include_itself() {
    let sandbox = Sandbox::new();
    sandbox.file("root.tar", "");
    sandbox.file("r.yaml", "name: a\nbase: {tar: root.tar}\nimages: [{recipe: r.yaml}]\n");
    assert_bad_input(&sandbox.run(&["image", "build", "r.yaml", "--dry-run"]), "kind: container");
}

#[test]
fn windows_encodings_are_accepted() {
    let sandbox = Sandbox::new();
    let graph = |bytes: Vec<u8>| {
        sandbox.file("c.yaml", bytes);
        let result = sandbox.run(&["net", "graph", "c.yaml", "--json"]);
        assert_eq!(result.code, 0, "{}", result.stderr);
        result.stdout
    };
    let windows = format!("\u{feff}{CLUSTER}---\n").replace('\n', "\r\n").replace("incus", "Incus");
    let expected = graph(CLUSTER.into());
    assert_eq!(graph(windows.encode_utf16().flat_map(u16::to_le_bytes).collect()), expected);
    assert_eq!(graph(windows.into()), expected);
}

#[test]
fn recipe_on_stdin_expands_tilde() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.path("home")).unwrap();
    let recipe = format!("{CONTAINER}files: [{{path: /key, source: ~/key, optional: true}}]\n");
    let plan = || {
        let output = process(&sandbox, &["image", "build", "-", "--dry-run", "--json"], recipe.as_bytes());
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let without = plan();
    assert!(without["warnings"][0].as_str().unwrap().starts_with("skipping /key"), "{without}");
    fs::write(sandbox.path("home/key"), "key").unwrap();
    let with = plan();
    assert!(with["warnings"].is_null() && with["recipe"] != without["recipe"], "{with}");
}

#[test]
fn a_tilde_is_the_home_directory() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.path("home")).unwrap();
    fs::write(sandbox.path("home/c.yaml"), format!("{CLUSTER}overlays: [~/missing]\n")).unwrap();
    fs::write(sandbox.path("home/m.yaml"), "kernel: ~/missing\n").unwrap();
    assert_bad_input(&sandbox.run(&["machine", "run", "--dry-run", "--spec=~/m.yaml"]), "/home/missing");
    assert_eq!(sandbox.run(&["net", "graph", "~/c.yaml"]).code, 0);
}

#[test]
fn a_script_that_cannot_run_is_explained() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.path("cwd/overlay")).unwrap();
    sandbox.file("r.yaml", format!("{CONTAINER}overlays: [overlay]\n"));
    for (script, cause) in [
        ("#!/bin/sh\r\ntar -c .\r\n", "CRLF"),
        ("\u{feff}#!/bin/sh\ntar -c .\n", "byte order mark"),
        ("#!/no/such/shell\n", "interpreter /no/such/shell"),
    ] {
        sandbox.file("overlay/tar", script);
        fs::set_permissions(sandbox.path("cwd/overlay/tar"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_bad_input(&sandbox.run(&["image", "build", "r.yaml"]), cause);
    }
    sandbox.file("setup.sh", "#!/bin/sh\r\ntrue\r\n");
    assert_bad_input(
        &sandbox.run(&["fleet", "provision", "a", "--remote", "r", "--bootstrap", "setup.sh"]),
        "CRLF",
    );
}

#[test]
fn names_do_not_forge_lines_or_control_the_terminal() {
    let sandbox = Sandbox::new();
    let name = "a\nFORGED\x1b[2J";
    for args in
        [&["net", "graph", &format!("{name}.yaml")][..], &["--state-dir", name, "up", "--all", "--unit"]]
    {
        let result = sandbox.run(args);
        let text = result.stdout + &result.stderr;
        assert!(text.contains("FORGED") && !text.contains("\nFORGED") && !text.contains('\x1b'), "{text}");
    }
    for key in ["mirror: --setup-hook=id", "mirror: \"http://a\\ndeb http://b\"", "snapshot: \"a b\""] {
        sandbox.file("r.yaml", format!("name: a\nbase: {{debian: {{suite: trixie, {key}}}}}\n"));
        assert_bad_input(&sandbox.run(&["image", "build", "r.yaml", "--dry-run"]), "base.debian.");
    }
}

#[test]
fn the_unit_is_printed() {
    let unit = Sandbox::new().line("up --unit --all");
    assert!(unit.code == 0 && unit.stdout.contains("[Service]"), "{unit:?}");
}

/// Most of these command lines fail later here, because there is no image and no remote.
#[test]
fn options_without_effect_cause_a_warning() {
    let sandbox = Sandbox::new();
    sandbox.file("r.yaml", CONTAINER);
    sandbox.file("m.json", "{}");
    sandbox.file("m.yaml", "image: nosuch\n");
    let machine = "machine run --spec m.yaml --dry-run";
    let provision = "fleet provision a --remote nosuch";
    for (command, options, warning) in [
        ("image build r.yaml --dry-run", "--unified", "--unified"),
        (machine, "--backend namespace --cmdline a=1", "--cmdline"),
        (machine, "--backend namespace --nic none --metadata m.json", "--metadata"),
        (machine, "--keep-size 1GiB", "--keep-size"),
        (machine, "--rng 1KiB/s+1MiB", "--rng"),
        (machine, "--nic user/allow-mmds", "--nic"),
        (machine, "--nic tap0/allow-mmds --metadata m.json", "--nic"),
        (provision, "--profile web", "--profile"),
        (provision, "-c limits.cpu=1", "--config"),
        (provision, "-d root,size=1GiB", "--device"),
        (provision, "--vm", "--vm"),
        (provision, "--architecture aarch64", "--architecture"),
        (provision, "--cluster-group web", "--cluster-group"),
        (provision, "--group web", "--group"),
        ("fleet channel set web debian --remote nosuch", "--vm", "--vm"),
    ] {
        let line = format!("{command} {options}");
        let result = sandbox.run(&line.split(' ').collect::<Vec<_>>());
        assert!(
            result.stderr.contains(&format!("warning: {warning} has no effect")),
            "{line}: {}",
            result.stderr
        );
        let error = result.stderr.lines().find(|line| line.starts_with("error:"));
        assert!(
            error.map_or(result.code == 0, |error| error.contains("nosuch")),
            "{line}: {}",
            result.stderr
        );
    }
    sandbox.file("r.yaml", format!("{CONTAINER}files: [{{path: /a, symlink: b, mode: '0600'}}]\n"));
    let result = sandbox.run(&["image", "build", "r.yaml", "--dry-run"]);
    assert!(result.code == 0 && result.stderr.contains("files[0].mode has no effect"), "{}", result.stderr);
}

/// Release 074dd69 accepted these settings.
#[test]
fn kubernetes_settings_of_earlier_releases_are_accepted() {
    let sandbox = Sandbox::new();
    for (section, warning) in [
        ("components: {etcd: {arguments: {wal-dir: /var/lib/kubernetes/wal}}}", "cannot restore a backup"),
        ("components: {etcd: {arguments: {force-new-cluster: false}}}", ""),
        ("components: {proxy: {configuration: {healthzBindAddress: '[::]:10256'}}}", ""),
        ("components: {proxy: {configuration: {healthzBindAddress: '0.0.0.0:9'}}}", "127.0.0.1:10256"),
        ("components: {scheduler: {arguments: {master: 'https://127.0.0.1:6443'}}}", ""),
        ("components: {kubelet: {configuration: {cgroupDriver: systemd}}}", "cgroupDriver has no effect"),
        ("labels: {kubernetes.io/os: linux}", "kubernetes.io/os has no effect"),
        ("nodes: {node1: {labels: {kubernetes.io/arch: arm64}}}", "kubernetes.io/arch has no effect"),
    ] {
        sandbox.file("c.yaml", format!("name: a\nimage: a\nnodes: 1\nkubernetes: {{{section}}}\n"));
        let CommandOutput { code, stderr, .. } = sandbox.run(&["net", "graph", "c.yaml"]);
        assert_eq!((code, stderr.is_empty()), (0, warning.is_empty()), "{section}: {stderr}");
        assert!(stderr.contains(warning), "{section}: {stderr}");
    }
}

#[test]
fn an_archive_without_a_usable_image_is_refused() {
    let sandbox = Sandbox::new();
    sandbox.file("c.json", r#"{"os": "linux", "architecture": "s390x"}"#);
    for (tags, cause) in [("null", "has no name"), (r#"["app:1"]"#, "is built for linux/s390x")] {
        sandbox.file("manifest.json", format!(r#"[{{"Config": "c.json", "RepoTags": {tags}}}]"#));
        let mut tar = Command::new("tar");
        tar.args(["-cf", "app.tar", "c.json", "manifest.json"]).current_dir(sandbox.path("cwd"));
        assert!(tar.status().unwrap().success());
        assert_bad_input(&sandbox.run(&["image", "load", "demo", "app.tar"]), cause);
    }
}

#[test]
fn the_recipe_schema_has_the_system_keys_and_no_others() {
    let schema: Value = serde_json::from_str(&super::stead(&["tool", "schema", "recipe"]).stdout).unwrap();
    for key in ["hostname", "sysctl", "onboot", "services", "disks", "engine"] {
        assert!(schema["properties"][key].is_object(), "{key}");
    }
    assert_eq!(schema["additionalProperties"], false);
}

#[test]
fn a_node_named_any_gets_its_own_published_port() {
    let targets = |nodes: &str| {
        let yaml = format!("name: a\nimage: base\nnodes: {nodes}\npublish: ['127.0.0.1:80:any:80']\n");
        let spec = stead_cluster_file::ClusterSpec::from_yaml("c.yaml", &yaml).unwrap();
        stead_cluster_file::ResolvedNode::targets_of(&spec.publish[0], &spec.resolve())
            .iter()
            .map(|node| node.name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(targets("[{name: a}, {name: b}]"), ["a", "b"]);
    assert_eq!(targets("[{name: a}, {name: any}]"), ["any"]);
}
