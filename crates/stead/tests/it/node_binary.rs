//! Nodes boot with the `stead-node` that is installed beside `stead`.

use crate::common::{CommandOutput, World, decode_output};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};
use stead_testkit::{binaries, stead_test};

const NAME: &str = "t-supply";

#[stead_test(host)]
fn nodes_boot_with_the_installed_binary_and_a_bad_one_stops_none() {
    let w = World::new(&["base"]);
    let installed = w.state.join("bin");
    fs::create_dir(&installed).unwrap();
    fs::copy(w.command(&[]).get_program(), installed.join("stead")).unwrap();
    let install = |binary: &[u8]| {
        fs::write(installed.join("stead-node"), binary).unwrap();
        fs::set_permissions(installed.join("stead-node"), fs::Permissions::from_mode(0o755)).unwrap();
    };
    let stead = |arguments: &[&str]| -> CommandOutput {
        decode_output(
            Command::new(installed.join("stead")).args(w.command(arguments).get_args()).output().unwrap(),
        )
    };
    let ok = |arguments: &[&str]| {
        let said = stead(arguments);
        assert_eq!(said.code, 0, "{arguments:?}: {said:?}");
    };
    let end_of_init = || w.exec(NAME, "node1", &["tail", "-c", "6", "/proc/1/exe"]);
    let boot_id = || w.status(NAME)["nodes"][0]["agent"]["boot_id"].as_str().unwrap().to_owned();
    let built = fs::read(binaries::stead_node()).unwrap();
    let machine = "{backend: namespace, disks: [{name: data, size: 1GiB, role: data}]}";
    let file = w.file(NAME, &format!("name: {NAME}\nimage: base\nnodes: 1\nmachine: {machine}\n"));

    install(&[&built[..], b"first!"].concat());
    ok(&["up", &file]);
    assert_eq!(end_of_init(), "first!");
    let first_boot = boot_id();

    install(&[&built[..], b"second"].concat());
    ok(&["up", &file]);
    assert_eq!(boot_id(), first_boot, "an upgrade restarts no node");

    install(&built[..built.len() / 2]);
    for arguments in
        [&["up", &file][..], &["node", "reset", NAME, "node1"], &["snapshot", "create", NAME, "t-supplied"]]
    {
        let said = stead(arguments);
        assert!(said.code == 2 && said.stderr.contains("truncated"), "{arguments:?}: {said:?}");
        assert_eq!(boot_id(), first_boot, "{arguments:?}");
    }

    install(&[&built[..], b"second"].concat());
    ok(&["node", "reset", NAME, "node1"]);
    assert_eq!(end_of_init(), "second");
    w.down(NAME);
}
