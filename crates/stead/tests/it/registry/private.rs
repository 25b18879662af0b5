//! Tests what an ordinary user can read in root's image store, and in the files that root writes from it.

use super::Fixture;
use crate::common::{World, decode_output};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    process::Command,
};
use stead_testkit::{binaries, host::run, parts::Parts, stead_test};

const NOBODY: u32 = 65_534;
const SECRET: &str = "made-up-secret";

fn as_nobody(fixture: &Fixture, program: &str) -> Command {
    let mut command = Command::new(program);
    command.uid(NOBODY).gid(NOBODY).current_dir(fixture.path("")).env_clear();
    command.env("PATH", "/usr/bin:/bin").env("HOME", fixture.path("nobody"));
    command.env("STEAD_STATE_DIR", fixture.path("state"));
    command
}

/// Returns those of the files below `path` that the user can read, even in directories that the user cannot list.
fn readable(fixture: &Fixture, path: &str) -> BTreeSet<String> {
    let all = run("find", &[fixture.path(path).to_str().unwrap(), "-type", "f", "-size", "+0"]);
    let script = r#"for file; do [ ! -r "$file" ] || echo "$file"; done"#;
    let output = as_nobody(fixture, "sh").args(["-ec", script, "sh"]).args(all.lines()).output().unwrap();
    assert!(output.status.success());
    decode_output(output).stdout.lines().map(str::to_owned).collect()
}

/// Runs a copy of `stead` that the user can reach.
fn stead_as_nobody(fixture: &Fixture, args: &[&str]) -> crate::common::CommandOutput {
    decode_output(as_nobody(fixture, fixture.path("stead").to_str().unwrap()).args(args).output().unwrap())
}

fn visible_images(fixture: &Fixture) -> Vec<String> {
    let listed = stead_as_nobody(fixture, &["image", "ls", "--json"]);
    assert!(listed.code == 0 && listed.stderr.is_empty(), "{listed:?}");
    let images: Vec<Value> = serde_json::from_str(&listed.stdout).unwrap();
    images.iter().map(|image| image["name"].as_str().unwrap().to_owned()).collect()
}

#[stead_test(host, programs("mksquashfs"))]
fn other_users_can_read_only_roots_built_in_images() {
    let fixture = Fixture::empty();
    let open =
        |name: &str, mode| fs::set_permissions(fixture.path(name), fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir(fixture.path("nobody")).unwrap();
    std::os::unix::fs::chown(fixture.path("nobody"), Some(NOBODY), Some(NOBODY)).unwrap();
    fs::copy(binaries::stead(), fixture.path("stead")).unwrap();
    open("", 0o755);
    World::new(&["base"]).ok(&["image", "save", "base", "-o", fixture.path("base.tar").to_str().unwrap()]);
    fixture.ok(&["image", "import", "base.tar"]);
    assert_eq!(visible_images(&fixture), ["base"]);
    let built_in = readable(&fixture, "state");

    fixture.write("project/overlay/etc/keyring", SECRET);
    fixture.write("project/empty.tar", [0; 1024]);
    let secrets = "files: [{path: /env, source: overlay/etc/keyring}]\noverlays: [overlay]\n";
    // The second recipe has the name of a built-in one.
    fixture.write("project/box.yaml", format!("name: box\nkind: container\nbase: scratch\n{secrets}"));
    fixture.write(
        "project/own.yaml",
        format!("name: debian-12\nkind: instance\nbase: {{tar: empty.tar}}\n{secrets}"),
    );
    open("project", 0o700);
    fixture.ok(&["image", "build", "project/box.yaml"]);
    fixture.ok(&["image", "build", "project/own.yaml"]);

    let assert_private = || {
        assert_eq!(readable(&fixture, "state"), built_in);
        assert_eq!(visible_images(&fixture), ["base"]);
        let copy = fixture.path("nobody/base.tar");
        let saved = stead_as_nobody(&fixture, &["image", "save", "base", "-o", copy.to_str().unwrap()]);
        assert_eq!(saved.code, 0, "{saved:?}");
        fs::remove_file(copy).unwrap();
    };
    let mut parts = Parts::new();
    parts.run("new store", assert_private);
    parts.run("store of an earlier release", || {
        fs::remove_file(fixture.path("state/images/private")).unwrap();
        run("chmod", &["-R", "go+rX", fixture.path("state").to_str().unwrap()]);
        assert_eq!(visible_images(&fixture), ["base", "box", "debian-12"]);
        fixture.ok(&["image", "ls"]);
        assert_private();
    });
    parts.run("archives", || {
        fs::create_dir(fixture.path("out")).unwrap();
        open("out", 0o755);
        fixture.ok(&["image", "save", "debian-12", "-o", "out/own.tar"]);
        fixture.ok(&["image", "export", "box", "-o", "out/box.tar"]);
        fixture.ok(&["image", "export", "box", "-o", "out/box/"]);
        assert_eq!(readable(&fixture, "out"), BTreeSet::new());
        assert_eq!(readable(&fixture, "base.tar").len(), 1);
        fixture.ok(&["image", "rm", "debian-12"]);
        fixture.ok(&["image", "gc"]);
        fixture.ok(&["image", "import", "out/own.tar"]);
        assert_private();
    });
    parts.end();
}
