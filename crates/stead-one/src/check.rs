//! Implements `stead one check`, which verifies that a host meets the driver's requirements.
//!
//! Each failed check suggests a fix. The checks never modify the host.

use crate::{
    audit,
    context::Context,
    engine::{DEFAULT_POOL, Engine, EngineError, PROJECT, Status, is_usable},
    install::NETWORK_PLUGIN,
    lxdrc::Lxdrc,
};
use serde::Serialize;
use std::{fs, path::Path};
use stead_incus::{Scope, requests::instances::Detail};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStatus {
    /// The requirement is met.
    Good,
    /// Some VMs cannot run on this host, or a running VM has more than it should.
    Limited,
    /// No VM can run on this host.
    Bad,
}

/// The result of one host check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    pub name: &'static str,
    pub verdict: CheckStatus,
    /// Describes the result and, for a failed check, how to fix it.
    pub text: String,
}

fn check_result(
    name: &'static str,
    passed: bool,
    failure_status: CheckStatus,
    pass_text: &str,
    fail_text: &str,
) -> CheckResult {
    let verdict = if passed { CheckStatus::Good } else { failure_status };
    CheckResult { name, verdict, text: (if passed { pass_text } else { fail_text }).to_owned() }
}

/// Runs all host checks and returns their results in display order.
pub async fn check(context: &Context, rc: &Lxdrc) -> Vec<CheckResult> {
    use CheckStatus::{Bad, Limited};
    let installed = |programs: &[&str]| programs.iter().all(|p| stead_os::command::find(p).is_some());
    let mut results = Vec::new();
    match Engine::connect(context, rc).await {
        Ok(engine) => {
            let text = format!(
                "{} is reachable; its state directory is {}",
                engine.client.dialect(),
                engine.directory.display()
            );
            results.push(CheckResult { name: "engine", verdict: CheckStatus::Good, text });
            results.push(match engine.client.storage_pools().await.map_err(EngineError::from) {
                Ok(pools) if rc.storage_pool.is_none() && !pools.iter().any(is_usable) => CheckResult {
                    name: "storage pool",
                    verdict: CheckStatus::Good,
                    text: format!("the first deploy creates the pool {DEFAULT_POOL} with the dir driver"),
                },
                Ok(pools) => check_result(
                    "storage pool",
                    pools
                        .iter()
                        .any(|p| is_usable(p) && rc.storage_pool.as_ref().is_none_or(|n| *n == p.name)),
                    Bad,
                    "found a storage pool that uses the dir driver",
                    "the :storage_pool: in lxdrc is not a pool with the dir driver: create it, or remove the key",
                ),
                Err(error) => {
                    CheckResult { name: "storage pool", verdict: Bad, text: stead_os::chain(&error) }
                }
            });
            results.push(check_result(
                "shifted mounts",
                engine.supports_shift,
                Limited,
                "idmapped mounts are available for the disks of unprivileged instances",
                "the engine does not support idmapped mounts: root in an unprivileged instance will not \
                 own the files on its data disks",
            ));
            match check_vms(&engine, rc).await {
                Ok(found) => results.extend(found),
                Err(error) => {
                    results.push(CheckResult { name: VMS, verdict: Bad, text: stead_os::chain(&error) })
                }
            }
        }
        Err(_) if !rustix::process::geteuid().is_root() => {
            let text = "skipped: run this command as root to check the engine".to_owned();
            results.push(CheckResult { name: "engine", verdict: Limited, text });
        }
        Err(error) => {
            results.push(CheckResult { name: "engine", verdict: Bad, text: stead_os::chain(&error) })
        }
    }
    results.push(check_result(
        "datastores",
        rc.datastore_location.is_dir(),
        Bad,
        &format!("{} exists", rc.datastore_location.display()),
        &format!(
            "{} does not exist: mount it, or set :datastore_location: in lxdrc",
            rc.datastore_location.display()
        ),
    ));
    results.push(check_result(
        "loop devices",
        Path::new("/dev/loop-control").exists() && installed(&["blkid", "partx"]),
        Bad,
        "blkid and partx are installed and /dev/loop-control exists (losetup and kpartx are not needed)",
        "loop devices require /dev/loop-control (modprobe loop), blkid and partx (Debian: util-linux)",
    ));
    for (name, programs, package) in [
        ("ext4", &["mkfs.ext4", "e2fsck", "tune2fs", "resize2fs"][..], "e2fsprogs"),
        ("xfs", &["mkfs.xfs", "xfs_admin", "xfs_growfs"][..], "xfsprogs"),
        ("btrfs", &["mkfs.btrfs", "btrfstune", "btrfs"][..], "btrfs-progs"),
    ] {
        let fail_text = format!("{name} disks require {} (Debian: {package})", programs.join(", "));
        results.push(check_result(
            name,
            installed(programs),
            Limited,
            "the filesystem tools are installed",
            &fail_text,
        ));
    }
    results.push(check_result(
        "partitions",
        installed(&["sfdisk"]),
        Limited,
        "sfdisk is installed",
        "a partitioned disk that was resized requires sfdisk (Debian: fdisk)",
    ));
    let nbd = Path::new("/sys/block/nbd0").exists() && installed(&["qemu-nbd"]);
    let export = Path::new("/dev/fuse").exists() && installed(&["qemu-storage-daemon"]);
    results.push(check_result(
        "qcow2",
        nbd || export,
        Limited,
        if nbd { "supported through qemu-nbd" } else { "supported through qemu-storage-daemon and FUSE" },
        "qcow2 images require either qemu-nbd (Debian: qemu-utils) and the nbd module, or \
         qemu-storage-daemon (Debian: qemu-system-common) and /dev/fuse",
    ));
    results.push(check_result(
        "ceph",
        installed(&["rbd", "rbd-nbd"]),
        Limited,
        "supported through rbd-nbd",
        "Ceph images require rbd-nbd, and online resize also requires rbd (Debian: rbd-nbd, ceph-common)",
    ));
    let iso = fs::read_to_string("/proc/filesystems").is_ok_and(|t| t.contains("iso9660"));
    let modular =
        Path::new("/lib/modules").join(rustix::system::uname().release().to_string_lossy().as_ref());
    results.push(check_result(
        "context disk",
        iso || modular.join("kernel/fs/isofs").exists(),
        Bad,
        "the kernel supports ISO 9660",
        "the kernel does not support ISO 9660 (isofs), so VMs with a CONTEXT section cannot be deployed",
    ));
    results.push(check_result(
        "monitoring",
        installed(&["ruby", "ps", "lspci"]),
        Limited,
        "ruby, ps and lspci are installed for OpenNebula's monitoring client",
        "OpenNebula cannot monitor this host without ruby, ps and lspci: install the packages ruby, procps and pciutils",
    ));
    results.push(check_result(
        "networks",
        context.remotes().join(NETWORK_PLUGIN).is_file(),
        Limited,
        "OpenNebula's network drivers can find the interfaces of instances",
        &format!(
            "{} not found, so VLANs and security groups do not work: run `stead one install` and `onehost sync \
             --force` on the frontend",
            context.remotes().join(NETWORK_PLUGIN).display()
        ),
    ));
    for (format, mapper) in &rc.mappers {
        results.push(check_result(
            "mapper",
            stead_os::command::find(mapper).is_some(),
            Limited,
            &format!("{} maps {format} images", mapper.display()),
            &format!("{} is not an executable, so {format} images cannot be used", mapper.display()),
        ));
    }
    results.push(check_sudo(context));
    results
}

/// The name of the results of [`check_vms`].
const VMS: &str = "running VMs";

/// Returns one result for each running VM that has more than a deploy would give it, or a single good result.
async fn check_vms(engine: &Engine, rc: &Lxdrc) -> Result<Vec<CheckResult>, EngineError> {
    let profiles = engine.client.profiles(PROJECT).await?;
    let mut instances = engine.client.list_instances(Scope::Project(PROJECT), Detail::Settings, None).await?;
    instances.retain(|i| i.is_opennebula_vm() && engine.is_local(i) && Status::of(i) != Status::Stopped);
    let mut results = Vec::new();
    for instance in &instances {
        let findings = audit::findings(instance, &profiles, &rc.allow);
        if !findings.is_empty() {
            let id = instance.name.trim_start_matches("one-");
            let text = format!(
                "{}: {}. Change its template or lxdrc if necessary, then run `onevm poweroff {id}` and `onevm resume {id}`",
                instance.name,
                findings.join("; ")
            );
            results.push(CheckResult { name: VMS, verdict: CheckStatus::Limited, text });
        }
    }
    if results.is_empty() {
        let text = "no VM has more than OpenNebula assigned and lxdrc allows".to_owned();
        results.push(CheckResult { name: VMS, verdict: CheckStatus::Good, text });
    }
    Ok(results)
}

/// Checks the sudo rule. OpenNebula runs the scripts as oneadmin, but mounting disks requires root.
fn check_sudo(context: &Context) -> CheckResult {
    let rule = sudoers_rule(&context.program);
    // The sudo rule matches on the arguments too, so test a full command line.
    let driver_command = [context.program.as_os_str(), "one".as_ref(), "run".as_ref(), "poll".as_ref()];
    let sudo_list = ["sudo", "-n", "-l", "--"];
    let fail_text = |reason: &str| match &rule {
        Some(rule) => format!("{reason}: add this rule to /etc/sudoers.d/stead-one: {rule}"),
        None => format!(
            "{reason}, and the path {:?} cannot be used in a sudoers rule: install the binary as /usr/local/bin/stead",
            context.program
        ),
    };
    if context.user.as_deref() == Some(ONEADMIN) {
        return check_result("sudo", true, CheckStatus::Bad, "oneadmin ran this check through sudo", "");
    }
    if !rustix::process::geteuid().is_root() {
        let allowed =
            stead_os::Program::new(sudo_list[0]).args(&sudo_list[1..]).args(driver_command).run().is_ok();
        let fail_text = fail_text("the current user is not allowed to run the driver as root");
        return check_result(
            "sudo",
            allowed,
            CheckStatus::Bad,
            "the current user is allowed to run the driver as root",
            &fail_text,
        );
    }
    // Root always passes a sudo check, so run the check as oneadmin.
    let result = stead_os::Program::new("runuser")
        .args(["-u", ONEADMIN, "--"])
        .args(sudo_list)
        .args(driver_command)
        .run();
    match result {
        Ok(_) => {
            check_result("sudo", true, CheckStatus::Bad, "oneadmin is allowed to run the driver as root", "")
        }
        Err(error) => {
            let fail_text = fail_text(&format!(
                "oneadmin is not allowed to run the driver as root ({})",
                stead_os::chain(&error)
            ));
            check_result("sudo", false, CheckStatus::Bad, "", &fail_text)
        }
    }
}

/// The account that OpenNebula uses on its hosts.
const ONEADMIN: &str = "oneadmin";

/// Returns the sudoers rule for oneadmin, or `None` if sudoers syntax cannot express the binary's path.
fn sudoers_rule(program: &Path) -> Option<String> {
    Some(format!("oneadmin ALL=(root) NOPASSWD: {} one run *", crate::quoting::sudoers_path(program)?))
}
