//! Tests that the space of a disk that was resized while its VM was off reaches its filesystem, or that the disk is refused.

use super::disks::{Datastores, image, partitioned, vm};
use std::{fs, path::Path};
use stead_testkit::{host::run, stead_test};

/// A disk whose SIZE exceeds its ORIGINAL_SIZE.
const RESIZED: &str = "<SIZE>512</SIZE><ORIGINAL_SIZE>32</ORIGINAL_SIZE>";

/// A persistent image, whose document shows no resize by an earlier VM.
const PERSISTENT: &str = "<SIZE>512</SIZE><ORIGINAL_SIZE>512</ORIGINAL_SIZE><PERSISTENT>YES</PERSISTENT>";

/// Mounts disk 0 with these attributes. Returns the size in MiB of the filesystem at `inside`, or the error.
fn mount(w: &Datastores, attributes: &str, inside: &str) -> Result<u64, String> {
    let vm = vm(&format!("<DISK><DISK_ID>0</DISK_ID>{attributes}</DISK>"));
    let mut mapper = w.mapper(&vm);
    let size = mapper.map(&vm, &vm.disks[0], &w.at(0)).map(|mapped| {
        let space = rustix::fs::statvfs(mapped.at.join(inside)).unwrap();
        (space.f_blocks * space.f_frsize) >> 20
    });
    mapper.unmap_all().unwrap();
    w.assert_clean();
    size.map_err(|error| stead_os::chain(&error))
}

fn resize(w: &Datastores, size_mib: u64) {
    fs::File::options().write(true).open(w.disk(0)).unwrap().set_len(size_mib << 20).unwrap();
}

/// Runs a script in which `$0` is the disk.
fn sh(script: &str, disk: &Path) -> String {
    run("sh", &["-ec", script, disk.to_str().unwrap()])
}

#[stead_test(host)]
fn a_disk_without_a_smaller_original_size_grows() {
    // The second is a persistent image that an earlier VM has resized.
    for attributes in
        ["<TYPE>fs</TYPE><SIZE>256</SIZE>", "<SIZE>256</SIZE><ORIGINAL_SIZE>256</ORIGINAL_SIZE>"]
    {
        let w = Datastores::new(&["mkfs.ext4"]);
        image(&w, &w.disk(0), "ext4", 32);
        resize(&w, 256);
        assert!(mount(&w, attributes, "inside").unwrap() > 200, "{attributes}");
    }
}

#[stead_test(host)]
fn the_only_partition_grows() {
    for (table, filesystem) in [("dos", "ext4"), ("gpt", "ext4"), ("gpt", "xfs"), ("dos", "btrfs")] {
        let w = Datastores::new(&["sfdisk", &format!("mkfs.{filesystem}")]);
        let part = w.dir.join("part");
        image(&w, &part, filesystem, 320);
        let create = format!(
            "truncate -s 322M $0; printf 'label: {table}\\n,320M\\n' | sfdisk -q $0
             dd if={} of=$0 bs=1M seek=1 conv=notrunc,sparse status=none",
            part.display()
        );
        sh(&create, &w.disk(0));
        let identity = || sh("partx --raw --output NR,START,UUID,TYPE $0", &w.disk(0));
        let before = identity();
        resize(&w, 512);
        assert!(mount(&w, &format!("{RESIZED}<READONLY>YES</READONLY>"), "inside").unwrap() <= 320);
        for _ in 0..2 {
            assert!(mount(&w, RESIZED, "inside").unwrap() > 400, "{table}, {filesystem}");
        }
        assert_eq!(identity(), before);
        assert!(sh("sfdisk --verify $0 2>&1", &w.disk(0)).contains("No errors detected"));

        // An earlier deploy extended the partition, and was interrupted before it grew the filesystem.
        resize(&w, 700);
        sh("echo ',+' | sfdisk -q -N 1 $0", &w.disk(0));
        assert!(mount(&w, RESIZED, "inside").unwrap() > 600, "{table}, {filesystem}");
    }
}

#[stead_test(host)]
fn the_last_of_several_partitions_grows() {
    let w = Datastores::new(&["sfdisk", "mkfs.ext4"]);
    partitioned(&w, &w.disk(0), "gpt");
    assert!(mount(&w, "", "real/of-fourth").unwrap() < 20, "a disk that was not resized has changed");
    resize(&w, 512);
    assert!(mount(&w, RESIZED, "real/of-fourth").unwrap() > 350);
    assert!(mount(&w, RESIZED, "etc/fstab").unwrap() < 50);
}

#[stead_test(host)]
fn a_partitioned_image_that_another_vm_resized_grows() {
    let w = Datastores::new(&["sfdisk", "mkfs.ext4"]);
    for table in ["dos", "gpt"] {
        partitioned(&w, &w.disk(0), table);
        resize(&w, 512);
        for _ in 0..2 {
            assert!(mount(&w, PERSISTENT, "real/of-fourth").unwrap() > 350, "{table}");
        }
    }
}

/// An earlier release mounted a resized disk without growing it.
#[stead_test(host)]
fn the_refusal_of_a_mounted_disk_is_predicted() {
    let w = Datastores::new(&["sfdisk", "mkfs.ext4"]);
    let earlier = vm("<DISK><DISK_ID>0</DISK_ID></DISK>");
    let resized = vm(&format!("<DISK><DISK_ID>0</DISK_ID>{RESIZED}</DISK>"));
    let append = "echo 'start=105MiB, size=8MiB' | sfdisk -q --append $0";
    let unlisted = format!("{append}; mkfs.ext4 -qF -E offset=110100480 $0 8M");
    for (prepare, is_refused) in [("true", false), (append, true), (unlisted.as_str(), true)] {
        partitioned(&w, &w.disk(0), "gpt");
        sh(prepare, &w.disk(0));
        resize(&w, 512);
        let mut mapper = w.mapper(&earlier);
        mapper.map(&earlier, &earlier.disks[0], &w.at(0)).unwrap();
        let predicted = mapper.require_mappable(&resized, &resized.disks[0], &w.at(0));
        mapper.unmap_all().unwrap();
        assert_eq!(predicted.is_err(), is_refused, "{prepare}");
        assert_eq!(predicted.err().map(|error| stead_os::chain(&error)), mount(&w, RESIZED, "").err());
    }
}

#[stead_test(host)]
fn a_logical_partition_does_not_grow() {
    let w = Datastores::new(&["sfdisk", "mkfs.ext4"]);
    let create = "truncate -s 512M $0
                  printf 'label: dos\\nstart=1MiB, size=30MiB, type=5\\nstart=2MiB, size=16MiB\\n' | sfdisk -q $0
                  mkfs.ext4 -qF -E offset=2097152 $0 16M";
    sh(create, &w.disk(0));
    let error = mount(&w, RESIZED, "").unwrap_err();
    assert!(error.contains("number 5, is a logical partition"), "{error}");
    assert!(mount(&w, PERSISTENT, "").unwrap() <= 16);
}

#[stead_test(host)]
fn space_that_cannot_reach_the_guest_is_refused() {
    let w = Datastores::new(&["sfdisk", "mkfs.ext4", "mkfs.vfat", "mkfs.f2fs"]);
    let table = || sh("partx --raw $0", &w.disk(0));
    for (prepare_last, reason) in [
        ("true", "number 5, has no ext, XFS or btrfs filesystem"),
        ("mkfs.ext4 -qF -E offset=110100480 $0 8M", "does not mount its last partition, number 5"),
    ] {
        partitioned(&w, &w.disk(0), "gpt");
        sh(&format!("echo 'start=105MiB, size=8MiB' | sfdisk -q --append $0; {prepare_last}"), &w.disk(0));
        resize(&w, 512);
        let before = table();
        let error = mount(&w, RESIZED, "").unwrap_err();
        assert!(error.contains(reason), "{error}");
        // Nothing shows that this disk was resized, so it is not refused.
        mount(&w, PERSISTENT, "").unwrap();
        assert_eq!(table(), before);
    }
    for filesystem in ["vfat", "f2fs"] {
        sh(&format!("rm $0; truncate -s 128M $0; mkfs.{filesystem} $0"), &w.disk(0));
        // The kernel may lack the filesystem, but then only the mount fails.
        let is_refused =
            || mount(&w, "<TYPE>fs</TYPE>", "").is_err_and(|error| error.contains("cannot grow"));
        assert!(!is_refused(), "{filesystem}");
        resize(&w, 130);
        assert!(is_refused(), "{filesystem}");
    }
}
