//! Implements `stead one check`, which verifies that a host meets the driver's requirements.
//!
//! Each failed check suggests a fix. The checks never modify the host.

use crate::{
    context::Context,
    engine::{Driver, Engine, EngineError},
    lxdrc::Lxdrc,
};
use serde::Serialize;
use std::{fs, path::Path};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The requirement is met.
    Good,
    /// Some VMs cannot run on this host.
    Limited,
    /// No VM can run on this host.
    Bad,
}

/// The result of one host check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub name: &'static str,
    pub verdict: Verdict,
    /// Describes the result and, for a failed check, how to fix it.
    pub text: String,
}

fn finding(name: &'static str, good: bool, otherwise: Verdict, yes: &str, no: &str) -> Finding {
    let verdict = if good { Verdict::Good } else { otherwise };
    Finding { name, verdict, text: (if good { yes } else { no }).to_owned() }
}

/// Runs all host checks and returns their results in display order.
pub async fn check(context: &Context, rc: &Lxdrc) -> Vec<Finding> {
    use Verdict::{Bad, Limited};
    let has = |programs: &[&str]| programs.iter().all(|p| stead_os::command::find(p).is_some());
    let mut found = Vec::new();
    match Engine::connect(context, rc).await {
        Ok(engine) => {
            let text =
                format!("{} is reachable; its state directory is {}", engine.client.dialect(), engine.directory.display());
            found.push(Finding { name: "engine", verdict: Verdict::Good, text });
            found.push(match engine.client.storage_pools().await.map_err(EngineError::from) {
                Ok(pools) => finding(
                    "storage pool",
                    pools.iter().any(|p| p.driver == "dir" && rc.storage_pool.as_ref().is_none_or(|n| *n == p.name)),
                    Bad,
                    "found a storage pool that uses the dir driver",
                    "no usable storage pool with the dir driver: create one with `incus storage create one \
                     dir` or `lxc storage create one dir`",
                ),
                Err(error) => Finding { name: "storage pool", verdict: Bad, text: stead_os::chain(&error) },
            });
            found.push(finding(
                "shifted mounts",
                engine.shifts,
                Limited,
                "idmapped mounts are available for the disks of unprivileged instances",
                "the engine does not support idmapped mounts: root in an unprivileged instance will not \
                 own the files on its data disks",
            ));
        }
        Err(_) if !rustix::process::geteuid().is_root() => {
            let text = "skipped: run this command as root to check the engine".to_owned();
            found.push(Finding { name: "engine", verdict: Limited, text });
        }
        Err(error) => found.push(Finding { name: "engine", verdict: Bad, text: stead_os::chain(&error) }),
    }
    found.push(finding(
        "datastores",
        rc.datastore_location.is_dir(),
        Bad,
        &format!("{} exists", rc.datastore_location.display()),
        &format!(
            "{} does not exist: mount it, or set :datastore_location: in lxdrc",
            rc.datastore_location.display()
        ),
    ));
    found.push(finding(
        "loop devices",
        Path::new("/dev/loop-control").exists() && has(&["blkid", "partx"]),
        Bad,
        "blkid and partx are installed and /dev/loop-control exists (losetup and kpartx are not needed)",
        "loop devices require /dev/loop-control (modprobe loop), blkid and partx (Debian: util-linux)",
    ));
    for (name, programs, package) in [
        ("ext4", &["mkfs.ext4", "e2fsck", "tune2fs", "resize2fs"][..], "e2fsprogs"),
        ("xfs", &["mkfs.xfs", "xfs_admin", "xfs_growfs"][..], "xfsprogs"),
        ("btrfs", &["mkfs.btrfs", "btrfstune", "btrfs"][..], "btrfs-progs"),
    ] {
        let no = format!("{name} disks require {} (Debian: {package})", programs.join(", "));
        found.push(finding(name, has(programs), Limited, "the filesystem tools are installed", &no));
    }
    let nbd = Path::new("/sys/block/nbd0").exists() && has(&["qemu-nbd"]);
    let export = Path::new("/dev/fuse").exists() && has(&["qemu-storage-daemon"]);
    found.push(finding(
        "qcow2",
        nbd || export,
        Limited,
        if nbd { "supported through qemu-nbd" } else { "supported through qemu-storage-daemon and FUSE" },
        "qcow2 images require either qemu-nbd (Debian: qemu-utils) and the nbd module, or \
         qemu-storage-daemon (Debian: qemu-system-common) and /dev/fuse",
    ));
    found.push(finding(
        "ceph",
        has(&["rbd", "rbd-nbd"]),
        Limited,
        "supported through rbd-nbd",
        "Ceph images require rbd-nbd, and online resize also requires rbd (Debian: rbd-nbd, ceph-common)",
    ));
    let iso = fs::read_to_string("/proc/filesystems").is_ok_and(|t| t.contains("iso9660"));
    let modular =
        Path::new("/lib/modules").join(rustix::system::uname().release().to_string_lossy().as_ref());
    found.push(finding(
        "context disk",
        iso || modular.join("kernel/fs/isofs").exists(),
        Bad,
        "the kernel supports ISO 9660",
        "the kernel does not support ISO 9660 (isofs), so VMs with a CONTEXT section cannot be deployed",
    ));
    found.push(finding(
        "monitoring",
        has(&["ruby", "ps", "lspci"]),
        Limited,
        "ruby, ps and lspci are installed for OpenNebula's monitoring client",
        "OpenNebula cannot monitor this host without ruby, ps and lspci: install the packages ruby, procps and pciutils",
    ));
    if context.driver() == Driver::Lxd {
        found.push(finding(
            "networks",
            has(&["lxc"]),
            Limited,
            "lxc is installed; OpenNebula's network drivers run it for VMs that use the lxd driver",
            "lxc not found: OpenNebula's network drivers (up to 6.8) run it for VMs that use the lxd \
             driver. With Incus, either use the incus driver, or link /usr/local/bin/lxc to incus and add \
             oneadmin to the incus-admin group",
        ));
    }
    found.push(sudo(context));
    found
}

/// Checks the sudo rule. OpenNebula runs the scripts as oneadmin, but mounting disks requires root.
fn sudo(context: &Context) -> Finding {
    let rule = sudoers(&context.program);
    // The sudo rule matches on the arguments too, so test a full command line.
    let called = [context.program.as_os_str(), "one".as_ref(), "run".as_ref(), "poll".as_ref()];
    let ask = ["sudo", "-n", "-l", "--"];
    let no = |why: &str| match &rule {
        Some(rule) => format!("{why}: add this rule to /etc/sudoers.d/stead-one: {rule}"),
        None => format!(
            "{why}, and the path {:?} cannot be used in a sudoers rule: install the binary as /usr/local/bin/stead",
            context.program
        ),
    };
    if context.user.is_some() {
        return finding("sudo", true, Verdict::Bad, "this check was run through sudo", "");
    }
    if !rustix::process::geteuid().is_root() {
        let allowed = stead_os::Program::new(ask[0]).args(&ask[1..]).args(called).run().is_ok();
        let no = no("the current user is not allowed to run the driver as root");
        return finding("sudo", allowed, Verdict::Bad, "the current user is allowed to run the driver as root", &no);
    }
    // Root always passes a sudo check, so run the check as oneadmin.
    let asked = stead_os::Program::new("runuser").args(["-u", ONEADMIN, "--"]).args(ask).args(called).run();
    match asked {
        Ok(_) => finding("sudo", true, Verdict::Bad, "oneadmin is allowed to run the driver as root", ""),
        Err(error) => {
            let no = no(&format!("oneadmin is not allowed to run the driver as root ({})", stead_os::chain(&error)));
            finding("sudo", false, Verdict::Bad, "", &no)
        }
    }
}

/// The account that OpenNebula uses on its hosts.
const ONEADMIN: &str = "oneadmin";

/// Returns the sudoers rule for oneadmin, or `None` if sudoers syntax cannot express the binary's path.
fn sudoers(program: &Path) -> Option<String> {
    Some(format!("oneadmin ALL=(root) NOPASSWD: {} one run *", crate::quoting::sudoers_path(program)?))
}
