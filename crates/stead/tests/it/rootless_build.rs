//! Builds a Debian image as an ordinary user, from the real mirror.

use crate::common::{World, decode_output};
use serde_json::Value;
use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    process::Command,
};
use stead_testkit::{
    needs::is_long_run,
    skip::{Skip, skip},
    stead_test,
};

const NOBODY: u32 = 65_534;
/// A script that runs its arguments as `nobody`, with the file `$0` as the subordinate ID ranges.
const AS_NOBODY: &str = "mount --bind \"$0\" /etc/subuid && mount --bind \"$0\" /etc/subgid && umask 077 &&
    exec setpriv --reuid=65534 --regid=65534 --clear-groups \"$@\"";

/// The long run also configures the packages, which runs their scripts in the user namespace.
#[stead_test(host, programs("mmdebstrap", "newuidmap", "unshare", "setpriv"), extended)]
fn an_ordinary_user_builds_the_same_image_as_root() {
    let w = World::new(&[]);
    let dir = tempfile::tempdir().unwrap();
    let [home, tmp, ranges, program, recipe] =
        ["home", "tmp", "ranges", "stead", "r.yaml"].map(|name| dir.path().join(name));
    let set_mode = |path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    // The subordinate IDs cannot enter the home directory, which contains the store.
    for (path, mode) in [(home.as_path(), 0o700), (tmp.as_path(), 0o755)] {
        fs::create_dir(path).unwrap();
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
        set_mode(path, mode);
    }
    set_mode(dir.path(), 0o755);
    let stead = std::path::PathBuf::from(w.command(&[]).get_program());
    fs::copy(&stead, &program).unwrap();
    fs::copy(stead.with_file_name("stead-node"), program.with_file_name("stead-node")).unwrap();
    let base = format!("{{suite: trixie, packages: [busybox-static], essential: {}}}", is_long_run());
    fs::write(&recipe, format!("name: a\nkind: container\nbase: {{debian: {base}}}\n")).unwrap();
    let build = |command: &mut Command, state: &str| {
        command.args(["image", "build", "--json"]).arg(&recipe).current_dir("/");
        command.env("STEAD_STATE_DIR", home.join(state)).env("HOME", &home).env("TMPDIR", &tmp);
        decode_output(command.output().unwrap())
    };
    let as_nobody = |subordinate: &str| {
        fs::write(&ranges, subordinate).unwrap();
        build(
            Command::new("unshare").args(["--mount", "sh", "-c", AS_NOBODY]).args([&ranges, &program]),
            "own",
        )
    };

    let refused = as_nobody("");
    let fix = "usermod --add-subuids 100000-165535 --add-subgids 100000-165535 nobody";
    assert!(refused.code == 1 && format!("{refused:?}").contains(fix), "{refused:?}");

    let own = as_nobody("nobody:3000000000:65536\n");
    if format!("{own:?}").contains("cannot reach the Debian mirror") {
        skip(Skip::Unreachable("the Debian mirror".into()));
    }
    assert!(own.code == 0, "{own:?}");
    assert_eq!(fs::read_dir(&tmp).unwrap().count(), 0, "the work directory should be removed");
    let root = build(&mut Command::new(&program), "root");
    assert!(root.code == 0, "{root:?}");
    let manifest = |json: &str| serde_json::from_str::<Value>(json).unwrap()["manifest"].take();
    assert!(manifest(&own.stdout).is_object());
    assert_eq!(manifest(&own.stdout), manifest(&root.stdout));

    // Added packages start from the parent's base, which is a tar for a container and a squashfs for a node.
    for kind in ["container", "node"].into_iter().filter(|_| is_long_run()) {
        fs::write(dir.path().join("p.yaml"), format!("name: a\nkind: {kind}\nbase: {{debian: {base}}}\n"))
            .unwrap();
        fs::write(&recipe, "name: c\nextends: p.yaml\nbase: {debian: {packages: [hello]}}\n").unwrap();
        let (own, root) =
            (as_nobody("nobody:3000000000:65536\n"), build(&mut Command::new(&program), "root"));
        assert!(own.code == 0 && root.code == 0, "{own:?} {root:?}");
        assert!(manifest(&own.stdout)["packages"]["hello"].is_string(), "{own:?}");
        assert_eq!(manifest(&own.stdout), manifest(&root.stdout));
    }

    // Unlike a container image, an instance image is a squashfs.
    fs::write(dir.path().join("empty.tar"), [0; 1024]).unwrap();
    fs::write(&recipe, "name: b\nkind: instance\nbase: {tar: empty.tar}\nhostname: b\n").unwrap();
    let (own, root) = (as_nobody(""), build(&mut Command::new(&program), "root"));
    assert!(own.code == 0 && root.code == 0, "{own:?} {root:?}");
    assert_eq!(manifest(&own.stdout), manifest(&root.stdout));
}
