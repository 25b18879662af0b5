//! Tests of input handling: size limits, encodings, escaping of untrusted text, and options that have no effect.

use super::{Place, Said};
use serde_json::Value;
use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    process::{Command, Output, Stdio},
};

const CLUSTER: &str = "name: a\nimage: base\nnodes: 2\nengine: incus\n";
const CONTAINER: &str = "name: a\nkind: container\nbase: scratch\n";

/// Commands that take a configuration file as their next argument.
const READERS: [&[&str]; 9] = [
    &["up", "--dry-run"],
    &["graph"],
    &["serve"],
    &["image", "build", "--dry-run"],
    &["image", "import-linuxkit", "--name", "a"],
    &["machine", "run", "--dry-run", "--spec"],
    &["machine", "import-config"],
    &["pod", "run", "--dry-run"],
    &["fleet", "plan", "--snapshot", "unread.json", "--policy"],
];

#[track_caller]
fn assert_bad_input(said: &Said, cause: &str) {
    assert!(
        said.code == 2 && said.stderr.contains(cause),
        "expected {cause:?}: {} {}",
        said.code,
        said.stderr
    );
}

/// Runs the binary as a separate process, for tests that need a real environment and stdin.
fn process(place: &Place, args: &[&str], stdin: &[u8]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stead"));
    command.args(args).current_dir(place.path("cwd"));
    command.env("HOME", place.path("home")).env("STEAD_STATE_DIR", place.path("state"));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn every_reader_has_a_limit() {
    let place = Place::new();
    fs::File::create(place.path("cwd/disk.img")).unwrap().set_len(10 << 30).unwrap();
    for file in ["disk.img", "/dev/zero"] {
        for reader in READERS {
            assert_bad_input(&place.run(&[reader, &[file]].concat()), "limit of 4 MiB");
        }
        assert_bad_input(&place.run(&["up", "--from", file]), "is not a saved cluster");
    }
    assert_bad_input(&place.run(&["fleet", "plan", "--snapshot", "disk.img"]), "limit of");
    assert_bad_input(&place.run(&["kernel", "check", "disk.img"]), "limit of 2048 MiB");
    place.file("r.yaml", "name: a\nkind: container\nbase: {tar: /dev/zero}\n");
    assert_bad_input(&place.run(&["image", "build", "r.yaml"]), "not a regular file");
}

#[test]
fn deep_nesting_alias_bombs_and_long_values_get_short_errors() {
    let place = Place::new();
    let aliases: String =
        (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9))).collect();
    for text in [
        format!("name: {}", "[".repeat(100_000)),
        format!("a0: &a0 [x]\n{aliases}"),
        format!("name: {}\n", "x".repeat(100_000)),
        format!("{{\"{}\": 1}}", "x y".repeat(30_000)),
    ] {
        place.file("f.yaml", text);
        for reader in READERS {
            let said = place.run(&[reader, &["f.yaml"]].concat());
            assert!(said.stderr.len() < 4000, "{reader:?}: {} bytes", said.stderr.len());
            // The importers only warn about unknown keys.
            assert!(said.code == 2 || reader[1].starts_with("import"), "{reader:?}: {}", said.stderr);
        }
    }
    assert!(place.run(&["scale", "a", &"9".repeat(100_000)]).stderr.len() < 4000);
}

#[test]
fn a_recipe_cannot_include_itself() {
    let place = Place::new();
    place.file("root.tar", "");
    place.file("r.yaml", "name: a\nbase: {tar: root.tar}\nimages: [{recipe: r.yaml}]\n");
    assert_bad_input(&place.run(&["image", "build", "r.yaml", "--dry-run"]), "kind: container");
}

#[test]
fn files_from_windows_mean_the_same() {
    let place = Place::new();
    let graph = |bytes: Vec<u8>| {
        place.file("c.yaml", bytes);
        let said = place.run(&["graph", "c.yaml", "--json"]);
        assert_eq!(said.code, 0, "{}", said.stderr);
        said.stdout
    };
    let windows = format!("\u{feff}{CLUSTER}---\n").replace('\n', "\r\n").replace("incus", "Incus");
    let expected = graph(CLUSTER.into());
    assert_eq!(graph(windows.encode_utf16().flat_map(u16::to_le_bytes).collect()), expected);
    assert_eq!(graph(windows.into()), expected);
}

#[test]
fn a_recipe_from_standard_input_finds_files_at_home() {
    let place = Place::new();
    fs::create_dir(place.path("home")).unwrap();
    let recipe = format!("{CONTAINER}files: [{{path: /key, source: ~/key, optional: true}}]\n");
    let plan = || {
        let output = process(&place, &["image", "build", "-", "--dry-run", "--json"], recipe.as_bytes());
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let without = plan();
    assert!(without["warnings"][0].as_str().unwrap().starts_with("/key is left out"), "{without}");
    fs::write(place.path("home/key"), "key").unwrap();
    let with = plan();
    assert!(with["warnings"].is_null() && with["recipe"] != without["recipe"], "{with}");
}

#[test]
fn a_tilde_is_the_home_directory() {
    let place = Place::new();
    fs::create_dir(place.path("home")).unwrap();
    fs::write(place.path("home/c.yaml"), format!("{CLUSTER}overlays: [~/missing]\n")).unwrap();
    fs::write(place.path("home/m.yaml"), "kernel: ~/missing\n").unwrap();
    assert_bad_input(&place.run(&["machine", "run", "--dry-run", "--spec=~/m.yaml"]), "/home/missing");
    assert_eq!(place.run(&["graph", "~/c.yaml"]).code, 0);
}

#[test]
fn a_script_that_cannot_run_is_explained() {
    let place = Place::new();
    fs::create_dir(place.path("cwd/overlay")).unwrap();
    place.file("r.yaml", format!("{CONTAINER}overlays: [overlay]\n"));
    for (script, cause) in [
        ("#!/bin/sh\r\ntar -c .\r\n", "CRLF"),
        ("\u{feff}#!/bin/sh\ntar -c .\n", "byte order mark"),
        ("#!/no/such/shell\n", "interpreter /no/such/shell"),
    ] {
        place.file("overlay/tar", script);
        fs::set_permissions(place.path("cwd/overlay/tar"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_bad_input(&place.run(&["image", "build", "r.yaml"]), cause);
    }
    place.file("setup.sh", "#!/bin/sh\r\ntrue\r\n");
    assert_bad_input(&place.run(&["provision", "a", "--remote", "r", "--bootstrap", "setup.sh"]), "CRLF");
}

#[test]
fn names_do_not_forge_lines_or_control_the_terminal() {
    let place = Place::new();
    let name = "a\nFORGED\x1b[2J";
    for args in [&["graph", &format!("{name}.yaml")][..], &["--state-dir", name, "up", "--all", "--unit"]] {
        let said = place.run(args);
        let text = said.stdout + &said.stderr;
        assert!(text.contains("FORGED") && !text.contains("\nFORGED") && !text.contains('\x1b'), "{text}");
    }
    for key in ["mirror: --setup-hook=id", "mirror: \"http://a\\ndeb http://b\"", "snapshot: \"a b\""] {
        place.file("r.yaml", format!("name: a\nbase: {{debian: {{suite: trixie, {key}}}}}\n"));
        assert_bad_input(&place.run(&["image", "build", "r.yaml", "--dry-run"]), "base.debian.");
    }
}

#[test]
fn options_without_effect_are_rejected() {
    let place = Place::new();
    place.file("r.yaml", CONTAINER);
    place.file("m.yaml", "image: base\n");
    for (line, cause) in [
        ("image build r.yaml --unified", "--unified"),
        ("machine run --spec m.yaml --backend namespace --cmdline a=1", "--cmdline has no effect"),
        ("machine run --spec m.yaml --keep-size 1GiB", "--keep-size has no effect"),
        ("machine run --spec m.yaml --rng 1KiB/s+1MiB", "--rng has no effect"),
        ("machine run --spec m.yaml --nic user/allow-mmds", "--nic has no effect"),
        ("fleet scriptlet --remote r --force", "--install"),
        ("fleet scriptlet --remote r --remove --policy p.yaml", "cannot be used with"),
        ("fleet frontend keepalived --remote r --address 10.0.0.1/24 --port 1", "only to haproxy"),
        ("fleet frontend HAProxy --remote r --address 10.0.0.1/24 --interface eth1", "only to keepalived"),
        ("provision a --remote r -c limits.cpu=1", "requires --create"),
        ("provision a --remote r --group web", "--ansible"),
    ] {
        assert_bad_input(&place.run(&line.split(' ').collect::<Vec<_>>()), cause);
    }
    place.file("r.yaml", format!("{CONTAINER}files: [{{path: /a, symlink: b, mode: '0600'}}]\n"));
    let said = place.run(&["image", "build", "r.yaml", "--dry-run"]);
    assert!(said.code == 0 && said.stderr.contains("files[0].mode has no effect"), "{}", said.stderr);
}

#[test]
fn the_recipe_schema_has_the_system_keys_and_no_others() {
    let schema: Value = serde_json::from_str(&super::stead(&["schema", "recipe"]).stdout).unwrap();
    for key in ["hostname", "sysctl", "onboot", "services", "disks", "engine"] {
        assert!(schema["properties"][key].is_object(), "{key}");
    }
    assert_eq!(schema["additionalProperties"], false);
}

#[test]
fn a_node_named_any_gets_its_own_published_port() {
    let targets = |nodes: &str| {
        let yaml = format!("name: a\nimage: base\nnodes: {nodes}\npublish: ['127.0.0.1:80:any:80']\n");
        let spec = stead_model::ClusterSpec::from_yaml("c.yaml", &yaml).unwrap();
        spec.publish[0].targets(&spec.resolve()).iter().map(|node| node.name.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(targets("[{name: a}, {name: b}]"), ["a", "b"]);
    assert_eq!(targets("[{name: a}, {name: any}]"), ["any"]);
}
