//! Tests disk mapping with real loop devices, filesystems, partitions and images.

use std::{
    fs,
    os::unix::fs::symlink,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::Command,
};
use stead_one::{
    disks::{HostPaths, Mapper, is_mounted, journal::Journal},
    document,
    document::Vm,
};
use stead_testkit::{
    host::{LoopDisk, Scratch, assert_no_traces, command, run},
    skip::{Skip, require_device, require_programs, skip},
    stead_test,
    wait::eventually,
};

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// A temporary datastore and runtime directory.
pub struct Datastores {
    pub dir: Scratch,
    paths: HostPaths,
}

impl Datastores {
    pub fn new(programs: &[&str]) -> Self {
        require_programs(programs);
        require_device("/dev/loop-control");
        // FUSE and loop devices need files on a real filesystem.
        let dir = Scratch::new("stead-one");
        fs::create_dir_all(dir.join("ds/0/7")).unwrap();
        fs::create_dir_all(dir.join("ds/1")).unwrap();
        let paths = HostPaths { run: dir.join("run"), datastores: dir.join("ds") };
        Self { dir, paths }
    }
    pub fn disk(&self, id: u32) -> PathBuf {
        self.dir.join(format!("ds/0/7/disk.{id}"))
    }
    pub fn at(&self, id: u32) -> PathBuf {
        self.dir.join(format!("run/one-7/disk.{id}"))
    }
    pub fn mapper(&self, vm: &Vm) -> Mapper<'_> {
        Mapper::open(&self.paths, &vm.name, "ext4").unwrap()
    }
    /// Asserts that no mount, loop device or process still refers to the temporary directory.
    #[track_caller]
    pub fn assert_clean(&self) {
        assert_no_traces(self.dir.to_str().unwrap());
    }
}
impl Drop for Datastores {
    fn drop(&mut self) {
        if let Ok(mut mapper) = Mapper::open(&self.paths, &"one-7".parse().unwrap(), "ext4") {
            let _ = mapper.unmap_all();
        }
    }
}

pub fn vm(disks: &str) -> Vm {
    let text = format!(
        "<VM><ID>7</ID><TEMPLATE>{disks}</TEMPLATE><HISTORY_RECORDS><HISTORY><SEQ>0</SEQ><DS_ID>0</DS_ID></HISTORY></HISTORY_RECORDS></VM>"
    );
    document::read(&text).unwrap().0
}

/// Returns true if this process has CAP_SYS_RESOURCE, which online ext4 resizing requires.
fn has_cap_sys_resource() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:")).unwrap();
    u64::from_str_radix(line.trim(), 16).unwrap() & (1 << 24) != 0
}

/// Creates a filesystem image that contains one file, `inside`.
pub fn image(w: &Datastores, path: &Path, filesystem: &str, size_mib: u64) {
    fs::File::create(path).unwrap().set_len(size_mib << 20).unwrap();
    let path = path.to_str().unwrap();
    let quiet = if filesystem.starts_with("ext") { "-qF" } else { "-q" };
    run(&format!("mkfs.{filesystem}"), &[quiet, path]);
    let at = w.dir.join("making");
    fs::create_dir_all(at.join("x")).unwrap();
    // Mount in a private namespace. Otherwise a namespace that another test creates could inherit the mount and write
    // to the filesystem when it exits.
    let script = "mount -o loop \"$0\" \"$1\" && printf kept >\"$1/inside\" && umount \"$1\"";
    run("unshare", &["--mount", "sh", "-c", script, path, at.to_str().unwrap()]);
}

fn uuid(path: &Path) -> String {
    run("blkid", &["-p", "-o", "value", "-s", "UUID", path.to_str().unwrap()])
}

#[stead_test(host)]
fn filesystems_get_a_new_uuid_and_grow() {
    // ext4 is last, because the host may not allow it to grow while it is mounted.
    for filesystem in ["xfs", "btrfs", "ext4"] {
        let w = Datastores::new(&[&format!("mkfs.{filesystem}"), "partx"]);
        // mkfs.xfs requires at least 300 MiB.
        let (small, large) = (320, 400);
        image(&w, &w.disk(0), filesystem, small);
        let before = uuid(&w.disk(0));
        fs::File::options().write(true).open(w.disk(0)).unwrap().set_len(large << 20).unwrap();
        let vm = vm(&format!(
            "<DISK><DISK_ID>0</DISK_ID><SIZE>{large}</SIZE><ORIGINAL_SIZE>{small}</ORIGINAL_SIZE><DRIVER>raw</DRIVER></DISK>"
        ));
        let mut mapper = w.mapper(&vm);
        let mapped = mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
        assert_eq!(mapped.filesystem, filesystem);
        assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
        let space = rustix::fs::statvfs(w.at(0)).unwrap();
        assert!(
            space.f_blocks * space.f_frsize > (small << 20),
            "{filesystem} did not grow: its size is {} MiB",
            (space.f_blocks * space.f_frsize) >> 20
        );
        if filesystem == "ext4" && !has_cap_sys_resource() {
            let error = block_on(mapper.grow(&vm.disks[0], &w.at(0), 480)).unwrap_err().to_string();
            assert!(error.contains("CAP_SYS_RESOURCE"), "{error}");
            mapper.unmap_all().unwrap();
            w.assert_clean();
            skip(Skip::NoCapSysResource);
        }
        // Grow it again while mounted. In this case the transfer driver does not extend the file.
        block_on(mapper.grow(&vm.disks[0], &w.at(0), 480)).unwrap();
        let space = rustix::fs::statvfs(w.at(0)).unwrap();
        assert!(space.f_blocks * space.f_frsize > (large << 20), "{filesystem} did not grow while mounted");
        mapper.unmap_all().unwrap();
        w.assert_clean();
        assert_ne!(uuid(&w.disk(0)), before, "{filesystem} kept its UUID");
        assert!(!w.at(0).exists());
    }
}

/// Mounting a file twice corrupts it, and a lazily unmounted filesystem keeps writing to its file.
/// QEMU takes its locks as another host would, without looking at this host's loop devices.
#[stead_test(host)]
fn a_raw_disk_is_locked_like_a_qemu_disk() {
    let w = Datastores::new(&["mkfs.ext4", "qemu-io"]);
    image(&w, &w.disk(0), "ext4", 32);
    let disk = w.disk(0);
    let qemu = |request: &str| command("qemu-io", &["-f", "raw", "-c", request, disk.to_str().unwrap()]);
    let qemu_can_write = || qemu("length").output().unwrap().status.success();
    let writable = vm("<DISK><DISK_ID>0</DISK_ID><DRIVER>raw</DRIVER></DISK>");
    let read_only = vm("<DISK><DISK_ID>0</DISK_ID><DRIVER>raw</DRIVER><READONLY>YES</READONLY></DISK>");

    for vm in [&writable, &read_only] {
        // The lock outlasts the mapper, as it must outlast the script.
        w.mapper(vm).map(vm, &vm.disks[0], &w.at(0)).unwrap();
        assert!(!qemu_can_write());
        w.mapper(vm).unmap_all().unwrap();
        eventually("the lock is released", qemu_can_write);
    }

    // Readers share a disk, such as a CD image.
    let mut mapper = w.mapper(&read_only);
    mapper.map(&read_only, &read_only.disks[0], &w.at(0)).unwrap();
    let mut other = Mapper::open(&w.paths, &"one-8".parse().unwrap(), "ext4").unwrap();
    other.map(&read_only, &read_only.disks[0], &w.at(1)).unwrap();
    other.unmap_all().unwrap();
    mapper.unmap_all().unwrap();
    eventually("the lock is released", qemu_can_write);

    let mut writer = qemu("sleep 300000").spawn().unwrap();
    let file = fs::File::open(&disk).unwrap();
    eventually("QEMU has locked the disk", || stead_os::file_lock::is_locked(&file, 101).unwrap());
    let refused = mapper.map(&writable, &writable.disks[0], &w.at(0));
    writer.kill().and_then(|()| writer.wait()).unwrap();
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("disk.0 is locked"), "{refused}");
    drop(file);
    w.assert_clean();
}

#[stead_test(host)]
fn busy_disk_is_neither_unmounted_nor_mounted_twice() {
    let w = Datastores::new(&["mkfs.ext4", "unshare"]);
    image(&w, &w.disk(0), "ext4", 32);
    let vm = vm("<DISK><DISK_ID>0</DISK_ID><SIZE>32</SIZE><DRIVER>raw</DRIVER></DISK>");
    // Create the mount point in advance so that unmapping keeps it, like an instance's rootfs directory. Removing the
    // directory would unmount the disk in all mount namespaces.
    fs::create_dir_all(w.at(0)).unwrap();
    let mut mapper = w.mapper(&vm);
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();

    let mut user = command("sleep", &["300"]).current_dir(w.at(0)).spawn().unwrap();
    let refused = mapper.unmap_all().unwrap_err().to_string();
    let by = format!("cannot unmount {} (in use by sleep ({}))", w.at(0).display(), user.id());
    assert!(refused.contains(&by) && !refused.contains(';'), "{refused}");
    assert!(is_mounted(&w.at(0)) && !mapper.is_empty());
    user.kill().and_then(|()| user.wait()).unwrap();

    // Unmount the disk here while another mount namespace still holds a copy of the mount.
    let namespace = ["--mount", "--propagation", "private", "sleep", "300"];
    let mut copy = command("unshare", &namespace).spawn().unwrap();
    let name = format!("/proc/{}/comm", copy.id());
    eventually("the mount namespace is created", || fs::read_to_string(&name).unwrap() == "sleep\n");
    mapper.unmap_all().unwrap();
    let refused = mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap_err().to_string();
    assert!(refused.contains("disk.0 is still in use by /dev/loop"), "{refused}");
    copy.kill().and_then(|()| copy.wait()).unwrap();
    // Another test may have created a mount namespace meanwhile, which has a copy too.
    fs::remove_dir(w.at(0)).unwrap();
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
    assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
    mapper.unmap_all().unwrap();
    w.assert_clean();
}

#[stead_test(host)]
fn two_clones_are_mounted_side_by_side() {
    for filesystem in ["ext4", "xfs", "btrfs"] {
        let w = Datastores::new(&[&format!("mkfs.{filesystem}")]);
        image(&w, &w.disk(0), filesystem, 320);
        fs::copy(w.disk(0), w.disk(1)).unwrap();
        let vm = vm("<DISK><DISK_ID>0</DISK_ID></DISK><DISK><DISK_ID>1</DISK_ID></DISK>");
        let mut mapper = w.mapper(&vm);
        for disk in &vm.disks {
            mapper.map(&vm, disk, &w.at(disk.id.0)).unwrap();
        }
        fs::write(w.at(0).join("only-on-0"), "").unwrap();
        assert!(!w.at(1).join("only-on-0").exists(), "{filesystem}: both mounts show the same filesystem");
        mapper.unmap_all().unwrap();
        w.assert_clean();
    }
}

#[stead_test(host)]
fn volatile_disks_are_formatted_once() {
    let w = Datastores::new(&["mkfs.ext4", "mkfs.xfs"]);
    for id in [1, 2] {
        fs::File::create(w.disk(id)).unwrap().set_len(320 << 20).unwrap();
    }
    let vm = vm("<DISK><DISK_ID>1</DISK_ID><TYPE>fs</TYPE></DISK>\
                 <DISK><DISK_ID>2</DISK_ID><TYPE>fs</TYPE><FS>xfs</FS></DISK>");
    for round in 0..2 {
        let mut mapper = w.mapper(&vm);
        let kinds: Vec<String> =
            vm.disks.iter().map(|d| mapper.map(&vm, d, &w.at(d.id.0)).unwrap().filesystem).collect();
        assert_eq!(kinds, ["ext4", "xfs"]);
        let file = w.at(1).join("round");
        if round == 1 {
            assert_eq!(fs::read_to_string(&file).unwrap(), "0");
        }
        fs::write(&file, round.to_string()).unwrap();
        mapper.unmap_all().unwrap();
        w.assert_clean();
    }
}

#[stead_test(host)]
fn non_blank_disk_is_never_formatted() {
    let w = Datastores::new(&["blkid"]);
    let mut bytes = vec![0; 32 << 20];
    bytes[5000] = 1;
    fs::write(w.disk(1), &bytes).unwrap();
    fs::write(w.disk(2), vec![0; 32 << 20]).unwrap();
    let vm = vm("<DISK><DISK_ID>1</DISK_ID><TYPE>fs</TYPE></DISK><DISK><DISK_ID>2</DISK_ID></DISK>");
    let mut mapper = w.mapper(&vm);
    for disk in &vm.disks {
        mapper.map(&vm, disk, &w.at(disk.id.0)).unwrap_err();
    }
    assert_eq!(fs::read(w.disk(1)).unwrap(), bytes);
    w.assert_clean();
}

#[stead_test(host)]
fn read_only_disks_are_not_written() {
    let w = Datastores::new(&["mkfs.ext4"]);
    image(&w, &w.dir.join("ds/1/image"), "ext4", 32);
    symlink(w.dir.join("ds/1/image"), w.disk(0)).unwrap();
    let before = fs::read(w.disk(0)).unwrap();
    let vm = vm(
        "<DISK><DISK_ID>0</DISK_ID><DATASTORE_ID>1</DATASTORE_ID><SOURCE>/ds/1/image</SOURCE><READONLY>YES</READONLY><SIZE>9</SIZE><ORIGINAL_SIZE>1</ORIGINAL_SIZE></DISK>",
    );
    let mut mapper = w.mapper(&vm);
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
    assert!(fs::write(w.at(0).join("new"), "").is_err());
    mapper.unmap_all().unwrap();
    w.assert_clean();
    assert!(before == fs::read(w.disk(0)).unwrap(), "the read-only image was modified");
}

/// Creates a DOS or GPT disk with swap, data and root partitions. Its fstab has entries by LABEL, UUID and PARTUUID.
pub fn partitioned(w: &Datastores, path: &Path, table: &str) {
    fs::File::create(path).unwrap().set_len(128 << 20).unwrap();
    let script = format!(
        "label: {table}\nstart=1MiB, size=8MiB, type=swap\nstart=10MiB, size=20MiB\nstart=32MiB, size=50MiB\nstart=84MiB, size=20MiB\n"
    );
    let mut child =
        Command::new("sfdisk").arg("-q").arg(path).stdin(std::process::Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), script.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success());
    let text = path.to_str().unwrap();
    let rows = run("partx", &["--raw", "--noheadings", "--output", "START,SECTORS,UUID", text]);
    let parts: Vec<(u64, u64, String)> = rows
        .lines()
        .map(|l| {
            let f: Vec<&str> = l.split(' ').collect();
            (f[0].parse().unwrap(), f[1].parse().unwrap(), f[2].to_owned())
        })
        .collect();
    let device = |n: usize| {
        let (start, sectors, _) = &parts[n];
        let offset = format!("--offset={}", start * 512);
        let size = format!("--sizelimit={}", sectors * 512);
        run("losetup", &["--find", "--show", &offset, &size, text]).trim().to_owned()
    };
    let at = w.dir.join("making");
    fs::create_dir_all(&at).unwrap();
    let devices: Vec<String> = (0..4).map(device).collect();
    run("mkswap", &[&devices[0]]);
    run("mkfs.ext4", &["-qF", "-L", "data", &devices[1]]);
    run("mkfs.ext4", &["-qF", &devices[2]]);
    run("mkfs.ext4", &["-qF", &devices[3]]);
    let id = run("blkid", &["-p", "-o", "value", "-s", "UUID", &devices[3]]);
    run("mount", &[&devices[2], at.to_str().unwrap()]);
    for directory in ["etc", "srv/data", "var/log", "real"] {
        fs::create_dir_all(at.join(directory)).unwrap();
    }
    // An absolute symlink, which must be resolved inside the image and not on the host.
    symlink("/real", at.join("link")).unwrap();
    let fstab = format!(
        "UUID=none / ext4 defaults 0 1\nLABEL=data /srv/data ext4 defaults 0 2\nUUID={} /link ext4 defaults 0 2\nPARTUUID={} /var/log ext4 defaults 0 2\nLABEL=gone /etc ext4 nofail 0 0\n",
        id.trim(),
        parts[1].2
    );
    fs::write(at.join("etc/fstab"), fstab).unwrap();
    run("umount", &[at.to_str().unwrap()]);
    for (n, name) in [(1, "of-data"), (3, "of-fourth")] {
        run("mount", &[&devices[n], at.to_str().unwrap()]);
        fs::write(at.join(name), "").unwrap();
        run("umount", &[at.to_str().unwrap()]);
    }
    for device in devices {
        run("losetup", &["--detach", &device]);
    }
}

/// A copy of a mounted disk is in the state that a power cut leaves behind.
#[stead_test(host)]
fn partitioned_disk_is_mounted_after_a_power_cut() {
    for filesystem in ["ext4", "xfs", "btrfs"] {
        let mkfs = format!("mkfs.{filesystem}");
        let w = Datastores::new(&["sfdisk", &mkfs]);
        let [running, crashed] = [0, 1].map(|id| w.disk(id).to_str().unwrap().to_owned());
        fs::create_dir_all(w.at(0)).unwrap();
        let script = r#"truncate -s 330M "$1"; echo 'start=1MiB' | sfdisk -q "$1"
            device=$(losetup --find --show --offset 1MiB "$1"); trap 'losetup --detach $device' EXIT
            "$0" -q $device
            mount $device "$3"; mkdir "$3/etc"; echo '# empty' >"$3/etc/fstab"; umount "$3"
            mount $device "$3"; echo kept >"$3/late"; sync "$3/late"; cp --sparse=always "$1" "$2"; umount "$3""#;
        run(
            "unshare",
            &["--mount", "sh", "-ec", script, &mkfs, &running, &crashed, w.at(0).to_str().unwrap()],
        );
        let vm = vm("<DISK><DISK_ID>1</DISK_ID></DISK>");
        let mut mapper = w.mapper(&vm);
        mapper.map(&vm, &vm.disks[0], &w.at(1)).expect(filesystem);
        assert_eq!(fs::read_to_string(w.at(1).join("late")).unwrap(), "kept\n", "{filesystem}");
        mapper.unmap_all().unwrap();
        w.assert_clean();
    }
}

#[stead_test(host)]
fn partitions_are_mounted_according_to_fstab() {
    for table in ["dos", "gpt"] {
        let w = Datastores::new(&["sfdisk", "mkfs.ext4"]);
        partitioned(&w, &w.disk(0), table);
        let vm = vm("<DISK><DISK_ID>0</DISK_ID></DISK>");
        let mut mapper = w.mapper(&vm);
        mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
        assert!(w.at(0).join("srv/data/of-data").exists(), "{table}: the LABEL entry is not mounted");
        assert!(
            w.at(0).join("real/of-fourth").exists(),
            "{table}: the UUID entry is not mounted through the symlink"
        );
        assert!(w.at(0).join("var/log/of-data").exists(), "{table}: the PARTUUID entry is not mounted");
        fs::write(w.at(0).join("written"), "").unwrap();
        fs::write(w.at(0).join("var/log/written"), "").unwrap();
        assert!(
            w.at(0).join("srv/data/written").exists(),
            "{table}: a partition that is listed twice must be one filesystem"
        );
        assert_eq!(mapper.warnings.len(), 1, "{:?}", mapper.warnings);
        let refused = block_on(mapper.grow(&vm.disks[0], &w.at(0), 500)).unwrap_err();
        assert!(refused.to_string().contains("partitioned"), "{refused}");
        mapper.unmap_all().unwrap();
        w.assert_clean();
    }
}

#[stead_test(host)]
fn vmdk_images_are_mapped_by_the_example_mapper() {
    let w = Datastores::new(&["qemu-img", "qemu-storage-daemon", "mkfs.ext4"]);
    require_device("/dev/fuse");
    let (raw, disk) = (w.dir.join("raw"), w.disk(0));
    image(&w, &raw, "ext4", 16);
    run("qemu-img", &["convert", "-O", "vmdk", raw.to_str().unwrap(), disk.to_str().unwrap()]);
    let vm = vm("<DISK><DISK_ID>0</DISK_ID><FORMAT>VMDK</FORMAT></DISK>");
    let error =
        |mut mapper: Mapper<'_>| stead_os::chain(&mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap_err());
    let with = |program: PathBuf| w.mapper(&vm).with_mappers([("vmdk".to_owned(), program)].into());
    let example = || with(stead_testkit::released::checkout().join("packaging/opennebula/vmdk-mapper.sh"));
    assert!(error(w.mapper(&vm)).contains("add a mapper for it"));
    assert!(error(with("/bin/true".into())).contains("instead of the path"));
    for round in 0..2 {
        let mut mapper = example();
        mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
        assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
        assert_eq!(w.at(0).join("written").exists(), round == 1);
        fs::write(w.at(0).join("written"), "").unwrap();
        assert!(block_on(mapper.grow(&vm.disks[0], &w.at(0), 64)).is_err());
        // The journal is enough to unmap the disk, even if lxdrc no longer names the mapper.
        w.mapper(&vm).unmap_all().unwrap();
        w.assert_clean();
    }
    // This descriptor refers to a file outside the VM's directory.
    let extent = format!("createType=\"monolithicFlat\"\nRW 32768 FLAT \"{}\" 0\n", raw.display());
    fs::write(&disk, format!("# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=ffffffff\n{extent}"))
        .unwrap();
    assert!(error(example()).contains("not a single-file sparse VMDK image"));
    assert!(w.mapper(&vm).is_empty());
    w.assert_clean();
}

#[stead_test(host)]
fn qcow2_images_with_backing_files() {
    let w = Datastores::new(&["qemu-img", "qemu-storage-daemon", "mkfs.xfs"]);
    require_device("/dev/fuse");
    let base = w.dir.join("ds/1/base");
    image(&w, &base, "xfs", 320);
    let backing = fs::read(&base).unwrap();
    let disk = w.disk(0);
    run(
        "qemu-img",
        &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", base.to_str().unwrap(), disk.to_str().unwrap()],
    );
    let vm = vm(
        "<DISK><DISK_ID>0</DISK_ID><DATASTORE_ID>1</DATASTORE_ID><SOURCE>/ds/1/base</SOURCE><DRIVER>qcow2</DRIVER><CACHE>writeback</CACHE></DISK>",
    );
    for round in 0..2 {
        let mut mapper = w.mapper(&vm);
        mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
        assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
        assert_eq!(w.at(0).join("written").exists(), round == 1);
        fs::write(w.at(0).join("written"), "").unwrap();
        if round == 1 {
            block_on(mapper.grow(&vm.disks[0], &w.at(0), 400)).unwrap();
            let space = rustix::fs::statvfs(w.at(0)).unwrap();
            assert!(space.f_blocks * space.f_frsize > (330 << 20), "the image did not grow while mounted");
            let exported =
                |entry: fs::DirEntry| entry.metadata().ok().filter(|m| m.is_file()).map(|m| m.len());
            let size =
                || fs::read_dir(w.at(0).parent().unwrap()).unwrap().flatten().filter_map(exported).max();
            assert_eq!(size(), Some(400 << 20));
            block_on(mapper.grow(&vm.disks[0], &w.at(0), 64)).unwrap();
            assert_eq!(size(), Some(400 << 20), "the image was shrunk");
        }
        mapper.unmap_all().unwrap();
        w.assert_clean();
    }
    assert!(backing == fs::read(&base).unwrap(), "the backing file was modified");
    // Backing files that do not belong to the VM are rejected: a host file, and another image in the datastore.
    let other = w.dir.join("ds/1/other");
    fs::copy(&base, &other).unwrap();
    for backing in ["/etc/hostname", other.to_str().unwrap()] {
        let rebase = ["rebase", "-u", "-f", "qcow2", "-F", "raw", "-b", backing, disk.to_str().unwrap()];
        run("qemu-img", &rebase);
        let mut mapper = w.mapper(&vm);
        let error = mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap_err();
        assert!(error.to_string().contains("does not belong to the VM or its image"), "{error}");
        w.assert_clean();
    }
    // Reproduce the layout that OpenNebula's qcow2 driver uses for a clone with a snapshot. The snapshot directory
    // contains a symlink to itself. Each image refers to the previous image through that symlink.
    fs::remove_file(&disk).unwrap();
    let snapshots = w.dir.join("ds/0/7/disk.0.snap");
    fs::create_dir(&snapshots).unwrap();
    symlink(".", snapshots.join("disk.0.snap")).unwrap();
    symlink("disk.0.snap/1", &disk).unwrap();
    for (image, format, backing) in [("0", "raw", base.to_str().unwrap()), ("1", "qcow2", "disk.0.snap/0")] {
        let image = snapshots.join(image);
        run(
            "qemu-img",
            &["create", "-q", "-f", "qcow2", "-F", format, "-b", backing, image.to_str().unwrap()],
        );
    }
    let mut mapper = w.mapper(&vm);
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
    assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
    mapper.unmap_all().unwrap();
    w.assert_clean();
}

#[stead_test(host)]
fn raw_disk_with_qcow2_header_stays_raw() {
    let w = Datastores::new(&["qemu-img"]);
    let disk = w.disk(0);
    run("qemu-img", &["create", "-q", "-f", "qcow2", disk.to_str().unwrap(), "16M"]);
    let vm = vm("<DISK><DISK_ID>0</DISK_ID><DRIVER>raw</DRIVER></DISK>");
    let error = w.mapper(&vm).map(&vm, &vm.disks[0], &w.at(0)).unwrap_err();
    assert!(error.to_string().contains("cannot be mounted"), "{error}");
    w.assert_clean();
}

/// The LVM transfer driver creates a symlink to the block device in the VM's directory.
#[stead_test(host)]
fn block_devices_behind_a_link() {
    let w = Datastores::new(&["mkfs.ext4", "losetup"]);
    let file = w.dir.join("volume");
    image(&w, &file, "ext4", 32);
    // The loop device simulates an LVM volume, which the driver must not remove.
    let volume = LoopDisk::attach(&file);
    symlink(&volume.device, w.disk(0)).unwrap();
    let vm = vm("<DISK><DISK_ID>0</DISK_ID><DISK_TYPE>BLOCK</DISK_TYPE><DRIVER>raw</DRIVER></DISK>");
    let mut mapper = w.mapper(&vm);
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap();
    assert_eq!(fs::read_to_string(w.at(0).join("inside")).unwrap(), "kept");
    mapper.unmap_all().unwrap();
}

/// Simulates a crash before each step in turn. The next run must undo the leftovers and then be able to map the disks.
#[stead_test(host)]
fn a_crash_before_any_step_leaves_nothing() {
    let programs = ["sfdisk", "mkfs.ext4", "qemu-img", "qemu-storage-daemon"];
    let w = Datastores::new(&programs);
    partitioned(&w, &w.dir.join("ds/1/base"), "gpt");
    let disk = w.disk(0);
    run(
        "qemu-img",
        &["convert", "-O", "qcow2", w.dir.join("ds/1/base").to_str().unwrap(), disk.to_str().unwrap()],
    );
    fs::File::create(w.disk(1)).unwrap().set_len(32 << 20).unwrap();
    let vm = vm("<DISK><DISK_ID>0</DISK_ID><DRIVER>qcow2</DRIVER></DISK>\
                 <DISK><DISK_ID>1</DISK_ID><TYPE>fs</TYPE></DISK>");
    let mut steps = 0;
    for crash_at in 0.. {
        // A panic simulates the crash. Unwinding only closes file descriptors, as the kernel would on exit.
        let mut done = 0;
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let mut mapper = w.mapper(&vm).with_observer(|_, _| {
                assert!(done < crash_at, "crash");
                done += 1;
            });
            vm.disks.iter().try_for_each(|disk| mapper.map(&vm, disk, &w.at(disk.id.0)).map(drop))
        }));
        let mut mapper = w.mapper(&vm);
        mapper.unmap_all().unwrap();
        w.assert_clean();
        assert!(Journal::open(&w.dir.join("run/one-7")).unwrap().entries().is_empty());
        if let Ok(mapped) = outcome {
            mapped.unwrap();
            steps = done;
            break;
        }
    }
    assert!(steps > 12, "expected more than 12 steps, got {steps}");
    println!("crashed before each of {steps} steps");
}

#[stead_test(host)]
fn failed_mapping_is_rolled_back() {
    let w = Datastores::new(&["mkfs.ext4"]);
    image(&w, &w.disk(0), "ext4", 32);
    // Make the mount fail by putting a regular file at the mount point.
    fs::create_dir_all(w.dir.join("run/one-7")).unwrap();
    fs::write(w.at(0), "in the way").unwrap();
    let vm = vm("<DISK><DISK_ID>0</DISK_ID></DISK>");
    let mut mapper = w.mapper(&vm);
    mapper.map(&vm, &vm.disks[0], &w.at(0)).unwrap_err();
    assert!(mapper.is_empty());
    w.assert_clean();
}
