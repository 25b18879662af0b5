//! A cluster of three members with a btrfs pool and a `dir` pool, on disks that lose unsynced writes in a power cut.

use super::{super::client::run, Fault, SOURCE, TARGET};
use crate::{common::CommandOutput, fleet::Fleet};
use rustix::process::Pid;
use std::{fs, path::PathBuf, time::Duration};
use stead_core::instance::DROP_LINKS_AND_ACLS;
use stead_testkit::wait::within;

pub const MEMBERS: [&str; 3] = ["node1", SOURCE, TARGET];
pub const BTRFS: &str = "default";
pub const DIR: &str = "plain";
/// Time allowed for anything that the cluster or a command does after a fault.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);

pub struct Lab {
    pub f: Fleet,
}

impl Lab {
    pub fn up(name: &'static str, image: &str) -> Self {
        let disks = "[{name: pool, size: 1GiB, role: storage}, {name: data, size: 1GiB, role: data}]";
        let lab = Self::new(Fleet::with_disks(name, image, 61, disks));
        for member in MEMBERS {
            run(&lab.f, &format!("storage create {DIR} dir --target {member}"));
        }
        run(&lab.f, &format!("storage create {DIR} dir"));
        run(&lab.f, &format!("profile set default {DROP_LINKS_AND_ACLS}=true"));
        lab.sync_members();
        lab
    }

    /// Plans then move instances from [`SOURCE`] to [`TARGET`], and never to node1.
    pub fn new(f: Fleet) -> Self {
        run(&f, "cluster set node1 scheduler.instance=manual");
        Self { f }
    }

    pub fn sync_members(&self) {
        for member in MEMBERS {
            self.sync(member);
        }
    }

    pub fn sync(&self, member: &str) {
        self.sh(member, &format!("sync -f {0} {0}/storage-pools/*", self.engine_dir()));
    }

    pub fn engine_dir(&self) -> &'static str {
        self.f.client.dialect().facts().directory
    }

    #[track_caller]
    pub fn sh(&self, member: &str, script: &str) -> String {
        self.f.w.exec(self.f.name, member, &["sh", "-ec", script])
    }

    pub fn try_sh(&self, member: &str, script: &str) -> CommandOutput {
        self.f.w.stead(&["exec", "-T", self.f.name, member, "--", "sh", "-ec", script])
    }

    /// Returns the path through which this host sees a file of a member, until that member restarts.
    pub fn path_on(&self, member: &str, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.f.machine_pid(member).as_raw_nonzero()).into()
    }

    /// Returns the socket of node1, until that member restarts. Through it, Stead has the API but no shell access.
    pub fn socket(&self) -> String {
        let path = self.path_on("node1", &self.f.client.dialect().facts().node_socket());
        path.into_os_string().into_string().unwrap()
    }

    /// Returns the ID that a member's daemon has on this host.
    pub fn daemon(&self, member: &str) -> Pid {
        let server = self.f.runtime.block_on(self.f.client.member_server(member)).unwrap();
        let inner_pid = format!("\t{}", server.environment.server_pid);
        let namespace = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let of_member = namespace(self.f.machine_pid(member).as_raw_nonzero().get());
        let is_daemon = |pid: &i32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            namespace(*pid) == of_member
                && status.lines().any(|l| l.starts_with("NSpid:") && l.ends_with(&inner_pid))
        };
        let mut all =
            fs::read_dir("/proc").unwrap().flatten().filter_map(|e| e.file_name().to_str()?.parse().ok());
        all.find(is_daemon).and_then(Pid::from_raw).expect("the daemon runs")
    }

    pub fn cut_power(&self, fault: Fault, off: &[&str]) {
        if let Some(members) = victims(fault, off) {
            self.f.w.ok(&["fault", self.f.name, &members, "--power-cut"]);
        }
    }

    pub fn restore_power(&self, fault: Fault, off: &[&str]) {
        if let Some(members) = victims(fault, off) {
            self.f.w.ok(&["heal", self.f.name, &members]);
        }
    }

    /// Waits until all members, except those that are `off`, respond and are not listed as offline.
    pub fn await_members(&self, off: &[&str]) {
        let is_up = async |member: &str| {
            let is_listed = self.f.client.member(member).await.is_ok_and(|m| m.value.status != "Offline");
            is_listed && self.f.client.member_server(member).await.is_ok()
        };
        within(RECOVERY_TIMEOUT, "the members are up", || {
            MEMBERS.iter().all(|member| off.contains(member) || self.f.runtime.block_on(is_up(member)))
        });
    }

    /// Asserts that nothing is left of a cell: no instance, no volume, no kept data and no power or evacuation record.
    pub fn assert_empty(&self) {
        assert_eq!(self.f.instances().len(), 0);
        for member in self.f.runtime.block_on(self.f.client.members()).unwrap() {
            assert!(member.config.keys().all(|key| !key.starts_with("user.stead.")), "{member:?}");
            let pools = format!("{}/storage-pools/*", self.engine_dir());
            let list = format!("find {pools}/containers {pools}/stead-kept -mindepth 1 ! -type d | head -3");
            assert_eq!(self.try_sh(&member.server_name, &list).stdout, "", "on {}", member.server_name);
        }
    }
}

/// Returns the members whose power `fault` cuts, as a list with commas. Those that are `off` must stay off.
fn victims(fault: Fault, off: &[&str]) -> Option<String> {
    let mut members = match fault {
        Fault::KillCommand => return None,
        Fault::CutSource => vec![SOURCE],
        Fault::CutTarget => vec![TARGET],
        Fault::CutAll => MEMBERS.to_vec(),
    };
    members.retain(|member| !off.contains(member));
    Some(members.join(","))
}
