//! Finds running workloads among the host's processes, and reads and writes their stores through `/proc`. This needs
//! neither Stead nor the engine, and sees a second copy that neither of them knows.

use rustix::{
    fs::{Gid, Mode, OFlags, Uid, mkdirat, openat, syncfs},
    thread::{set_thread_gid, set_thread_uid},
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    thread,
};
use stead_testkit::sequences::{Records, StoreId};

/// The variable that marks a workload's processes. Its value is the cluster's name.
pub const MARK: &str = "STEAD_SOAK";

/// The `sleep` process of a workload, which has its store in `/stores`.
pub struct Holder {
    process: PathBuf,
    mark: String,
}

/// Returns one process of each workload.
pub fn find(cluster: &str) -> Vec<Holder> {
    let mut by_namespace = BTreeMap::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let holder = Holder { process: entry.path(), mark: format!("{MARK}={cluster}") };
        // The runtime's own processes can have the variable too.
        if fs::read(holder.process.join("cmdline")).is_ok_and(|words| words.starts_with(b"sleep"))
            && holder.is_running()
            && let Ok(namespace) = fs::read_link(holder.process.join("ns/mnt"))
        {
            by_namespace.entry(namespace).or_insert(holder);
        }
    }
    by_namespace.into_values().collect()
}

impl Holder {
    fn is_running(&self) -> bool {
        let variables = fs::read(self.process.join("environ")).unwrap_or_default();
        variables.split(|byte| *byte == 0).any(|variable| variable == self.mark.as_bytes())
    }

    fn dir(&self) -> PathBuf {
        self.process.join("root/stores")
    }

    fn file(&self, store: StoreId) -> PathBuf {
        self.dir().join(store.to_string())
    }

    pub fn store(&self) -> Option<StoreId> {
        fs::read_dir(self.dir()).ok()?.flatten().find_map(|entry| entry.file_name().to_str()?.parse().ok())
    }

    pub fn hostname(&self) -> String {
        fs::read_to_string(self.process.join("root/etc/hostname")).unwrap_or_default().trim().to_owned()
    }

    /// Also syncs the workload's other files, which an engine may leave unsynced when it creates them.
    pub fn create_store(&self, store: StoreId) -> io::Result<()> {
        let root = File::open(self.process.join("root"))?;
        let owner = root.metadata()?;
        // An ID-mapped filesystem accepts new files only from the container's own users.
        let create = || -> io::Result<()> {
            set_thread_gid(Gid::from_raw(owner.gid()))?;
            set_thread_uid(Uid::from_raw(owner.uid()))?;
            let _ = mkdirat(&root, "stores", Mode::RWXU);
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            Ok(syncfs(openat(&root, format!("stores/{store}"), flags, Mode::RWXU)?)?)
        };
        thread::scope(|scope| scope.spawn(create).join().unwrap())
    }

    /// Returns `None` if the workload has no store, or has stopped meanwhile.
    pub fn read(&self) -> Option<(StoreId, Records)> {
        let store = self.store()?;
        let text = fs::read_to_string(self.file(store)).ok().filter(|_| self.is_running())?;
        Some((store, text.lines().filter_map(|line| line.parse().ok()).collect()))
    }

    /// Returns the store if the record was synced while the workload still ran.
    pub fn write(&self, record: u64) -> Option<StoreId> {
        let store = self.store()?;
        let mut file = File::options().append(true).open(self.file(store)).ok()?;
        file.write_all(format!("\n{record}\n").as_bytes()).and_then(|()| file.sync_all()).ok()?;
        self.is_running().then_some(store)
    }
}
