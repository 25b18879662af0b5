//! An instance with synced data, and the checks that it has all of them and runs exactly once.

use super::{Lab, SOURCE};
use crate::fleet::PROJECT;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};
use stead_incus::{
    requests::{
        exec::Command,
        instances::{NewInstance, StateAction},
    },
    types::{Config, Instance},
};
use stead_testkit::wait::{SOON, eventually};

/// The variable that marks a guest's processes.
const MARK: &str = "STEAD_CRASH";

pub struct Guest<'a> {
    lab: &'a Lab,
    pub name: String,
    pub pool: &'static str,
    /// Each has the first file.
    pub snapshots: Vec<String>,
    /// The output of `md5sum` for each synced file, relative to the guest's root.
    sums: RefCell<Vec<String>>,
    is_stopped: bool,
}

impl<'a> Guest<'a> {
    /// Starts a guest on [`SOURCE`]. On Incus, one without snapshots in the btrfs pool moves by copy and refresh.
    pub fn start(lab: &'a Lab, pool: &'static str, snapshots: usize, config: &[(&str, &str)]) -> Self {
        let client = &lab.f.client;
        let name = format!("{pool}{}", lab.f.instances().len());
        let mut new = NewInstance::from_image(&name, "stead-tiny");
        let pairs =
            |all: &[(&str, &str)]| Config::from_iter(all.iter().map(|(k, v)| (k.to_string(), v.to_string())));
        new.config = pairs(config);
        new.config.insert(format!("environment.{MARK}"), format!("{}/{name}", lab.f.name));
        new.devices.insert("root".into(), pairs(&[("type", "disk"), ("path", "/"), ("pool", pool)]));
        // A member that missed a heartbeat in the previous cell is briefly marked offline.
        eventually("the guest is created", || {
            let created = lab.f.runtime.block_on(client.create_instance(PROJECT, Some(SOURCE), &new));
            created.inspect_err(|error| println!("{error}")).is_ok()
        });
        lab.f.runtime.block_on(client.set_instance_state(PROJECT, &name, StateAction::Start, SOON)).unwrap();
        let snapshots = (0..snapshots).map(|n| format!("s{n}")).collect();
        let guest = Self { lab, name, pool, snapshots, sums: RefCell::default(), is_stopped: false };
        guest.write();
        for snapshot in &guest.snapshots {
            lab.f.runtime.block_on(client.create_snapshot(PROJECT, &guest.name, snapshot, false)).unwrap();
        }
        // The engine sends the snapshots first, and btrfs syncs what it takes a snapshot of.
        guest.write();
        lab.sync(SOURCE);
        guest
    }

    /// Writes and syncs one more file, if the guest runs. This syncs nothing else.
    pub fn write(&self) {
        self.write_bytes(300_000);
    }

    /// Writes 200 MiB, which a member takes a while to sync after a move.
    pub fn write_large(&self) {
        self.write_bytes(200 << 20);
    }

    /// Stops the guest. It must then stay stopped.
    pub fn stopped(mut self) -> Self {
        let stop = self.lab.f.client.set_instance_state(PROJECT, &self.name, StateAction::Stop, SOON);
        self.lab.f.runtime.block_on(stop).unwrap();
        self.lab.sync(SOURCE);
        self.is_stopped = true;
        self
    }

    /// Returns whether the source has a directory with the guest's files, under any name.
    pub fn is_on_source(&self, pool_dir: &Path) -> bool {
        let entries = |directory: PathBuf| {
            fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let has_files = |volume: PathBuf| {
            volume.to_string_lossy().ends_with(&self.name) && volume.join("rootfs/root/data0").exists()
        };
        let kept = entries(pool_dir.join("stead-kept"));
        let search =
            || [pool_dir.to_owned()].into_iter().chain(kept).flat_map(|dir| entries(dir.join("containers")));
        // The second look finds a volume that was renamed during the first.
        search().any(has_files) || entries(pool_dir.join("containers")).any(has_files)
    }

    fn write_bytes(&self, bytes: usize) {
        if self.copies_running() == 0 {
            return;
        }
        let file = format!("root/data{}", self.sums.borrow().len());
        let script = format!(
            "cd /; head -c {bytes} /dev/urandom >{file}; busybox sync {file} root; busybox md5sum {file}"
        );
        let command = Command::new(["sh", "-ec", &script]);
        let exec = self.lab.f.client.exec_to_end(PROJECT, &self.name, &command, b"", 1 << 16, SOON);
        let done = self.lab.f.runtime.block_on(exec).unwrap();
        assert_eq!(done.code, 0, "{}", String::from_utf8_lossy(&done.stderr));
        self.sums.borrow_mut().push(String::from_utf8(done.stdout).unwrap());
    }

    pub fn volume(&self) -> String {
        format!("{}/storage-pools/{}/containers/{}", self.lab.engine_dir(), self.pool, self.name)
    }

    pub fn instance(&self) -> Option<Instance> {
        self.lab
            .f
            .runtime
            .block_on(self.lab.f.client.instance(PROJECT, &self.name))
            .ok()
            .map(|found| found.value)
    }

    /// Returns whether the volume at `path` on `member` has all synced data, also in its snapshots.
    pub fn is_intact_at(&self, member: &str, path: &str) -> bool {
        let sums = self.sums.borrow();
        let check =
            |dir: &str, sums: &str| format!("cd {dir}/rootfs; printf %s '{sums}' | md5sum -c --quiet\n");
        let mut script = check(path, &sums.concat());
        for snapshot in &self.snapshots {
            let dir = path.replace("/containers/", "/containers-snapshots/");
            script += &check(&format!("{dir}/{snapshot}"), &sums[0]);
        }
        self.lab.try_sh(member, &script).code == 0
    }

    pub fn is_intact(&self) -> bool {
        self.instance().is_some_and(|now| self.is_intact_at(&now.location, &self.volume()))
    }

    /// Counts the PID namespaces on this host in which the guest runs. This asks neither Stead nor the engine.
    pub fn copies_running(&self) -> usize {
        let mark = format!("{MARK}={}/{}", self.lab.f.name, self.name);
        let processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
        let own = processes.filter(|process| {
            let read = |file: &str| fs::read(process.join(file)).unwrap_or_default();
            let is_init = read("cmdline").ends_with(b"/sbin/init\0");
            is_init && read("environ").split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes())
        });
        own.filter_map(|process| fs::read_link(process.join("ns/pid")).ok()).collect::<BTreeSet<_>>().len()
    }

    /// Returns whether the guest has asked to stay stopped while its member is evacuated, and that is the case.
    fn waits_for_restore(&self) -> bool {
        let stays = self.instance().is_some_and(|now| now.setting("cluster.evacuate") == Some("stop"));
        stays && self.lab.f.member_status(SOURCE) == "Evacuated"
    }

    #[track_caller]
    pub fn assert_sound(&self, when: &str) {
        let expected = usize::from(!self.is_stopped && !self.waits_for_restore());
        assert_eq!(self.copies_running(), expected, "{when}: copies of {} that run", self.name);
        assert!(self.is_intact(), "{when}: {} lacks synced data", self.name);
        let listed = self.lab.f.runtime.block_on(self.lab.f.client.snapshots(PROJECT, &self.name)).unwrap();
        for snapshot in &self.snapshots {
            assert!(listed.iter().any(|s| s.name == *snapshot), "{when}: {} has lost {snapshot}", self.name);
        }
    }
}
