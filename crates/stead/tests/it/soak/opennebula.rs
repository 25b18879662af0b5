//! Plays OpenNebula's part for one VM on node1. Its datastore is on the node's data disk, so that snapshots and power cuts
//! affect it like every other store.

use super::holders::MARK;
use crate::{
    common::World,
    one::host::{Host, vm},
};
use std::path::Path;
use stead_testkit::{binaries, image};

const DATASTORES: &str = "/var/lib/incus/opennebula";
const PROGRAM: &str = "/var/lib/incus/opennebula/stead";
const DISK: &str = "/var/lib/incus/opennebula/0/7/disk.0";

/// Deploys the VM unless monitoring reports it as running, as `onevm resume` would. A new cluster gets a new disk.
pub fn resume(world: &World, cluster: &'static str) -> Result<(), String> {
    let host = Host { world, cluster, node: "node1", driver: "incus", local: false };
    if host.run(&["test", "-e", DISK], "").code != 0 {
        install(&host);
    }
    // A reboot of the node removes the link.
    host.ok(&["sh", "-ec", &format!("mkdir -p /var/lib/one; ln -sfn {DATASTORES} /var/lib/one/datastores")]);
    let status = host.run(&[PROGRAM, "one", "run", "vm-status"], "");
    if status.stdout.contains("DEPLOY_ID=\"one-7\", STATE=\"RUNNING\"") {
        return Ok(());
    }
    let lxdrc = "mkdir -p /var/tmp/one/etc/vmm/lxd; echo ':allow: {raw: [environment.*]}' >/var/tmp/one/etc/vmm/lxd/lxdrc";
    host.ok(&["sh", "-ec", lxdrc]);
    let raw = format!("<RAW><TYPE>incus</TYPE><DATA>\"environment.{MARK}\": \"{cluster}\"</DATA></RAW>");
    let deploy = [PROGRAM, "one", "run", "deploy", "/x", "node1", "7", "node1"];
    let deployed = host.run(&deploy, &vm(7, "", &raw, ""));
    println!("$ deploy one-7: exit code {}", deployed.code);
    if deployed.code == 0 { Ok(()) } else { Err(deployed.stderr) }
}

/// Copies the driver to the node, and creates the VM's disk.
fn install(host: &Host<'_>) {
    host.ok(&["mkdir", "-p", &format!("{DATASTORES}/0/7"), "/tmp/guest"]);
    host.put(Path::new(binaries::stead()), PROGRAM);
    host.put(&image::tiny(&host.world.state, "soak").unwrap().rootfs, "/tmp/guest.tar");
    let create = format!(
        "tar -xf /tmp/guest.tar -C /tmp/guest; truncate -s 24M {DISK}; mkfs.ext4 -qF -d /tmp/guest {DISK}; sync -f {DISK}"
    );
    host.ok(&["sh", "-ec", &create]);
}
