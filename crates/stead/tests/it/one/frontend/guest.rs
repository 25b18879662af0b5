//! Tests the guide's Debian guest, which runs OpenNebula's one-context.

use super::{
    TIMEOUT,
    cloud::{CLUSTER, Cloud},
    guide_block,
    vm::Vm,
};
use crate::one::{
    console::{require_vnc_client, screenshot},
    disks::build_recipe,
};
use std::{fs, path::Path, process::Command};
use stead_testkit::{root::succeed, wait::within};

/// Builds the guide's image, starts its template, and logs in with the address and the key from the context.
pub fn boot<'c>(cloud: &'c Cloud<'c>, one_context: &Path) -> Vm<'c> {
    let w = cloud.frontend.world;
    succeed(Command::new("cp").arg("-a").arg(one_context).arg(w.state.join("one-context")));
    build_recipe(w, "incus-node", &w.file("debian-12-one", guide_block("extends: debian-12")));
    let disk = w.state.join("debian-12.raw");
    w.ok(&["image", "rootfs", "debian-12-one", "--output", disk.to_str().unwrap()]);
    cloud.add_image("default", "debian-12", &disk);
    fs::remove_file(disk).unwrap();

    let vm = Vm::schedule(cloud, guide_block("NAME = web"));
    vm.await_inside("systemctl is-active one-context");
    let login = format!("ssh -J {} root@{} hostname", vm.host().node, vm.address(0));
    assert_eq!(cloud.sh(&login), "web\n");
    vm
}

/// Changes the context of the running guest, and sets the password that [`console`] uses.
pub fn reconfigure(vm: &Vm<'_>) {
    vm.act("updateconf --append <<<'CONTEXT = [ SET_HOSTNAME = db, PASSWORD = secret ]'", "runn");
    vm.await_inside("[ $(hostname) = db ]");
    vm.act("nic-attach --network lan", "runn");
    vm.await_inside(&format!("ip address show eth1 | grep -F 'inet {}/24'", vm.address(1)));
}

/// Logs in on the port and with the VNC password that OpenNebula has chosen.
pub fn console(vm: &Vm<'_>) {
    require_vnc_client();
    let port = vm.attribute("/TEMPLATE/GRAPHICS/PORT").parse().unwrap();
    let password = vm.attribute("/TEMPLATE/GRAPHICS/PASSWD");
    let dialogue = [("", "login:"), ("root\r", "Password:"), ("secret\r", "root@"), ("id\r", "uid=0(root)")];
    for (mut keys, expected) in dialogue {
        within(TIMEOUT, &format!("the console shows {expected}"), || {
            let screen = screenshot(CLUSTER, port, &password, std::mem::take(&mut keys), 1).unwrap();
            println!("{screen}");
            screen.contains(expected)
        });
    }
    assert!(screenshot(CLUSTER, port, "wrong", "", 0).is_err());
}
