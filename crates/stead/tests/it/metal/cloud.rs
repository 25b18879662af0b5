//! Tests of a disk image in a cloud, which passes the node spec as user data on a drive.

use super::{IDLE, KERNEL_ARGUMENTS, Machine, QEMU, drive};
use crate::common::World;
use std::fs;
use stead_image::boot_media::nocloud;
use stead_testkit::{
    host::{command, run},
    stead_test,
};

#[stead_test(vm, programs(QEMU, "qemu-img", "grub-mkimage", "xorriso"), long)]
fn one_qcow2_image_boots_from_nocloud_and_from_a_config_drive() {
    let w = World::new(&["base"]);
    let path = |name: &str| w.state.join(name).display().to_string();
    let (disk, seed, iso) = (path("node.qcow2"), w.state.join("seed.img"), path("config.iso"));
    w.ok(&["image", "disk", "base", "--qcow2", "--output", &disk, "--cmdline", KERNEL_ARGUMENTS]);
    assert!(run("qemu-img", &["check", "-f", "qcow2", &disk]).contains("No errors"));
    let spec = |marker: &str| {
        let service =
            format!(r#","system":{{"services":[{{"name":"{marker}","command":["/bin/sleep","1d"]}}]}}}}"#);
        IDLE.replace('}', &service)
    };
    let boot = |devices: &[&str]| {
        let disk = format!("file={disk},if=virtio,format=qcow2,snapshot=on");
        Machine::boot(&w, "cloud", command(QEMU, &["-drive", &disk]), devices)
    };

    fs::write(&seed, nocloud::seed("n1", spec("from-nocloud").as_bytes()).unwrap()).unwrap();
    boot(&["-drive", &drive(&seed)]).expect_output("service from-nocloud");

    fs::create_dir_all(path("config/openstack/latest")).unwrap();
    fs::write(path("config/openstack/latest/user_data"), spec("from-config-drive")).unwrap();
    run("xorriso", &["-as", "mkisofs", "-quiet", "-J", "-r", "-V", "config-2", "-o", &iso, &path("config")]);
    let cd = format!("file={iso},if=none,id=cd,media=cdrom,format=raw");
    boot(&["-device", "virtio-scsi-pci", "-drive", &cd, "-device", "scsi-cd,drive=cd"])
        .expect_output("service from-config-drive");

    fs::write(&seed, nocloud::seed("n1", b"#cloud-config\n").unwrap()).unwrap();
    boot(&["-drive", &drive(&seed)]).expect_output("rescue");
}
