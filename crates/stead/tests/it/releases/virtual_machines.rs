//! A release starts a VM and saves its memory, and the current build operates, restores and upgrades it.

use super::{CONTENT, Upgrade, assert_current_agents, boot_ids, commits_since_0_3};
use crate::common::World;
use stead_testkit::{parts::Parts, released, stead_test};

const NAME: &str = "rel-vm";
const CLUSTER: &str = "name: rel-vm\nimage: base\nengine: none\nnodes: 1\n\
                       machine: {backend: qemu, cpus: 1, memory: 512MiB, persistent_root: true, \
                       disks: [{name: data, size: 256MiB, role: data}]}\n\
                       networks: [{name: lan, ipv4: 10.88.0.0/24, nat: false}]\n";
const ON_DISK: &str = "/root/file";
const IN_MEMORY: &str = "/run/file";

#[stead_test(vm, long, programs("qemu-system-x86_64"), inputs("releases"))]
fn a_vm_is_upgraded_and_resumes_from_an_old_snapshot() {
    let mut parts = Parts::new();
    for commit in commits_since_0_3() {
        let world = World::new(&["base"]);
        let upgrade = Upgrade::prepare(&world, &commit, "base");
        let file = world.file(NAME, CLUSTER);
        upgrade.old(&["up", &file]);
        let write = format!("printf %s \"$0\" | tee {ON_DISK} {IN_MEMORY}");
        upgrade.old(&["exec", "-T", NAME, "node1", "--", "sh", "-c", &write, CONTENT]);
        upgrade.old(&["snapshot", "create", NAME, "warm", "--memory"]);
        let read = |path: &str| world.exec(NAME, "node1", &["cat", path]);

        parts.run(&format!("{commit}: an unchanged file restarts nothing"), || {
            let before = boot_ids(&world, NAME);
            world.ok(&["up", &file]);
            assert_eq!(boot_ids(&world, NAME), before);
            assert_eq!(read(IN_MEMORY), CONTENT);
        });
        parts.run(&format!("{commit}: a new image keeps the disk"), || {
            upgrade.replace_image(&world, NAME, &file);
            assert_eq!(read(ON_DISK), CONTENT);
        });
        parts.run(&format!("{commit}: the old snapshot resumes with its memory"), || {
            world.exec(NAME, "node1", &["rm", "-f", ON_DISK, IN_MEMORY]);
            world.ok(&["snapshot", "restore", "warm"]);
            assert_eq!([read(ON_DISK), read(IN_MEMORY)], [CONTENT; 2]);
        });
        world.down(NAME);
    }
    parts.end();
}

#[stead_test(vm, long, programs("qemu-system-x86_64"), inputs("releases"))]
fn a_stopped_vm_boots_its_old_image_with_the_current_agent() {
    let mut parts = Parts::new();
    for commit in released::commits() {
        let world = World::new(&["base"]);
        let upgrade = Upgrade::prepare(&world, &commit, "base");
        let file = world.file(NAME, CLUSTER);
        upgrade.old(&["up", &file]);
        let write = format!("printf %s \"$0\" >{ON_DISK}");
        upgrade.old(&["exec", NAME, "node1", "--", "sh", "-c", &write, CONTENT]);
        upgrade.old(&["down", NAME, "--keep-disks"]);
        parts.run(&commit, || {
            world.ok(&["up", &file]);
            assert_current_agents(&world, NAME);
            world.ok(&["image", "gc"]);
            world.ok(&["node", "reboot", NAME, "node1"]);
            assert_eq!(world.exec(NAME, "node1", &["cat", ON_DISK]), CONTENT);
        });
        world.down(NAME);
    }
    parts.end();
}
